"""Log archiving: moves the logs of finished runs to the archive (an object store).

A finished run's log directory has an `index`, and one compacted file `ATTEMPT_ID.sealed` for each attempt. In the
archive, these files are named `CLUSTER_ID/RUN_ID/PLACE/FILE`, where the "place" is a random id of the upload.

The `Archiver` runs four jobs, each of which is a class below:

- Uploads: the leader copies a run's files to the archive, and then records in the state that the run is archived.
- Evictions: every master replaces its old compacted files with "stubs", small files that point to the archive.
- Restores: if no master has an archived run's index any more, the leader downloads it.
- Deletions: the leader deletes archived logs once retention has "dropped" them from the masters.

Each job has a `RunScan`, which calls it with batches of run ids. The scan's `check_recent` covers the recent runs and
those given to `mark`, and its `check_all` eventually covers all runs. A job returns how many runs of a batch needed
work, from which the scan detects a backlog.
"""

from __future__ import annotations

import asyncio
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
from pistage.master.logs.archive_uploads import compacted_files_in, files_to_upload, upload_files
from pistage.master.logs.compacted_file import CompactedFile, stub_of
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.run_state import put_stub
from pistage.master.logs.scans import RunScan
from pistage.master.logs.store import OutputStore
from pistage.master.state.database import Reader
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
        if url:
            Archive(url)  # raises if the URL is invalid
        self.last_error = ""  # error of the last pass, or "" if it succeeded
        self._wake_up = asyncio.Event()
        self._is_leading = False
        # A follower remembers these runs, so that it can handle them first if it becomes the leader.
        self._ended_run_ids: deque[str] = deque(maxlen=_INHERITED_MAX)
        self._dropped_run_ids: deque[str] = deque(maxlen=_INHERITED_MAX)
        context = _Context(replica=replica, store=store, directory=directory, url=url)
        self._evictions = _Evictions(context, after_ms=int(after_s * 1000))
        self._deletions = _Deletions(context)
        self._uploads = _Uploads(context, self._deletions)
        self._restores = _Restores(context, replication)
        replica.on_applied(self._on_applied)
        store.on_change(lambda run_id: self._on_changed((run_id,)))

    def wake(self) -> None:
        """Make the log archiver check for work now, instead of at its next interval."""
        # Both loops wait on this event, so it is replaced instead of cleared. Each loop takes the event before it
        # starts to work, and thus notices a `wake` that arrives during that work.
        self._wake_up.set()
        self._wake_up = asyncio.Event()

    async def serve(self) -> None:
        """Free disk space by replacing old archived files with stubs, until cancelled."""
        async with running(self._evictions.scan.check_all()):
            while True:
                wake_up = self._wake_up
                try:
                    await self._evictions.scan.check_recent(self._evictions.first_recent_id())
                except PistageError as refusal:
                    log.warning("could not remove local copies of archived logs; will retry: %s", refusal)
                await wait_at_most(wake_up, _CHECK_EVERY_S)

    async def lead(self) -> None:
        """Run the leader's jobs (restores, deletions and uploads) until cancelled."""
        self._is_leading = True
        self._uploads.scan.mark(self._ended_run_ids)
        self._deletions.scan.mark(self._dropped_run_ids)
        try:
            async with running(*(job.scan.check_all() for job in (self._restores, self._deletions, self._uploads))):
                while True:
                    wake_up = self._wake_up
                    await self._maintain()
                    await wait_at_most(wake_up, _CHECK_EVERY_S)
        finally:
            self._is_leading = False

    async def _maintain(self) -> None:
        errors: list[str] = []
        # Each of these jobs runs even if an earlier one fails.
        for work in (self._restores.scan.check_recent, self._delete_dropped, self._uploads.scan.check_recent):
            try:
                await work()
            except PistageError as refusal:
                errors.append(str(refusal))
        last_error = "; ".join(dict.fromkeys(errors))
        if last_error and last_error != self.last_error:
            log.warning("archive: %s", last_error)
        self.last_error = last_error

    async def _delete_dropped(self) -> None:
        await self._deletions.check_recent()

    def _on_applied(self, outcome: Outcome) -> None:
        self._on_changed(outcome.runs)
        if self._is_leading:
            self._deletions.scan.mark(outcome.dropped)
        else:
            self._ended_run_ids.extend(change.run_id for change in outcome.changes if isinstance(change, RunEnded))
            self._dropped_run_ids.extend(outcome.dropped)

    def _on_changed(self, run_ids: Sequence[str]) -> None:
        self._evictions.scan.mark(run_ids)
        if self._is_leading:
            self._uploads.scan.mark(run_ids)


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


class _Context(Frozen):
    """What all four jobs use. `url` is the archive for new uploads, or "" if none is configured."""

    replica: Replica
    store: OutputStore
    directory: Path  # has one log directory for each run
    url: str

    def reader(self) -> Reader:
        return self.replica.reader

    async def load_cluster_id(self) -> str:
        async with self.replica.reader.single() as snapshot:
            return await cluster_queries.cluster_id(snapshot)

    async def load_finished(self, run_ids: Sequence[str]) -> list[ArchivableRun]:
        """Return the finished runs among `run_ids`, or none if no archive is configured or still holds logs."""
        async with self.replica.reader.single() as snapshot:
            if not self.url and not await log_queries.has_archived(snapshot):
                return []
            return [ArchivableRun(*row) for row in await log_queries.archivable(snapshot, run_ids)]


class _Uploads:
    """The leader's job of copying the logs of finished runs to the archive."""

    def __init__(self, context: _Context, deletions: _Deletions) -> None:
        self._context = context
        self._deletions = deletions
        self.scan = RunScan(context.directory, "log-upload", context.reader, self._upload_batch)

    async def _upload_batch(self, run_ids: Sequence[str]) -> int:
        """Upload those of the runs that are ready for it, and return their number."""
        if not self._context.url:
            return 0
        cluster_id = await self._context.load_cluster_id()
        # Each batch has its own place. An upload thread of a former leader or of a cancelled batch may still be writing
        # or deleting objects, and must not damage a newer, successful upload of the same run.
        place = wire.new_id()
        count = 0
        unrecorded_ids: list[str] = []
        for run in await self._context.load_finished(run_ids):
            if not run.url and await self._upload_run(run.run_id, prefix=f"{cluster_id}/{run.run_id}/{place}"):
                unrecorded_ids.append(run.run_id)
                count += 1
            if len(unrecorded_ids) == DROPS_MAX:  # the most runs that one command may name
                await self._record_archived(unrecorded_ids, place)
                unrecorded_ids = []
        if unrecorded_ids:
            await self._record_archived(unrecorded_ids, place)
        return count

    async def _upload_run(self, run_id: str, *, prefix: str) -> bool:
        """Upload a run's logs if all its attempts are present and compacted. Return whether they were uploaded."""
        paths = await asyncio.to_thread(files_to_upload, self._context.directory / run_id)
        if not paths:
            return False
        async with self._context.replica.reader.single() as snapshot:
            expected_attempt_ids = await log_queries.attempts_with_logs(snapshot, run_id)
        if not expected_attempt_ids <= {path.stem for path in paths}:  # a new leader may not have all the logs yet
            return False
        stop = threading.Event()
        STOP_UPLOAD.set(stop)  # a context variable, through which the upload's thread sees the event
        try:
            return await asyncio.to_thread(upload_files, self._context.url, prefix, paths)
        finally:
            stop.set()  # shutdown or loss of leadership must not wait for a slow upload

    async def _record_archived(self, run_ids: Sequence[str], place: str) -> None:
        await self._context.replica.propose(ArchiveOutput(run_ids=tuple(run_ids), url=self._context.url, place=place))
        log.info("archived the logs of %d runs", len(run_ids))
        self._deletions.scan.mark(run_ids)  # in case they were dropped during the upload


class _Evictions:
    """Every master's job of replacing archived files with stubs, `after_ms` after their run has finished."""

    def __init__(self, context: _Context, *, after_ms: int) -> None:
        self._context = context
        self._after_ms = after_ms
        self.scan = RunScan(context.directory, "log-eviction", context.reader, self._evict_batch)

    def first_recent_id(self) -> str:
        """Return the lowest id of a run that was created less than `after_ms` ago. Run ids sort by creation time."""
        created_at = max(0, self._context.replica.now_ms() - self._after_ms)
        return ids.make_id(created_at, bytes(10))  # an id is a time followed by random bytes, which are zeros here

    async def _evict_batch(self, run_ids: Sequence[str]) -> int:
        """Evict the files of the old archived runs. Return how many runs were evicted or newly postponed.

        A run is postponed if it finished too recently, or if its archive is unreachable.
        """
        finished = await self._context.load_finished(run_ids)
        old_archived = [run for run in finished if run.url and run.run_id < self.first_recent_id()]
        with_local_files = await asyncio.to_thread(
            lambda: [run for run in old_archived if compacted_files_in(self._context.directory / run.run_id)]
        )
        unreachable_urls: set[str] = set()
        count = 0
        for run in with_local_files:
            if run.url in unreachable_urls or self._has_finished_recently(run):
                if not self.scan.is_marked(run.run_id):
                    count += 1
                self.scan.mark((run.run_id,))
                continue
            try:
                if await self._evict_run(run):
                    count += 1
            except PistageError as refusal:
                log.warning("run=%s could not remove archived logs; will retry: %s", run.run_id, refusal)
                self.scan.mark((run.run_id,))
                if refusal.code is not Code.STORAGE:  # damage affects only one file, not the whole archive
                    unreachable_urls.add(run.url)
        return count

    def _has_finished_recently(self, run: ArchivableRun) -> bool:
        return run.finished_at + self._after_ms > self._context.replica.now_ms()

    async def _evict_run(self, run: ArchivableRun) -> bool:
        """Replace each compacted file of a run that the archive also has with a stub. Return whether any was."""
        cluster_id = await self._context.load_cluster_id()
        is_replaced = False
        for path in await asyncio.to_thread(compacted_files_in, self._context.directory / run.run_id):
            object_name = f"{cluster_id}/{run.run_id}/{run.place}/{path.name}"
            try:
                stub = await asyncio.to_thread(_stub_if_same, path, run.url, object_name)
            except FileNotFoundError:  # the run was removed in the meantime
                break
            if stub and await self._context.store.archive(run.run_id, path.stem, stub):
                log.info("attempt=%s logs are read from the archive from now on", path.stem)
                is_replaced = True
        return is_replaced


class _Restores:
    """The leader's job of downloading the index of each archived run that no master has any more."""

    def __init__(self, context: _Context, replication: OutputReplication | None) -> None:
        self._context = context
        self._replication = replication
        self._lost_run_ids: set[str] = set()  # their logs are missing from the archive too
        self.scan = RunScan(context.directory, "log-download", context.reader, self._restore_batch)

    async def _restore_batch(self, run_ids: Sequence[str]) -> int:
        """Restore the indexes that no master has. Return how many runs lacked one here, and are not lost."""
        finished = await self._context.load_finished(run_ids)
        archived = [run for run in finished if run.url and run.run_id not in self._lost_run_ids]
        if self._replication is None or not archived:
            return 0
        cluster_id = await self._context.load_cluster_id()
        without_index = await asyncio.to_thread(_without_index, self._context.directory, archived)
        for run in without_index:
            if not await self._replication.readable(run.run_id):
                await self._restore_run(run, prefix=f"{cluster_id}/{run.run_id}/{run.place}")
                self._replication.drop([run.run_id])  # forces replication to determine the log's length again
        return sum(run.run_id not in self._lost_run_ids for run in without_index)

    async def _restore_run(self, run: ArchivableRun, *, prefix: str) -> None:
        download_directory = self._context.directory / f"{run.run_id}.fetching"
        try:
            await run_in_thread(fetch_stubs, run.url, prefix, download_directory)
            if await self._context.store.adopt(run.run_id, download_directory):
                log.info("run=%s logs restored from the archive", run.run_id)
        except PistageError as error:
            if error.code is not Code.STORAGE:
                raise
            self._lost_run_ids.add(run.run_id)
            log.error("run=%s logs are lost: no master has them, and %s", run.run_id, error.message)
        finally:
            shutil.rmtree(download_directory, ignore_errors=True)


class _Deletions:
    """The leader's job of deleting dropped logs from the archive."""

    def __init__(self, context: _Context) -> None:
        self._context = context
        self._errors_by_url: dict[str, PistageError] = {}  # these archives are skipped until the next `check_recent`
        self.scan = RunScan(
            context.directory,
            "log-deletion",
            context.reader,
            self._delete_batch,
            is_of_dropped=True,
            on_pass=self._mark_leftovers,
        )

    async def check_recent(self) -> None:
        """Delete the recently dropped logs. If that fails in some archives, raise the first error at the end."""
        self._errors_by_url.clear()
        await self.scan.check_recent()
        if self._errors_by_url:
            raise next(iter(self._errors_by_url.values()))

    async def _mark_leftovers(self) -> None:
        """Find dropped logs that are still in the archive, and mark them for the scan.

        The scan by itself reads the state's list of drops, and runs that were removed long ago are not in that list.
        """
        async with self._context.replica.reader.single() as snapshot:
            rows = await log_queries.archived(snapshot, "", _INHERITED_MAX, is_dropped=True)
        self.scan.mark(row["run_id"] for row in rows)

    async def _delete_batch(self, run_ids: Sequence[str]) -> int:
        """Delete the dropped logs of these runs from the archive, and return for how many runs that was done."""
        replica = self._context.replica
        async with replica.reader.snapshot() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
            url_by_run_id = await log_scan_queries.dropped_in_archive(snapshot, run_ids)
        deleted_ids: list[str] = []
        # After a restore from a backup, nothing is deleted until an administrator has confirmed the restore.
        if url_by_run_id and not await unconfirmed_restore(replica.reader):
            for run_id, url in url_by_run_id.items():
                if await self._try_to_delete(url, prefix=f"{cluster_id}/{run_id}"):
                    deleted_ids.append(run_id)
        self.scan.mark(url_by_run_id.keys() - deleted_ids)  # try the others again later
        for start in range(0, len(deleted_ids), DROPS_MAX):
            await replica.propose(ForgetArchive(run_ids=tuple(deleted_ids[start : start + DROPS_MAX])))
        return len(deleted_ids)

    async def _try_to_delete(self, url: str, *, prefix: str) -> bool:
        if url in self._errors_by_url:
            return False
        try:
            await asyncio.to_thread(lambda: archive_at(url).delete_below(prefix))
        except PistageError as refusal:
            self._errors_by_url[url] = refusal
            return False
        return True


def _without_index(directory: Path, runs: Sequence[ArchivableRun]) -> list[ArchivableRun]:
    """Return the runs whose local log index is missing or empty."""
    missing = []
    for run in runs:
        record_count, _ = run_index.extent(directory / run.run_id / "index")
        if not record_count:
            missing.append(run)
    return missing


def _stub_if_same(path: Path, url: str, name: str) -> bytes:
    """Return the stub for the compacted file at `path`, or b"" if the archive's object `name` has other logs."""
    stub, stored = stub_of(url, name)
    # Compare the streams rather than the files, because another master may have used a different codec.
    if CompactedFile.open(path).streams == stored:
        return stub
    log.error("%s differs from %s in the archive, so the local file is not removed", path, name)
    return b""
