"""The Raft transport: each master opens one WebSocket ("link") to every other master and sends its messages on it.

Raft tolerates lost, delayed, duplicated and reordered messages. A link that is down or too slow therefore drops them,
and `send` never blocks.

A link starts with an exchange of "hellos", in which each master states its id, URL and cluster. Masters also use the
links to read each other's clocks.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import aiohttp
from aiohttp import WSMsgType, web

from pistage import platforms, raft
from pistage.background import run_concurrently, run_in_thread
from pistage.client.tls import system_tls_context
from pistage.core import limits, machine
from pistage.core.backoff import BackoffDelay
from pistage.core.clocks import ClockReading, measure, preferred_reading
from pistage.errors import Code, PistageError
from pistage.master.consensus.handshake import (
    UNREACHABLE,
    duplicate_id_error,
    has_duplicate,
    key_mismatch_error,
    why_unreachable,
)
from pistage.master.consensus.kept_log import unpack_entries
from pistage.master.state import snapshots
from pistage.master.state.progress import ProgressLog
from pistage.master.web.credentials import headers_of_master
from pistage.value import replace
from pistage.wire import clock
from pistage.wire.peers import (
    PEER_PROTOCOL,
    PeerHello,
    pack_clock_answer,
    pack_clock_question,
    pack_hello,
    pack_peer_message,
    unpack_clock_answer,
    unpack_hello,
    unpack_peer_message,
)

log = logging.getLogger(__name__)

STREAM_PATH: Final = "/raft/v1/stream"
SNAPSHOT_PATH: Final = "/raft/v1/snapshot"
ENTRIES_PATH: Final = "/raft/v1/entries"
_CONNECT_S = 1.0
_HELLO_S = 5.0
_BACKOFF_FIRST_S = 0.05
_BACKOFF_MAX_S = 1.0
_CLOCK_EVERY_S = 2.0
_IDLE_S = 60.0  # a link to a non-member is closed after being idle this long
_UNANSWERED_MS = 3_000  # TCP_USER_TIMEOUT, so that a severed link is detected and reconnected
_SILENCE_S = 30.0  # a download fails if no byte arrives for this long
# The read timeout for a snapshot's manifest. It is long because a master of an earlier release answers only once the
# snapshot is complete, and each repeated request would occupy one of its threads.
_OFFER_SILENCE_S = 600.0
_PARTS_AT_ONCE = 4
_PART_TRIES = 5
# aiohttp's `receive_bytes` raises TypeError for a frame that is not binary, such as a close frame.
_LINK_ERRORS: Final = (*UNREACHABLE, PistageError, TypeError)


class Peers:
    """Manages the connections to the other masters, sends Raft messages and fetches snapshots.

    The connections are open while `serve` runs. `tls` is the client context for masters that use TLS, and `key_proofs`
    prove to them that this master has the cluster key.
    """

    def __init__(
        self,
        hello: Callable[[], PeerHello],
        token: str | None,
        tls: ssl.SSLContext | None = None,
        key_proofs: Sequence[str] = (),
    ) -> None:
        self.hello = hello  # returns this master's hello
        self._node_id = hello().node_id
        self._headers = headers_of_master(token, key_proofs)
        self._tls = tls
        self._urls: dict[str, str] = {}
        self._links: dict[str, _Link] = {}
        self._group: asyncio.TaskGroup | None = None
        self._receive: Callable[[raft.Message], None] = lambda message: None
        self._accepted: set[web.WebSocketResponse] = set()  # the incoming links; `_links` has the outgoing ones
        self._is_closing = False
        self.hellos: dict[str, PeerHello] = {}  # the latest hello from each master that connected to this one
        self.clocks: dict[str, ClockReading] = {}  # the best reading of each master's clock
        self._clock_read: Callable[[], None] = lambda: None
        self._on_duplicate: Callable[[str], None] = lambda url: None

    def on_message(self, receive: Callable[[raft.Message], None]) -> None:
        """Set the callback for incoming Raft messages."""
        self._receive = receive

    def url_of(self, node_id: str) -> str | None:
        """Return a master's URL, or None if it is unknown."""
        return self._urls.get(node_id)

    def learn_urls(self, urls: Mapping[str, str]) -> None:
        """Record the URLs of masters, given by node id."""
        for node_id, url in urls.items():
            if node_id != self._node_id and url and self._urls.get(node_id) != url:
                self._urls[node_id] = url
                if link := self._links.get(node_id):
                    link.url = url

    async def serve(self) -> None:
        """Maintain the connections to the other masters, until cancelled."""
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S)
        # For aiohttp, 0 means any number of connections.
        connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or system_tls_context())
        async with (
            aiohttp.ClientSession(
                headers=self._headers, timeout=timeout, connector=connector, cookie_jar=aiohttp.DummyCookieJar()
            ) as self.http,
            asyncio.TaskGroup() as self._group,
        ):
            await asyncio.Event().wait()

    def send(self, message: raft.Message) -> None:
        """Queue a Raft message, or drop it if its link is down or full."""
        if link := self._link_to(message.dst):
            link.send(pack_peer_message(message))

    def connect(self, members: Iterable[str]) -> None:
        """Open a connection to each Raft member in advance, so that the first vote request of an election is not
        delayed.

        Connections to non-members are closed only once they are idle. A non-member may be a leader that is not in this
        master's Raft log yet, or a removed master that still sends requests.
        """
        wanted = frozenset(members)
        for node_id in wanted:
            self._link_to(node_id)
        idle_since = time.monotonic() - _IDLE_S
        recently_used = {node_id for node_id, link in self._links.items() if link.used_at > idle_since}
        self.close_links_except(wanted | recently_used)

    def _link_to(self, node_id: str) -> _Link | None:
        link = self._links.get(node_id)
        if link is None and node_id in self._urls and self._group is not None:
            link = self._links[node_id] = _Link(
                node_id, self._urls[node_id], self._note_clock, self._note_duplicate, knows_tls=self._tls is not None
            )
            self._group.create_task(link.run(self.http, self.hello))
        return link

    def on_duplicate(self, listener: Callable[[str], None]) -> None:
        """Set the callback for a peer's report that another process has this master's id. It receives the URL."""
        self._on_duplicate = listener

    def on_clock(self, listener: Callable[[], None]) -> None:
        """Set the function to call whenever a new reading of another master's clock has been stored in `clocks`."""
        self._clock_read = listener

    def _note_duplicate(self, url: str) -> None:
        self._on_duplicate(url)

    def _note_clock(self, node_id: str, new: ClockReading) -> None:
        self.clocks[node_id] = preferred_reading(self.clocks.get(node_id), new)
        self._clock_read()

    def close_links_except(self, members: frozenset[str]) -> None:
        """Close the links to all masters except `members`."""
        for node_id in [node_id for node_id in self._links if node_id not in members]:
            self._links.pop(node_id).is_unwanted.set()

    async def accept(self, request: web.Request) -> web.WebSocketResponse:
        """Serve an incoming link from another master: exchange hellos, then receive its Raft messages."""
        if self._is_closing:
            raise PistageError(Code.UNAVAILABLE, "this master is stopping")
        stream = web.WebSocketResponse(compress=False, max_msg_size=limits.PEER_MESSAGE_BYTES_MAX, timeout=1.0)
        await stream.prepare(request)
        ours = self.hello()
        self._accepted.add(stream)
        _enable_keepalive(stream.get_extra_info("socket"))
        try:
            theirs = unpack_hello(await stream.receive_bytes(timeout=_HELLO_S))
            taken_by = await self._duplicate_of(theirs)  # the URL of another process with their id, or ""
            # Answer before any refusal, so that the other master can see the reason too.
            await stream.send_bytes(pack_hello(replace(ours, clock_ms=clock.machine_ms(), taken_by=taken_by)))
            _refuse_foreign_master(ours, theirs)
            if taken_by:
                raise duplicate_id_error(taken_by)
            self.hellos[theirs.node_id] = theirs
            self.learn_urls({theirs.node_id: theirs.url})
            await self._receive_frames(stream, ours, theirs)
        except _LINK_ERRORS as error:
            if not stream.closed:
                log.warning("a link from %s was refused: %s", request.remote, error)
        finally:
            self._accepted.discard(stream)
            await stream.close()
        return stream

    async def _receive_frames(self, stream: web.WebSocketResponse, ours: PeerHello, theirs: PeerHello) -> None:
        """Deliver the Raft messages of an incoming link and answer its clock queries, until the link closes."""
        async for frame in stream:
            if frame.type is not WSMsgType.BINARY:
                break
            now_ms = clock.machine_ms()
            answer = pack_clock_answer(frame.data, heard_ms=now_ms, answered_ms=now_ms)
            if answer is not None:  # the frame asks for this master's time, and is not a Raft message
                await stream.send_bytes(answer)
                continue
            message = unpack_peer_message(frame.data)
            if message.src != theirs.node_id or message.dst != ours.node_id:
                raise PistageError(Code.INVALID, f"a message from {message.src} to {message.dst}")
            self._receive(message)

    async def _duplicate_of(self, theirs: PeerHello) -> str:
        """Detect whether a connecting master has the same node id as another master process that is running.

        `theirs` is the connecting master's handshake message. Returns the URL of the other process, or "" if there is
        none, as when the master has only restarted or moved.
        """
        known = self.hellos.get(theirs.node_id)
        if known is None or known.incarnation == theirs.incarnation:  # an incarnation identifies one process
            return ""
        return known.url if await has_duplicate(self.http, theirs, known.url) else ""

    async def close_incoming(self) -> None:
        """Close the incoming links, which would otherwise delay the HTTP server's shutdown."""
        self._is_closing = True
        await asyncio.gather(*(stream.close() for stream in self._accepted))

    async def fetch_snapshot(self, source: str, index: int, path: Path, progress: ProgressLog | None = None) -> None:
        """Download a snapshot from master `source` to `path`, verifying each part. Intact parts in `path` are kept.

        `index` is the Raft log index that this master needs to reach. If the snapshot is older, `fetch_entries` can
        supply the missing entries. Raise `PistageError`: `unavailable` if that master is unreachable, or `storage` for
        a corrupt part.
        """
        progress = progress or ProgressLog("catching up from a snapshot")
        with self._reaching(source) as url:
            manifest = await self._fetch_manifest(url, index, progress)
            await run_in_thread(path.touch)
            with path.open("r+b", buffering=0) as file:
                await self._fetch_parts(url, manifest, file.fileno(), progress)
                await run_in_thread(file.truncate, manifest.size)
                await run_in_thread(platforms.sync_file, file.fileno())

    async def fetch_entries(self, source: str, after: int) -> Sequence[raft.Entry]:
        """Download a batch of the entries that master `source` has applied after the index `after`.

        Raise `PistageError`: `not_found` if they are gone or that master is too old to offer them, or `unavailable`.
        """
        with self._reaching(source) as url:
            parameters = {"after": str(after), "receiver": self._node_id}
            return unpack_entries(await self._fetch(url + ENTRIES_PATH, parameters))

    @contextmanager
    def _reaching(self, source: str) -> Iterator[str]:
        """Yield the URL of a master, and convert network errors in the block to `unavailable`."""
        if (url := self._urls.get(source)) is None:
            raise PistageError(Code.UNAVAILABLE, f"the URL of master {source} is not known")
        try:
            yield url
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise PistageError(Code.UNAVAILABLE, f"{url}: {str(error) or type(error).__name__}") from None

    async def _fetch_manifest(self, url: str, index: int, progress: ProgressLog) -> snapshots.Manifest:
        """Poll another master until its snapshot is ready."""
        parameters = {"index": str(index), "schema": str(machine.SCHEMA), "receiver": self._node_id}
        while True:
            try:
                answer = snapshots.answer_from_json(
                    await self._fetch(url + SNAPSHOT_PATH, parameters, _OFFER_SILENCE_S)
                )
            except aiohttp.SocketTimeoutError:  # an earlier release is silent until its copy is complete
                progress.note("waiting for the other master to create it")
                continue
            if isinstance(answer, snapshots.Manifest):
                return answer
            progress.report(answer.done_bytes, answer.total_bytes, "the other master has copied")

    async def _fetch_parts(self, url: str, manifest: snapshots.Manifest, fd: int, progress: ProgressLog) -> None:
        """Download the missing or corrupt parts of a snapshot into the file `fd`, several at a time."""
        numbers = iter(range(len(manifest.sha256)))  # the workers share this iterator, so each part is taken once
        present_bytes = os.fstat(fd).st_size

        async def fetch_some() -> None:
            for number in numbers:
                offset = number * snapshots.PART_BYTES
                progress.report(offset, manifest.size, "downloaded")
                is_intact = offset < present_bytes and await run_in_thread(snapshots.has_part, manifest, number, fd)
                if not is_intact:
                    await self._fetch_part(url, manifest, number, fd)

        await run_concurrently(*(fetch_some() for _ in range(_PARTS_AT_ONCE)))

    async def _fetch_part(self, url: str, manifest: snapshots.Manifest, number: int, fd: int) -> None:
        for tries_left in reversed(range(_PART_TRIES)):
            try:
                part = await self._fetch(f"{url}{SNAPSHOT_PATH}/{manifest.index}", {"part": str(number)})
                return await run_in_thread(snapshots.write_part, manifest, number, part, fd)
            except (aiohttp.ClientError, TimeoutError, PistageError) as error:
                is_gone = isinstance(error, PistageError) and error.code is Code.NOT_FOUND
                if tries_left == 0 or is_gone:
                    raise
                await asyncio.sleep(_BACKOFF_MAX_S)

    async def _fetch(self, url: str, parameters: Mapping[str, str], silence_s: float = _SILENCE_S) -> bytes:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S, sock_read=silence_s)
        async with self.http.get(url, params=parameters, timeout=timeout) as response:
            body = await response.read()
            if response.status != 200:
                code = Code.NOT_FOUND if response.status == 404 else Code.UNAVAILABLE
                raise PistageError(code, f"{url} answered {response.status}: {body[:500].decode(errors='replace')}")
            return body


class _Link:
    """The outgoing WebSocket connection to one master. It reconnects until `is_unwanted` is set."""

    def __init__(
        self,
        node_id: str,
        url: str,
        on_clock: Callable[[str, ClockReading], None],
        on_duplicate: Callable[[str], None],
        *,
        knows_tls: bool,
    ) -> None:
        self.node_id = node_id
        self.url = url
        self._on_clock = on_clock
        self._on_duplicate = on_duplicate
        self._knows_tls = knows_tls
        self.is_unwanted = asyncio.Event()
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._has_queued = asyncio.Event()
        self._is_up = False
        self._last_warning = ""
        self.used_at = time.monotonic()

    def send(self, raw: bytes) -> None:
        """Queue a message, or drop it if the link is down or the queue is full."""
        self.used_at = time.monotonic()
        if self._is_up and self._queued_bytes + len(raw) <= limits.PEER_QUEUE_BYTES_MAX:
            self._queue.append(raw)
            self._queued_bytes += len(raw)
            self._has_queued.set()

    async def run(self, http: aiohttp.ClientSession, hello: Callable[[], PeerHello]) -> None:
        """Maintain the connection to the other master, reconnecting with backoff, until the event `is_unwanted` is
        set.
        """
        backoff = BackoffDelay(_BACKOFF_FIRST_S, _BACKOFF_MAX_S)
        while not self.is_unwanted.is_set():
            try:
                async with asyncio.timeout(_HELLO_S):
                    stream = await http.ws_connect(self.url + STREAM_PATH, max_msg_size=1 << 16)
                async with stream:
                    has_clock = await self._handshake(stream, hello())
                    backoff.reset()
                    await self._run_link(stream, has_clock=has_clock)
            except _LINK_ERRORS as error:
                self._warn_once(f"no link to master={self.node_id} at {self.url}: {why_unreachable(error)}")
                if self._knows_tls and isinstance(error, aiohttp.WSServerHandshakeError) and error.status == 400:
                    # The cluster may have enabled TLS while the link was down. The other master then answers plain HTTP
                    # with 400, so try HTTPS next. The opposite switch is never made.
                    self.url = self.url.replace("http://", "https://", 1)
            finally:
                self._is_up = False
                self._queue.clear()
                self._queued_bytes = 0
            await asyncio.sleep(backoff.take() * random.uniform(0.5, 1.0))

    async def _handshake(self, stream: aiohttp.ClientWebSocketResponse, ours: PeerHello) -> bool:
        """Exchange handshake messages with another master, and check that it is the expected master.

        Returns whether that master supports queries for its clock time.
        """
        sent_ms = clock.boottime_ms()
        await stream.send_bytes(pack_hello(ours))
        theirs = unpack_hello(await stream.receive_bytes(timeout=_HELLO_S))
        _refuse_foreign_master(ours, theirs)
        if theirs.taken_by:
            self._on_duplicate(theirs.taken_by)
            raise duplicate_id_error(theirs.taken_by)
        if theirs.node_id != self.node_id:
            raise PistageError(Code.CONFLICT, f"a different master, {theirs.node_id}, responds at that URL")
        if (connection := stream.get_extra_info("socket")) is not None:
            platforms.set_tcp_options(connection, USER_TIMEOUT=_UNANSWERED_MS)
        log.info("linked to master=%s at %s", self.node_id, self.url)
        # Only warn, because a lost key is replaced on one master at a time.
        if (other_key := key_mismatch_error(ours, theirs)) is not None:
            log.warning("master=%s cannot decrypt what this one encrypts: %s", self.node_id, other_key)
        self._last_warning = ""
        if theirs.clock_ms is None:
            return False
        # A hello has only one time, which serves both for the request's arrival and for the response.
        self._on_clock(self.node_id, measure(sent_ms, theirs.clock_ms, theirs.clock_ms, clock.boottime_ms()))
        return True

    async def _run_link(self, stream: aiohttp.ClientWebSocketResponse, *, has_clock: bool) -> None:
        """Send the queued messages and read the other master's clock, until the link breaks or is unwanted."""
        self._is_up = True
        async with asyncio.TaskGroup() as group:
            tasks: list[asyncio.Task[Any]] = [
                group.create_task(self._send_queued(stream)),
                group.create_task(self._receive_clock_answers(stream)),
                group.create_task(self.is_unwanted.wait()),
            ]
            if has_clock:
                tasks.append(group.create_task(self._poll_clock()))
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()

    async def _send_queued(self, stream: aiohttp.ClientWebSocketResponse) -> None:
        try:
            while True:
                await self._has_queued.wait()
                self._has_queued.clear()
                while self._queue:
                    raw = self._queue.popleft()
                    self._queued_bytes -= len(raw)
                    await stream.send_bytes(raw)
        except aiohttp.ClientError, OSError:
            return

    async def _receive_clock_answers(self, stream: aiohttp.ClientWebSocketResponse) -> None:
        while (frame := await stream.receive()).type is WSMsgType.BINARY:
            with suppress(PistageError):
                if (answer := unpack_clock_answer(frame.data)) is not None:
                    sent_ms, heard_ms, answered_ms = answer
                    self._on_clock(self.node_id, measure(sent_ms, heard_ms, answered_ms, clock.boottime_ms()))

    async def _poll_clock(self) -> None:
        while True:
            await asyncio.sleep(_CLOCK_EVERY_S)
            question = pack_clock_question(clock.boottime_ms())
            self._queue.append(question)  # not with `send`, which would count as a use of the link
            self._queued_bytes += len(question)
            self._has_queued.set()

    def _warn_once(self, text: str) -> None:
        """Log a warning unless it repeats the last one, so that a long outage does not fill the disk."""
        if text != self._last_warning:
            log.warning(text)
        self._last_warning = text


def _enable_keepalive(connection: Any) -> None:
    """Enable TCP keepalive on a socket, so that a broken connection is detected within a minute.

    This works even for a socket that only receives data.
    """
    if connection is not None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        platforms.set_tcp_options(connection, KEEPIDLE=30, KEEPINTVL=10, KEEPCNT=3)


def _refuse_foreign_master(ours: PeerHello, theirs: PeerHello) -> None:
    if theirs.protocol != PEER_PROTOCOL:
        raise PistageError(Code.CONFLICT, f"it speaks protocol {theirs.protocol}, this master {PEER_PROTOCOL}")
    if theirs.group_id != ours.group_id:
        raise PistageError(Code.CONFLICT, f"master {theirs.node_id} belongs to another cluster")
