"""Supervisor: the program that stands beside each step, in its container or on the machine, for each architecture.

It is built from supervisor/*.c by scripts/supervisor. Static and small, it needs nothing of an image or of a step's
environment.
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

#: Where it is in a container, beside what the commands there print.
PATH: Final = "/.pistage/supervisor"
_HERE = Path(__file__).parent
#: What the kernel calls an architecture, where engines call it something else.
_MACHINES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "armv8l": "arm", "i686": "386", "i386": "386"}


@functools.cache
def of_this_machine() -> Path:
    """The program that runs here; ExecutionError `refused` where there is none."""
    return _found(_MACHINES.get(platform.machine(), platform.machine()))


@functools.cache
def archive(architecture: str, *, is_ready: bool = False) -> bytes:
    """A tar with the program for the containers of an engine of this architecture, to be unpacked at the root.

    `is_ready` is for a container whose directories something else has made: its commands are to wait for nothing.
    """
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        home, program = tarfile.TarInfo(PATH.strip("/").partition("/")[0]), tarfile.TarInfo(PATH.strip("/"))
        home.type, home.mode, program.mode = tarfile.DIRTYPE, 0o1777, 0o755
        content = _found(architecture).read_bytes()
        program.size = len(content)
        tar.addfile(home)
        tar.addfile(program, io.BytesIO(content))
        if is_ready:
            tar.addfile(tarfile.TarInfo(f"{home.name}/ready"))
    return packed.getvalue()


@functools.cache
def programs() -> Mapping[str, bytes]:
    """The program for each architecture."""
    return {file.name: file.read_bytes() for file in sorted(_HERE.iterdir()) if file.is_file() and not file.suffix}


def version() -> str:
    """The hash of the sources that it was built from."""
    return (_HERE / "sources.sha256").read_text(encoding="ascii").strip()


def _found(architecture: str) -> Path:
    if not (file := _HERE / architecture).is_file():
        raise ExecutionError(
            FailureClass.REFUSED, f"Pistage has no step supervisor for the architecture {architecture}"
        )
    return file
