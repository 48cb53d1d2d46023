"""Message handling for one agent session: sends work to the agent, and receives its reports and logs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from functools import partial

from aiohttp import WSMsgType, web

from pistage import wire
from pistage.core import limits
from pistage.core.commands import Accepted, AttemptEvent, Finished, RecordEvents, StepStarted, versions
from pistage.core.plans.plan import FailureClass
from pistage.errors import Code, PistageError
from pistage.master.agents.credentials import InvitedAgent
from pistage.master.agents.file_access import AgentFileAccess
from pistage.master.agents.heartbeats import Heartbeats
from pistage.master.agents.job_files import JobFileCheck
from pistage.master.consensus.replica import Replica
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.run_index import StreamKey
from pistage.master.logs.writer import AppendResult
from pistage.master.state.queries import attempt_queries, placement_queries
from pistage.value import Mutable, field, replace

log = logging.getLogger(__name__)

_INCOMING_MAX = 256  # unacknowledged reports or log frames; above this, the socket is not read (back-pressure)


class AgentSession(Mutable, kw_only=False):
    """The state of one connected agent's session."""

    agent_id: str
    name: str
    epoch: int  # identifies this registration of the agent
    incarnation: str  # changes each time the agent's process starts
    socket: web.WebSocketResponse
    outgoing: asyncio.Queue[wire.ToAgent]
    run_of: dict[str, str] = field(default_factory=dict)  # run id by attempt id, for this agent's attempts
    is_closing: asyncio.Event = field(default_factory=asyncio.Event)
    leader: str = ""  # URL of the master to connect to next, sent when the session closes
    retirement: str = ""  # reason why the agent must exit, sent when the session closes
    is_leaving: bool = False  # the agent accepts no more work
    refusal: str = ""  # the agent's reason for not accepting work, if it gave one
    is_ephemeral: bool = False  # the agent will not return once it has left
    is_idle: bool = False  # the agent is idle and wants to exit
    # The next three flags are set only while some master of the cluster runs an older release.
    is_understated: bool = False  # registered without features and `is_ephemeral`, which those masters cannot store
    is_early: bool = False  # registered without runtimes and slots, because its runtime needs newer masters
    has_short_lease: bool = False  # it got the default lease of those masters
    lease_s: float = 0.0
    clock_offset_ms: int | None = None  # offset of the machine's clock, as reported by the agent
    invited: InvitedAgent | None = None  # None if the agent uses the cluster token
    answers: dict[str, asyncio.Future[wire.ImageIds]] = field(default_factory=dict)  # pending responses, by request id
    file_check: JobFileCheck | None = None  # set if the agent does not compare the files of matrix jobs itself
    # Newly assigned attempts that have no files to omit. It only saves queries; see `_EventAdapter._with_omissions`.
    without_files: set[str] = field(default_factory=set)
    pongs: int = 0  # the number of WebSocket pongs received
    pong_or_end: asyncio.Event = field(default_factory=asyncio.Event)  # set when a pong arrives or the session closes
    config_file: str = ""  # where an operator can change the agent's permissions, if the agent said so

    def goodbye(self) -> wire.Goodbye | None:
        """Return the last message to send to the agent before its connection is closed.

        The message asks the agent to exit, or to connect to the new leader. Returns None if the agent should simply
        reconnect.
        """
        if self.retirement:
            return wire.Goodbye(reason=self.retirement, is_final=True)
        return wire.Goodbye(reason="another master is now the leader", leader=self.leader) if self.leader else None

    def take_answer(self, ids: wire.ImageIds) -> None:
        """Pass an agent's reply to a query for container image ids to the caller that sent the query.

        The reply is ignored if that caller no longer waits.
        """
        if (awaited := self.answers.get(ids.question)) is not None and not awaited.done():
            awaited.set_result(ids)


class SessionTraffic:
    """Reads and writes the messages of one agent session. Reports and logs are acknowledged once they are durable.

    These loops run side by side:

    - `_read_socket` handles heartbeats, and queues the agent's reports and log frames.
    - `_record_reports` proposes the events of each report as a Raft command, and answers the report.
    - `_acknowledge_logs` answers each log frame once it is replicated.
    - A `_MessageWriter` sends those answers, and all other messages in `session.outgoing`.

    `last_heard` receives the time of each agent's latest frame. `on_leaving` is called when the agent announces that it
    is leaving. `own_files` limits an agent that has a join token (`session.invited`) to the files of its own tasks.
    """

    def __init__(
        self,
        replica: Replica,
        replication: OutputReplication,
        socket: web.WebSocketResponse,
        session: AgentSession,
        *,
        last_heard: dict[str, float],
        heartbeats: Heartbeats,
        on_leaving: Callable[[AgentSession, str], None],
        own_files: AgentFileAccess | None,
    ) -> None:
        self._replica = replica
        self._replication = replication
        self._socket = socket
        self._session = session
        self._last_heard = last_heard
        self._heartbeats = heartbeats
        self._on_leaving = on_leaving
        self._own_files = own_files
        self._writer = _MessageWriter(replica, socket, session)
        self._event_adapter = _EventAdapter(replica, session, own_files)
        self._reports: asyncio.Queue[wire.EventReport] = asyncio.Queue(_INCOMING_MAX)
        self._unacknowledged_logs: asyncio.Queue[tuple[StreamKey, asyncio.Future[AppendResult]]] = asyncio.Queue(
            _INCOMING_MAX
        )

    async def run(self) -> None:
        """Serve the session until the socket closes, an error occurs, or another session of the agent replaces it."""
        # The session ends as soon as any of these returns.
        loops = [
            self._read_socket(),
            self._writer.write_outgoing(),
            self._record_reports(),
            self._acknowledge_logs(),
            self._session.is_closing.wait(),
        ]
        if self._session.file_check:
            loops.append(self._writer.write_deferred())
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(coroutine) for coroutine in loops]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
        except* (ConnectionError, PistageError) as errors:
            log.warning("agent=%s: %s", self._session.name, errors.exceptions[0])
        finally:
            with contextlib.suppress(ConnectionError):
                if (goodbye := self._session.goodbye()) is not None and not self._socket.closed:
                    await self._socket.send_bytes(wire.pack_message(goodbye))
            await self._socket.close()

    async def _read_socket(self) -> None:
        async for frame in self._socket:
            self._last_heard[self._session.agent_id] = time.monotonic()
            if frame.type is WSMsgType.PING:
                await self._socket.pong(frame.data)
                continue
            if frame.type is WSMsgType.PONG:
                self._session.pongs += 1
                self._session.pong_or_end.set()
                continue
            if frame.type is not WSMsgType.BINARY:
                break
            match wire.unpack_message(frame.data):
                case wire.OutputFrame() | wire.OutputGap() as output:
                    await self._append_log(output)
                case wire.EventReport() as report:
                    await self._reports.put(report)
                case wire.AgentHeartbeat(number=number, clock_offset_ms=offset_ms, is_idle=is_idle):
                    self._session.clock_offset_ms = offset_ms
                    self._session.is_idle = is_idle
                    if self._must_register_again():
                        # The agent reconnects and is registered with all its capabilities.
                        self._session.is_closing.set()
                    heard_at = wire.now_ms()
                    # `Heartbeats` calls this with the heartbeat's number.
                    answer = partial(self._answer_heartbeat, heard_at)
                    self._heartbeats.heard(self._session.agent_id, number, answer)
                case wire.ImageIds() as ids:
                    self._session.take_answer(ids)
                case wire.Leaving(reason=reason):
                    self._on_leaving(self._session, reason)
                case wire.Goodbye(reason=reason):
                    log.info("agent=%s closed its session: %s", self._session.name, reason)
                    break
                case other:
                    raise PistageError(Code.INVALID, f"unexpected message from an agent: {type(other).__name__}")

    def _must_register_again(self) -> bool:
        """Return whether the agent's registration lacks fields or a lease that all masters support by now."""
        session = self._session
        version = self._replica.command_version
        if session.is_understated and version > versions.FIRST:
            return True
        if session.has_short_lease and version >= versions.LONG_LEASE_SINCE:
            return True
        return session.is_early and version >= versions.OFFERS_SINCE

    async def _record_reports(self) -> None:
        """Propose the events of each report, and answer with the ids of the attempts whose events were refused."""
        while True:
            report = await self._reports.get()
            attempt_ids = dict.fromkeys(event.attempt_id for event in report.events)
            # An agent may report only on attempts that are assigned to it.
            foreign_ids = [attempt_id for attempt_id in attempt_ids if not await self._is_own(attempt_id)]
            own_events = [event for event in report.events if event.attempt_id not in foreign_ids]
            events = await self._event_adapter.adapt(own_events)
            refused = list(foreign_ids)
            digests: tuple[tuple[str, str, str], ...] = ()  # image digests; see `wire.Reported`
            if self._session.invited is not None and self._own_files is not None:
                # The check of file ownership replaces an offending event with one that marks its attempt as lost.
                unchecked = events
                events = await self._own_files.checked(self._session.invited, unchecked)
                replacements = [event for event in events if event not in unchecked]
                refused += [event.attempt_id for event in replacements]
            if events:
                outcome = await self._replica.propose(RecordEvents(events=events))
                refused += [str(attempt) for attempt in outcome.value["refused"]]  # type: ignore[attr-defined]
                digests = tuple(outcome.value.get("digests", ()))  # type: ignore[arg-type]
            self._send(wire.Reported(number=report.number, refused=tuple(dict.fromkeys(refused)), digests=digests))
            for event in events:
                if isinstance(event, Finished):
                    self._session.run_of.pop(event.attempt_id, None)

    async def _append_log(self, frame: wire.OutputFrame | wire.OutputGap) -> None:
        key = (frame.attempt_id, frame.step, frame.stream)
        run_id = await self._live_run_of(frame.attempt_id)
        if run_id is None:
            self._refuse_log(key, "this attempt has finished, or belongs to another agent", is_final=True)
            return
        try:
            replicated = await self._replication.append(run_id, frame)
        except PistageError as error:
            self._refuse_log(key, str(error), is_final=False)
            return
        await self._unacknowledged_logs.put((key, replicated))

    async def _acknowledge_logs(self) -> None:
        while True:
            (attempt_id, step, stream), replicated = await self._unacknowledged_logs.get()
            try:
                appended = await replicated
            except PistageError as error:
                self._refuse_log((attempt_id, step, stream), str(error), is_final=False)
                continue
            self._send(
                wire.OutputAck(
                    attempt_id=attempt_id,
                    step=step,
                    stream=stream,
                    length=appended.length,
                    missing=appended.missing,
                    is_gap=appended.is_gap,
                    is_full=appended.is_full,
                )
            )

    def _refuse_log(self, key: StreamKey, reason: str, *, is_final: bool) -> None:
        attempt_id, step, stream = key
        self._send(
            wire.OutputRefused(attempt_id=attempt_id, step=step, stream=stream, reason=reason, is_final=is_final)
        )

    def _answer_heartbeat(self, heard_at: int, number: int) -> None:
        if self._session.is_closing.is_set():
            return
        try:
            answer = wire.HeartbeatAck(number=number, heard_at=heard_at, answered_at=wire.now_ms())
            self._session.outgoing.put_nowait(answer)
        except asyncio.QueueFull:  # dropping a heartbeat is fine: `Sessions.send` ends the session of a slow agent
            log.debug("agent=%s reads too slowly for its heartbeats", self._session.name)

    def _send(self, message: wire.ToAgent) -> None:
        try:
            self._session.outgoing.put_nowait(message)
        except asyncio.QueueFull:
            raise ConnectionError("the agent reads too slowly") from None

    async def _is_own(self, attempt_id: str) -> bool:
        return attempt_id in self._session.run_of or await self._load_run_id(attempt_id) is not None

    async def _live_run_of(self, attempt_id: str) -> str | None:
        """Return the id of the run to which one of this agent's running attempts belongs.

        Returns None if the attempt has finished. No more log data is expected then, because an attempt finishes only
        after all its logs were acknowledged.
        """
        known = self._session.run_of
        if attempt_id not in known:
            run_id = await self._load_run_id(attempt_id, is_live=True)
            if run_id is None:
                return None
            known[attempt_id] = run_id
        return known[attempt_id]

    async def _load_run_id(self, attempt_id: str, *, is_live: bool = False) -> str | None:
        async with self._replica.reader.single() as snapshot:
            return await attempt_queries.run_of_attempt(snapshot, attempt_id, self._session.agent_id, is_live=is_live)


class _MessageWriter:
    """Sends the messages in `session.outgoing` to the agent.

    An older agent cannot check whether the files that a task gets from several matrix jobs conflict. Its session has a
    `file_check`, with which the master checks such an assignment before sending it. The assignment is deferred until
    then, and so are later messages, to keep their order.
    """

    def __init__(self, replica: Replica, socket: web.WebSocketResponse, session: AgentSession) -> None:
        self._replica = replica
        self._socket = socket
        self._session = session
        # When this queue is full, `write_outgoing` blocks, which also delays the answers to the agent.
        self._deferred: asyncio.Queue[wire.ToAgent] = asyncio.Queue(session.outgoing.maxsize)
        self._deferred_count = 0  # includes the message that is being checked

    async def write_outgoing(self) -> None:
        """Send each outgoing message, or defer it if it needs a file check or must wait behind one.

        Answers to the agent are never deferred, so that its lease is renewed during a slow check.
        """
        while True:
            message = await self._session.outgoing.get()
            needs_check = False
            if self._session.file_check and isinstance(message, wire.Assign):
                needs_check = any(source.job for source in message.files)  # files from matrix jobs may conflict
                if not _has_files(message):  # `_EventAdapter` will have nothing to report
                    self._session.without_files.add(message.attempt_id)
            is_answer = isinstance(message, wire.HeartbeatAck | wire.Reported | wire.OutputAck | wire.OutputRefused)
            must_keep_order = self._deferred_count > 0 and not is_answer
            if needs_check or must_keep_order:
                self._deferred_count += 1
                await self._deferred.put(message)
            else:
                await self._socket.send_bytes(wire.pack_message(message))

    async def write_deferred(self) -> None:
        while True:
            deferred = await self._deferred.get()
            message = await self._with_files_checked(deferred)
            if message is not None:
                await self._socket.send_bytes(wire.pack_message(message))
            self._deferred_count -= 1

    async def _with_files_checked(self, message: wire.ToAgent) -> wire.ToAgent | None:
        """Return the message to send to an older agent.

        If an assignment's files conflict, end its attempt instead, and return None.
        """
        if not isinstance(message, wire.Assign) or self._session.file_check is None:
            return message
        if (result := await self._session.file_check.refusal_of(message.files)) is None:
            # There is no conflict. Clear the fields that only the check needs: the matrix job that stored the files,
            # and whether it has the same matrix values as the receiver (`is_counterpart`).
            files = tuple(replace(source, job="", is_counterpart=False) for source in message.files)
            return replace(message, files=files)
        end = Finished(at=wire.now_ms(), attempt_id=message.attempt_id, fence=message.fence, result=result)
        await self._replica.propose(RecordEvents(events=(end,)))
        self._session.run_of.pop(message.attempt_id, None)
        return None


class _EventAdapter:
    """Adjusts an agent's events before they are proposed: for older masters, returned tasks and older agents.

    `replica.command_version` is the newest protocol version that all masters support. Each `versions.…_SINCE` is the
    version that introduced a feature.
    """

    def __init__(self, replica: Replica, session: AgentSession, own_files: AgentFileAccess | None) -> None:
        self._replica = replica
        self._session = session
        self._own_files = own_files

    async def adapt(self, reported: list[AttemptEvent]) -> tuple[AttemptEvent, ...]:
        """Return the events to propose in place of the `reported` ones."""
        events = [await self._with_requeue_decision(self._without_unsupported_results(event)) for event in reported]
        events = [await self._with_omissions(event) for event in events]
        if self._replica.command_version < versions.PHASES_SINCE:  # some master does not know these fields yet
            events = [
                replace(event, phases=()) if isinstance(event, StepStarted | Finished) else event for event in events
            ]
            events = [replace(event, summary=None) if isinstance(event, Finished) else event for event in events]
        return tuple(events)

    def _without_unsupported_results(self, event: AttemptEvent) -> AttemptEvent:
        """Clear `provider_wait_ms` and `problem` of a `Finished` event while some master does not know them."""
        if isinstance(event, Finished) and self._replica.command_version < versions.PROVIDER_WAITS_SINCE:
            event = replace(event, provider_wait_ms=0)
        if isinstance(event, Finished) and self._replica.command_version < versions.STORED_REMEDIES_SINCE:
            event = replace(event, problem="")
        return event

    async def _with_requeue_decision(self, event: AttemptEvent) -> AttemptEvent:
        """Decide whether to requeue a task that an agent has handed back instead of running it.

        Returns `event` with `is_returned` set to that decision. Events that do not hand back a task need no
        decision.

        A task that the agent rejected is requeued only if another agent can run it. No task is requeued while some
        master is too old to support requeuing.
        """
        if not (isinstance(event, Finished) and event.is_returned):
            return event
        is_returned = self._replica.command_version >= versions.RETURNS_SINCE
        if is_returned and event.result.failure is FailureClass.REFUSED:
            async with self._replica.reader.single() as snapshot:
                is_returned = await placement_queries.fits_other_agent(snapshot, event.attempt_id)
        return replace(event, is_returned=is_returned)

    async def _with_omissions(self, event: AttemptEvent) -> AttemptEvent:
        """Adjust an event from an agent older than 0.6.0, which may omit some of a task's files, such as links.

        If the agent may omit files, the attempt's `Accepted` event gets a note that tells the user. The attempt's
        `Finished` event loses its field `observed`, so that no later run reuses the result.
        """
        check = self._session.file_check
        access = self._own_files
        if check is None or access is None or not isinstance(event, Accepted | Finished):
            return event
        # This is only a shortcut: the queries below would find nothing for such an attempt. The id is dropped at once,
        # so that the set does not grow. The attempt's `Finished` event usually takes the next shortcut.
        if event.attempt_id in self._session.without_files:
            self._session.without_files.remove(event.attempt_id)
            return event
        if isinstance(event, Finished) and event.observed is None:  # the result is not reusable anyway
            return event
        try:
            omissions = await check.omissions_of(await access.files_of(self._session.agent_id, event.attempt_id))
        except PistageError, ValueError:
            omissions = ["would omit any links that point outside an artifact"]
        if await access.has_reusable_artifacts(event.attempt_id):
            omissions.append("may omit links from the task's artifacts, which are therefore not reused")
        if not omissions:
            return event
        if isinstance(event, Finished):
            return replace(event, observed=None)
        note = f"the agent {self._session.name} is older than 0.6.0, so it {' and '.join(omissions)}"
        return replace(event, notes=(*event.notes, note[: limits.REASON_CHARS_MAX]))


def _has_files(assign: wire.Assign) -> bool:
    """Return whether a task receives files, or stores artifacts that a later run may reuse."""
    return bool(assign.files or (assign.task.reuse and assign.task.artifacts))
