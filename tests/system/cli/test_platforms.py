"""Tests of the CLI on Python builds that lack optional functions, and on simulated Windows and macOS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.agent.runtimes.oci import ON_OCI, oci_settings
from tests.support.cli.fake_master import FakeMaster

ENGINE = os.environ.get("DOCKER_HOST", "")
#: Removes functions that Python has only if its build system had them. conda-forge builds on a system from 2014.
AS_CONDA_BUILDS = """
import os, signal
for name in ("pidfd_open", "P_PIDFD", "copy_file_range", "memfd_create", "MFD_CLOEXEC"):
    vars(os).pop(name, None)
vars(signal).pop("pidfd_send_signal", None)
"""
WINDOWS = "import sys; sys.modules['fcntl'] = None"
MACOS = """
import asyncio, fcntl, os, sys, sysconfig
sysconfig.get_config_vars()  # which are found by the name of the platform
sys.platform = "darwin"
del os.fdatasync, os.ST_NOATIME, fcntl.F_SETPIPE_SZ
"""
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
    ("system", "command"),
    [(WINDOWS, "lint -"), (MACOS, "run -"), (MACOS, "dev"), (MACOS, "serve --role agent")],
    ids=["windows", "run", "dev", "serve"],
)
def test_command_that_needs_linux_fails_with_one_line(system: str, command: str, tmp_path: Path) -> None:
    done = pistage(system, tmp_path, command)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and "Linux" in line


def test_client_commands_work_on_macos(master: FakeMaster, tmp_path: Path) -> None:
    assert pistage(MACOS, tmp_path, f"ps --server {master.url}").returncode == 0
    assert "note  system: masters and agents need Linux" in pistage(MACOS, tmp_path, "doctor").stdout


def test_inaccessible_home_directory_is_treated_as_missing(tmp_path: Path) -> None:
    (home := tmp_path / "closed").mkdir(mode=0)
    unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    argv = [*unprivileged, sys.executable, "-m", "pistage", "lint", "-"]
    environ = {"PATH": os.environ["PATH"], "HOME": str(home / "ada")}
    done = subprocess.run(argv, env=environ, input=b"name: a\nrun: b", capture_output=True, check=False)
    home.rmdir()
    assert done.returncode == 0, done.stderr
