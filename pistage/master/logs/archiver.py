"""Log archiving: moves the logs of finished runs to the archive (an object store).

The leader uploads a run's compacted files and index, and then records in the state that they are archived. Each master
retains the index and, once the compacted files are old enough, replaces them with stubs that point to the archive. If
no master has the index, the leader restores it from the archive.

A run's objects are named `CLUSTER_ID/RUN_ID/PLACE/FILE`, where the "place" is a random id of the pass that uploaded
them. "Sealed" means compacted, and "dropped" logs are those that retention has deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import threading
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from pistage import platforms, wire
from pistage.background import run_in_thread, running, wait_at_most
from pistage.core import ids
from pistage.core.changes import RunEnded
from pistage.core.commands import ArchiveOutput, ForgetArchive
from pistage.core.machine import Outcome
from pistage.core.retention import DROPS_MAX
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.logs import run_index
from pistage.master.logs.archive import STOP_UPLOAD, Archive, archive_at
from pistage.master.logs.compacted_file import CompactedFile, stub_of
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.run_state import put_stub
from pistage.master.logs.scans import RunScan
from pistage.master.logs.store import OutputStore
from pistage.master.state.queries import cluster_queries, log_queries, log_scan_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.value import Frozen

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 300.0
_INHERITED_MAX = 1_000  # how many of the latest changes a follower remembers, in case it becomes the leader


class ArchivableRun(Frozen, kw_only=False):
    """A finished run with logs on this master.

    `url` and `place` locate it in the archive, or are "" if it is not archived.
    """

    run_id: str
    finished_at: int  # milliseconds UTC
    url: str
    place: str


class Archiver:
    """Uploads the logs of finished runs to the archive, and frees their local disk space.

    Run `serve` on every master, and also `lead` on the leader. Both work every few minutes and after `wake`.
    `replication` is used to find out what the other masters have. The constructor raises PistageError `usage` if `url`
    is not a valid archive URL. With an empty `url`, nothing is uploaded, but logs archived earlier are still managed.
    Local files are replaced `after_s` seconds after their run has finished.
    """

    def __init__(
        self,
        replica: Replica,
        store: OutputStore,
        directory: Path,
        *,
        url: str,
        after_s: float,
        replication: OutputReplication | None = None,
    ) -> None:
        self._replica = replica
        self._store = store
        self._directory = directory
        self._replication = replication
        self._lost: set[str] = set()  # runs whose logs are missing from the archive too
        self._url = url
        self._after_ms = int(after_s * 1000)
        self._wake_up = asyncio.Event()
        self.last_error = ""  # error of the last pass, or "" if it succeeded
        if url:
            Archive(url)  # raises if the URL is invalid
        # The runs that have ended, and those whose logs were dropped, while this master was a follower.
        self._ended: deque[str] = deque(maxlen=_INHERITED_MAX)
        self._dropped: deque[str] = deque(maxlen=_INHERITED_MAX)
        self._is_leading = False
        self._unreachable: dict[str, PistageError] = {}  # archives in which a deletion failed in this round, by URL
        # Each of the four jobs has a scan, which passes batches of run ids to the job's callback. `check_recent` passes
        # the recent runs and those given to `mark`. `check_all` eventually passes all runs. The callback returns how
        # many runs needed work, from which the scan detects a backlog.
        self._evictions = RunScan(directory, "log-eviction", lambda: replica.reader, self._replace_old_files)
        self._uploads = RunScan(directory, "log-upload", lambda: replica.reader, self._upload_sealed)
        self._downloads = RunScan(directory, "log-download", lambda: replica.reader, self._restore_indexes)
        self._deletions = RunScan(
            directory,
            "log-deletion",
            lambda: replica.reader,
            self._delete_archived,
            is_of_dropped=True,
            on_pass=self._mark_forgotten,
        )
        replica.on_applied(self._on_applied)
        store.on_change(lambda run_id: self._on_changed((run_id,)))

    def _on_applied(self, outcome: Outcome) -> None:
        self._on_changed(outcome.runs)
        if self._is_leading:
            self._deletions.mark(outcome.dropped)
        else:
            self._ended.extend(change.run_id for change in outcome.changes if isinstance(change, RunEnded))
            self._dropped.extend(outcome.dropped)

    def _on_changed(self, run_ids: Sequence[str]) -> None:
        self._evictions.mark(run_ids)
        if self._is_leading:
            self._uploads.mark(run_ids)

    def wake(self) -> None:
        """Make the log archiver check for work now, instead of at its next interval."""
        # Both loops wait on this event, so it is replaced instead of cleared. Each loop takes the event before it
        # starts to work, and thus notices a `wake` that arrives during that work.
        self._wake_up.set()
        self._wake_up = asyncio.Event()

    async def serve(self) -> None:
        """Free disk space by replacing old log files that are already archived with small pointers to the archive,
        until cancelled.
        """
        async with running(self._evictions.check_all()):
            while True:
                wake_up = self._wake_up
                try:
                    await self._evictions.check_recent(self._first_recent_id())
                except PistageError as refusal:
                    log.warning("could not remove local copies of archived logs; will retry: %s", refusal)
                await wait_at_most(wake_up, _CHECK_EVERY_S)

    async def lead(self) -> None:
        """Maintain the log archive (an object store) on the leader, until cancelled.

        Each round uploads compressed logs, and deletes the archived logs that retention has removed. It also downloads
        the log indexes that no master has any more.
        """
        self._is_leading = True
        self._uploads.mark(self._ended)
        self._deletions.mark(self._dropped)
        try:
            async with running(*(scan.check_all() for scan in (self._downloads, self._deletions, self._uploads))):
                while True:
                    wake_up = self._wake_up
                    await self._maintain()
                    await wait_at_most(wake_up, _CHECK_EVERY_S)
        finally:
            self._is_leading = False

    async def _maintain(self) -> None:
        errors: list[str] = []
        # Each of these jobs runs even if an earlier one fails.
        for work in (self._downloads.check_recent, self._delete_dropped, self._uploads.check_recent):
            try:
                await work()
            except PistageError as refusal:
                errors.append(str(refusal))
        last_error = "; ".join(dict.fromkeys(errors))
        if last_error and last_error != self.last_error:
            log.warning("archive: %s", last_error)
        self.last_error = last_error

    async def _ended_among(self, run_ids: Sequence[str]) -> list[ArchivableRun]:
        """Return the finished runs among `run_ids`, or none if no archive is configured or still holds logs."""
        async with self._replica.reader.single() as snapshot:
            if not self._url and not await log_queries.has_archived(snapshot):
                return []
            return [ArchivableRun(*row) for row in await log_queries.archivable(snapshot, run_ids)]

    # --- on the leader ------------------------------------------------------------------------------------------

    async def _upload_sealed(self, run_ids: Sequence[str]) -> int:
        """Upload those of the runs that are ready for it, and return their number."""
        if not self._url:
            return 0
        async with self._replica.reader.single() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
        # Each pass uploads to its own directory in the archive. An upload thread of a former leader or of a cancelled
        # pass may still be writing or deleting objects, and must not damage a newer, successful upload of the same run.
        place = wire.new_id()
        count = 0
        stored: list[str] = []
        for run in await self._ended_among(run_ids):
            if not run.url and await self._upload(f"{cluster_id}/{run.run_id}/{place}", run.run_id):
                stored.append(run.run_id)
                count += 1
            if len(stored) == DROPS_MAX:  # the most runs that one command may name
                await self._propose_archived(stored, place)
        await self._propose_archived(stored, place)
        return count

    async def _propose_archived(self, stored: list[str], place: str) -> None:
        """Record in the state that the runs in `stored` are archived, and empty that list."""
        if stored:
            command = ArchiveOutput(run_ids=tuple(stored), url=self._url, place=place)
            await self._replica.propose(command)
            log.info("archived the logs of %d runs", len(stored))
            self._deletions.mark(stored)  # in case they were dropped during the upload
            stored.clear()

    async def _upload(self, name: str, run_id: str) -> bool:
        """Upload a run's logs if all its attempts are present and compacted. Return whether they were uploaded."""
        paths = await asyncio.to_thread(_files_to_upload, self._directory / run_id)
        if not paths:
            return False
        async with self._replica.reader.single() as snapshot:
            with_logs = await log_queries.attempts_with_logs(snapshot, run_id)
        present = {path.stem for path in paths}  # a compacted file is named after its attempt
        if not with_logs <= present:  # a new leader may not have all the logs yet
            return False
        stop = threading.Event()
        STOP_UPLOAD.set(stop)  # a context variable, through which the upload's thread sees the event
        try:
            return await asyncio.to_thread(_upload_files, self._url, name, paths)
        finally:
            stop.set()  # shutdown or loss of leadership must not wait for a slow upload

    async def _restore_indexes(self, run_ids: Sequence[str]) -> int:
        """Download the log index of each archived run that no master has any more. Return how many were restored."""
        archived = [run for run in await self._ended_among(run_ids) if run.url and run.run_id not in self._lost]
        if self._replication is None or not archived:
            return 0
        async with self._replica.reader.single() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
        missing = await asyncio.to_thread(_without_index, self._directory, archived)
        for run in missing:
            if not await self._replication.readable(run.run_id):
                await self._restore_index(run.run_id, run.url, f"{cluster_id}/{run.run_id}/{run.place}")
                self._replication.drop([run.run_id])  # forces replication to determine the log's length again
        return sum(run.run_id not in self._lost for run in missing)

    async def _restore_index(self, run_id: str, url: str, name: str) -> None:
        fresh = self._directory / f"{run_id}.fetching"
        try:
            await run_in_thread(fetch_stubs, url, name, fresh)
            if await self._store.adopt(run_id, fresh):
                log.info("run=%s logs restored from the archive", run_id)
        except PistageError as error:
            if error.code is not Code.STORAGE:
                raise
            self._lost.add(run_id)
            log.error("run=%s logs are lost: no master has them, and %s", run_id, error.message)
        finally:
            shutil.rmtree(fresh, ignore_errors=True)

    async def _delete_dropped(self) -> None:
        self._unreachable.clear()
        await self._deletions.check_recent()
        if self._unreachable:
            raise next(iter(self._unreachable.values()))

    async def _mark_forgotten(self) -> None:
        """Find dropped logs that are still in the archive, and mark them for the deletion scan.

        The scan by itself reads the state's list of drops, and runs that were removed long ago are not in that list.
        """
        async with self._replica.reader.single() as snapshot:
            rows = await log_queries.archived(snapshot, "", _INHERITED_MAX, is_dropped=True)
        self._deletions.mark(row["run_id"] for row in rows)

    async def _delete_archived(self, run_ids: Sequence[str]) -> int:
        """Delete the dropped logs of these runs from the archive, and return how many of the runs it had."""
        async with self._replica.reader.snapshot() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
            urls = await log_scan_queries.dropped_in_archive(snapshot, run_ids)
        gone: list[str] = []
        # After a restore from a backup, nothing is deleted until an administrator has confirmed the restore.
        if urls and not await unconfirmed_restore(self._replica.reader):
            for run_id, url in urls.items():
                if url not in self._unreachable:
                    try:
                        await asyncio.to_thread(_delete, url, f"{cluster_id}/{run_id}")
                    except PistageError as refusal:
                        self._unreachable[url] = refusal
                    else:
                        gone.append(run_id)
        self._deletions.mark(urls.keys() - gone)  # try the others again later
        for start in range(0, len(gone), DROPS_MAX):
            await self._replica.propose(ForgetArchive(run_ids=tuple(gone[start : start + DROPS_MAX])))
        return len(gone)

    # --- on every master ----------------------------------------------------------------------------------------

    def _first_recent_id(self) -> str:
        """Return the lowest id of a run that was created less than `archive_after` ago."""
        created_at = max(0, self._replica.now_ms() - self._after_ms)
        return ids.make_id(created_at, bytes(10))  # an id is a time followed by random bytes, which are zeros here

    async def _replace_old_files(self, run_ids: Sequence[str]) -> int:
        """Replace the old archived files of these runs with stubs.

        A run that finished too recently, or whose archive is unreachable, is marked for a later check. Return the
        number of runs whose files were replaced, plus the number that were newly postponed in this way.
        """
        # Run ids sort by creation time, so this comparison selects the archived runs that were created long enough ago.
        archived = [run for run in await self._ended_among(run_ids) if run.url and run.run_id < self._first_recent_id()]
        local = await asyncio.to_thread(
            lambda: [run for run in archived if _sealed_files_in(self._directory / run.run_id)]
        )
        unreachable: set[str] = set()
        count = 0
        for run in local:
            if run.url in unreachable or self._has_finished_recently(run):
                if not self._evictions.is_marked(run.run_id):
                    count += 1
                self._evictions.mark((run.run_id,))
                continue
            try:
                if await self._replace_files(run):
                    count += 1
            except PistageError as refusal:
                log.warning("run=%s could not remove archived logs; will retry: %s", run.run_id, refusal)
                self._evictions.mark((run.run_id,))
                if refusal.code is not Code.STORAGE:  # damage affects only one file, not the whole archive
                    unreachable.add(run.url)
        return count

    def _has_finished_recently(self, run: ArchivableRun) -> bool:
        return run.finished_at + self._after_ms > self._replica.now_ms()

    async def _replace_files(self, run: ArchivableRun) -> bool:
        """Replace each compacted file of a run that the archive also has with a stub. Return whether any was."""
        async with self._replica.reader.single() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
        directory = self._directory / run.run_id
        is_replaced = False
        for path in await asyncio.to_thread(_sealed_files_in, directory):
            name = f"{cluster_id}/{run.run_id}/{run.place}/{path.name}"
            try:
                stub = await asyncio.to_thread(_stub_if_same, path, run.url, name)
            except FileNotFoundError:  # the run was removed in the meantime
                break
            if stub and await self._store.archive(run.run_id, path.stem, stub):
                log.info("attempt=%s logs are read from the archive from now on", path.stem)
                is_replaced = True
        return is_replaced


def fetch_stubs(url: str, name: str, into: Path) -> None:
    """Recreate an archived run's local log directory at `into`. `name` is the run's location in the archive at `url`.

    Only the log index is downloaded. Each attempt gets a small file that points to its logs in the archive.

    Raises PistageError `storage` if the archive has lost any of the files, or `unavailable` if the archive or the disk
    fails temporarily.
    """
    index = archive_at(url).get(f"{name}/index")
    if index is None:
        raise PistageError(Code.STORAGE, f"the archive {url} has lost {name}/index")
    # Only the attempts with an intact index record for at least one stored byte have a compacted file.
    attempt_ids = {record.attempt_id for record in run_index.unpacked(index) if record.kept and record.is_sound}
    stubs: dict[str, bytes] = {}
    for attempt_id in attempt_ids:
        stub, _streams = stub_of(url, f"{name}/{attempt_id}.sealed")
        stubs[attempt_id] = stub
    try:
        shutil.rmtree(into, ignore_errors=True)
        into.mkdir(parents=True)
        with (into / "index").open("wb") as file:
            file.write(index)
            file.flush()
            platforms.sync_file(file.fileno())
        for attempt_id, stub in stubs.items():
            put_stub(into, attempt_id, stub)
    except OSError as error:
        raise PistageError(Code.UNAVAILABLE, f"{into} cannot be written: {error.strerror}") from None


def _without_index(directory: Path, runs: Sequence[ArchivableRun]) -> list[ArchivableRun]:
    """Return the runs whose local log index is missing or empty."""
    missing = []
    for run in runs:
        record_count, _ = run_index.extent(directory / run.run_id / "index")
        if not record_count:
            missing.append(run)
    return missing


def _files_in(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError:  # the run was removed in the meantime
        return []


def _sealed_files_in(directory: Path) -> list[Path]:
    return [path for path in _files_in(directory) if path.suffix == ".sealed"]


def _files_to_upload(directory: Path) -> list[Path]:
    """Return the compacted files and the index of a run, or an empty list unless all its attempts are compacted."""
    if any(path.is_dir() for path in _files_in(directory)):  # an attempt that is not compacted has a directory
        return []
    attempts = _sealed_files_in(directory)
    return [*attempts, directory / "index"] if attempts else []


def _upload_files(url: str, name: str, paths: Sequence[Path]) -> bool:
    """Upload a run's log files to the archive, and return whether that succeeded.

    Returns False if a file disappeared in the meantime. That happens if it was decompressed to append more logs, or if
    the run's logs were deleted.
    """
    archive = archive_at(url)
    try:
        for path in paths:
            archive.put(f"{name}/{path.name}", path)
    except (FileNotFoundError, PistageError) as error:
        with contextlib.suppress(PistageError):
            archive.delete_below(name)  # this pass's own directory, which has no readers
        # The archive reports a file that vanishes during its upload as a PistageError too. So the error counts as a
        # failure of the archive only if all files still exist. Otherwise, a later pass tries again.
        if isinstance(error, PistageError) and all(path.exists() for path in paths):
            raise
        return False
    return True


def _delete(url: str, name: str) -> None:
    archive_at(url).delete_below(name)


def _stub_if_same(path: Path, url: str, name: str) -> bytes:
    """Check that the archive has the same logs as the local compressed file at `path`.

    If so, return the content of a small pointer file that can replace the local one. Otherwise, return b"".
    """
    stub, stored = stub_of(url, name)
    # Compare the streams rather than the files, because another master may have used a different codec.
    if CompactedFile.open(path).streams == stored:
        return stub
    log.error("%s differs from %s in the archive, so the local file is not removed", path, name)
    return b""
