"""The step supervisor: a small static C program that runs alongside each step, and the agent's clients for it.

The package contains one binary per architecture, built from supervisor/*.c by scripts/supervisor. The binary needs
nothing from an image or from a step's environment. `frames` and `requests` define its protocol, and `trailer` finds a
command's exit status in its output. `listed_files` and `file_requests` transfer files, `services` and `ports` support
services, and `shell` and `socket_pipes` provide debug shells. `channel` multiplexes subcommands over one connection.
Each container runtime implements `connection`, on which `command` and `file_requests` are built.

See docs/internals/decisions/0015-step-supervisor.md.
"""

from __future__ import annotations

import functools
import io
import platform
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import FailureClass
from pistage.file_status import is_file

#: The supervisor's path in a container. The same directory holds the output of the container's commands.
PATH: Final = "/.pistage/supervisor"
_HERE = Path(__file__).parent
#: Maps kernel architecture names to the names that engines use, where they differ.
_MACHINES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "armv8l": "arm", "i686": "386", "i386": "386"}


@functools.cache
def of_this_machine() -> Path:
    """Return the path of the step supervisor binary for this machine's CPU architecture.

    Raises ExecutionError `refused` if no binary is included for that architecture.
    """
    return _found(_MACHINES.get(platform.machine(), platform.machine()))


@functools.cache
def archive(architecture: str, *, is_ready: bool = False) -> bytes:
    """Build a tar archive that installs the step supervisor's binary for `architecture` in a container.

    The archive must be unpacked at the container's root. Commands normally wait for a marker file, which signals that
    the container's directories have been created. Set `is_ready` if the directories were created in another way. The
    archive then includes the marker file.
    """
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        home = tarfile.TarInfo(PATH.strip("/").partition("/")[0])
        program = tarfile.TarInfo(PATH.strip("/"))
        home.type = tarfile.DIRTYPE
        home.mode = 0o1777
        program.mode = 0o755
        content = _found(architecture).read_bytes()
        program.size = len(content)
        tar.addfile(home)
        tar.addfile(program, io.BytesIO(content))
        if is_ready:
            tar.addfile(tarfile.TarInfo(f"{home.name}/ready"))
    return packed.getvalue()


@functools.cache
def programs() -> Mapping[str, bytes]:
    """Return the supervisor binaries, keyed by architecture."""
    return {file.name: file.read_bytes() for file in sorted(_HERE.iterdir()) if is_file(file) and not file.suffix}


def version() -> str:
    """Return the hash of the C sources from which the binaries were built."""
    return (_HERE / "sources.sha256").read_text(encoding="ascii").strip()


def _found(architecture: str) -> Path:
    file = _HERE / architecture
    if not is_file(file):
        raise ExecutionError(
            FailureClass.REFUSED, f"Pistage has no step supervisor for the architecture {architecture}"
        )
    return file
