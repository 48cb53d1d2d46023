"""Creates a backup over the API, as a new directory alongside earlier backups, which are never modified.

The state is saved first, followed by the logs and content blocks that it refers to. Files that are intact in the
previous backup are hard-linked instead of downloaded. Each backup is therefore self-contained, but needs disk space
only for new data.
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
from pistage.master.backup.copies import STATE, UnreadableItem
from pistage.master.logs.run_archive import unpack_run
from pistage.master.state.directories import sync_directory
from pistage.master.state.queries import backup_queries
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.value import Mutable, field

log = logging.getLogger(__name__)

_NAME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d{6}\.\d{3}Z")
_UNFINISHED: Final = "unfinished"


class TakenBackup(Mutable, kw_only=False):
    """A summary of a finished backup: its path, how many runs and artifacts it covers, and which of them were
    unreadable.
    """

    path: Path
    runs: int = 0
    artifacts: int = 0
    fetched_bytes: int = 0
    unreadable: list[UnreadableItem] = field(default_factory=list)


def newest_backup(directory: Path) -> Path | None:
    """Return the path of the newest backup in a directory, or None if there is none."""
    return max(
        (path.parent for path in directory.glob(f"*/{STATE}") if _NAME.fullmatch(path.parent.name)), default=None
    )


async def take_backup(client: Client, directory: Path) -> TakenBackup:
    """Create a new backup in `directory`. Disk writes block, so run this on a dedicated event loop.

    Raise PistageError `conflict` if the directory holds backups of another cluster, or `storage` if writing fails.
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
    """Report to the masters that a backup has finished, for the metric `pistage_backup_age_seconds`.

    Errors are not raised, because the backup is valid even if it cannot be reported. The masters may be unreachable,
    run an older version, or be a read-only test restore.
    """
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
    """Writes one backup of the cluster's state, logs and artifacts to the directory `path`.

    If an interrupted backup has left artifact data in that directory, the data is reused.
    """

    def __init__(self, client: Client, path: Path, previous: Path | None) -> None:
        self._client, self._calls = client, BackupCalls(client)
        self._path, self._previous = path, previous
        self._taken = TakenBackup(path)

    async def take(self) -> TakenBackup:
        self._path.mkdir(mode=0o700, exist_ok=True)
        shutil.rmtree(self._path / "logs", ignore_errors=True)
        for part in self._path.glob(f".{STATE}.*"):  # left by a backup process that was killed
            part.unlink()
        self._taken.fetched_bytes += await self._client.save_snapshot(self._path / STATE)
        with closing(backup_queries.open_snapshot(self._path / STATE)) as db:
            ended = self._ended_earlier(meta.get(db, "cluster_id"))
            flaws: dict[str, str] = {}
            # Artifacts first, because checkpoints are replaced quickly.
            for title, bundle in backup_queries.artifacts(db):
                if bundle not in flaws:
                    flaws[bundle] = await self._save_bundle(bundle)
                self._note(f"the artifact {title}", flaws[bundle])
                self._taken.artifacts += 1
            for run in backup_queries.runs_with_output(db):
                self._note(f"the logs of {run.title}", await self._save_output(run, is_known=run.id in ended))
                self._taken.runs += 1
        return self._taken

    def _note(self, what: str, flaw: str) -> None:
        if flaw:
            self._taken.unreadable.append(UnreadableItem(what, flaw))

    def _ended_earlier(self, cluster_id: str | None) -> set[str]:
        """Return the ids of the runs that were already finished in the previous backup.

        Raises PistageError `conflict` if that backup is of another cluster. Otherwise, backups of a newly created
        cluster could displace those of the cluster that it replaced.
        """
        if self._previous is None:
            return set()
        with suppress(sqlite3.Error), closing(backup_queries.open_snapshot(self._previous / STATE)) as db:
            if meta.get(db, "cluster_id") != cluster_id:
                raise PistageError(
                    Code.CONFLICT,
                    f"{self._previous} is a backup of another cluster",
                    hint="if the masters have lost their data, restore it; otherwise choose another directory",
                )
            return backup_queries.ended_runs(db)
        return set()  # the previous snapshot is corrupt

    async def _save_output(self, run: RunWithOutput, *, is_known: bool) -> str:
        target = self._path / "logs" / run.id
        if is_known and self._previous is not None:
            known = self._previous / "logs" / run.id
            if known.is_dir() and not copies.verify_logs(known, run):
                shutil.copytree(known, target, copy_function=copies.link_file)
                return ""
        # Logs that are deleted during the download arrive incomplete. On the second request, the master reports the
        # deletion.
        return await self._fetch_output(run, target) and await self._fetch_output(run, target)

    async def _fetch_output(self, run: RunWithOutput, target: Path) -> str:
        packed = self._path / "run.tar"
        shutil.rmtree(target, ignore_errors=True)
        try:
            if not await self._calls.save_output(run.id, packed):  # deleted since the state was saved
                target.parent.mkdir(exist_ok=True)
                target.with_suffix(copies.DROPPED).touch()
                return ""
            self._taken.fetched_bytes += packed.stat().st_size
            unpack_run(packed, target)
        finally:
            packed.unlink(missing_ok=True)
        return copies.verify_logs(target, run)

    async def _save_bundle(self, bundle: str) -> str:
        """Copy all available data blocks of one artifact into the backup.

        Return "" if it is complete, otherwise a description of what is missing.
        """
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
        if (data := copies.read_verified_block(self._path, digest)) is not None:
            return data
        if self._previous is not None and (data := copies.read_verified_block(self._previous, digest)) is not None:
            target = copies.block_path(self._path, digest)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.unlink(missing_ok=True)
            copies.link_file(copies.block_path(self._previous, digest), target)
        elif (data := await self._calls.fetch_block(digest)) is not None:
            copies.write_block(self._path, digest, data)
            self._taken.fetched_bytes += len(data)
        return data
