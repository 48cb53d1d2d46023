"""Safely reads the files in PISTAGE_OUTPUTS, PISTAGE_ENV and PISTAGE_SUMMARY from a directory or a tar archive.

Steps write these files, so they are untrusted: they may be links, devices, or larger than the disk. Only regular files
are read, and only up to a size limit.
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
#: The path of PISTAGE_OUTPUTS in containers and sandboxes.
DIRECTORY: Final = "/pistage/outputs"
SUMMARY: Final = "PISTAGE_SUMMARY"
#: The directory for summary files in containers. Every container already has it for Pistage's step supervisor, and
#: every user can write there.
SUMMARIES: Final = "/.pistage"
FILE_BYTES_MAX: Final = limits.INPUT_VALUE_BYTES_MAX + 2  # the limit, a newline, and one byte to detect overflow
FILES_MAX: Final = 1_000
#: The size limit for the tar archive of a task's files, which an engine always sends in full.
TAR_BYTES_MAX: Final = 16 * limits.MIB
_OPEN_FLAGS: Final = os.O_NOFOLLOW | os.O_CLOEXEC


def variables_directory(step_id: str) -> str:
    """Return the path of a step's PISTAGE_ENV directory in containers and sandboxes."""
    return f"/pistage/env/{step_id}"


def summary_name(step_id: str) -> str:
    """Return the name of the file that is a step's PISTAGE_SUMMARY."""
    return f".summary-{step_id}.md"


def with_summary(command: StepCommand, directory: str) -> StepCommand:
    """Return `command` with $PISTAGE_SUMMARY set to its step's file in `directory`, if it belongs to a step."""
    step_id = command.summary_of
    if not step_id:
        return command
    path = str(PurePosixPath(directory, summary_name(step_id)))
    return replace(command, env={**command.env, SUMMARY: path})


def with_directories(task: Task, command: StepCommand) -> StepCommand:
    """Return `command` with $PISTAGE_OUTPUTS, $PISTAGE_ENV and $PISTAGE_SUMMARY added to its environment.

    The first two name the directories in the container where a step writes task outputs and exports variables. Each
    variable is set only if that feature is used.
    """
    named = {VARIABLE: DIRECTORY} if task.outputs else {}
    if command.variables_of:  # the id of the step that may export variables
        named[ENV] = variables_directory(command.variables_of)
    return with_summary(replace(command, env={**command.env, **named}), SUMMARIES)


def directories_of(task: Task, context: Context) -> list[str]:
    """Return the directories to create in a container, so that its steps can write task outputs and export variables.

    The steps find these directories through $PISTAGE_OUTPUTS and $PISTAGE_ENV. Those that the task does not use are
    omitted.
    """
    steps = task.steps_in(context) if task.hands_on_variables else ()
    outputs = [DIRECTORY] if task.outputs else []
    return outputs + [variables_directory(step.id) for step in steps]


def files_in(directory: Path, variable: str = VARIABLE) -> dict[str, bytes]:
    """Read the regular files in a local directory, each up to FILE_BYTES_MAX.

    Raises ExecutionError if there are too many.
    """
    try:
        top = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | _OPEN_FLAGS)
    except OSError:
        return {}  # no step has started, or a step removed the directory
    try:
        names = os.listdir(top)  # noqa: PTH208 - lists the open descriptor
        refuse_if_too_many(len(names), variable)
        return {name: data for name in names if (data := _file_in(top, name)) is not None}
    finally:
        os.close(top)


def start_of_file(directory: Path, name: str, bytes_max: int) -> bytes:
    """Read up to `bytes_max` bytes of a file in a local directory. Return b"" if it is not a regular file."""
    try:
        top = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | _OPEN_FLAGS)
    except OSError:
        return b""
    try:
        return _file_in(top, name, bytes_max) or b""
    finally:
        os.close(top)


def _file_in(top: int, name: str, bytes_max: int = FILE_BYTES_MAX) -> bytes | None:
    try:
        file = os.open(name, os.O_RDONLY | os.O_NONBLOCK | _OPEN_FLAGS, dir_fd=top)  # do not block on a pipe
    except OSError:
        return None
    try:
        return _read(file, bytes_max) if stat.S_ISREG(os.fstat(file).st_mode) else None
    finally:
        os.close(file)


def _read(file: int, bytes_max: int) -> bytes:
    data = b""
    while len(data) < bytes_max and (more := os.read(file, bytes_max - len(data))):
        data += more
    return data


def files_of_tar(archive: bytes, variable: str = VARIABLE) -> Mapping[str, bytes]:
    """Return the files that steps wrote to $PISTAGE_OUTPUTS or $PISTAGE_ENV, given a tar archive of that directory.

    Only regular files directly in the directory count. Each is read up to FILE_BYTES_MAX, and ExecutionError is raised
    if there are too many. `variable` names the directory in error messages.
    """
    found: dict[str, bytes] = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in tar:
                _, _, name = member.name.strip("/").partition("/")  # names start with the directory: `outputs/version`
                is_at_top = name and "/" not in name
                file = tar.extractfile(member) if member.isreg() and is_at_top else None
                if file is not None:
                    found[name] = file.read(FILE_BYTES_MAX)
                    refuse_if_too_many(len(found), variable)
    except tarfile.TarError as error:
        raise ExecutionError(FailureClass.LOST, f"the files in {variable} could not be read: {error}") from None
    return found


def refuse_if_too_many(count: int, variable: str = VARIABLE) -> None:
    """Raise ExecutionError if steps wrote more than FILES_MAX files to $PISTAGE_OUTPUTS or $PISTAGE_ENV.

    `count` is the number of files, and `variable` names the directory in the message.
    """
    if count > FILES_MAX:
        raise ExecutionError(FailureClass.FAILURE, f"there are more than {FILES_MAX} files in {variable}")


def too_large(variable: str = VARIABLE) -> ExecutionError:
    """Build the error for steps that wrote too much data to $PISTAGE_OUTPUTS or $PISTAGE_ENV.

    The limit is TAR_BYTES_MAX, for the tar archive of the directory. `variable` names the directory in the message.
    """
    reason = f"the files in {variable} exceed {TAR_BYTES_MAX // limits.MIB} MiB: pass large files in a volume"
    return ExecutionError(FailureClass.FAILURE, reason)


def empty_directory(paths: Sequence[str] = (DIRECTORY,)) -> bytes:
    """Build a tar archive that creates an empty, world-writable directory at each of `paths`.

    The archive must be unpacked at a container's root.
    """
    parent_modes = {str(parent): 0o755 for path in paths for parent in PurePosixPath(path).parents[:-1]}  # without "/"
    modes = parent_modes | dict.fromkeys(paths, 0o1777)
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for name, mode in sorted(modes.items()):
            member = tarfile.TarInfo(name.lstrip("/"))
            member.type = tarfile.DIRTYPE
            member.mode = mode
            tar.addfile(member)
    return packed.getvalue()
