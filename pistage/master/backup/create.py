"""Takes a backup over the API, as a new directory beside the earlier ones, which it never changes.

The state is saved first; output and blocks are those that it names. What the previous backup has whole is linked, not
fetched, so each backup is complete by itself and takes only the space of what is new.
"""

from __future__ import annotations

import fcntl
import logging
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from pistage.client import Client
from pistage.client.backup import BackupCalls
from pistage.core.machine import meta
from pistage.errors import Code, PistageError
from pistage.master.backup import copies
from pistage.master.backup.copies import STATE, Unreadable
from pistage.master.logs.run_archive import unpack_run
from pistage.master.state.directories import sync_directory
from pistage.master.state.queries import backup_queries
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.value import Mutable, field

log = logging.getLogger(__name__)

_NAME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d{6}\.\d{3}Z")
_UNFINISHED: Final = "unfinished"


class TakenBackup(Mutable, kw_only=False):
    """A backup at `path`, with the output of so many `runs` and so many `artifacts`, but for what is `unreadable`."""

    path: Path
    runs: int = 0
    artifacts: int = 0
    fetched_bytes: int = 0
    unreadable: list[Unreadable] = field(default_factory=list)


def newest_backup(directory: Path) -> Path | None:
    """The newest of the backups in a directory; None if it has none."""
    return max(
        (path.parent for path in directory.glob(f"*/{STATE}") if _NAME.fullmatch(path.parent.name)), default=None
    )


async def take_backup(client: Client, directory: Path) -> TakenBackup:
    """Add a backup to `directory`. Blocks while it writes, so run it without an event loop, or in a thread's own.

    PistageError `conflict` if the directory has backups of another cluster, `storage` if its disk refuses.
    """
    try:
        with _alone_in(directory):
            name = datetime.now(UTC).isoformat(timespec="milliseconds").replace(":", "").replace("+0000", "Z")
            taken = await _Backup(client, directory / _UNFINISHED, newest_backup(directory)).take()
            copies.sync_tree(taken.path)
            taken.path = taken.path.rename(directory / name)
            sync_directory(directory)
    except OSError as error:
        raise PistageError(Code.STORAGE, f"cannot write a backup to {directory}: {error.strerror or error}") from None
    if not taken.unreadable:
        await _record(client)
    return taken


async def _record(client: Client) -> None:
    """The backup is good even if the masters cannot record it: they may be older, a test restore, or gone."""
    try:
        await BackupCalls(client).record_backup()
    except PistageError as error:
        if error.code is not Code.NOT_FOUND:
            log.warning("the backup is complete, but pistage_backup_age_seconds will not show it: %s", error)


@contextmanager
def _alone_in(directory: Path) -> Iterator[None]:
    directory.mkdir(mode=0o700, exist_ok=True)
    with (directory / "lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise PistageError(Code.CONFLICT, f"another backup is being written to {directory}") from None
        yield


class _Backup:
    """One backup while it is written to `path`. The blocks that a broken try has left there are used."""

    def __init__(self, client: Client, path: Path, previous: Path | None) -> None:
        self._client, self._calls = client, BackupCalls(client)
        self._path, self._previous = path, previous
        self._taken = TakenBackup(path)

    async def take(self) -> TakenBackup:
        self._path.mkdir(mode=0o700, exist_ok=True)
        shutil.rmtree(self._path / "logs", ignore_errors=True)
        for part in self._path.glob(f".{STATE}.*"):  # of a command that was killed
            part.unlink()
        self._taken.fetched_bytes += await self._client.save_snapshot(self._path / STATE)
        with closing(backup_queries.open_snapshot(self._path / STATE)) as db:
            ended = self._ended_earlier(meta.get(db, "cluster_id"))
            flaws: dict[str, str] = {}
            for title, bundle in backup_queries.artifacts(db):  # first: a checkpoint is soon replaced
                if bundle not in flaws:
                    flaws[bundle] = await self._save_bundle(bundle)
                self._note(f"the artifact {title}", flaws[bundle])
                self._taken.artifacts += 1
            for run in backup_queries.runs_with_output(db):
                self._note(f"the output of {run.title}", await self._save_output(run, is_known=run.id in ended))
                self._taken.runs += 1
        return self._taken

    def _note(self, what: str, flaw: str) -> None:
        if flaw:
            self._taken.unreadable.append(Unreadable(what, flaw))

    def _ended_earlier(self, cluster_id: str | None) -> set[str]:
        """The runs that had ended at the previous backup. A cluster that began anew must not displace its backups."""
        if self._previous is None:
            return set()
        with suppress(sqlite3.Error), closing(backup_queries.open_snapshot(self._previous / STATE)) as db:
            if meta.get(db, "cluster_id") != cluster_id:
                raise PistageError(
                    Code.CONFLICT,
                    f"{self._previous} is a backup of another cluster",
                    hint="if the masters have lost their data, restore it; else name another directory",
                )
            return backup_queries.ended_runs(db)
        return set()  # it is damaged

    async def _save_output(self, run: RunWithOutput, *, is_known: bool) -> str:
        target = self._path / "logs" / run.id
        if is_known and self._previous is not None:
            known = self._previous / "logs" / run.id
            if known.is_dir() and not copies.flaw_of_output(known, run):
                shutil.copytree(known, target, copy_function=copies.link_file)
                return ""
        # Output that is dropped while it is sent arrives in part. The master says so when it is asked again.
        return await self._fetch_output(run, target) and await self._fetch_output(run, target)

    async def _fetch_output(self, run: RunWithOutput, target: Path) -> str:
        packed = self._path / "run.tar"
        shutil.rmtree(target, ignore_errors=True)
        try:
            if not await self._calls.save_output(run.id, packed):  # dropped since the state was saved
                target.parent.mkdir(exist_ok=True)
                target.with_suffix(copies.DROPPED).touch()
                return ""
            self._taken.fetched_bytes += packed.stat().st_size
            unpack_run(packed, target)
        finally:
            packed.unlink(missing_ok=True)
        return copies.flaw_of_output(target, run)

    async def _save_bundle(self, bundle: str) -> str:
        """Save as much of a bundle as there is. Returns why it is not whole, or ""."""
        try:
            root = await self._save_block(bytes.fromhex(bundle))
            digests = [] if root is None else copies.blocks_of(root)
        except ValueError:
            root = None
        if root is None:
            return "no master has its index"
        lost = sum([await self._save_block(digest) is None for digest in digests])
        return f"no master has {lost} of its {len(digests)} blocks" if lost else ""

    async def _save_block(self, digest: bytes) -> bytes | None:
        if (data := copies.whole_block(self._path, digest)) is not None:
            return data
        if self._previous is not None and (data := copies.whole_block(self._previous, digest)) is not None:
            target = copies.block_path(self._path, digest)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.unlink(missing_ok=True)
            copies.link_file(copies.block_path(self._previous, digest), target)
        elif (data := await self._calls.fetch_block(digest)) is not None:
            copies.write_block(self._path, digest, data)
            self._taken.fetched_bytes += len(data)
        return data
