"""This master's replica of the replicated state machine.

`propose` is the only way to change the state, and `read_barrier` makes reads linearizable. A proposal becomes a Raft
log entry, is made durable on a majority, and is applied in the same order on every master. It is acknowledged only
after this master has applied it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final, Protocol

from pistage import raft, wire
from pistage.background import running
from pistage.core import limits
from pistage.core.commands import AuditEntry, Command, RecordAudit, TurnBack, versions
from pistage.core.machine import Outcome
from pistage.core.wording import displayed_error
from pistage.errors import Code, PistageError
from pistage.master.consensus.driver import Driver, RaftTiming
from pistage.master.consensus.interfaces import PeerTransport
from pistage.master.consensus.pending import PendingRequests, Proposal, outcome_unknown, refusal_of
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.state.database import Reader
from pistage.master.state.directories import disk_full
from pistage.master.state.progress import ProgressLog
from pistage.value import replace
from pistage.wire.entries import pack_command

log = logging.getLogger(__name__)

#: A proposal that is not applied within this time fails with an unknown outcome.
OUTCOME_WAIT_S: Final = 15.0
#: A read fails if no quorum confirms it within this time.
READ_WAIT_S: Final = 5.0
_HANDOVER_WAIT_S = 3.0
_APPLY_WAIT_S = 10.0  # a batch of the largest submissions takes half this time
_HEARD_TICKS = 8  # a follower counts as live if it has responded within this many ticks, which is four heartbeats
_FAIL_PENDING_AFTER_S = 1.0  # how long pending proposals may still get an outcome after this master loses leadership
#: How far the log's newest timestamp may be ahead of the clock because of normal clock skew. More is an error.
AHEAD_MAX_MS: Final = 10_000
_HALF_PACE: Final = 500  # milliseconds per second
_NO_LOWER_BOUND_MS: Final = 0
_NOTHING_IGNORED: Final = math.inf
_NO_TERM: Final = 0  # Raft's terms start at 1
Listener = Callable[[Outcome], None]


class LogClock:
    """Generates monotonic timestamps for commands that stay close to the wall clock.

    If the log's newest timestamp is ahead of the clock, time advances at half speed until the clock has caught up.

    A wrong clock can put a timestamp far in the future into the log: for example 18:00, when it is really 12:00. A
    `TurnBack` command corrects that, but until the command is applied, the log still reports 18:00. This clock
    therefore ignores all timestamps of the log from the midpoint, 15:00, onward. It trusts them again when the wall
    clock reaches 15:00.
    """

    def __init__(self, wall_ms: Callable[[], int], monotonic_s: Callable[[], float]) -> None:
        self._wall_ms = wall_ms
        self._monotonic_s = monotonic_s
        self._last_result_ms = _NO_LOWER_BOUND_MS  # what `now_ms` last returned
        self._last_result_at_s = monotonic_s()  # the monotonic time at which `_last_result_ms` was set
        self._last_log_ms = 0  # the log's newest timestamp at the previous call
        self._wrong_from_ms = _NOTHING_IGNORED  # after `turn_back`: the midpoint from which timestamps are ignored

    def now_ms(self, least_ms: int) -> int:
        """Return the timestamp for the next Raft command, in milliseconds UTC.

        It is never lower than an earlier result or than `least_ms`, the newest timestamp in the Raft log. The only
        exception is after `turn_back` has corrected the time.
        """
        wall_ms = self._wall_ms()
        now_s = self._monotonic_s()
        if wall_ms >= self._wrong_from_ms:  # the wall clock has reached those timestamps, so they are valid again
            self._wrong_from_ms = _NOTHING_IGNORED
        log_bound_ms = self._follow_log(least_ms)
        half_speed_ms = self._last_result_ms + int((now_s - self._last_result_at_s) * _HALF_PACE)
        result_ms = max(wall_ms, log_bound_ms, half_speed_ms)
        # Store only an advance. Otherwise frequent calls would each drop a fraction of a millisecond.
        if result_ms > self._last_result_ms:
            self._last_result_ms = result_ms
            self._last_result_at_s = now_s
        return result_ms

    def _follow_log(self, log_ms: int) -> int:
        """Note the log's newest timestamp, and return the lower bound that it sets for the next timestamp."""
        if log_ms >= self._wrong_from_ms:  # the TurnBack command is not applied here yet
            return _NO_LOWER_BOUND_MS
        if log_ms < self._last_log_ms - AHEAD_MAX_MS:
            # Another leader has turned the log back, so this clock's earlier results were wrong too.
            self._last_result_ms = _NO_LOWER_BOUND_MS
        self._last_log_ms = log_ms
        return log_ms

    def turn_back(self, to_ms: int, was_ms: int) -> None:
        """Set the clock for Raft command timestamps back to `to_ms`, to undo the effect of a wrong clock.

        `was_ms` is the wrong timestamp: the newest in the Raft log, which lies in the future.
        """
        self._last_result_ms = to_ms
        self._last_result_at_s = self._monotonic_s()
        self._last_log_ms = to_ms
        self._wrong_from_ms = (to_ms + was_ms) // 2


class AuditEntrySource(Protocol):
    """The interface through which a request supplies audit log entries for the changes that it makes.

    An instance covers the Raft commands that one asyncio task proposes.
    """

    def entry_for(self, command: Command) -> AuditEntry | None:
        """Return the audit log entry to replicate together with `command`, if any."""

    def applied(self, index: int) -> None:
        """Note that a Raft command and its attached audit log entry were applied at log index `index`."""


class NoPeers:
    """The `PeerTransport` of a single-master cluster, which has no peers to send to."""

    def send(self, message: raft.Message) -> None:
        """Discard a Raft message, because a single-master cluster has no other master to send it to."""

    async def fetch_snapshot(self, source: str, index: int, path: Path, progress: ProgressLog | None = None) -> None:
        """Raise `PistageError`, because there is no other master."""
        raise PistageError(Code.UNAVAILABLE, f"no master {source}")

    async def fetch_entries(self, source: str, after: int) -> Sequence[raft.Entry]:
        """Raise `PistageError`, because there is no other master."""
        raise PistageError(Code.UNAVAILABLE, f"no master {source}")


class Replica:
    """The local replica of the cluster's state, through which changes are proposed and reads are ordered.

    Use it as `async with Replica(log, data_dir).running() as replica`. Acknowledged proposals are durable.
    """

    def __init__(
        self,
        durable_log: RaftLog,
        data_dir: Path,
        *,
        transport: PeerTransport | None = None,
        timing: RaftTiming | None = None,
        entries_kept: int = 10_000,
    ) -> None:
        self._driver = Driver(
            durable_log,
            data_dir,
            transport=transport or NoPeers(),
            observer=self,
            timing=timing or RaftTiming(),
            entries_kept=entries_kept,
        )
        self.identity = durable_log.identity
        self._pending = PendingRequests()
        self._queued: list[Proposal] = []  # the next batch of proposals, which the Raft node has not received yet
        self._waiting_bytes = 0  # the total size of the proposals that have no outcome yet
        self._clock = LogClock(wire.now_ms, time.monotonic)
        self._led_term = _NO_TERM  # the term in which this master is the leader
        self._listeners: list[Listener] = []
        self._snapshot_listeners: list[Callable[[], None]] = []
        self._audit_sources: dict[object, AuditEntrySource] = {}  # keyed by asyncio task
        self._role_changed = asyncio.Event()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Replica]:
        """Open the files, apply the rest of the log, and participate in Raft until the block exits."""
        try:
            async with self._driver.running(), running(self._hand_over_if_apply_stalls()):
                yield self
        finally:
            self._pending.fail_all(PistageError(Code.UNAVAILABLE, "this master is stopping", hint="try again"))

    # --- status --------------------------------------------------------------------------------------------

    @property
    def node(self) -> raft.Node:
        """Return the Raft node for inspection only. Only the driver may step it."""
        return self._driver.node

    @property
    def reader(self) -> Reader:
        return self._driver.reader

    @property
    def applied_index(self) -> int:
        return self._driver.state.position.index

    @property
    def digest(self) -> bytes:
        """Return the digest of the replicated state, as of the last applied Raft log entry (`applied_index`)."""
        return self._driver.state.position.digest

    @property
    def term(self) -> int:
        return self.node.term

    @property
    def leader(self) -> str | None:
        """Return the leader's node id, or None if it is unknown."""
        return self.node.leader

    @property
    def role_name(self) -> str:
        """Return this master's Raft role for display."""
        return self.role_of(self.node_id)

    def role_of(self, node_id: str) -> str:
        """Return a master's Raft role, as far as this master knows it."""
        if node_id == self.leader:
            return "leader"
        if node_id in self.membership.learners:
            return "learner"
        if node_id not in self.membership.voters:
            return "outsider"
        return str(self.node.role) if node_id == self.node_id else "follower"

    @property
    def live_followers(self) -> dict[str, int]:
        """Return, for each follower that responded recently, the highest Raft log index known to be replicated to it.

        The result is empty unless this master is the leader.
        """
        leadership = self.node.leadership
        followers = leadership.followers if leadership else {}
        return {peer: one.match for peer, one in followers.items() if one.heard_tick > self.node.now - _HEARD_TICKS}

    def elapsed_ms(self, tick: int) -> int:
        """Return the milliseconds that have passed since `tick`, a past value of the Raft node's timer count."""
        return round((self.node.now - tick) * self._driver.tick_s * 1000)

    @property
    def membership(self) -> raft.Membership:
        """Return the latest membership in the local log, which is in effect even if it is not committed."""
        return self.node.log.config

    @property
    def is_leading(self) -> bool:
        """Return whether this master is the leader and has applied everything committed in earlier terms."""
        leadership = self.node.leadership
        return leadership is not None and self.applied_index >= leadership.first_index and not self._driver.is_closed

    @property
    def is_serving(self) -> bool:
        """Return whether this master can accept changes, either as the leader or through a known leader."""
        return not self._driver.is_closed and self.node.leader is not None and not self.is_disk_full

    @property
    def is_disk_full(self) -> bool:
        """Return whether the Raft log is waiting for free space on this master's disk."""
        return self.node.writes.is_disk_full

    @property
    def is_alone(self) -> bool:
        """Return whether this master is the only voter."""
        return self.membership.voters == (self.node_id,)

    @property
    def command_version(self) -> int:
        """Return the newest version of the Raft command format that the cluster may use.

        Commands from later versions must not be proposed.
        """
        return self._driver.state.command_version

    @property
    def node_id(self) -> str:
        return self.identity.node_id

    @property
    def leader_contact_s(self) -> float | None:
        """Return the seconds since the last message from a leader.

        The result is 0 on the leader, and None if there was no such message since startup.
        """
        return self._driver.leader_contact_s

    def is_cut_off(self, for_s: float) -> bool:
        """Return whether this master's state may be stale because it has no contact with a leader.

        That is the case after `for_s` seconds without contact, or if there was none since startup. It is never the case
        for the only voter, because no other master can make changes.
        """
        return not self.is_alone and self._driver.leaderless_s > for_s

    @property
    def lag_s(self) -> float:
        """Return the longest event loop delay of the last ten seconds, in seconds, as a measure of overload."""
        return self._driver.lag_s

    @property
    def catching_up(self) -> str | None:
        """Return the progress of the snapshot that this master is fetching, as text, or None if it fetches none."""
        return self._driver.upkeep.fetch_progress.text if self._driver.upkeep.fetch_progress else None

    def keep_log_for(self, receiver: str) -> int:
        """Keep the Raft log for a follower until it has installed a snapshot or stops responding.

        `receiver` is the follower's node id. After the snapshot, it needs the later entries from `load_entries`. Return
        the lowest index that a snapshot may have, so that all of those entries are still there.
        """
        if self._driver.retention.is_waiting_for_snapshot(receiver):
            self._driver.retention.kept_log.receivers.add(receiver)
        return self._driver.retention.kept_log.oldest_index(self.node.log)

    async def load_entries(self, after: int) -> Sequence[raft.Entry]:
        """Return a batch of the applied entries after an index.

        Raise PistageError `not_found` if the entries are gone. Raise `unavailable` if this master has not yet applied
        the index `after`, because its unapplied entries may differ from those that the requesting master has applied.
        """
        if after > self.applied_index:
            raise PistageError(Code.UNAVAILABLE, f"this master is only at index {self.applied_index}", hint="try again")
        return await self._driver.retention.load_entries(after)

    def on_applied(self, listener: Listener) -> None:
        """Register a callback that receives the outcome of each applied Raft command, in log order.

        `listener` is called on the event loop, and must not block. When a Raft snapshot replaces the state, `listener`
        receives an empty outcome with the snapshot's index.
        """
        self._listeners.append(listener)

    def on_installed(self, listener: Callable[[], None]) -> None:
        """Register `listener` to be called when a snapshot has replaced the state, before `on_applied` listeners."""
        self._snapshot_listeners.append(listener)

    async def until_role_changes(self) -> None:
        """Wait until the role, term, leader, `is_leading` or applied membership may have changed."""
        await self._role_changed.wait()

    async def until_leading(self) -> None:
        """Wait until this master is the leader and its state has caught up."""
        while not self.is_leading:
            await self.until_role_changes()

    async def until_deposed(self) -> None:
        """Wait until this master is no longer the active leader (`is_leading`)."""
        while self.is_leading:
            await self.until_role_changes()

    async def until_applied(self, index: int) -> None:
        """Wait until the state of this master has reached `index`."""
        if self.applied_index < index:
            await self._pending.wait_for_index(index)

    # --- requests ----------------------------------------------------------------------------------------

    async def propose(self, command: Command) -> Outcome:
        """Propose a command, and return its outcome once it is committed and applied on this master.

        This sets the command's `at`. Raise `PistageError`:

        - the command's own error, if the state machine rejects it;
        - `unavailable` if this master is not the leader, 64 MiB of proposals are waiting, or the outcome is unknown;
        - `storage` if the disk is full.
        """
        self.refuse_unless_possible(command)
        if isinstance(command, TurnBack):
            self._clock.turn_back(command.at, command.was)
        else:
            command = replace(command, at=max(command.at, self.now_ms()))
        audit_source = self._audit_sources.get(asyncio.current_task())
        audit_entry = None
        if audit_source and self.command_version >= versions.SINCE[RecordAudit]:
            audit_entry = audit_source.entry_for(command)
        payload = pack_command(command, audit_entry)
        self._check_size(payload)
        proposal = self._enqueue(payload)
        try:
            async with asyncio.timeout(OUTCOME_WAIT_S):
                outcome = await asyncio.shield(proposal.answer)
        except TimeoutError:
            raise outcome_unknown() from None
        if outcome.error is not None:
            raise displayed_error(outcome.error)
        if audit_source and audit_entry:
            audit_source.applied(outcome.index)
        return outcome

    @contextmanager
    def witnessed_by(self, witness: AuditEntrySource) -> Iterator[None]:
        """Audit the Raft commands that the current asyncio task proposes inside the `with` statement.

        `witness` supplies an audit log entry for each command, and the two are stored in the same Raft log entry.

        `witness` is looked up by asyncio task. A context variable would not work, because other tasks that the request
        starts or wakes would inherit it.
        """
        task = asyncio.current_task()
        outer = self._audit_sources.get(task)
        self._audit_sources[task] = witness
        try:
            yield
        finally:
            del self._audit_sources[task]
            if outer is not None:
                self._audit_sources[task] = outer

    def now_ms(self) -> int:
        """Return the current time for timestamping Raft commands, in UTC milliseconds.

        The result never decreases, unless a `TurnBack` command corrects the log's time. If an earlier leader's clock
        was ahead, the result continues from that leader's last timestamp until this master's clock has caught up.
        """
        return self._clock.now_ms(self.newest_ms)

    @property
    def newest_ms(self) -> int:
        """Return the newest timestamp among the applied commands, or 0 if there are none."""
        return self._driver.state.position.at

    def refuse_unless_possible(self, command: Command) -> None:
        """Raise PistageError if `propose` would reject the command at once."""
        if self._driver.is_closed:
            raise _stopping()
        if self.is_disk_full and self.is_alone:
            raise disk_full()
        if self.command_version < versions.NEWEST and versions.version_of(command) > self.command_version:
            raise PistageError(
                Code.UNAVAILABLE, "not every master supports this operation yet", hint="upgrade the others first"
            )

    def _check_size(self, payload: bytes) -> None:
        """Raise PistageError if an encoded command is too large, alone or together with the waiting proposals."""
        # The entry must fit into one message to a follower, with 1 MiB to spare for the rest of that message.
        if len(payload) > limits.PEER_MESSAGE_BYTES_MAX - limits.MIB:
            raise PistageError(Code.TOO_LARGE, f"a change of {len(payload) / limits.MIB:.0f} MiB is too large")
        if self._waiting_bytes + len(payload) > limits.UNCOMMITTED_BYTES_MAX:
            raise PistageError(Code.UNAVAILABLE, "too many changes are pending", hint="try again in a second")

    def _enqueue(self, payload: bytes) -> Proposal:
        """Add an encoded command to the next batch of proposals."""
        proposal = Proposal(payload, asyncio.get_running_loop().create_future())
        self._waiting_bytes += len(payload)
        # Release the bytes when the proposal completes. It stays queued even if the proposer is cancelled.
        proposal.answer.add_done_callback(lambda _: self._release_bytes(len(payload)))
        if not self._queued:  # proposals that arrive while the log writer is busy are proposed as one batch
            self._driver.writer.call_when_idle(self._propose_queued)
        self._queued.append(proposal)
        return proposal

    def _release_bytes(self, size: int) -> None:
        self._waiting_bytes -= size

    def _propose_queued(self) -> None:
        proposals, self._queued = self._queued, []
        # The node's reply repeats `token`. The callback then notes the proposals' log indexes, or fails them.
        token = self._pending.register(lambda reply: self._pending.record_log_position(proposals, reply))
        self._driver.step(raft.Propose(token=token, payloads=tuple(proposal.payload for proposal in proposals)))

    async def read_barrier(self) -> None:
        """Wait until this master's state includes every change that was acknowledged before this call.

        Raise `PistageError` (`unavailable`) if there is no quorum.
        """
        ready = self._begin_read()
        try:
            async with asyncio.timeout(READ_WAIT_S):
                await self.until_applied(await ready)
        except TimeoutError:
            raise PistageError(
                Code.UNAVAILABLE, "no majority of masters is reachable", hint="try again, or read with ?stale=1"
            ) from None

    async def confirm_leadership(self) -> None:
        """Wait until a quorum confirms the leader, or raise `PistageError` (`unavailable`).

        Unlike `read_barrier`, this does not wait for the local state to catch up.
        """
        ready = self._begin_read()
        try:
            async with asyncio.timeout(READ_WAIT_S):
                await ready
        except TimeoutError:
            raise PistageError(Code.UNAVAILABLE, "no majority of masters is reachable", hint="try again") from None

    def _begin_read(self) -> asyncio.Future[int]:
        token, ready = self._pending.register_read()
        self._driver.step(raft.Read(token=token))
        return ready

    async def change_membership(self, change: raft.Change) -> None:
        """Add, promote or remove one member, and wait for the commit. Raise `PistageError` if it is rejected."""
        reply = self._request(lambda token: raft.Conf(token=token, change=change))
        try:
            async with asyncio.timeout(OUTCOME_WAIT_S):
                await self.until_applied(reply.index)
        except TimeoutError:
            raise outcome_unknown() from None

    async def transfer(self, target: str) -> None:
        """Transfer leadership to `target` and wait until it leads. Raise `PistageError` on a timeout."""
        self._request(lambda token: raft.Transfer(token=token, target=target))
        try:
            async with asyncio.timeout(_HANDOVER_WAIT_S):
                while self.leader != target:
                    await self.until_role_changes()
        except TimeoutError:
            raise PistageError(
                Code.UNAVAILABLE, f"master {target} did not take over in time", hint="is it running and caught up?"
            ) from None

    async def hand_over(self) -> None:
        """Transfer leadership to the most up-to-date follower, which is faster than an election timeout."""
        match_index = self.live_followers
        voters = [voter for voter in self.membership.voters if voter in match_index]
        if voters and not self._driver.is_closed:
            try:
                await self.transfer(max(voters, key=lambda voter: match_index[voter]))
            except PistageError as error:
                log.warning("leadership was not handed over: %s", error)

    async def _hand_over_if_apply_stalls(self) -> None:
        """Transfer leadership to another master whenever applying Raft entries to the state database stalls.

        This needs its own check, because the Raft node notices only stalled writes to the Raft log.
        """
        while True:
            await asyncio.sleep(_APPLY_WAIT_S / 2)
            if self.node.leadership is not None and self._driver.applier.apply_s > _APPLY_WAIT_S:
                log.error("state.db makes no progress: handing leadership to another master")
                await self.hand_over()

    def _request(self, event_with: Callable[[int], raft.Conf | raft.Transfer]) -> raft.Reply:
        """Submit a membership change or a leadership transfer to the Raft node, and return the node's immediate reply.

        `event_with` builds the event from the token that identifies its reply. Raise PistageError for a rejection.
        """
        replies: list[raft.Reply] = []
        token = self._pending.register(replies.append)
        self._driver.step(event_with(token))  # the reply arrives during this call
        if not replies:  # the driver has failed and ignores all events
            raise _stopping()
        (reply,) = replies
        if reply.refusal is not None:
            raise refusal_of(reply)
        return reply

    def stop(self, error: PistageError) -> None:
        """Stop this master because of a fatal error that it detected itself."""
        self._driver.fail(error)

    def receive(self, message: raft.Message) -> None:
        """Handle a Raft message from another master."""
        self._driver.step(raft.Recv(message=message))

    # --- callbacks of the driver ------------------------------------------------------------------------------------

    def replied(self, reply: raft.Reply) -> None:
        """Pass the Raft node's acceptance or rejection of a request, such as a proposal, to the waiting caller."""
        self._pending.on_reply(reply)

    def read_ready(self, ready: raft.ReadReady) -> None:
        """Resume a linearizable read, once the Raft node has confirmed the log index that it must wait for."""
        self._pending.on_read_ready(ready)

    def applied(self, entries: Sequence[raft.Entry], outcomes: Sequence[Outcome]) -> None:
        """Complete the proposals of newly applied entries, and call the listeners."""
        self._pending.settle(entries, outcomes)
        for outcome in outcomes:
            for listener in self._listeners:
                listener(outcome)

    def installed(self, index: int) -> None:
        """Notify waiters and listeners that another master's snapshot brought the state to `index`."""
        self._pending.installed(index)
        for snapshot_listener in self._snapshot_listeners:
            snapshot_listener()
        for listener in self._listeners:
            listener(Outcome(index=index))

    def role_changed(self) -> None:
        """Wake all waiters for a change of role, term or leader."""
        if self.node.leadership is not None:
            self._led_term = self.node.term
        elif self._led_term != _NO_TERM and not self._driver.is_closed:
            # This master has lost leadership. Wait briefly, because most pending proposals still get an outcome. Then
            # fail the rest, so that their callers can retry with the next leader.
            asyncio.get_running_loop().call_later(_FAIL_PENDING_AFTER_S, self._pending.fail_unapplied, self._led_term)
            self._led_term = _NO_TERM
        self._role_changed.set()
        self._role_changed = asyncio.Event()  # for those who wait for the next change


def _stopping() -> PistageError:
    return PistageError(
        Code.UNAVAILABLE, "this master is stopping: its disk or its state failed", hint="try another master"
    )
