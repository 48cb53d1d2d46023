"""The files in PISTAGE_OUTPUTS and PISTAGE_ENV: reads plain ones from a directory or a tar, and never too much.

Steps write them, so nothing about them is certain: they may be links, devices, or larger than the disk.
"""

from __future__ import annotations

import io
import os
import stat
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.core import limits
from pistage.core.plans.env_files import ENV
from pistage.core.plans.plan import Context, FailureClass, Task
from pistage.value import replace

VARIABLE: Final = "PISTAGE_OUTPUTS"
#: Where the directory is in containers and sandboxes.
DIRECTORY: Final = "/pistage/outputs"
FILE_BYTES_MAX: Final = limits.INPUT_VALUE_BYTES_MAX + 2  # one more than is kept, after a newline
FILES_MAX: Final = 1_000
#: Of a tar with as many bytes as a task may leave. An engine sends it whole.
TAR_BYTES_MAX: Final = 16 * limits.MIB
_HERE: Final = os.O_NOFOLLOW | os.O_CLOEXEC


def variables_directory(step_id: str) -> str:
    """Where PISTAGE_ENV of a step is in containers and sandboxes."""
    return f"/pistage/env/{step_id}"


def with_directories(task: Task, command: StepCommand) -> StepCommand:
    """The command with the variables that name its directories in a container."""
    named = {VARIABLE: DIRECTORY} if task.outputs else {}
    named |= {ENV: variables_directory(command.variables_of)} if command.variables_of else {}
    return replace(command, env={**command.env, **named})


def directories_of(task: Task, context: Context) -> list[str]:
    """Those that the container of a context needs."""
    steps = task.steps_in(context) if task.hands_on_variables else ()
    return [*([DIRECTORY] if task.outputs else []), *(variables_directory(step.id) for step in steps)]


def files_in(directory: Path, variable: str = VARIABLE) -> dict[str, bytes]:
    """The plain files in a directory of this machine, each up to FILE_BYTES_MAX; ExecutionError if too many."""
    try:
        top = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | _HERE)
    except OSError:
        return {}  # no step has begun, or one has removed it
    try:
        names = os.listdir(top)  # noqa: PTH208 - of what was opened, not of its name
        refuse_if_too_many(len(names), variable)
        return {name: data for name in names if (data := _file_in(top, name)) is not None}
    finally:
        os.close(top)


def _file_in(top: int, name: str) -> bytes | None:
    try:
        file = os.open(name, os.O_RDONLY | os.O_NONBLOCK | _HERE, dir_fd=top)  # a pipe must not be waited for
    except OSError:
        return None
    try:
        return _read(file) if stat.S_ISREG(os.fstat(file).st_mode) else None
    finally:
        os.close(file)


def _read(file: int) -> bytes:
    data = b""
    while len(data) < FILE_BYTES_MAX and (more := os.read(file, FILE_BYTES_MAX - len(data))):
        data += more
    return data


def files_of_tar(archive: bytes, variable: str = VARIABLE) -> Mapping[str, bytes]:
    """The same for a tar of the directory."""
    found: dict[str, bytes] = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in tar:
                _, _, name = member.name.strip("/").partition("/")
                if member.isreg() and name and "/" not in name and (file := tar.extractfile(member)) is not None:
                    found[name] = file.read(FILE_BYTES_MAX)
                    refuse_if_too_many(len(found), variable)
    except tarfile.TarError as error:
        raise ExecutionError(FailureClass.LOST, f"the files in {variable} could not be read: {error}") from None
    return found


def refuse_if_too_many(count: int, variable: str = VARIABLE) -> None:
    """ExecutionError for more files than any task needs."""
    if count > FILES_MAX:
        raise ExecutionError(FailureClass.FAILURE, f"there are more than {FILES_MAX} files in {variable}")


def too_large(variable: str = VARIABLE) -> ExecutionError:
    """The error for a tar that is not read to its end."""
    reason = f"the files in {variable} exceed {TAR_BYTES_MAX // limits.MIB} MiB: pass large files in a volume"
    return ExecutionError(FailureClass.FAILURE, reason)


def empty_directory(paths: Sequence[str] = (DIRECTORY,)) -> bytes:
    """A tar with the directories, to unpack at the root of a container: every user can write to them."""
    above = {str(parent): 0o755 for path in paths for parent in PurePosixPath(path).parents[:-1]}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for name, mode in sorted((above | dict.fromkeys(paths, 0o1777)).items()):
            member = tarfile.TarInfo(name.lstrip("/"))
            member.type, member.mode = tarfile.DIRTYPE, mode
            tar.addfile(member)
    return packed.getvalue()
