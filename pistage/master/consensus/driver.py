"""Drives the Raft core: executes its actions, in order, on this master's log, state machine and peer connections.

The docstring of `pistage.raft` defines that order. One event loop owns the node, and only `step` passes events to it.
`log_writer` and `applier` each have a thread for disk I/O, so the next batch accumulates while one is being synced or
applied.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import assert_never

from pistage import raft
from pistage.background import running
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.consensus.applier import EntryApplier
from pistage.master.consensus.interfaces import Observer, PeerTransport
from pistage.master.consensus.kept_log import KeptLog
from pistage.master.consensus.log_retention import RaftLogRetention
from pistage.master.consensus.log_writer import RaftLogWriter
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.state_upkeep import StateUpkeep
from pistage.master.state.checksums import REPLACE_HINT
from pistage.master.state.database import AppliedBatch, Reader, StateDatabase
from pistage.master.state.layout import state_path
from pistage.master.state.progress import ProgressLog
from pistage.value import Frozen, field

log = logging.getLogger(__name__)

_LATE_TICKS = 4  # a tick delayed by more than this is logged: the event loop was blocked, not just busy
_ELECTION_TICKS = 16
_LAG_KEPT_S = 10  # how long `lag_s` reports a delay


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

    node: raft.Node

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
        self._log = durable_log
        self._data_dir = data_dir
        self._transport = transport
        self._observer = observer
        self._timing = timing
        self.writer = RaftLogWriter(self, durable_log, transport)
        self.applier = EntryApplier(self, self._handle_applied)
        self.retention = RaftLogRetention(
            self, durable_log, self.applier, data_dir, entries_kept=entries_kept, tick_s=timing.tick_s
        )
        self.upkeep = StateUpkeep(
            self,
            durable_log,
            data_dir,
            writer=self.writer,
            applier=self.applier,
            retention=self.retention,
            transport=transport,
            observer=observer,
        )
        self._led_at_s = -math.inf  # the monotonic time at which this master last led; -inf if it never has
        self._wants_ticks = asyncio.Event()
        self.is_closed = False
        self._lag_s = 0.0  # the longest recent delay of a tick
        self._lag_until = 0.0  # the monotonic time at which `_lag_s` expires

    @property
    def state(self) -> StateDatabase:
        return self.applier.state

    @property
    def reader(self) -> Reader:
        return self.applier.reader

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Open the state, apply the rest of the log, and participate in Raft until the block exits."""
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        async with AsyncExitStack() as files:
            files.enter_context(self.writer.running())
            await files.enter_async_context(self.applier.running(self._open_state))
            files.callback(self.retention.kept_log.close)
            self.upkeep.remove_other_generations()
            self.node = self._new_node()
            await self.reader.open()
            try:
                async with running(self._tick(), self.upkeep.run(), self._watch_for_failure()):
                    self._campaign_if_alone()
                    yield
            finally:
                self.is_closed = True
                self.state.stop_waiting_for_space()
                self._observer.role_changed()
                await self.reader.close()
                await self.upkeep.close()

    def _open_state(self) -> StateDatabase:
        path = state_path(self._data_dir, self._log.generation)
        if self._log.last_index > 0 and not exists(path):
            raise PistageError(Code.STORAGE, f"{path} is gone", hint=REPLACE_HINT)
        path.parent.mkdir(parents=True, exist_ok=True)
        return StateDatabase(path, membership=self._log.base.config.encode().decode())

    def _new_node(self) -> raft.Node:
        durable = self._log
        applied = self.state.position.index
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
        return bool(self.writer.writes) or self.node.leadership is None or bool(self.node.leadership.followers)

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
            previous_due = max(due, time.monotonic() - self._timing.tick_s)  # missed ticks are skipped
            due = previous_due + self._timing.tick_s
            await asyncio.sleep(due - time.monotonic())
            late_s = time.monotonic() - due
            if late_s > _LATE_TICKS * self._timing.tick_s:
                await self._recover_from_blocked_loop(late_s)
            if late_s >= self.lag_s:
                self._lag_s = late_s
                self._lag_until = time.monotonic() + _LAG_KEPT_S
            self.step(raft.Tick())

    async def _recover_from_blocked_loop(self, late_s: float) -> None:
        level = logging.INFO if self._is_alone else logging.WARNING
        log.log(level, "the event loop was blocked for %.2f s", late_s)
        # Responses that arrived meanwhile are still in the sockets. Give the event loop a few iterations to read them,
        # before the next tick treats a peer as silent.
        for _ in range(3):
            await asyncio.sleep(0)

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

    @property
    def tick_s(self) -> float:
        return self._timing.tick_s

    @property
    def leader_contact_s(self) -> float | None:
        """Return the seconds since the last message from a leader, or None if there was none since startup."""
        if self.node.leadership is not None:
            return 0.0
        has_never_heard_a_leader = self.node.heard_tick < 0
        if has_never_heard_a_leader:
            return None
        return (self.node.now - self.node.heard_tick) * self.tick_s

    @property
    def leaderless_s(self) -> float:
        """Return the seconds since this master last heard from a leader or was one, or infinity if never."""
        contact_s = self.leader_contact_s
        return min(math.inf if contact_s is None else contact_s, time.monotonic() - self._led_at_s)

    def step(self, event: raft.Event) -> None:
        """Pass an event to the Raft node and execute the resulting actions."""
        if self.is_closed:
            return
        with self.stop_on_error():
            if self.node.leadership is not None:
                self._led_at_s = time.monotonic()
            self._execute(self.node.step(event))
            self.writer.write_next()
            self.applier.apply_next()
            if self._needs_ticks:
                self._wants_ticks.set()

    @contextmanager
    def stop_on_error(self) -> Iterator[None]:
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
                    self.writer.writes.append(action)
                case raft.Send(message=message, after_seq=None):
                    self._transport.send(message)
                case raft.Send():
                    self.writer.sends_after_write.append(action)
                case raft.Apply(entries=entries):
                    self.applier.queue.extend(entries)
                case raft.Reply():
                    self._observer.replied(action)
                case raft.ReadReady():
                    self._observer.read_ready(action)
                case raft.InstallSnap():
                    self.upkeep.request_snapshot(action)
                case raft.RoleChanged(role=role, term=term, leader=leader):
                    log.info("role=%s term=%d leader=%s", role, term, leader)
                    self.writer.run_deferred_calls()
                    self._observer.role_changed()
                case raft.Fatal():
                    self._stop_on_fatal(action)
                case _:
                    assert_never(action)

    def _handle_applied(self, batch: Sequence[raft.Entry], applied: AppliedBatch) -> None:
        self._observer.applied(batch, applied.outcomes)
        leadership = self.node.leadership
        # A new leader's state is up to date once the first entry of its own term has been applied.
        has_caught_up = leadership is not None and batch[0].index <= leadership.first_index <= batch[-1].index
        if has_caught_up or any(entry.kind is raft.EntryKind.CONFIG for entry in batch):
            self._observer.role_changed()
        self.step(raft.Applied(index=batch[-1].index, digests=applied.digests))
        self.retention.compact(batch)
        self.upkeep.note_change()

    # Kept for compatibility with release 0.5.0. Each of these delegates to the component that now does the work.

    @property
    def apply_s(self) -> float:
        return self.applier.apply_s

    @property
    def kept_log(self) -> KeptLog:
        return self.retention.kept_log

    @property
    def fetch_progress(self) -> ProgressLog | None:
        return self.upkeep.fetch_progress

    def call_when_log_idle(self, call: Callable[[], None]) -> None:
        self.writer.call_when_idle(call)

    def is_waiting_for_snapshot(self, node_id: str) -> bool:
        return self.retention.is_waiting_for_snapshot(node_id)

    async def load_entries(self, after: int) -> Sequence[raft.Entry]:
        return await self.retention.load_entries(after)
