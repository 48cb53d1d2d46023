"""Takes over the data of `pistage dev`, for `cluster init --install --from-dev`.

The original stays as a backup. It is renamed before the copy, so that two clusters never run the same schedules.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from pistage.agent.directory import fsync_directory, replace_file
from pistage.cli.commands.cluster.install.machine import USER, InstallStep, LocalMachine, has_files
from pistage.cli.local.home import LocalDataDir
from pistage.errors import Code, PistageError
from pistage.file_status import exists, is_file, is_symlink

_MOVED: Final = "master.moved"
# This file in the configuration directory is written once the copy is complete. It holds the path of the `pistage dev`
# directory, escaped with `ascii()`.
_RECORD: Final = "from-dev"


def has_taken_over(machine: LocalMachine, dev_dir: Path) -> bool:
    """Return whether an earlier installation has completely copied the data in `dev_dir`."""
    record = machine.config_dir / _RECORD
    if not has_files(machine.master_dir) or not exists(record):
        return False
    return record.read_text(encoding="ascii") == ascii(str(dev_dir))


def pending_takeover(machine: LocalMachine, dev_dir: Path) -> Iterator[InstallStep]:
    """Yield the steps that remain. Raises PistageError if there is no data, or if data would be replaced."""
    home = LocalDataDir(dev_dir)
    moved = dev_dir / _MOVED
    if not (home.is_used() or exists(moved)):
        hint = "name its data directory, such as /home/ada/.local/share/pistage"
        raise PistageError(Code.USAGE, f"{dev_dir} has no data of `pistage dev`", hint=hint)
    if has_files(machine.master_dir):
        message = f"{machine.master_dir} already has the data of a cluster"
        raise PistageError(Code.CONFLICT, message, hint="omit --from-dev, or move that data away")
    for path in (home.master_dir, moved, dev_dir / "lock"):
        if is_symlink(path):
            raise PistageError(Code.USAGE, f"{path} is a symbolic link", hint="replace it with what it points to")
    if home.is_used():  # the master's data is still in its place; otherwise an interrupted takeover has renamed it
        if exists(moved):
            message = f"{dev_dir} has the data of two clusters, in master and {_MOVED}"
            raise PistageError(Code.CONFLICT, message, hint="move away the one that you do not want")
        _refuse_if_running(home)
        yield InstallStep(title=f"rename {home.master_dir} to {_MOVED}", apply=partial(_retire, home, moved))
    yield InstallStep(title=f"copy {moved} to {machine.master_dir}", apply=partial(_copy, machine, moved))


def read_dev_agent(dev_dir: Path) -> str:
    """Return the ID of the agent of `pistage dev`, or "" if it never ran one."""
    file = LocalDataDir(dev_dir).agent_dir / "id"
    return file.read_text(encoding="ascii", errors="replace").strip() if is_file(file) else ""


def _refuse_if_running(home: LocalDataDir) -> None:
    """Raise PistageError if `pistage dev` is running. Create no lock file, because planning must change nothing."""
    if exists(home.path / "lock"):
        with _stopped(home):
            pass


@contextmanager
def _stopped(home: LocalDataDir) -> Iterator[None]:
    """Hold the lock of the data directory. Raise PistageError if another process has it."""
    with home.lock() as is_free:
        if not is_free:
            hint = "wait for its runs to finish, stop it, and repeat the command"
            raise PistageError(Code.CONFLICT, f"`pistage dev` or another command is using {home.path}", hint=hint)
        yield


def _retire(home: LocalDataDir, moved: Path) -> None:
    with _stopped(home):
        home.master_dir.rename(moved)
        fsync_directory(home.path)


def _copy(machine: LocalMachine, source: Path) -> None:
    draft = machine.master_dir.with_name("master.draft")
    machine.make_directory(draft.parent, 0o755, "root:root")
    machine.run("rm", "-rf", draft)
    machine.run("cp", "-a", f"{source}/.", draft)
    machine.run("chown", "-hR", f"{USER}:{USER}", draft)
    machine.run("sync", "-f", draft)
    draft.rename(machine.master_dir)
    fsync_directory(draft.parent)
    replace_file(machine.config_dir / _RECORD, ascii(str(source.parent)), mode=0o644)
