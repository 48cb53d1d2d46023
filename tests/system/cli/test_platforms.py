"""Tests of the CLI on Python builds that lack optional functions, and on simulated Windows and macOS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.agent.runtimes.oci import ON_OCI, oci_settings
from tests.support.cli.fake_master import FakeMaster
from tests.support.macos.laptop import Laptop

ENGINE = os.environ.get("DOCKER_HOST", "")
#: Removes functions that Python has only if its build system had them. conda-forge builds on a system from 2014.
AS_CONDA_BUILDS = """
import os, signal
for name in ("pidfd_open", "P_PIDFD", "copy_file_range", "memfd_create", "MFD_CLOEXEC"):
    vars(os).pop(name, None)
vars(signal).pop("pidfd_send_signal", None)
"""
WINDOWS = "import sys; sys.modules['fcntl'] = None"
HANDS_ON_A_FILE = """
name: Files
image: busybox
retry: 0
uses:
  make: {run: "seq 100000 >numbers", artifacts: {numbers: numbers}}
  read: {needs: [make], files: {.: make.numbers}, run: "tail -n 1 numbers"}
"""


def pistage(system: str, home: Path, command: str, text: str = "name: a\nrun: b") -> subprocess.CompletedProcess[str]:
    """Run `pistage` after the Python statements in `system`, with a pipeline file on stdin."""
    argv = [sys.executable, "-c", f"{system}\nfrom pistage.__main__ import main\nmain()", *command.split()]
    environ = {"PATH": os.environ["PATH"], "HOME": str(home), "DOCKER_HOST": ENGINE}
    return subprocess.run(argv, env=environ, input=text, capture_output=True, text=True, timeout=240, check=False)


@pytest.mark.parametrize("runtime", ["host", pytest.param("docker", marks=pytest.mark.engine), ON_OCI])
def test_python_without_optional_functions_runs_a_pipeline(
    runtime: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = AS_CONDA_BUILDS
    if runtime == "oci":
        monkeypatch.setenv("DOCKER_HOST", ENGINE)  # the images for oci come from this engine
        system += f"os.environ['PISTAGE_IMAGE_ARCHIVES'] = {','.join(oci_settings()['image_archives'])!r}"
    done = pistage(system, tmp_path, f"run --runtime {runtime} -", HANDS_ON_A_FILE)
    assert done.returncode == 0 and "100000" in done.stdout, done.stderr


@pytest.mark.parametrize(
    ("command", "code", "advice"),
    [
        ("serve --role agent", 2, "`pistage dev` starts a cluster"),
        ("run --runtime host -", 2, "the runtime host needs Linux"),
        ("dev --runtime oci", 2, "omit --runtime"),
        ("run -", 7, "start Docker Desktop"),
        ("doctor", 1, "start Docker Desktop"),
    ],
)
def test_macos_without_an_engine_says_what_to_do(command: str, code: int, advice: str, mac_path: Path) -> None:
    found, output = Laptop(mac_path, f"unix://{mac_path}/none").pistage(*command.split(), text="name: a\nrun: b")
    assert found == code and advice in output and "--server" not in output, output


def test_client_commands_work_on_macos(master: FakeMaster, mac_path: Path) -> None:
    code, output = Laptop(mac_path, f"unix://{mac_path}/none").pistage("ps", "--server", master.url)
    assert code == 0, output


def test_local_run_on_windows_is_referred_to_wsl(tmp_path: Path) -> None:
    done = pistage(WINDOWS, tmp_path, "run --runtime host -")
    assert done.returncode == 2 and "WSL 2" in done.stderr and "--server" not in done.stderr


def test_inaccessible_home_directory_is_treated_as_missing(tmp_path: Path) -> None:
    (home := tmp_path / "closed").mkdir(mode=0)
    unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    argv = [*unprivileged, sys.executable, "-m", "pistage", "lint", "-"]
    environ = {"PATH": os.environ["PATH"], "HOME": str(home / "ada")}
    done = subprocess.run(argv, env=environ, input=b"name: a\nrun: b", capture_output=True, check=False)
    home.rmdir()
    assert done.returncode == 0, done.stderr
