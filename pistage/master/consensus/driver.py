"""Drives the Raft core: executes its actions, in order, on this master's log, state machine and peer connections.

The docstring of `pistage.raft` defines that order. One event loop owns the node, and only `step` passes events to it.
The log and the state each have a thread for disk I/O, so the next batch accumulates while one is being synced or
applied.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import shutil
import sqlite3
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar, assert_never

from pistage import raft
from pistage.background import finish_even_if_cancelled, run_in_thread, running
from pistage.core import limits
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.master.consensus.kept_log import KeptLog
from pistage.master.consensus.next_state import NextState, write_rebuilt
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.trimming import LogTrimming
from pistage.master.state import snapshots
from pistage.master.state.checksums import REPLACE_HINT, DamagedError
from pistage.master.state.database import AppliedBatch, Reader, StateDatabase, VacuumResult
from pistage.master.state.layout import MasterPath, state_path
from pistage.master.state.page_copy import size_of
from pistage.master.state.progress import ProgressLog
from pistage.raft.progress import FeedMode
from pistage.value import Frozen, field

log = logging.getLogger(__name__)
T = TypeVar("T")

_SPACE_RETRY_S = 0.5
_FETCH_RETRY_S = 1.0
_UPKEEP_EVERY_S = 1.0
_VACUUM_PAUSE_S = 0.04  # leaves most of the time for applying entries
_REBUILD_RETRY_S = 600.0
_KEPT_BYTES_MIN = 256 * limits.MIB
_LATE_TICKS = 4  # a tick delayed by more than this is logged: the event loop was blocked, not just busy
_ELECTION_TICKS = 16
_SLICE_MIN_S, _SLICE_MAX_S = 0.005, 0.05  # bounds of an event loop time slice for applying entries


class PeerTransport(Protocol):
    """Sends messages to the other masters and fetches their snapshots."""

    def send(self, message: raft.Message) -> None:
        """Send a message without waiting. It may be lost."""

    async def fetch_snapshot(self, source: str, index: int, path: Path, progress: ProgressLog | None = None) -> None:
        """Download a verified snapshot to `path` and sync it, or raise `PistageError` or `OSError`.

        The snapshot is at `index` or later, or `fetch_entries` can bring it there.
        """

    async def fetch_entries(self, source: str, after: int) -> Sequence[raft.Entry]:
        """Download a batch of applied entries after an index, or raise `PistageError` (`not_found`: they are gone)."""


class Observer(Protocol):
    """Receives callbacks from the Raft driver. They run on the event loop and must not call `step`."""

    def replied(self, reply: raft.Reply) -> None:
        """Handle the Raft node's acceptance or rejection of a request, such as a proposal or a membership change."""

    def read_ready(self, ready: raft.ReadReady) -> None:
        """Handle the Raft node's confirmation that a pending linearizable read may be served."""

    def applied(self, entries: Sequence[raft.Entry], outcomes: Sequence[Outcome]) -> None:
        """Handle entries that were just applied to the state, with their outcomes."""

    def installed(self, index: int) -> None:
        """Handle the installation of another master's snapshot, which brought the state to `index`."""

    def role_changed(self) -> None:
        """Handle a change of role, term, leader or applied membership.

        This is also called when a new leader's state has caught up with its log.
        """


class RaftTiming(Frozen):
    """The timing of Raft elections and heartbeats.

    The Raft algorithm counts time in ticks. `tick_s` is the length of a tick in seconds, and `settings` holds the
    intervals in ticks.
    """

    tick_s: float = 0.6 / _ELECTION_TICKS
    settings: raft.RaftSettings = field(
        default_factory=lambda: raft.RaftSettings(heartbeat_ticks=2, election_ticks=_ELECTION_TICKS)
    )

    @staticmethod
    def of(*, election_timeout_s: float) -> RaftTiming:
        """Derive the Raft timer settings from the election timeout, given in seconds.

        An election starts after one to two such timeouts without a leader. The leader sends eight heartbeats per
        timeout.
        """
        return RaftTiming(tick_s=election_timeout_s / _ELECTION_TICKS)


class Driver:
    """Runs a Raft node, and performs its disk writes, state updates and network sends.

    Use it as `async with driver.running()`. If the disk or the state fails, the block is cancelled with that error.
    """

    def __init__(
        self,
        durable_log: RaftLog,
        data_dir: Path,
        *,
        transport: PeerTransport,
        observer: Observer,
        timing: RaftTiming,
        entries_kept: int,
    ) -> None:
        self._log, self._data_dir = durable_log, data_dir
        self._transport, self._observer = transport, observer
        self._timing, self._trimming = timing, LogTrimming(entries_kept)
        self._writes: deque[raft.Persist] = deque()
        self._writing = 0  # number of `_writes` that the log thread is writing
        self._deferred_calls: list[Callable[[], None]] = []
        self._sends_after_write: deque[raft.Send] = deque()
        self._applies: deque[raft.Entry] = deque()
        self._is_applying = self._is_paused = False
        self._applying_since = 0.0
        self._led_at_s = -math.inf
        self._apply_idle = asyncio.Event()  # set while no batch is being applied
        self._apply_idle.set()
        self._durable_seq = 0
        self._durable = asyncio.Event()  # set and replaced after each write
        self._wanted_snapshot: raft.InstallSnap | None = None
        self._snapshot_wanted = asyncio.Event()
        self.fetch_progress: ProgressLog | None = None
        self.kept_log = KeptLog(MasterPath.SNAPSHOTS.within(data_dir) / "log")
        self._next = NextState(state_path(data_dir, durable_log.generation + 1))
        self._next_used_s, self._rebuild_after_s = time.monotonic(), 0.0
        self._needs_upkeep = asyncio.Event()
        self._wants_ticks = asyncio.Event()
        self.is_closed = False
        self._lag_s = self._lag_until = 0.0

    # --- lifetime -------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Open the state, apply the rest of the log, and participate in Raft until the block exits."""
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        with (
            ThreadPoolExecutor(1, "log") as self._log_thread,
            ThreadPoolExecutor(1, "apply") as self._apply_thread,
            ExitStack() as files,
        ):
            # Close the file on the thread that may still be using it. Leaving the block waits for that.
            files.callback(self._log_thread.submit, self._log.close)
            self.state = await self._run_on(self._apply_thread, self._open_state)
            files.callback(lambda: self._apply_thread.submit(self.state.close))
            files.callback(self.kept_log.close)
            self._remove_other_generations()
            self.node = self._new_node()
            self.reader = Reader(self.state.path)
            await self.reader.open()
            try:
                async with running(self._tick(), self._maintain_state(), self._watch_for_failure()):
                    self._campaign_if_alone()
                    yield
            finally:
                self.is_closed = True
                self.state.stop_waiting_for_space()
                self._observer.role_changed()
                await self.reader.close()
                await self._next.close()

    def _open_state(self) -> StateDatabase:
        path = state_path(self._data_dir, self._log.generation)
        if self._log.last_index > 0 and not path.exists():
            raise PistageError(Code.STORAGE, f"{path} is gone", hint=REPLACE_HINT)
        path.parent.mkdir(parents=True, exist_ok=True)
        return StateDatabase(path, membership=self._log.base.config.encode().decode())

    def _remove_other_generations(self) -> None:
        """Delete all copies of the state database except the one in use and a download that may be resumed."""
        kept = {self.state.path.parent, self._next.path.parent if self._next.is_started else None}
        for directory in MasterPath.STATE.within(self._data_dir).iterdir():
            if directory not in kept:
                shutil.rmtree(directory, ignore_errors=True)

    def _new_node(self) -> raft.Node:
        durable, applied = self._log, self.state.position.index
        if not durable.base.index <= applied <= durable.last_index:
            raise PistageError(
                Code.STORAGE,
                f"{self.state.path} is at index {applied}, but raft.db covers {durable.base.index} to"
                f" {durable.last_index}: they do not belong together",
                hint=REPLACE_HINT,
            )
        node = raft.Node(
            node_id=durable.identity.node_id,
            rng=random.Random(),
            hard_state=durable.hard_state,
            base=durable.base,
            entries=durable.entries,
            applied=applied,
            digest=self.state.position.digest,
            settings=self._timing.settings,
        )
        durable.release_entries()
        return node

    @property
    def _is_alone(self) -> bool:
        return self.node.log.config.voters == (self.node.id,)

    def _campaign_if_alone(self) -> None:
        """Become leader at once if this is the only voter: no other leader can exist."""
        while self._is_alone and self.node.role is raft.RoleName.FOLLOWER:
            self.step(raft.Tick())

    @property
    def _needs_ticks(self) -> bool:
        """Return whether the Raft timer has to run. A leader without followers needs it only while a write is
        pending.
        """
        return bool(self._writes) or self.node.leadership is None or bool(self.node.leadership.followers)

    @property
    def lag_s(self) -> float:
        """Return the longest delay, in seconds, with which the Raft timer fired during the last ten seconds."""
        return self._lag_s if time.monotonic() < self._lag_until else 0.0

    async def _tick(self) -> None:
        due = time.monotonic()
        while True:
            if not self._needs_ticks:
                self._wants_ticks.clear()
                await self._wants_ticks.wait()
                due = time.monotonic()
            due = max(due, time.monotonic() - self._timing.tick_s) + self._timing.tick_s  # missed ticks are skipped
            await asyncio.sleep(due - time.monotonic())
            late_s = time.monotonic() - due
            if late_s > _LATE_TICKS * self._timing.tick_s:
                log.log(
                    logging.INFO if self._is_alone else logging.WARNING, "the event loop was blocked for %.2f s", late_s
                )
                # Responses that arrived meanwhile are still in the sockets. Read them before treating a peer as silent.
                for _ in range(3):
                    await asyncio.sleep(0)
            if late_s >= self.lag_s:
                self._lag_s, self._lag_until = late_s, time.monotonic() + 10
            self.step(raft.Tick())

    async def _watch_for_failure(self) -> None:
        await self._failed

    def _stop_on_fatal(self, fatal: raft.Fatal) -> None:
        log.critical("this master stops: %s", fatal.reason)
        self.fail(PistageError(Code.STORAGE, fatal.reason, hint=REPLACE_HINT))
        if fatal.is_state_damaged:
            self.state.mark_damaged(fatal.reason)

    def fail(self, error: BaseException) -> None:
        """Stop participating in Raft, and make the `running` block raise `error`."""
        self.is_closed = True
        if not self._failed.done():
            self._failed.set_exception(error)

    async def _run_on(self, thread: ThreadPoolExecutor, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(thread, work)

    @property
    def tick_s(self) -> float:
        return self._timing.tick_s

    @property
    def leader_contact_s(self) -> float | None:
        """Return the seconds since the last message from a leader, or None if there was none since startup."""
        if self.node.leadership is not None:
            return 0.0
        if self.node.heard_tick < 0:
            return None
        return (self.node.now - self.node.heard_tick) * self.tick_s

    @property
    def leaderless_s(self) -> float:
        """Return the seconds since this master last heard from a leader or was one, or infinity if never."""
        contact_s = self.leader_contact_s
        return min(math.inf if contact_s is None else contact_s, time.monotonic() - self._led_at_s)

    @property
    def apply_s(self) -> float:
        """Return how many seconds have been spent so far on applying the current batch of Raft entries to the state, or
        0 if none is being applied.
        """
        return time.monotonic() - self._applying_since if self._is_applying else 0.0

    # --- events in, actions out ----------------------------------------------------------------------------------

    def step(self, event: raft.Event) -> None:
        """Pass an event to the Raft node and execute the resulting actions."""
        if self.is_closed:
            return
        with self._stop_on_error():
            if self.node.leadership is not None:
                self._led_at_s = time.monotonic()
            self._execute(self.node.step(event))
            self._write_next()
            self._apply_next()
            if self._needs_ticks:
                self._wants_ticks.set()

    @contextmanager
    def _stop_on_error(self) -> Iterator[None]:
        """Stop this master if the block raises, because its in-memory state may be partly updated."""
        try:
            yield
        except Exception as error:
            log.critical("this master stops because of a bug in Pistage", exc_info=error)
            self.fail(error)

    def _execute(self, actions: Iterable[raft.Action]) -> None:
        for action in actions:
            match action:
                case raft.Persist():
                    self._writes.append(action)
                case raft.Send(message=message, after_seq=None):
                    self._transport.send(message)
                case raft.Send():
                    self._sends_after_write.append(action)
                case raft.Apply(entries=entries):
                    self._applies.extend(entries)
                case raft.Reply():
                    self._observer.replied(action)
                case raft.ReadReady():
                    self._observer.read_ready(action)
                case raft.InstallSnap():
                    self._wanted_snapshot = action
                    self._snapshot_wanted.set()
                case raft.RoleChanged(role=role, term=term, leader=leader):
                    log.info("role=%s term=%d leader=%s", role, term, leader)
                    self._run_deferred_calls()
                    self._observer.role_changed()
                case raft.Fatal():
                    self._stop_on_fatal(action)
                case _:
                    assert_never(action)

    def call_when_log_idle(self, call: Callable[[], None]) -> None:
        """Run the callback `call` now, or after the Raft log write that the leader currently has in progress.

        The delay lets all proposals that arrive during one write share the next write. On a master that is not the
        leader, `call` always runs at once.
        """
        self._deferred_calls.append(call)
        if not self._writing or self.node.leadership is None:
            self._run_deferred_calls()

    def _run_deferred_calls(self) -> None:
        calls, self._deferred_calls = self._deferred_calls, []
        for call in calls:
            asyncio.get_running_loop().call_soon(call)

    # --- the log -------------------------------------------------------------------------------------------------

    def _write_next(self) -> None:
        if self._writing or not self._writes or self.is_closed:
            return
        batch = tuple(self._writes)
        self._writing = len(batch)
        writing = asyncio.get_running_loop().run_in_executor(self._log_thread, self._log.write, batch)
        writing.add_done_callback(lambda done: self._write_done(batch, done.exception()))

    def _write_done(self, batch: Sequence[raft.Persist], error: BaseException | None) -> None:
        with self._stop_on_error():
            self._handle_write(batch, error)

    def _handle_write(self, batch: Sequence[raft.Persist], error: BaseException | None) -> None:
        self._writing = 0
        self._run_deferred_calls()
        if isinstance(error, PistageError):
            # Retry the same write: the log in memory already holds it, so no other write may take its place.
            if not self.node.writes.is_disk_full:
                log.error("the disk is full: raft.db cannot be written until space is freed")
            self._writing = len(batch)
            self.step(raft.DiskFault(fault=raft.FaultKind.FULL))
            asyncio.get_running_loop().call_later(_SPACE_RETRY_S, self._retry_write)
            return
        if error is not None:
            log.critical("raft.db cannot be written: %s", error)
            self.step(raft.DiskFault(fault=raft.FaultKind.FAILED))
            self.fail(error)
            return
        for _ in batch:
            self._writes.popleft()
        newest = batch[-1]
        self._durable_seq = newest.seq
        self._durable.set()
        self._durable = asyncio.Event()
        while self._sends_after_write and (self._sends_after_write[0].after_seq or 0) <= newest.seq:
            self._transport.send(self._sends_after_write.popleft().message)
        self.step(raft.Durable(seq=newest.seq, term=newest.term, last_index=newest.last_index))

    def _retry_write(self) -> None:
        self._writing = 0
        self._write_next()

    # --- the state -----------------------------------------------------------------------------------------------

    def _apply_next(self) -> None:
        if self._is_applying or self._is_paused or not self._applies or self.is_closed:
            return
        batch = [self._applies.popleft() for _ in range(min(len(self._applies), limits.APPLY_BATCH_MAX))]
        self._is_applying = True
        self._applying_since = time.monotonic()
        self._apply_idle.clear()
        asyncio.get_running_loop().call_soon(self._prepare, batch, self._applying_since)

    def _prepare(self, batch: Sequence[raft.Entry], queued_at: float) -> None:
        """Start applying a batch of committed Raft entries to the state database.

        Small commands are applied on the event loop, and the batch is then passed to a worker thread to finish. Small
        commands are cheaper on the event loop, because on a thread each SQL statement would release and reacquire the
        GIL.

        The work on the event loop is split into time slices. The longer a slice has waited to be scheduled, the longer
        it may run, so that new requests cannot starve the batch.
        """
        if self.is_closed:
            return
        loop = asyncio.get_running_loop()
        with self._stop_on_error():
            if self.state.prepare(batch, min(max(time.monotonic() - queued_at, _SLICE_MIN_S), _SLICE_MAX_S)):
                loop.call_soon(self._prepare, batch, time.monotonic())
                return
            applying = loop.run_in_executor(self._apply_thread, self.state.apply, batch)
            applying.add_done_callback(lambda done: self._apply_done(batch, done))

    def _apply_done(self, batch: Sequence[raft.Entry], done: asyncio.Future[AppliedBatch]) -> None:
        with self._stop_on_error():
            self._handle_apply(batch, done)

    def _handle_apply(self, batch: Sequence[raft.Entry], done: asyncio.Future[AppliedBatch]) -> None:
        self._is_applying = False
        self._apply_idle.set()
        if (error := done.exception()) is not None:
            if self.is_closed:
                return
            log.critical("entries %d to %d cannot be applied: %s", batch[0].index, batch[-1].index, error)
            self.fail(error)
            return
        applied = done.result()
        self._observer.applied(batch, applied.outcomes)
        leadership = self.node.leadership
        has_caught_up = leadership is not None and batch[0].index <= leadership.first_index <= batch[-1].index
        if has_caught_up or any(entry.kind is raft.EntryKind.CONFIG for entry in batch):
            self._observer.role_changed()
        self.step(raft.Applied(index=batch[-1].index, digests=applied.digests))
        self._compact(batch)

    def _compact(self, applied: Sequence[raft.Entry]) -> None:
        """Delete old Raft log entries whose effects are safely on disk in the state database.

        The newest entries are retained, because a lagging follower may still need them.
        """
        durable = self.state.durable_index
        self._log.forgotten_to = forgotten = min(self.state.log_forgotten_to, durable)
        live, kept = self.node.log, self.kept_log
        through = self._trimming.cut(
            live, applied, durable=durable, forgotten=forgotten, is_awaited=bool(kept.receivers)
        )
        if forgotten > kept.oldest_index(live):  # these entries may hold secrets
            kept.clear()
        if through is not None:
            if forgotten <= live.base.index:
                kept.keep(live, through, bytes_max=max(size_of(self.state.path), _KEPT_BYTES_MIN))
            self.step(raft.Compact(index=through))
        self._needs_upkeep.set()

    # --- serving snapshots ---------------------------------------------------------------------------------------

    def is_waiting_for_snapshot(self, node_id: str) -> bool:
        """Return whether this master leads, and that follower needs a snapshot and has responded recently."""
        progress = self.node.leadership.followers.get(node_id) if self.node.leadership else None
        if progress is None or progress.feed is not FeedMode.SNAPSHOT:
            return False
        return (self.node.now - progress.heard_tick) * self.tick_s < snapshots.UNUSED_S

    async def load_entries(self, after: int) -> Sequence[raft.Entry]:
        """Return a batch of the applied entries after an index. Raise PistageError `not_found` if they are gone."""
        return await self.kept_log.load(self.node.log, after, lambda: self.state.position.index)

    # --- replacing and shrinking the state -----------------------------------------------------------------------

    async def _maintain_state(self) -> None:
        """Fetch a snapshot whenever the Raft node asks for one, and return unused disk space in between.

        A new request interrupts the preparation of the next state, but never the switch to it.
        """
        while True:
            if self._snapshot_wanted.is_set():
                self._snapshot_wanted.clear()
                assert self._wanted_snapshot is not None, "set before the event"
                if state := await _unless_set(self._snapshot_wanted, self._fetch(self._wanted_snapshot)):
                    await self._install(state)
                self._next_used_s = time.monotonic()
            elif state := await _unless_set(self._snapshot_wanted, self._free_space()):
                await self._use_rebuilt(state)

    async def _fetch(self, wanted: raft.InstallSnap) -> StateDatabase | None:
        """Download a snapshot and bring it up to date, or continue to. Return None after a failure.

        The installation is acknowledged to the source as a match of its log. An earlier download may come from another
        leader, so the source must confirm with `fetch_entries` that it has applied as much.
        """
        log.info("fetching a snapshot at index=%d or later from master=%s", wanted.index, wanted.source)
        progress = self.fetch_progress = ProgressLog("catching up from a snapshot")
        is_resumed = self._next.path.exists()
        try:
            state = await self._next.open(
                lambda path: self._transport.fetch_snapshot(wanted.source, wanted.index, path, progress), progress
            )
            try:
                await self._next.catch_up(partial(self._transport.fetch_entries, wanted.source), progress)
            except PistageError as error:
                if error.code is not Code.NOT_FOUND:
                    raise
                if is_resumed or state.position.index < wanted.index:
                    await self._next.discard()
                    raise
            await self._next.make_durable()
        except (PistageError, OSError, sqlite3.DatabaseError) as error:
            log.warning("fetching a snapshot from master=%s failed; will retry: %s", wanted.source, error)
            progress.note(f"will retry: {error}")
            if not isinstance(error, PistageError) or error.code is Code.STORAGE:
                await self._next.discard()  # it is damaged, or may have filled the disk
            await asyncio.sleep(_FETCH_RETRY_S)
            self.step(raft.SnapFailed())
            return None
        return state

    async def _install(self, state: StateDatabase) -> None:
        """Offer a downloaded snapshot to the Raft node, and replace the state with it if the node accepts it.

        The state is replaced only after the installation is durably recorded in the Raft log.
        """
        position, self.fetch_progress = state.position, None
        config = raft.Membership.decode(position.membership.encode())
        base = raft.Base(index=position.index, term=position.term, config=config)
        async with self._applying_paused():
            before = self.node.writes.last_seq
            self.step(raft.SnapInstalled(base=base, digest=position.digest))
            taken = [write.seq for write in self._writes if write.install is not None and write.seq > before]
            if not taken:
                if self.node.commit >= base.index:  # otherwise the leader has changed, and the next request resumes
                    await self._next.discard()
                return
            # Drop the queued entries. Each is either in the snapshot, or is queued again once the snapshot is durable.
            self._applies.clear()
            self.kept_log.clear()
            with self._close_if_interrupted():
                while self._durable_seq < taken[0]:
                    await self._durable.wait()
                former = await self._switch_to(state)
            log.info("installed a snapshot at index=%d", base.index)
            self._observer.installed(base.index)
        await self._delete_former(former)

    async def _free_space(self) -> StateDatabase:
        """Delete unused temporary files and vacuum the state, after each change. Return only with a rebuilt state."""
        result = VacuumResult.DONE
        while True:
            await asyncio.sleep(_VACUUM_PAUSE_S if result is VacuumResult.UNFINISHED else _UPKEEP_EVERY_S)
            kept = self.kept_log
            kept.receivers = set(filter(self.is_waiting_for_snapshot, kept.receivers))
            if not kept.receivers:
                kept.clear()
            has_download = self._next.is_started
            if self.node.leadership is not None or time.monotonic() - self._next_used_s > snapshots.UNUSED_S:
                self.fetch_progress = None
                if has_download:
                    await self._next.discard()
            self._needs_upkeep.clear()
            async with self._applying_paused():
                stepping = asyncio.get_running_loop().run_in_executor(self._apply_thread, self.state.vacuum)
                result = await finish_even_if_cancelled(stepping)
            if result is VacuumResult.NEEDS_REBUILD and not has_download and (state := await self._rebuild()):
                return state
            if result is VacuumResult.DONE and not (kept.receivers or has_download or self.fetch_progress):
                await self._needs_upkeep.wait()

    async def _rebuild(self) -> StateDatabase | None:
        """Copy the state into a smaller file that supports incremental vacuum. Return None if that fails."""
        if time.monotonic() < self._rebuild_after_s:
            return None
        self._rebuild_after_s = time.monotonic() + _REBUILD_RETRY_S
        log.info("rebuilding %s to return its free space", self.state.path)
        progress = ProgressLog("rebuilding the state")
        self.kept_log.receivers.add(self.node.id)
        try:
            state = await self._next.open(lambda path: write_rebuilt(self.state, path, progress), progress)
            await self._next.catch_up(self.load_entries, progress)
        except (PistageError, OSError, sqlite3.DatabaseError) as error:
            await self._next.discard()
            if isinstance(error, DamagedError):
                raise
            log.warning("rebuilding the state failed; will retry: %s", error)
            return None
        return state

    async def _use_rebuilt(self, state: StateDatabase) -> None:
        """Apply the last entries to the rebuilt state, and continue with it."""
        async with self._applying_paused():
            with self._close_if_interrupted():
                former = await self._switch_to(state) if await self._record_rebuilt(state) else None
        if former is None:
            await self._next.discard()
            return
        await self._delete_former(former)
        log.info("rebuilt the state in %s", state.path)

    async def _record_rebuilt(self, state: StateDatabase) -> bool:
        """Complete the rebuilt state and record its generation in the Raft log. Return False if that fails."""
        try:
            await self._next.catch_up(self.load_entries, ProgressLog("rebuilding the state"))
            await self._next.make_durable()
            if state.position != self.state.position:
                raise PistageError(Code.STORAGE, "it differs from the state in use")
            await self._run_on(self._log_thread, self._log.use_next_generation)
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
            self.is_closed = True
            raise

    @asynccontextmanager
    async def _applying_paused(self) -> AsyncIterator[None]:
        """Wait for the current batch of entries, and apply no other until the block exits."""
        self._is_paused = True
        try:
            await self._apply_idle.wait()
            yield
        finally:
            self._is_paused = False
            self._apply_next()

    async def _switch_to(self, state: StateDatabase) -> StateDatabase:
        """Use the state that the Raft log has recorded as its generation, and return the former one."""
        await self.reader.move(state.path)
        # Switch to the new state only after the reader has switched, so that `applied_index` is never ahead of what a
        # read sees.
        former, self.state = self.state, state
        self._next = NextState(state_path(self._data_dir, self._log.generation + 1))
        return former

    async def _delete_former(self, former: StateDatabase) -> None:
        await run_in_thread(former.close)
        await asyncio.to_thread(shutil.rmtree, former.path.parent, ignore_errors=True)


async def _unless_set(event: asyncio.Event, work: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `work`, or cancel it and return None as soon as `event` is set."""
    try:
        async with asyncio.TaskGroup() as group:
            working, waiting = group.create_task(work), group.create_task(event.wait())
            await asyncio.wait((working, waiting), return_when=asyncio.FIRST_COMPLETED)
            working.cancel()
            waiting.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return None if working.cancelled() else working.result()
