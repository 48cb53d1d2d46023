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
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Protocol, TypeVar, assert_never

from pistage import raft
from pistage.background import running
from pistage.core import limits
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.trimming import LogTrimming
from pistage.master.state.checksums import REPLACE_HINT
from pistage.master.state.database import AppliedBatch, Reader, StateDatabase
from pistage.master.state.layout import MasterPath, state_path
from pistage.master.state.snapshots import read_position
from pistage.value import Frozen, field

log = logging.getLogger(__name__)
T = TypeVar("T")

_SPACE_RETRY_S = 0.5
_FETCH_RETRY_S = 1.0
_LATE_TICKS = 4  # a tick delayed by more than this is logged: the event loop was blocked, not just busy
_ELECTION_TICKS = 16
_SLICE_MIN_S, _SLICE_MAX_S = 0.005, 0.05  # bounds of an event loop time slice for applying entries


class PeerTransport(Protocol):
    """Sends messages to the other masters and fetches their snapshots."""

    def send(self, message: raft.Message) -> None:
        """Send a message without waiting. It may be lost."""

    async def fetch_snapshot(self, source: str, index: int, path: Path) -> None:
        """Download a verified snapshot at `index` or later to `path`, or raise `PistageError` or `OSError`."""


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
        self._is_applying = self._is_installing = False
        self._applying_since = 0.0
        self._led_at_s = -math.inf
        self._apply_idle = asyncio.Event()  # set while no batch is being applied
        self._apply_idle.set()
        self._durable_seq = 0
        self._durable = asyncio.Event()  # set and replaced after each write
        self._wanted_snapshot: raft.InstallSnap | None = None
        self._snapshot_wanted = asyncio.Event()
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
            self._remove_other_generations()
            self.node = self._new_node()
            self.reader = Reader(self.state.path)
            await self.reader.open()
            try:
                async with running(self._tick(), self._fetch_snapshots(), self._watch_for_failure()):
                    self._campaign_if_alone()
                    yield
            finally:
                self.is_closed = True
                self.state.stop_waiting_for_space()
                self._observer.role_changed()
                await self.reader.close()

    def _open_state(self) -> StateDatabase:
        path = state_path(self._data_dir, self._log.generation)
        if self._log.last_index > 0 and not path.exists():
            raise PistageError(Code.STORAGE, f"{path} is gone", hint=REPLACE_HINT)
        path.parent.mkdir(parents=True, exist_ok=True)
        return StateDatabase(path, membership=self._log.base.config.encode().decode())

    def _remove_other_generations(self) -> None:
        """Delete all copies of the state database except the one in use.

        These are Raft snapshots that were fetched but not installed, and old databases that a snapshot has replaced.
        """
        for directory in MasterPath.STATE.within(self._data_dir).iterdir():
            if directory != self.state.path.parent:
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
        if self._is_applying or self._is_installing or not self._applies or self.is_closed:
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
        if (through := self._trimming.cut(self.node.log, applied, durable=durable, forgotten=forgotten)) is not None:
            self.step(raft.Compact(index=through))

    # --- snapshots -----------------------------------------------------------------------------------------------

    async def _fetch_snapshots(self) -> None:
        while True:
            await self._snapshot_wanted.wait()
            self._snapshot_wanted.clear()
            wanted, path = self._wanted_snapshot, state_path(self._data_dir, self._log.generation + 1)
            assert wanted is not None, "set before the event"
            async with asyncio.TaskGroup() as group:
                fetching = group.create_task(self._fetch(wanted, path))
                replaced = group.create_task(self._snapshot_wanted.wait())
                await asyncio.wait((fetching, replaced), return_when=asyncio.FIRST_COMPLETED)
                fetching.cancel()
                replaced.cancel()
            if not fetching.cancelled() and (fetched := fetching.result()) is not None:
                await self._install(path, fetched)

    async def _fetch(self, wanted: raft.InstallSnap, path: Path) -> raft.SnapInstalled | None:
        log.info("fetching a snapshot at index=%d or later from master=%s", wanted.index, wanted.source)
        try:
            await asyncio.to_thread(_empty, path.parent)
            await self._transport.fetch_snapshot(wanted.source, wanted.index, path)
            return await asyncio.to_thread(read_position, path)
        except (PistageError, OSError) as error:
            log.warning("fetching a snapshot from master=%s failed; will retry: %s", wanted.source, error)
            await asyncio.to_thread(shutil.rmtree, path.parent, ignore_errors=True)  # it may have filled the disk
            await asyncio.sleep(_FETCH_RETRY_S)
            self.step(raft.SnapFailed())
            return None

    async def _install(self, path: Path, fetched: raft.SnapInstalled) -> None:
        """Offer a downloaded snapshot to the Raft node, and replace the state with it if the node accepts it.

        The state is replaced only after the installation is durably recorded in the Raft log.
        """
        self._is_installing = True
        try:
            await self._apply_idle.wait()
            before = self.node.writes.last_seq
            self.step(fetched)
            taken = [write.seq for write in self._writes if write.install is not None and write.seq > before]
            if not taken:
                await asyncio.to_thread(shutil.rmtree, path.parent, ignore_errors=True)
                return
            # Drop the queued entries. Each is either in the snapshot, or is queued again once the snapshot is durable.
            self._applies.clear()
            while self._durable_seq < taken[0]:
                await self._durable.wait()
            state = await self._run_on(self._apply_thread, lambda: StateDatabase.open_fetched(path))
            await self.reader.move(path)
            # Switch to the new state only after the reader has switched, so that `applied_index` is never ahead of what
            # a read sees.
            former, self.state = self.state, state
            await self._run_on(self._apply_thread, former.close)
            await asyncio.to_thread(shutil.rmtree, former.path.parent, ignore_errors=True)
            log.info("installed a snapshot at index=%d", fetched.base.index)
            self._observer.installed(fetched.base.index)
        finally:
            self._is_installing = False
        self._apply_next()


def _empty(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
