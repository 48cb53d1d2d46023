"""The agent's session: one WebSocket connection to the leader, reconnected for as long as the agent runs.

The agent connects to any master and sends `Hello`. The leader answers with `Welcome`, which starts the session. Other
masters redirect the agent to the leader, or relay the session. When the session ends, the agent connects again, unless
the masters have retired it: dismissed it for good.

This module handles addresses, backoff, heartbeats and timeouts. The `SessionOwner` supplies the hello message and
handles incoming messages.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from types import SimpleNamespace
from typing import NamedTuple, Protocol

import aiohttp
from yarl import URL

from pistage.agent.session.authentication import MasterAccess, url_at
from pistage.agent.session.clock import AgentClock
from pistage.agent.session.lease import boottime_s
from pistage.agent.session.master_calls import MasterCalls
from pistage.core import limits
from pistage.core.backoff import BackoffDelay
from pistage.errors import Code, PistageError
from pistage.wire import (
    PROTOCOL,
    AgentHeartbeat,
    Codec,
    Goodbye,
    HeartbeatAck,
    Hello,
    OutputFrame,
    ToAgent,
    ToMaster,
    Welcome,
    pack_message,
    unpack_message,
)
from pistage.wire.session import RELAY_HEADER

log = logging.getLogger(__name__)

_PATH = "/agent/v1/session"
_BACKOFF_MIN_S = 0.1
_BACKOFF_MAX_S = 5.0
_DIAL_TIMEOUT_S = 5.0  # a master may have to wait for an election before responding
#: A reachable machine accepts a connection quickly, while one that is down or partitioned never responds. Trying
#: several of those in turn must not use up the lease, but the timeout allows for retransmitting a lost packet.
_CONNECT_TIMEOUT_S = 2.0
_WELCOME_TIMEOUT_S = 10.0  # the master responds once the agent's registration is committed
_BEATS_MISSED_MAX = 3  # after this many missed responses, the leader may have changed
_DENIED_RETRY_S = 30.0  # a rejected token stays invalid until an administrator intervenes
_COMPRESSED_BYTES_MIN = 256  # smaller frames are not worth compressing

_LINK_ERRORS = (aiohttp.ClientError, OSError, TimeoutError, PistageError)

Send = Callable[[ToMaster], Awaitable[None]]


class SessionOwner(Protocol):
    """The interface through which the agent exchanges messages over its connection to the leader.

    The agent implements these methods. The connection calls them to get outgoing messages and to deliver incoming
    messages.
    """

    def hello(self) -> Hello:
        """Return the first message to send after connecting to a master.

        It describes the agent and lists its current attempts.
        """

    async def welcomed(self, welcome: Welcome, *, sent_s: float) -> None:
        """Handle a master's acceptance (`welcome`) of the agent's new connection. Later messages go to this master.

        `sent_s` is when the agent sent its first message on the connection.
        """

    def id_taken(self, reason: str) -> None:
        """Switch to a new agent id, because another agent process is using the current id.

        The agent reports the new id when it next connects to a master.
        """

    def answered(self, sent_s: float) -> None:
        """Handle a master's response to one of the agent's heartbeats.

        `sent_s` is when the heartbeat was sent, in seconds since boot.
        """

    def received(self, message: ToAgent) -> None:
        """Handle a message from the master. This must not block, since a heartbeat response may be next."""

    def pumps(self, send: Send) -> Sequence[Awaitable[None]]:
        """Return the coroutines that send the agent's messages to the leader through `send`.

        The coroutines run for as long as the agent is connected. The connection is closed when any of them returns.
        """


class MasterSession:
    """Maintains the agent's session with the leader. Logs are compressed with `codec` if the leader supports it."""

    def __init__(
        self,
        masters: Sequence[str],
        owner: SessionOwner,
        access: MasterAccess,
        *,
        codec: Codec = Codec.RAW,
        is_idle: Callable[[], bool] = lambda: False,
    ) -> None:
        self._masters = [URL(master) for master in masters]
        self._owner = owner
        self._access = access
        self._codec = codec
        self._is_idle = is_idle
        self.retirement = ""  # the masters' reason for retiring the agent, if they have
        self._random = random.Random()
        self._clock = AgentClock()
        self.is_connected = False
        self._leader: URL | None = None  # the master of the most recent session
        self.calls = MasterCalls(self.known_masters, access)
        self._last_warning = ""
        # A master may redirect the agent to a leader that is not in `masters` and that the agent cannot reach. This is
        # then that leader's address, and otherwise "". The agent sends the address when it connects, so that the next
        # master relays the session instead of redirecting there again.
        self._unreachable_leader = ""

    def known_masters(self) -> Sequence[URL]:
        """Return the known masters, starting with the one of the most recent session."""
        others = [master for master in self._masters if master != self._leader]
        return others if self._leader is None else [self._leader, *others]

    async def run(self) -> None:
        """Connect and reconnect to the leader until cancelled or until the agent is retired."""
        trace = aiohttp.TraceConfig()
        trace.on_request_redirect.append(_raise_redirect)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_TIMEOUT_S)
        async with self.calls, self._access.http(trace_configs=[trace], timeout=timeout) as http:
            try:
                await self._reconnect(http)
            finally:
                self._clock.close()

    async def _reconnect(self, http: aiohttp.ClientSession) -> None:
        """Try the configured masters in turn. If one redirects the agent to another master, try that one first."""
        turn = 0
        backoff = BackoffDelay(_BACKOFF_MIN_S, _BACKOFF_MAX_S)
        redirect: URL | None = None
        while True:
            was_redirected = redirect is not None
            end = await self._try_master(http, redirect or self._masters[turn % len(self._masters)])
            if self.retirement:
                return
            redirect = end.redirect
            if redirect is None:
                turn += 1
            if end.had_session:
                backoff.reset()
            elif redirect is not None and not was_redirected:
                continue  # follow one redirect immediately, but back off on a chain
            delay_s = _DENIED_RETRY_S if end.is_denied else backoff.delay_s
            await asyncio.sleep(delay_s * self._random.uniform(0.5, 1.0))
            if turn % len(self._masters) == 0:  # back off only after a full round: the next master may be the leader
                backoff.increase()

    async def _try_master(self, http: aiohttp.ClientSession, master: URL) -> _ConnectionEnd:
        """Connect to `master`, and return how the connection has ended. A connection error is logged, not raised."""
        try:
            redirect = await self._connect(http, master)
        except _LINK_ERRORS as error:
            is_denied = _handshake_status(error) in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
            self._note_failure(master, error, was_reached=is_denied or self.is_connected)
            return _ConnectionEnd(had_session=self.is_connected, is_denied=is_denied)
        else:
            return _ConnectionEnd(had_session=self.is_connected, redirect=redirect)
        finally:
            self.is_connected = False

    async def _connect(self, http: aiohttp.ClientSession, master: URL) -> URL | None:
        """Connect to `master`, and exchange messages until the connection ends.

        If the master redirected the agent, return the URL of the master to try next. Otherwise return None.
        """
        url = url_at(master, _PATH)
        headers = {RELAY_HEADER: self._unreachable_leader} if self._unreachable_leader else {}
        try:
            async with asyncio.timeout(_DIAL_TIMEOUT_S):
                socket = await http.ws_connect(url, headers=headers, max_msg_size=limits.SESSION_MESSAGE_BYTES_MAX)
        except _RedirectedError as redirected:
            moved = master.join(URL(redirected.location))
            return moved.with_path(moved.path.rpartition(_PATH)[0])  # the master's base URL, without `_PATH`
        async with socket:
            sent_s = boottime_s()
            await socket.send_bytes(pack_message(self._owner.hello()))
            first = await socket.receive(timeout=_WELCOME_TIMEOUT_S)
            if first.type is not aiohttp.WSMsgType.BINARY:
                raise PistageError(Code.UNAVAILABLE, "it closed the session without an answer")
            match unpack_message(first.data):
                case Welcome(protocol=protocol) as welcome if protocol == PROTOCOL:
                    return await self._run_session(socket, master, welcome, sent_s)
                case Welcome(protocol=protocol):
                    raise PistageError(Code.INVALID, f"it speaks protocol version {protocol}, this agent {PROTOCOL}")
                case Goodbye(is_taken=True, reason=reason):
                    self._owner.id_taken(reason)
                    return master
                case Goodbye() as goodbye:
                    return self._handle_goodbye(master, goodbye)
                case other:
                    raise PistageError(Code.INVALID, f"it answered with {type(other).__name__} instead of Welcome")

    async def _run_session(
        self, socket: aiohttp.ClientWebSocketResponse, master: URL, welcome: Welcome, sent_s: float
    ) -> URL | None:
        """Run an accepted session until it ends, and return the master to try next if the leader has named one."""
        codec = self._codec if self._codec in welcome.codecs else Codec.RAW
        if codec is not self._codec:
            self._warn_once(f"{master} does not support {self._codec.name.lower()}: logs are sent uncompressed")

        async def send(message: ToMaster) -> None:
            # Compression needs no thread: the largest frame takes 2 ms with zlib and 0.5 ms with zstd, and links that
            # are slow enough to need compression carry few such frames.
            is_compressed = isinstance(message, OutputFrame) and len(message.data) >= _COMPRESSED_BYTES_MIN
            await socket.send_bytes(pack_message(message, codec if is_compressed else Codec.RAW))

        self.is_connected = True
        self._leader = master
        self._unreachable_leader = ""
        self._last_warning = ""
        log.info("master=%s epoch=%d connected", master, welcome.epoch)
        if welcome.note:
            log.warning("this agent is connected, but %s", welcome.note)
        self._clock.observe(sent_s, welcome.heard_at, welcome.answered_at)
        await self._owner.welcomed(welcome, sent_s=sent_s)
        return await self._exchange_messages(socket, master, welcome, send)

    async def _exchange_messages(
        self, socket: aiohttp.ClientWebSocketResponse, master: URL, welcome: Welcome, send: Send
    ) -> URL | None:
        """Run the reader and the senders until one of them ends. Return the master to try next, if one was named."""
        heartbeats = _Heartbeats(welcome.heartbeat_s, self._clock)
        silence_s = min(welcome.lease_s, _BEATS_MISSED_MAX * welcome.heartbeat_s)
        reading = self._read(socket, master, silence_s, heartbeats)
        senders = (heartbeats.run(send, self._is_idle), *self._owner.pumps(send))
        async with asyncio.TaskGroup() as group:
            reader = group.create_task(_result_or_link_error(reading))
            tasks = [reader, *(group.create_task(_result_or_link_error(_run_sender(sender))) for sender in senders)]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
        result = next(iter(done)).result()
        if isinstance(result, Exception):
            raise result
        # If a sender ended first, the agent left on purpose, to register again.
        if reader in done and not self.retirement:
            log.warning("master=%s session ended", master)
        return result

    async def _read(
        self, socket: aiohttp.ClientWebSocketResponse, master: URL, silence_s: float, heartbeats: _Heartbeats
    ) -> URL | None:
        """Handle incoming messages until the master disconnects or sends nothing for `silence_s` seconds."""
        while True:
            async with asyncio.timeout(silence_s):
                frame = await socket.receive()
            if frame.type is not aiohttp.WSMsgType.BINARY:
                return None
            match unpack_message(frame.data):
                case HeartbeatAck(number=number) as ack:
                    if (sent_s := heartbeats.sent_at(number)) is not None:
                        self._clock.observe(sent_s, ack.heard_at, ack.answered_at)
                        self._owner.answered(sent_s)
                case Goodbye() as goodbye:
                    return self._handle_goodbye(master, goodbye)
                case Welcome() | Hello() | AgentHeartbeat():
                    raise PistageError(Code.INVALID, "it sent an unexpected message")
                case message:
                    self._owner.received(message)  # type: ignore[arg-type]  # the socket carries ToAgent only

    def _handle_goodbye(self, master: URL, goodbye: Goodbye) -> URL | None:
        """Note why the master has closed the session, and return the leader if it has named one."""
        if goodbye.is_final:
            self.retirement = goodbye.reason
        self._warn_once(f"{master} closed the session: {goodbye.reason}")
        return URL(goodbye.leader).origin() if goodbye.leader else None

    def _note_failure(self, master: URL, error: Exception, *, was_reached: bool) -> None:
        """Log a failed connection, and record if it shows that the agent is retired or cannot reach the leader."""
        if _handshake_status(error) == HTTPStatus.GONE:
            self.retirement = "this single-task agent is retired, and needs a new join token"
        remedy = ""
        if master not in self._masters and not was_reached:
            self._unreachable_leader = str(master.origin())
            remedy = "; while it leads, the others relay the session"
        self._warn_once(f"no session with {master}: {self._access.explain(error)}{remedy}")

    def _warn_once(self, text: str) -> None:
        """Log a warning unless it repeats the previous one, so that a disconnected agent does not fill the disk."""
        if text != self._last_warning and not self.retirement:
            log.warning(text)
        self._last_warning = text


class _ConnectionEnd(NamedTuple):
    """How a connection to one master has ended."""

    had_session: bool  # the master had accepted the agent
    redirect: URL | None = None  # the master to try next, if this one has named any
    is_denied: bool = False  # the master has rejected the agent's credentials


class _RedirectedError(Exception):
    def __init__(self, location: str) -> None:
        super().__init__(location)
        self.location = location


class _Heartbeats:
    """Sends heartbeats and records their send times."""

    def __init__(self, interval_s: float, clock: AgentClock) -> None:
        self._interval_s = interval_s
        self._clock = clock
        self._sent_at_by_number: dict[int, float] = {}

    async def run(self, send: Send, is_idle: Callable[[], bool]) -> None:
        number = 0
        while True:
            number += 1
            self._sent_at_by_number[number] = boottime_s()
            await send(AgentHeartbeat(number=number, clock_offset_ms=self._clock.offset_ms, is_idle=is_idle()))
            await asyncio.sleep(self._interval_s)

    def sent_at(self, number: int) -> float | None:
        """Return when heartbeat `number` was sent, or None if that is unknown.

        Its send time and those of earlier heartbeats are then discarded.
        """
        at = self._sent_at_by_number.get(number)
        self._sent_at_by_number = {later: then for later, then in self._sent_at_by_number.items() if later > number}
        return at


async def _raise_redirect(
    session: aiohttp.ClientSession, context: SimpleNamespace, parameters: aiohttp.TraceRequestRedirectParams
) -> None:
    # This module follows redirects itself, because aiohttp would drop the credentials when redirected to another
    # master.
    raise _RedirectedError(parameters.response.headers.get("Location", ""))


def _handshake_status(error: Exception) -> int | None:
    """Return the HTTP status with which a master rejected the WebSocket, or None for any other error."""
    return error.status if isinstance(error, aiohttp.WSServerHandshakeError) else None


async def _run_sender(sender: Awaitable[None]) -> URL | None:
    """Await `sender`, and give it the same result type as `_read`. A sender never names a master to try next."""
    await sender
    return None


async def _result_or_link_error(job: Awaitable[URL | None]) -> URL | Exception | None:
    """Await `job` and return its result.

    A connection error is returned instead of raised, so that the calling task group does not wrap it in an
    ExceptionGroup.
    """
    try:
        return await job
    except _LINK_ERRORS as error:
        return error
