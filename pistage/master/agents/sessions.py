"""Agent sessions: one WebSocket per agent, which carries work to the agent and its reports and logs back."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence

from aiohttp import web

from pistage import wire
from pistage.core import limits
from pistage.core.commands import Finished, RecordEvents, RegisterAgent, versions
from pistage.core.features import Feature
from pistage.core.model import AgentInfo, Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
from pistage.master.agents.credentials import AgentCredentials, TakenIdError, invited_in
from pistage.master.agents.file_access import AgentFileAccess
from pistage.master.agents.grants import denied_labels_note
from pistage.master.agents.heartbeats import Heartbeats
from pistage.master.agents.job_files import JobFileCheck
from pistage.master.agents.traffic import AgentSession, SessionTraffic
from pistage.master.audit.requests import row_of_agent
from pistage.master.consensus.replica import Replica
from pistage.master.logs.replication import OutputReplication
from pistage.master.state.queries import assignment_queries, attempt_queries, cluster_queries, hold_queries
from pistage.value import replace

log = logging.getLogger(__name__)

_HELLO_TIMEOUT_S = 10.0
_OUTGOING_MAX = 4096  # queued messages; when the queue is full, the session closes and the agent reconnects
_AGENT_TEXT_CHARS_MAX = 200  # for text that an agent sends, such as its reason for not accepting work
_PING_S = 2.0  # a live process responds to a ping within this time
#: The default lease until every master is upgraded. A leader of 0.7.0 would not wait for a longer one to expire.
_UPGRADE_LEASE_S = 20.0
_TICK_S = 0.5
_LATE_MAX_S = 0.5  # a longer event loop delay means that the process was suspended


class Sessions:
    """Accepts and tracks the sessions of all agents that are connected to this master."""

    def __init__(
        self,
        replica: Replica,
        replication: OutputReplication,
        *,
        heartbeat_s: float,
        lease_s: float,
        is_lease_default: bool = False,
        credentials: AgentCredentials | None = None,
        own_files: AgentFileAccess | None = None,
        url_of_run: assignment_queries.UrlOfRun | None = None,
        is_traced: bool = False,
    ) -> None:
        self.url_of_run = url_of_run
        self.is_traced = is_traced
        self._replica = replica
        self._credentials = credentials or AgentCredentials(replica, None)
        self._own_files = own_files
        self._file_check = None if own_files is None else JobFileCheck(own_files.blocks)
        self._replication = replication
        self._heartbeat_s = heartbeat_s
        self._lease_s = lease_s
        self._is_lease_default = is_lease_default
        self.opened_at = time.monotonic()  # when this master last became the leader
        self._listening_since = self.opened_at  # the same, but later by the time that this process was suspended
        self._awake_until = math.inf  # a later time is a suspension that `watch_the_clock` has not discounted yet
        self._sessions: dict[str, AgentSession] = {}
        self._last_heard: dict[str, float] = {}
        self._heartbeats = Heartbeats(replica)
        self._on_change: Callable[[], None] = lambda: None
        self._on_left: Callable[[str, int], None] = lambda agent_id, epoch: None

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` when an agent connects, disconnects, or stops accepting work."""
        self._on_change = listener

    def on_left(self, listener: Callable[[str, int], None]) -> None:
        """Register `listener` to be called when an agent leaves the cluster permanently.

        It receives the agent's id and its epoch, the number that identifies the agent's registration.
        """
        self._on_left = listener

    def open(self) -> None:
        """Reset the last-contact times of all agents, because this master has just become the leader.

        Every agent then has a full lease period to connect before it can be declared lost.
        """
        self.opened_at = time.monotonic()
        self._listening_since = self.opened_at
        self._last_heard.clear()

    async def close(self, *, leader: str = "") -> None:
        """Close the connections of all agents, and redirect the agents to another master.

        `leader` is the URL of the new leader. If no URL is given, the agents find a master themselves.
        """
        for session in self._sessions.values():
            session.leader = leader
            session.is_closing.set()

    def drop(self, agent_id: str) -> None:
        """Close the session, if any, of an agent that was declared lost.

        The agent is up again once it sends a new hello.
        """
        if session := self._sessions.get(agent_id):
            session.is_closing.set()

    def retire(self, agent_id: str, epoch: int, reason: str) -> None:
        """Ask an agent that was removed from the cluster to exit.

        `epoch` identifies the registration that was removed. If the agent has registered again since then, nothing
        happens.
        """
        if (session := self._sessions.get(agent_id)) and session.epoch == epoch:
            session.retirement = reason
            session.is_closing.set()

    def idle(self) -> set[str]:
        """Return the ids of the connected agents that have reported being idle and want to exit."""
        return {one.agent_id for one in self._sessions.values() if one.is_idle}

    def forget(self, agent_id: str) -> None:
        """Discard the last-contact time of a removed agent, so that memory does not grow as machines come and go."""
        self._last_heard.pop(agent_id, None)

    async def watch_the_clock(self) -> None:
        """Keep suspensions of this process (stopped or swapped out) from counting as silence. Runs until cancelled.

        Messages that arrived during the suspension have not been read yet, so agents only appear to be silent. The
        silence before it still counts, or a master that stalls once in every lease would never find an agent lost.
        """
        while True:
            due = time.monotonic() + _TICK_S
            self._awake_until = due + _LATE_MAX_S
            await asyncio.sleep(_TICK_S)
            if (late_s := time.monotonic() - due) > _LATE_MAX_S:
                level = logging.WARNING if late_s > self._lease_s / 10 else logging.INFO
                log.log(level, "this master was suspended for %.1f s, which counts against no agent", late_s)
                self._discount(_TICK_S + late_s)

    def _discount(self, seconds: float) -> None:
        now = time.monotonic()
        self._listening_since = min(now, self._listening_since + seconds)
        for agent_id, heard_at in self._last_heard.items():
            self._last_heard[agent_id] = min(now, heard_at + seconds)

    async def answer_heartbeats(self) -> None:
        """Acknowledge heartbeats until cancelled. Run this while this master is the leader."""
        await self._heartbeats.serve()

    def is_connected(self, agent_id: str) -> bool:
        """Return whether the agent has a session with this master."""
        return agent_id in self._sessions

    def end_of(self, agent_id: str) -> asyncio.Event | None:
        """Return the event that is set when the agent's current session closes, or None if it has no session."""
        session = self._sessions.get(agent_id)
        return None if session is None else session.is_closing

    def clock_offset_of(self, agent_id: str) -> int | None:
        """Return how many milliseconds the agent's clock is ahead, or None if it is disconnected or has not reported
        it.
        """
        session = self._sessions.get(agent_id)
        return None if session is None else session.clock_offset_ms

    @property
    def clock_offset_max_ms(self) -> int:
        """Return the largest absolute clock offset of any connected agent."""
        return max((abs(session.clock_offset_ms or 0) for session in self._sessions.values()), default=0)

    def takes_work(self, agent_id: str) -> bool:
        """Return whether work can be sent to the agent."""
        return not self.refusal_of(agent_id)

    def refusal_of(self, agent_id: str) -> str:
        """Return the reason why no work can be sent to the agent, or "" if it accepts work."""
        session = self._sessions.get(agent_id)
        if session is None:
            return "not connected"
        if session.is_leaving:
            return session.refusal or "it accepts no new tasks"
        return ""

    def config_file_of(self, agent_id: str) -> str:
        """Return the path of a connected agent's configuration file, or "" if it is not known."""
        session = self._sessions.get(agent_id)
        return "" if session is None else session.config_file

    def silent_s(self, agent_id: str) -> float:
        """Return how many seconds an agent has been silent.

        The time counts from the agent's last message, or from when this master started listening to agents, whichever
        is later. It excludes the time for which this process was suspended.
        """
        heard_at = max(self._last_heard.get(agent_id, 0.0), self._listening_since)
        return max(0.0, min(time.monotonic(), self._awake_until) - heard_at)

    def send(self, agent_id: str, message: wire.ToAgent) -> None:
        """Send a message to an agent, or drop the message if the agent is not connected.

        Dropping is safe, because the messages that an agent needs are rebuilt from the state when the agent connects.
        """
        if session := self._sessions.get(agent_id):
            if isinstance(message, wire.Assign):
                session.run_of[message.attempt_id] = message.run_id
                session.is_idle = False
            try:
                session.outgoing.put_nowait(message)
            except asyncio.QueueFull:
                log.warning("agent=%s reads too slowly: dropping its session", session.name)
                session.is_closing.set()

    async def ask(self, agent_id: str, asked: wire.AskImages) -> wire.ImageIds | None:
        """Request image ids from an agent and return its response, or None if the agent does not accept work.

        The caller must set a timeout.
        """
        if not self.takes_work(agent_id):
            return None
        answers = self._sessions[agent_id].answers
        answers[asked.question] = asyncio.get_running_loop().create_future()
        try:
            self.send(agent_id, asked)
            return await answers[asked.question]
        finally:
            del answers[asked.question]

    async def serve(self, request: web.Request) -> web.WebSocketResponse:
        """Serve an agent's WebSocket, which carries the msgpack messages of the session protocol."""
        socket = web.WebSocketResponse(
            compress=False, max_msg_size=limits.SESSION_MESSAGE_BYTES_MAX, autoping=False, timeout=2.0
        )
        await socket.prepare(request)
        try:
            session = await self._accept(socket, request)
        except (PistageError, TimeoutError, TypeError) as error:  # TypeError: text frame, or the socket closed
            if socket.closed:
                return socket
            goodbye = wire.Goodbye(
                reason=str(error) or "no hello message received",  # a TimeoutError has no text
                is_taken=isinstance(error, TakenIdError),
                is_final=isinstance(error, PistageError) and error.code is Code.GONE,
            )
            await socket.send_bytes(wire.pack_message(goodbye))
            await socket.close()
            return socket
        log.info("agent=%s connected epoch=%d", session.name, session.epoch)
        self._on_change()
        try:
            traffic = SessionTraffic(
                self._replica,
                self._replication,
                socket,
                session,
                last_heard=self._last_heard,
                heartbeats=self._heartbeats,
                on_leaving=self._on_leaving,
                own_files=self._own_files,
            )
            await traffic.run()
        finally:
            self._remove(session)
            log.info("agent=%s disconnected", session.name)
        return socket

    async def _accept(self, socket: web.WebSocketResponse, request: web.Request) -> AgentSession:
        """Read an agent's hello, register the agent, and welcome it. The new session replaces its previous one.

        While some masters are too old, the agent is registered without the properties that they do not support. It
        registers again once they are upgraded. There are two such cases:

        - `is_understated`: the masters would not store the agent's features, so they are left out.
        - `is_early`: the masters do not support what the agent's runtime needs, so the agent gets no work.
        """
        message = wire.unpack_message(await socket.receive_bytes(timeout=_HELLO_TIMEOUT_S))
        heard_at = wire.now_ms()
        if not isinstance(message, wire.Hello) or message.protocol != wire.PROTOCOL:
            raise PistageError(Code.INVALID, f"expected a hello of protocol {wire.PROTOCOL}", hint="upgrade the agent")
        # `message.info` is what the agent claims. `info` is what its credential allows, and what gets registered.
        info = await self._credentials.described(request, message.info)
        is_understated = self._replica.command_version == versions.FIRST
        if is_understated:
            info = replace(info, is_ephemeral=False, features=())
        is_early = self._replica.command_version < versions.OFFERS_SINCE and bool(info.lease_s or info.refuses)
        if is_early:
            info = _without_capacity(info)
        await self._refuse_twin(info)
        self._last_heard[info.id] = time.monotonic()  # even if a full disk prevents registration
        epoch = await self._register(request, info)
        session = AgentSession(info.id, info.name, epoch, info.incarnation, socket, asyncio.Queue(_OUTGOING_MAX))
        session.is_leaving = message.is_leaving
        session.refusal = shortened(message.refusal, _AGENT_TEXT_CHARS_MAX)
        # The leader checks the artifacts of matrix jobs for an older agent that cannot do so itself.
        session.file_check = None if Feature.JOB_FILES in message.info.features else self._file_check
        session.config_file = shortened(message.config_file, _AGENT_TEXT_CHARS_MAX)
        session.is_ephemeral = info.is_ephemeral
        session.is_understated = is_understated
        session.invited = invited_in(request)
        session.has_short_lease = self._is_lease_default and self._replica.command_version < versions.LONG_LEASE_SINCE
        session.lease_s = max(_UPGRADE_LEASE_S if session.has_short_lease else self._lease_s, info.lease_s)
        session.is_early = is_early
        if is_early:
            session.is_leaving = True
            session.refusal = "its runtime needs newer masters: upgrade all of them"
        if older := self._sessions.pop(info.id, None):
            older.is_closing.set()
        self._sessions[info.id] = session  # from here on, no message for the agent is missed
        try:
            if session.invited is not None:  # check again: a revocation in the meantime found no session to close
                await self._credentials.described(request, info)
            if note := denied_labels_note(message.info, info):
                log.warning("agent=%s: %s", info.name, note)
            await self._welcome(session, message.held, heard_at, note)
        except BaseException:
            self._remove(session)
            raise
        return session

    async def _register(self, request: web.Request, info: AgentInfo) -> int:
        """Register an agent, with an entry in the audit log if all masters support that. Return its new epoch."""
        is_audited = self._replica.command_version >= versions.DECISIONS_SINCE
        auditing = self._replica.witnessed_by(row_of_agent(request, info)) if is_audited else contextlib.nullcontext()
        with auditing:
            outcome = await self._replica.propose(RegisterAgent(info=info))
        return int(str(outcome.value["epoch"]))

    async def _refuse_twin(self, info: AgentInfo) -> None:
        """Reject a second agent with the same id, which must be running on a copy of the first agent's data directory.

        A killed process or a powered-off machine may leave an open connection behind, so the older session counts only
        if its process responds to a ping.
        """
        older = self._sessions.get(info.id)
        if older is None or older.incarnation == info.incarnation:  # the same process may simply be reconnecting
            return
        pongs_before = older.pongs
        older.pong_or_end.clear()
        with contextlib.suppress(ConnectionError, TimeoutError):
            async with asyncio.timeout(_PING_S):
                await older.socket.ping()
                await older.pong_or_end.wait()
        if older.pongs > pongs_before and self._sessions.get(info.id) is older:
            log.warning(
                "agent=%s is connected twice, as %s and as %s: its data_dir was copied", info.id, older.name, info.name
            )
            raise TakenIdError(
                Code.CONFLICT,
                f"agent {older.name} already uses the id {info.id}, so this is a copy of its data_dir",
                hint="remove the file `id` in data_dir to start as a new agent",
            )

    def _on_leaving(self, session: AgentSession, reason: str) -> None:
        session.is_leaving = True
        session.refusal = shortened(reason, _AGENT_TEXT_CHARS_MAX)
        log.info("agent=%s accepts no new tasks: %s", session.name, session.refusal or "it is leaving")
        self._on_change()

    def _remove(self, session: AgentSession) -> None:
        session.pong_or_end.set()
        session.is_closing.set()
        if self._sessions.get(session.agent_id) is session:
            del self._sessions[session.agent_id]
            self._on_change()
            if session.retirement:
                self.forget(session.agent_id)
            elif session.is_ephemeral and session.is_leaving and session.refusal in {"", wire.STOPPING}:
                # The agent is exiting and will not return. Any other reason for declining work is temporary.
                self._on_left(session.agent_id, session.epoch)

    async def _welcome(self, session: AgentSession, held: Sequence[wire.HeldAttempt], heard_at: int, note: str) -> None:
        """Send the welcome message, and reconcile the attempts that the agent reports as `held` with the state.

        The agent keeps an attempt that is still live and has the same fencing token. A live attempt that the agent does
        not hold is assigned again, unless the agent had already accepted it: then it ends as lost.
        """
        async with self._replica.reader.snapshot() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
            live = await attempt_queries.live_attempts(snapshot, session.agent_id)
            live_runs = await attempt_queries.live_runs(snapshot, session.agent_id)
            hold_orders = await hold_queries.orders_for(snapshot, session.agent_id)
            fences = {attempt.attempt_id: attempt.fence for attempt in live}
            kept_ids = {one.attempt_id for one in held if fences.get(one.attempt_id) == one.fence}
            to_assign = [one.attempt_id for one in live if one.attempt_id not in kept_ids and not one.is_accepted]
            # `ends` are `Finished` events for the attempts that cannot be assigned.
            assigns, ends = await assignment_queries.assignments(
                snapshot, to_assign, self.url_of_run, is_traced=self.is_traced
            )
        session.run_of |= {attempt.attempt_id: attempt.run_id for attempt in live}
        verdicts = tuple(
            wire.HeldVerdict(
                attempt_id=one.attempt_id,
                is_kept=one.attempt_id in kept_ids,
                reason="" if one.attempt_id in kept_ids else "the task continued without this attempt",
            )
            for one in held
        )
        welcome = wire.Welcome(
            cluster_id=cluster_id,
            epoch=session.epoch,
            heartbeat_s=self._heartbeat_s,
            lease_s=session.lease_s,
            codecs=wire.available_codecs(),
            name=session.name,
            note=note,
            verdicts=verdicts,
            live_runs=tuple(live_runs),
            heard_at=heard_at,
            answered_at=wire.now_ms(),
        )
        await session.socket.send_bytes(wire.pack_message(welcome))
        now = self._replica.now_ms()
        cancels = [cancel for attempt in live if (cancel := attempt.cancel(now)) is not None]
        # Messages queued since the state was read go last, because an agent ignores a cancellation that arrives before
        # its assignment.
        queued = [session.outgoing.get_nowait() for _ in range(session.outgoing.qsize())]
        for message in (*assigns, *cancels, *hold_orders, *queued):
            session.outgoing.put_nowait(message)
        forgotten = [one for one in live if one.is_accepted and one.attempt_id not in kept_ids]
        ends.extend(_lost(forgotten, self._replica.command_version))
        if ends:
            await self._replica.propose(RecordEvents(events=tuple(ends)))


def _without_capacity(info: AgentInfo) -> AgentInfo:
    """Return an agent's description without runtimes and slots, so that the agent gets no work.

    A leader of an older release would ignore the agent's own lease (`lease_s`) and the work that it declines
    (`refuses`), and so would assign it tasks that it cannot accept.
    """
    return replace(info, lease_s=0, refuses=(), runtimes=(), capacity=replace(info.capacity, slots=0))


def _lost(forgotten: Sequence[attempt_queries.LiveAttempt], command_version: int) -> Iterator[Finished]:
    """Yield an event that ends each of these attempts as lost."""
    result = Result(state=State.LOST, failure=FailureClass.LOST, reason="its agent reconnected and had no record of it")
    for one in forgotten:
        end = Finished(at=wire.now_ms(), attempt_id=one.attempt_id, fence=one.fence, result=result)
        yield replace(end, has_unknown_steps=command_version >= versions.RETRY_RULES_SINCE)
