"""Replaces and shrinks the state database: installs snapshots, vacuums the file, and rebuilds it.

A "generation" is a numbered copy of the state database in its own directory, and the Raft log records which one is in
use. Installing another master's snapshot and rebuilding this master's file take the same steps:

1. Write the file of the next generation, by downloading or copying (`NextState.open`).
2. Apply the entries that were committed in the meantime (`NextState.catch_up`). The Raft log may have dropped them by
   then, so the master that provides the file saves them for its `receivers` in `retention.kept_log`.
3. Make the file durable, and then record its generation in the Raft log.
4. Switch to it, and delete the former generation last. The recorded generation thus exists after any crash.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import sqlite3
import time
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from pistage import raft
from pistage.background import run_in_thread
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.consensus.applier import EntryApplier
from pistage.master.consensus.interfaces import NodeOwner, Observer, PeerTransport
from pistage.master.consensus.log_retention import RaftLogRetention
from pistage.master.consensus.log_writer import RaftLogWriter
from pistage.master.consensus.next_state import NextState, write_rebuilt
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.state import snapshots
from pistage.master.state.checksums import DamagedError
from pistage.master.state.database import StateDatabase, VacuumResult
from pistage.master.state.layout import MasterPath, state_path
from pistage.master.state.progress import ProgressLog

log = logging.getLogger(__name__)

_FETCH_RETRY_S = 1.0
_UPKEEP_EVERY_S = 1.0
_VACUUM_PAUSE_S = 0.04  # leaves most of the time for applying entries
_REBUILD_RETRY_S = 600.0


class StateUpkeep:
    """Prepares the next generation of the state, from a snapshot or by a rebuild, and switches to it.

    `driver` passes events to the Raft node. `writer` writes the Raft log, and `applier` applies its committed entries
    to the state in use. `fetch_progress` describes a running download, for status reports.
    """

    def __init__(
        self,
        driver: NodeOwner,
        durable_log: RaftLog,
        data_dir: Path,
        *,
        writer: RaftLogWriter,
        applier: EntryApplier,
        retention: RaftLogRetention,
        transport: PeerTransport,
        observer: Observer,
    ) -> None:
        self._driver = driver
        self._log = durable_log
        self._data_dir = data_dir
        self._writer = writer
        self._applier = applier
        self._retention = retention
        self._transport = transport
        self._observer = observer
        self._wanted_snapshot: raft.InstallSnap | None = None
        self._snapshot_wanted = asyncio.Event()
        self.fetch_progress: ProgressLog | None = None
        self._next_state = NextState(state_path(data_dir, durable_log.generation + 1))
        self._fetch_ended_s = time.monotonic()  # a download that stays idle for long after this time is discarded
        self._rebuild_after_s = 0.0  # the monotonic time before which no further rebuild is tried
        self._needs_upkeep = asyncio.Event()

    def request_snapshot(self, wanted: raft.InstallSnap) -> None:
        self._wanted_snapshot = wanted
        self._snapshot_wanted.set()

    def note_change(self) -> None:
        """Schedule a check for unused disk space, because the state has changed."""
        self._needs_upkeep.set()

    async def close(self) -> None:
        await self._next_state.close()

    async def run(self) -> None:
        """Fetch a snapshot whenever the Raft node asks for one, and return unused disk space in between.

        A new request interrupts the preparation of the next state, but never the switch to it.
        """
        while True:
            if self._snapshot_wanted.is_set():
                self._snapshot_wanted.clear()
                assert self._wanted_snapshot is not None, "set before the event"
                fetched = await _cancel_on_event(self._snapshot_wanted, self._fetch_snapshot(self._wanted_snapshot))
                if fetched:
                    await self._install(fetched)
                self._fetch_ended_s = time.monotonic()
            else:
                rebuilt = await _cancel_on_event(self._snapshot_wanted, self._vacuum_until_rebuilt())
                if rebuilt:
                    await self._switch_to_rebuilt(rebuilt)

    def remove_other_generations(self) -> None:
        """Delete all copies of the state database except the one in use and a download that may be resumed."""
        kept = {self._applier.state.path.parent, self._next_state.path.parent if self._next_state.is_started else None}
        for directory in MasterPath.STATE.within(self._data_dir).iterdir():
            if directory not in kept:
                shutil.rmtree(directory, ignore_errors=True)

    async def _fetch_snapshot(self, wanted: raft.InstallSnap) -> StateDatabase | None:
        """Download a snapshot, or resume an earlier download, and bring it up to date. Return None after a failure."""
        log.info("fetching a snapshot at index=%d or later from master=%s", wanted.index, wanted.source)
        progress = self.fetch_progress = ProgressLog("catching up from a snapshot")
        is_resumed = exists(self._next_state.path)
        try:
            state = await self._next_state.open(
                lambda path: self._transport.fetch_snapshot(wanted.source, wanted.index, path, progress), progress
            )
            await self._catch_up_from_source(state, wanted, progress, is_resumed=is_resumed)
            await self._next_state.make_durable()
        except (PistageError, OSError, sqlite3.DatabaseError) as error:
            log.warning("fetching a snapshot from master=%s failed; will retry: %s", wanted.source, error)
            progress.note(f"will retry: {error}")
            if not isinstance(error, PistageError) or error.code is Code.STORAGE:
                await self._next_state.discard()  # it is damaged, or may have filled the disk
            await asyncio.sleep(_FETCH_RETRY_S)
            self._driver.step(raft.SnapFailed())
            return None
        return state

    async def _catch_up_from_source(
        self, state: StateDatabase, wanted: raft.InstallSnap, progress: ProgressLog, *, is_resumed: bool
    ) -> None:
        """Apply the entries that follow a downloaded snapshot. If they are gone, keep it only if it is usable alone.

        The source, the master that sends the snapshot, will assume that both logs match up to the snapshot's index. It
        must therefore have applied that index itself:

        - For a new download that is certain, because the source has made the snapshot.
        - A resumed download may be from an earlier leader. Only the source's answer to `fetch_entries` confirms it.
        """
        try:
            await self._next_state.catch_up(partial(self._transport.fetch_entries, wanted.source), progress)
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:
                raise
            is_usable_alone = not is_resumed and state.position.index >= wanted.index
            if not is_usable_alone:
                await self._next_state.discard()
                raise

    async def _install(self, state: StateDatabase) -> None:
        """Offer a downloaded snapshot to the Raft node, and replace the state with it if the node accepts it.

        The state is replaced only after the installation is durably recorded in the Raft log.
        """
        position = state.position
        self.fetch_progress = None
        config = raft.Membership.decode(position.membership.encode())
        base = raft.Base(index=position.index, term=position.term, config=config)
        async with self._applier.paused():
            install_seq = self._offer_snapshot(raft.SnapInstalled(base=base, digest=position.digest))
            if install_seq is None:
                # The node has rejected the snapshot. Either it has caught up without it, and the download is useless,
                # or the leader has changed, and the next request resumes the download.
                has_caught_up = self._driver.node.commit >= base.index
                if has_caught_up:
                    await self._next_state.discard()
                return
            # Drop the queued entries. Each is either in the snapshot, or is queued again once the snapshot is durable.
            self._applier.queue.clear()
            self._retention.kept_log.clear()
            with self._close_if_interrupted():
                await self._writer.wait_until_durable(install_seq)
                former = await self._switch_to(state)
            log.info("installed a snapshot at index=%d", base.index)
            self._observer.installed(base.index)
        await self._delete_former(former)

    def _offer_snapshot(self, snapshot: raft.SnapInstalled) -> int | None:
        """Offer a snapshot to the Raft node, which accepts it by queueing a log write that records its installation.

        Return the sequence number of that write, or None if the node rejects the snapshot.
        """
        last_seq = self._driver.node.writes.last_seq
        self._driver.step(snapshot)
        new_writes = (write for write in self._writer.writes if write.seq > last_seq)
        return next((write.seq for write in new_writes if write.install is not None), None)

    async def _vacuum_until_rebuilt(self) -> StateDatabase:
        """Vacuum the state after each change, and delete the files of abandoned snapshot transfers.

        This runs until it is cancelled, with one exception. A state file of an earlier release cannot shrink in place.
        Once it is half empty, it is rebuilt, and the rebuilt copy is returned.
        """
        result = VacuumResult.DONE
        kept_log = self._retention.kept_log
        while True:
            await asyncio.sleep(_VACUUM_PAUSE_S if result is VacuumResult.UNFINISHED else _UPKEEP_EVERY_S)
            self._retention.drop_idle_receivers()
            has_download = self._next_state.is_started
            if self._is_fetch_abandoned():
                self.fetch_progress = None
                if has_download:
                    await self._next_state.discard()
            self._needs_upkeep.clear()
            result = await self._applier.vacuum()
            if result is VacuumResult.NEEDS_REBUILD and not has_download:
                state = await self._rebuild()
                if state:
                    return state
            # While a snapshot is being sent or received, keep polling, to clean up if the transfer is abandoned.
            is_transferring = kept_log.receivers or has_download or self.fetch_progress
            if result is VacuumResult.DONE and not is_transferring:
                await self._needs_upkeep.wait()

    def _is_fetch_abandoned(self) -> bool:
        """Return whether no download will be resumed: this master leads, or has not fetched for a long time."""
        is_leader = self._driver.node.leadership is not None
        return is_leader or time.monotonic() - self._fetch_ended_s > snapshots.UNUSED_S

    async def _rebuild(self) -> StateDatabase | None:
        """Copy the state into a smaller file that supports incremental vacuum. Return None if that fails."""
        if time.monotonic() < self._rebuild_after_s:
            return None
        self._rebuild_after_s = time.monotonic() + _REBUILD_RETRY_S
        log.info("rebuilding %s to return its free space", self._applier.state.path)
        progress = ProgressLog("rebuilding the state")
        # Like a follower that receives a snapshot, this master needs the entries that are applied during the copy.
        self._retention.kept_log.receivers.add(self._driver.node.id)
        try:
            state = await self._next_state.open(
                lambda path: write_rebuilt(self._applier.state, path, progress), progress
            )
            await self._next_state.catch_up(self._retention.load_entries, progress)
        except (PistageError, OSError, sqlite3.DatabaseError) as error:
            await self._next_state.discard()
            if isinstance(error, DamagedError):
                raise
            log.warning("rebuilding the state failed; will retry: %s", error)
            return None
        return state

    async def _switch_to_rebuilt(self, state: StateDatabase) -> None:
        """Apply the last entries to the rebuilt state, and continue with it."""
        async with self._applier.paused():
            with self._close_if_interrupted():
                is_recorded = await self._record_rebuilt(state)
                former = await self._switch_to(state) if is_recorded else None
        if former is None:
            await self._next_state.discard()
            return
        await self._delete_former(former)
        log.info("rebuilt the state in %s", state.path)

    async def _record_rebuilt(self, state: StateDatabase) -> bool:
        """Complete the rebuilt state and record its generation in the Raft log. Return False if that fails."""
        try:
            await self._next_state.catch_up(self._retention.load_entries, ProgressLog("rebuilding the state"))
            await self._next_state.make_durable()
            if state.position != self._applier.state.position:
                raise PistageError(Code.STORAGE, "it differs from the state in use")
            await self._writer.use_next_generation()
        except PistageError as error:
            log.warning("rebuilding the state failed; will retry: %s", error)
            return False
        return True

    @contextmanager
    def _close_if_interrupted(self) -> Iterator[None]:
        """Stop applying entries for good if the block raises, because the Raft log may already name the next state."""
        try:
            yield
        except BaseException:
            self._driver.is_closed = True
            raise

    async def _switch_to(self, state: StateDatabase) -> StateDatabase:
        """Use the state that the Raft log has recorded as its generation, and return the former one."""
        former = await self._applier.switch_to(state)
        self._next_state = NextState(state_path(self._data_dir, self._log.generation + 1))
        return former

    async def _delete_former(self, former: StateDatabase) -> None:
        await run_in_thread(former.close)
        await asyncio.to_thread(shutil.rmtree, former.path.parent, ignore_errors=True)


async def _cancel_on_event[T](event: asyncio.Event, work: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `work`, or cancel it and return None as soon as `event` is set."""
    try:
        async with asyncio.TaskGroup() as group:
            working = group.create_task(work)
            waiting = group.create_task(event.wait())
            await asyncio.wait((working, waiting), return_when=asyncio.FIRST_COMPLETED)
            working.cancel()
            waiting.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return None if working.cancelled() else working.result()
