"""Runs the runtime contract on current engines and on cgroup v2, with the machine of `scripts/services/machine`."""

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import require_engine
from tests.support.machine import in_machine, require_machine
from tests.support.oci_images import SMALL_IMAGES
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.machine,
    pytest.mark.engine,
    pytest.mark.nightly("tests/system/agent/runtimes/common/test_contract.py"),
    pytest.mark.timeout(7200),
]

CONTRACT = [
    f"tests/system/agent/runtimes/{file}"
    for file in (
        "common/test_contract.py",
        "common/test_containers.py",
        "common/test_file_trees.py",
        "common/test_service_containers.py",
        "common/test_shells_in_images.py",
        "test_artifacts_and_caches.py",
        "test_outputs.py",
    )
]
#: Docker resolves the names of containers with an IPv4 packet filter, which the machine's kernel lacks.
NEED_A_PACKET_FILTER = (
    "find_each_other_by_their_aliases",
    "service_is_ready_before",
    "service_that_exits_while",
    "services_can_open_as_many_files",
)
#: In user-mode Linux, starting a container takes more CPU time than this test tolerates.
NEEDS_A_FAST_KERNEL = "cpu_and_memory_usage"
#: These tests bind a directory of the agent's machine, which shares no files with the engine's. The tests with current
#: Docker and with crun include them.
NEED_SHARED_FILES = ("test_bind", "omits_a_bind", "does_not_replace_a_mount")


def check_contract(engine: str, tmp_path: Path, *left_out: str) -> None:
    """Run the contract of the `docker` runtime with the agent on this machine."""
    chosen = " and not ".join(("docker", *left_out))
    # These engines give loaded images a digest, so by default the agent would look for them on Docker Hub.
    variables = {"DOCKER_HOST": engine, "PISTAGE_TEST_PULL": "never", "PISTAGE_TEST_NIGHTLY": ""}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--tb=short",
        f"--basetemp={tmp_path / 'inner'}",
        "-k",
        chosen,
        *CONTRACT,
    ]
    subprocess.run(command, cwd=ROOT, env=os.environ | variables | {"CI": "true"}, check=True)


@pytest.fixture
def current_docker() -> Iterator[str]:
    """Yield the address of the machine's version of Docker, which runs on this kernel in a network namespace."""
    root, engine = require_machine() / "root/usr", ROOT / "scripts/engine"
    require_engine()
    with tempfile.TemporaryDirectory(prefix="pistage-docker.") as folder:
        for program in ("sbin/dockerd", "sbin/docker-proxy", "bin/containerd", "bin/containerd-shim-runc-v2"):
            Path(folder, Path(program).name).symlink_to(root / program)
        home, variables = f"{folder}/engine", os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"}
        start = ["unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$0" start "$1"', engine, home]
        try:
            subprocess.run(start, env=variables, check=True)
            images = subprocess.run(["docker", "save", *SMALL_IMAGES], stdout=subprocess.PIPE, check=True).stdout
            subprocess.run(["docker", "--host", f"unix://{home}/docker.sock", "load"], input=images, check=True)
            yield f"unix://{home}/docker.sock"
        finally:
            subprocess.run([engine, "stop", home], check=True)
            subprocess.run([engine, "remove", home], check=True)


def test_contract_holds_on_current_docker(current_docker: str, tmp_path: Path) -> None:
    check_contract(current_docker, tmp_path)


@pytest.mark.parametrize("engine", ["docker", "podman", "podman-rootless"])
def test_contract_holds_on_an_engine_with_cgroup_v2(engine: str, tmp_path: Path) -> None:
    left_out = (NEEDS_A_FAST_KERNEL, *NEED_SHARED_FILES, *(NEED_A_PACKET_FILTER if engine == "docker" else ()))
    check_contract(f"unix://{require_machine()}/{engine}.sock", tmp_path, *left_out)


def test_contract_holds_on_crun_with_cgroup_v2() -> None:
    subprocess.run([ROOT / "scripts/services/machine", "source", require_machine()], check=True)
    tests = shlex.join(["python3", "-m", "pytest", "--tb=short", "-k", f"oci and not {NEEDS_A_FAST_KERNEL}", *CONTRACT])
    # The tests require runc and tini. The agent prefers runc, and uses crun if runc cannot start a container.
    script = f"""
        mount --bind /bin/false $(command -v runc)
        ln -sf tini-static /usr/bin/tini
        cd /src
        DOCKER_HOST=unix:///run/docker.sock CI=true {tests}
    """
    output = in_machine(f"unshare --mount sh -ec {shlex.quote(script)}")
    print(output)
    assert " passed" in output
