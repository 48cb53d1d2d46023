"""A Kubernetes API client with a concurrency limit, timeouts, and retries that honor `Retry-After`."""

from __future__ import annotations

import asyncio
import json
import random
import socket
import time
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final
from weakref import WeakSet

import aiohttp

from pistage import __version__
from pistage.agent.runtimes.kubernetes.api.credentials import ApiCredentials, RequestCredentials
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import ApiAccess
from pistage.core import limits

#: A Kubernetes object as decoded JSON.
Manifest = dict[str, Any]

REQUESTS_MAX: Final = 32  # concurrent requests; further ones wait
_REQUEST_S: Final = 30.0
_TRIES: Final = 4
_RETRY_MIN_S: Final = 0.25
_RETRY_MAX_S: Final = 30.0
_CLOSE_POLLS_MAX: Final = 100  # how often `close` checks, 10 ms apart, whether all sockets are closed
_PAGE_ITEMS: Final = 250
_WATCH_S: Final = 60  # a dead connection is detected after about this long
_EVENT_BYTES_MAX: Final = 16 * limits.MIB
_MESSAGE_CHARS_MAX: Final = 1_000
_GROUPS: Final = {"jobs": "apis/batch/v1"}
_EXEC_PROTOCOLS: Final = ("v5.channel.k8s.io", "v4.channel.k8s.io")


class KubernetesApi:
    """A client for one namespace of a Kubernetes API server.

    Methods raise one of two errors:

    - `KubernetesError`: the server rejected the request.
    - `KubernetesGoneError`: the server is unreachable or busy, or its response is unusable. The request may have been
      executed. This error is unrelated to the HTTP status 410 Gone.

    Only `call` retries. `watch` and `execute` wait for the server's `Retry-After` before they raise, so that a caller
    that tries again honors it.
    """

    def __init__(self, access: ApiAccess) -> None:
        self.address = access.server.server.rstrip("/")
        self.namespace = access.namespace
        self._server = access.server
        self._credentials = ApiCredentials(access)
        self._request_slots = asyncio.Semaphore(REQUESTS_MAX)
        self._session: aiohttp.ClientSession | None = None
        self._sockets: WeakSet[socket.socket] = WeakSet()
        self._execs: set[aiohttp.ClientWebSocketResponse] = set()
        self._ahead_s = 0.0  # how far the API server's clock is ahead of the agent's

    async def close(self) -> None:
        """Close all connections."""
        if self._session is None:
            return
        for one in list(self._sockets):  # a TLS shutdown would wait for the server and outlive the event loop
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        await asyncio.gather(*map(self.hang_up, list(self._execs)))
        await self._session.close()
        for _ in range(_CLOSE_POLLS_MAX):
            are_all_closed = all(one.fileno() < 0 for one in self._sockets)
            if are_all_closed:
                break
            await asyncio.sleep(0.01)

    async def hang_up(self, connection: aiohttp.ClientWebSocketResponse) -> None:
        """Close an exec's WebSocket connection."""
        with suppress(TimeoutError):
            async with asyncio.timeout(2.0):
                await connection.close()
        self._execs.discard(connection)

    def now_s(self) -> float:
        """Return the current Unix time on the API server's clock, accurate to about a second."""
        return time.time() + self._ahead_s

    def path_of(self, kind: str, name: str = "") -> str:
        """Return the URL path of a resource collection such as `pods`, or of the named object in it."""
        collection = f"/{_GROUPS.get(kind, 'api/v1')}/namespaces/{self.namespace}/{kind}"
        return f"{collection}/{name}" if name else collection

    async def fetch(self, kind: str, name: str) -> Manifest | None:
        """Return an object, or None if it does not exist."""
        with _ignoring_status(HTTPStatus.NOT_FOUND):
            return await self.call("GET", self.path_of(kind, name))
        return None

    async def create(self, kind: str, body: Manifest, *, is_dry: bool = False) -> Manifest | None:
        """Create an object and return it. Return None if it already exists, possibly from an earlier try."""
        query = {"fieldValidation": "Strict"} | ({"dryRun": "All"} if is_dry else {})
        try:
            return await self.call("POST", self.path_of(kind), body, query)
        except KubernetesError as error:
            if error.reason != "AlreadyExists":
                raise
        return None

    async def delete(self, kind: str, name: str, *, grace_s: int | None = None) -> None:
        """Delete an object and its dependents. Do nothing if it does not exist."""
        options: Manifest = {"propagationPolicy": "Background", "gracePeriodSeconds": grace_s}
        with _ignoring_status(HTTPStatus.NOT_FOUND):
            await self.call("DELETE", self.path_of(kind, name), options)

    async def pages(self, kind: str, query: Mapping[str, str]) -> AsyncGenerator[Manifest]:
        """Yield the pages of a list request, each with its `items`."""
        token = ""
        while True:
            more = {"limit": str(_PAGE_ITEMS)} | ({"continue": token} if token else {})
            page = await self.call("GET", self.path_of(kind), None, {**query, **more})
            yield page
            token = page["metadata"].get("continue")
            if not token:
                return

    async def listed(self, kind: str, **query: str) -> list[Manifest]:
        """Return all objects of a kind that match the query."""
        items: list[Manifest] = []
        async for page in self.pages(kind, query):
            items += page["items"] or ()
        return items

    async def call(
        self, method: str, path: str, body: Manifest | None = None, query: Mapping[str, str] | None = None
    ) -> Manifest:
        """Send an idempotent request, with retries, and return the response.

        The request holds its concurrency slot between retries, so that a 429 response slows down all requests.
        """
        async with self._request_slots:
            for number in range(_TRIES):
                wait_s = _RETRY_MIN_S * 2**number * random.uniform(0.5, 1.5)
                try:
                    return await self._call_once(method, path, body, query)
                except _RetryError as retry:
                    failure = retry.failure
                    wait_s = max(wait_s, retry.after_s)
                except KubernetesGoneError as gone:
                    failure = gone
                if number + 1 < _TRIES:
                    await asyncio.sleep(min(wait_s, _RETRY_MAX_S))
        raise failure

    async def _call_once(
        self, method: str, path: str, body: Manifest | None, query: Mapping[str, str] | None
    ) -> Manifest:
        credentials = await self._credentials.current()
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with _translating_network_errors():
            async with self._http().request(
                method,
                self.address + path,
                params=query,
                data=None if body is None else json.dumps(body),
                timeout=aiohttp.ClientTimeout(total=_REQUEST_S),
                allow_redirects=False,
                **self._options(credentials, {"Content-Type": kind}),
            ) as response:
                await self._check(response, credentials)
                return _manifest_in(await response.read())

    async def watch(self, kind: str, query: Mapping[str, str]) -> AsyncGenerator[tuple[str, Manifest]]:
        """Yield the type and object of each watch event, for about a minute.

        Raise `KubernetesError` (410) if the query's resource version is too old.
        """
        credentials = await self._credentials.current()
        more = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(_WATCH_S)}
        timeout = aiohttp.ClientTimeout(connect=_REQUEST_S, sock_read=_WATCH_S + _REQUEST_S / 2)
        url = self.address + self.path_of(kind)
        options = self._options(credentials, {})
        with _translating_network_errors():
            async with self._http().get(
                url, params={**query, **more}, timeout=timeout, allow_redirects=False, **options
            ) as response:
                try:
                    await self._check(response, credentials)
                except _RetryError as retry:
                    await asyncio.sleep(min(retry.after_s, _RETRY_MAX_S))
                    raise retry.failure from None
                rest = b""
                async for chunk in response.content.iter_any():
                    *lines, rest = (rest + chunk).split(b"\n")
                    if len(rest) > _EVENT_BYTES_MAX:
                        raise KubernetesGoneError("it sent an incomplete event")
                    for event in map(_manifest_in, lines):
                        if event["type"] == "ERROR":  # errors can arrive inside a 200 response
                            raise _refusal(event["object"].get("code", 0), event["object"])
                        yield event["type"], event["object"]

    async def execute(self, pod: str, container: str, words: Sequence[str]) -> aiohttp.ClientWebSocketResponse:
        """Start a process in a container, and return the exec's WebSocket.

        The arguments in `words` are sent in the URL. The caller must set a timeout and call `hang_up`.
        """
        credentials = await self._credentials.current()
        streams = [(name, "true") for name in ("stdin", "stdout", "stderr")]
        with _translating_network_errors():
            try:
                connection: aiohttp.ClientWebSocketResponse = await self._http().ws_connect(
                    f"{self.address}{self.path_of('pods', pod)}/exec",
                    params=[("container", container), *streams, *(("command", word) for word in words)],
                    protocols=_EXEC_PROTOCOLS,
                    timeout=aiohttp.ClientWSTimeout(ws_close=1.0),
                    **self._options(credentials, {}),
                )
            except aiohttp.WSServerHandshakeError as error:
                if error.status == HTTPStatus.FORBIDDEN:
                    raise KubernetesError(error.status, "the agent may not use pods/exec") from None
                if error.status == HTTPStatus.UNAUTHORIZED:
                    self._credentials.note_refused(credentials)
                await asyncio.sleep(min(_retry_after_s(error.headers or {}), _RETRY_MAX_S))
                raise KubernetesGoneError(f"an exec request failed with HTTP {error.status}") from None
        self._execs.add(connection)
        return connection

    def _new_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        family, socket_type, protocol, *_ = address
        made = socket.socket(family, socket_type, protocol)
        self._sockets.add(made)
        return made

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                # `limit=0` allows any number of connections, because each exec holds one.
                connector=aiohttp.TCPConnector(limit=0, socket_factory=self._new_socket),
                timeout=aiohttp.ClientTimeout(),
                headers={"User-Agent": f"pistage/{__version__}"},
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        if self._session.closed:
            raise KubernetesGoneError("the agent is stopping")
        return self._session

    def _options(self, credentials: RequestCredentials, headers: Mapping[str, str]) -> dict[str, Any]:
        return {
            "headers": {**credentials.headers, **headers},
            "ssl": credentials.tls,
            "server_hostname": self._server.tls_server_name,
            "proxy": self._server.proxy_url,
        }

    async def _check(self, response: aiohttp.ClientResponse, credentials: RequestCredentials) -> None:
        """Note the server's clock, and raise if the response is an error: `_RetryError` if another try may succeed."""
        with suppress(ValueError):
            self._ahead_s = parsedate_to_datetime(response.headers.get("Date", "")).timestamp() - time.time()
        status = response.status
        if status < HTTPStatus.MULTIPLE_CHOICES:  # below 300, so a success
            return
        answer = await response.read()
        try:
            refusal = _refusal(status, _manifest_in(answer))
        except KubernetesGoneError:  # the body is not a JSON object, so its text becomes the message
            refusal = _refusal(status, {"message": answer[:_MESSAGE_CHARS_MAX].decode(errors="replace").strip()})
        if status == HTTPStatus.UNAUTHORIZED:
            self._credentials.note_refused(credentials)
            raise _RetryError(refusal, after_s=0.0)  # the next try reloads the credentials
        is_busy = status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR
        if is_busy or refusal.reason == "Conflict":  # for example, when two pods update a quota at once
            gone = KubernetesGoneError(f"HTTP {status}: {refusal.message}")
            raise _RetryError(gone, _retry_after_s(response.headers))
        raise refusal


class _RetryError(Exception):
    """A request may be tried again after `after_s` seconds. `failure` is the error to raise if no try is left."""

    def __init__(self, failure: KubernetesError | KubernetesGoneError, after_s: float) -> None:
        self.failure = failure
        self.after_s = after_s


@contextmanager
def _ignoring_status(status: int) -> Iterator[None]:
    try:
        yield
    except KubernetesError as error:
        if error.status != status:
            raise


@contextmanager
def _translating_network_errors() -> Iterator[None]:
    try:
        yield
    except (aiohttp.ClientError, OSError) as error:
        raise KubernetesGoneError(str(error) or "timed out waiting for a response") from None


def _manifest_in(text: bytes) -> Manifest:
    with suppress(ValueError):
        if isinstance(found := json.loads(text), dict):
            return found
    raise KubernetesGoneError("the response is not a Kubernetes object")


def _refusal(status: int, answer: Manifest) -> KubernetesError:
    message = str(answer.get("message") or f"HTTP {status}")[:_MESSAGE_CHARS_MAX]
    return KubernetesError(status, message, str(answer.get("reason", "")))


def _retry_after_s(headers: Mapping[str, str]) -> float:
    text = headers.get("Retry-After", "")
    return float(text) if text.isascii() and text.isdigit() else 0.0
