"""Sends API requests to any reachable master, with failover, redirects, retries with backoff, and error mapping.

All retry policy is here, for both blocking and asyncio clients. An `HttpNetwork` only handles the connections.

Two limits apply to a request. Its "patience" is how long it is retried in total, and `silence_s` is how long one try
may wait without receiving anything.
"""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import urlencode, urljoin, urlsplit
lazy import logging
lazy import random

from pistage import __version__
from pistage.client.network import CONNECTION_ERRORS, HttpNetwork, Response
from pistage.client.proxies import proxy_for
from pistage.client.value_base import ClientValue
from pistage.core.backoff import BackoffDelay
from pistage.errors import Code, PistageError
lazy from pistage.client.aio import AioNetwork

#: How long to retry before any master has responded. It is short so that a wrong address is noticed quickly.
FIRST_PATIENCE_S: Final = 3.0
#: How long to retry once a master has responded, which covers a restart or an election.
PATIENCE_S: Final = 60.0
#: A stream that is silent for this long is reopened from its position, because the peer may have vanished.
SILENCE_S: Final = 45.0
_BACKOFF_FIRST_S = 0.05
_BACKOFF_MAX_S = 2.0
_ANSWER_S = 30.0  # Response timeout if there is only one master.
_OTHERS_AFTER_S = 8.0  # Response timeout if there are other masters to try, because this one may be hanging.
_TELL_AGAIN_S = 5.0  # A lost connection is not reported if the previous loss was at most this long ago.
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_REDIRECTS_MAX = 5
_RETRIED = frozenset({429, 502, 503, 504})
_CODES = {401: Code.UNAUTHENTICATED, 403: Code.FORBIDDEN, 404: Code.NOT_FOUND, 407: Code.USAGE, 413: Code.TOO_LARGE}


@dataclass(frozen=True)
class Request(ClientValue):
    """An API request. Every request is safe to repeat, because submissions carry an Idempotency-Key."""

    method: str
    path: str
    parameters: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    # Send this to the leader if it is known, because another master would proxy the whole response.
    is_for_leader: bool = False
    is_slow: bool = False  # The master waits for another server, so a slow response is no reason to fail over.


class RetryDeadline:
    """The retry deadline of a request, with exponential backoff between its attempts."""

    def __init__(self, seconds: float, sleep: Callable[[float], Any]) -> None:
        self._deadline = time.monotonic() + seconds
        self._backoff = BackoffDelay(_BACKOFF_FIRST_S, _BACKOFF_MAX_S)
        self._sleep = sleep
        self.tried: set[str] = set()  # the masters that have had a try

    def is_over(self) -> bool:
        return time.monotonic() >= self._deadline

    async def pause(self, asked_s: float = 0.0) -> None:
        """Sleep before the next attempt: the growing backoff delay, or `asked_s` (Retry-After) if that is longer."""
        left = max(0.0, self._deadline - time.monotonic())
        jittered_s = self._backoff.take() * random.uniform(0.5, 1.0)
        await self._sleep(min(left, max(asked_s, jittered_s)))


class Transport:
    """Sends HTTP requests to the masters of a cluster. An async context manager for one event loop or thread."""

    def __init__(
        self,
        servers: Sequence[str],
        token: str | None,
        *,
        first_patience_s: float = FIRST_PATIENCE_S,
        patience_s: float = PATIENCE_S,
        network: HttpNetwork | None = None,
        tell: Callable[[str], None] | None = None,
        tls_ca: str = "",
        project: str | None = None,
    ) -> None:
        self._servers = [_checked(server) for server in servers]
        if not self._servers:
            raise PistageError(Code.USAGE, "no server is configured", hint="set --server or PISTAGE_SERVER")
        self._headers = {"User-Agent": f"pistage/{__version__}"}
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token}"
        self._first_patience_s = first_patience_s
        self._patience_s = patience_s
        self._network = network
        self._tls_ca = tls_ca
        self._in_project = {} if project is None else {"project": project}
        self._tell = tell or _warn
        self._has_answered = False
        self._told_at: float | None = None  # when `tell_of_loss` was last called
        self._leader = ""  # the leader's URL, from the latest response

    @property
    def server(self) -> str:
        """Return the URL of the master that is tried first."""
        return self._servers[0]

    @property
    def servers(self) -> Sequence[str]:
        """Return the URLs of all known masters, in the order in which they are tried."""
        return tuple(self._servers)

    @property
    def network(self) -> HttpNetwork:
        """Return the `HttpNetwork` object that sends this client's HTTP requests.

        If the caller passed no such object to the constructor, this property is only available inside the client's
        `async with` block.
        """
        assert self._network is not None, "the client is used outside its `async with`"
        return self._network

    async def __aenter__(self) -> Self:
        if self._network is None:
            self._network = AioNetwork(self._tls_ca)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._network is not None:
            await self._network.close()

    def address_of(self, path: str) -> tuple[str, Mapping[str, str], str]:
        """Return the URL, HTTP headers and CA certificates needed to open a WebSocket at the API path `path`.

        The URL points to the master that most recently responded to this client.
        """
        query = f"?{urlencode(self._in_project)}" if self._in_project else ""
        return self.server + path + query, self._headers, self._tls_ca

    async def fetch_json(self, request: Request) -> Any:
        """Send a request and parse its JSON response. Return None for an empty body."""
        text = await self.fetch_text(request)
        try:
            return json.loads(text) if text else None
        except ValueError:
            raise PistageError(
                Code.INTERNAL, f"{self.server} answered with something that is not JSON", hint="is it a Pistage master?"
            ) from None

    async def fetch_text(self, request: Request) -> str:
        """Send a request and return the response body as a string, retrying until the deadline if masters are down."""
        patience = self.patience()
        while True:
            try:
                async with self.open(request, patience=patience, silence_s=self._silence_s_for(request)) as answer:
                    return (await answer.read()).decode("utf-8")
            except CONNECTION_ERRORS as error:  # the connection broke while the body was being read
                self._rotate()
                if self._must_give_up(patience):
                    raise self._unreachable(error) from None
                await patience.pause()

    def tell_of_loss(self) -> None:
        """Notify the user that the connection to the master was lost and that the client is reconnecting.

        If several streams break at about the same time, the message appears only once.
        """
        now = time.monotonic()
        # Update the time first, because other threads may get here while this one prints.
        told_at, self._told_at = self._told_at, now
        if told_at is None or now - told_at > _TELL_AGAIN_S:
            self._tell("lost the connection to the master; reconnecting")

    def patience(self, seconds: float | None = None) -> RetryDeadline:
        """Return a new deadline that limits how long a failing request is retried.

        The deadline is `seconds` from now, if given. Otherwise it is short if no master has responded to this client
        yet, and long once a master has responded.
        """
        usual_s = self._patience_s if self._has_answered else self._first_patience_s
        return RetryDeadline(seconds or usual_s, self.network.sleep)

    @asynccontextmanager
    async def open(
        self, request: Request, *, patience: RetryDeadline | None = None, silence_s: float = SILENCE_S
    ) -> AsyncIterator[Response]:
        """Send a request with retries, and yield the successful response unread.

        Reading may raise one of `CONNECTION_ERRORS`.
        """
        answer = await self._answered(request, patience or self.patience(), silence_s)
        try:
            yield answer
        finally:
            answer.close()

    def _silence_s_for(self, request: Request) -> float:
        if request.is_slow:
            return SILENCE_S
        return _ANSWER_S if len(self._servers) == 1 else _OTHERS_AFTER_S

    async def _answered(self, request: Request, patience: RetryDeadline, silence_s: float) -> Response:
        """Try the masters in turn, and return the first successful response.

        Raise the last failure once `patience` is over and every master has had a try, or at once if its status is not
        in `_RETRIED`.
        """
        # Prefer the leader only if its URL is among this client's servers, since other URLs may be unreachable from
        # here. Do so only for the first try, since the leader may be down.
        if request.is_for_leader and self._leader in self._servers:
            self._prefer(self._leader)
        tries = 0
        while True:
            asked_s = 0.0
            tries = tries + 1
            untried = [server for server in self._servers if server not in patience.tried]
            if untried and patience.is_over():
                self._prefer(untried[0])
            patience.tried.add(self.server)
            try:
                answer = await self._send(request, silence_s)
            except CONNECTION_ERRORS as error:
                failure = self._unreachable(error)
            else:
                if answer.status < 300:
                    return answer
                failure = await self._refusal(answer)
                asked_s = _retry_after_s(answer)
                if answer.status not in _RETRIED:
                    raise failure
            _log_failure(failure)
            if self._must_give_up(patience):
                raise failure
            # Try the leader next if the error names one that is not already first. Otherwise try the next master.
            if not self._prefer(failure.details.get("leader")):
                self._rotate()
            # One master's Retry-After does not apply to the others, so honour it only after all have been tried.
            has_tried_all = tries % len(self._servers) == 0
            await patience.pause(asked_s if has_tried_all else 0.0)

    def _must_give_up(self, patience: RetryDeadline) -> bool:
        """Return whether the time is over and every master has had a try. One that hangs can use up all the time."""
        return patience.is_over() and patience.tried.issuperset(self._servers)

    async def _send(self, request: Request, silence_s: float) -> Response:
        """Send a request to the preferred master, following redirects."""
        parameters = {**self._in_project, **request.parameters}
        path = f"{request.path}?{urlencode(parameters, errors='surrogateescape')}" if parameters else request.path
        headers = {**self._headers, **request.headers}
        for _ in range(_REDIRECTS_MAX):
            url = self.server + path
            answer = await self.network.send(request.method, url, headers, request.body, silence_s=silence_s)
            self._has_answered = True
            self._leader = answer.header("Pistage-Leader", self._leader).rstrip("/")
            if answer.status not in _REDIRECTS:
                return answer
            answer.close()
            self._prefer(self._moved_to(request, answer))
        raise PistageError(Code.UNAVAILABLE, "the masters redirect in a loop", hint="try again")

    def _moved_to(self, request: Request, answer: Response) -> str:
        """Return the server that a redirect points to. Raise PistageError `usage` if following it would be unsafe."""
        try:
            target = urlsplit(urljoin(self.server + request.path, answer.header("Location")))
        except ValueError:
            target = urlsplit(self.server + request.path)
        api_root = "/".join(request.path.split("/")[:3])  # "/api/v1/runs" gives "/api/v1"
        # A master may be served below a path: for a redirect to "/ci/api/v1/runs", `base` is "/ci". A redirect to
        # "/login" has no API root, so it leads to some other page. A redirect to "/" names only the server.
        base, found_root, _ = target.path.partition(api_root)
        is_other_page = not found_root and bool(base.strip("/"))
        server = f"{target.scheme}://{target.netloc}{base}".rstrip("/")
        if target.scheme not in {"http", "https"} or is_other_page:
            hint = "that is not a master's API; if a proxy requires a login there, exempt /api/ from it"
        elif answer.status not in {307, 308}:  # other redirects allow a client to change the method
            hint = f"if that is the master, set --server to {server}"
        elif self.server.startswith("https:") and target.scheme == "http":
            hint = "the token would be sent without TLS; redirect to an https:// URL instead"
        else:
            return server
        shown = f"{target.scheme}://{target.netloc}{target.path}"
        raise PistageError(Code.USAGE, f"{self.server} redirects to {shown} ({answer.status})", hint=hint)

    def _rotate(self) -> None:
        self._servers.append(self._servers.pop(0))

    def _prefer(self, server: object) -> bool:
        """Move the URL `server` to the front of the list of masters, so that future requests try it first.

        Return False if `server` is not an HTTP or HTTPS URL, or was already first.
        """
        if not isinstance(server, str) or urlsplit(server).scheme not in {"http", "https"}:
            return False
        hinted = server.rstrip("/")
        has_changed = self._servers[0] != hinted
        self._servers = [hinted, *(known for known in self._servers if known != hinted)]
        return has_changed

    async def _refusal(self, answer: Response) -> PistageError:
        """Convert an HTTP error response to a PistageError.

        A master's response carries its own error code. For any other response, such as a proxy's error page, the code
        is derived from the HTTP status.
        """
        try:
            text = (await answer.read()).decode("utf-8", "replace")
        except CONNECTION_ERRORS:
            text = ""
        finally:
            answer.close()
        try:
            problem = json.loads(text)
        except ValueError:
            problem = None
        if isinstance(problem, dict) and "code" in problem:
            return PistageError.from_problem(problem)
        code = Code.UNAVAILABLE if answer.status in _RETRIED else _CODES.get(answer.status, Code.INTERNAL)
        hint = self._hint_of_proxy() or "is it a Pistage master?"
        return PistageError(code, f"{self.server} answered {answer.status} {answer.reason}", hint=hint)

    def _hint_of_proxy(self) -> str:
        proxy = proxy_for(self.server)
        return "" if proxy is None else proxy.hint

    def _unreachable(self, error: BaseException) -> PistageError:
        reason = "no answer in time" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
        return PistageError(
            Code.UNAVAILABLE,
            f"no master answers at {', '.join(self._servers)}: {reason}",
            hint=getattr(error, "hint", "")
            or self._hint_of_proxy()
            or "start one with `pistage dev` or `pistage serve --role master`, or set --server",
        )


def _checked(server: str) -> str:
    try:
        parts = urlsplit(server)
    except ValueError:  # for example an unclosed bracket
        parts = None
    if parts is None or parts.scheme not in {"http", "https"} or not parts.netloc:
        raise PistageError(
            Code.USAGE, f"server: expected a URL, got {server!r}", hint="for example http://127.0.0.1:8470"
        )
    return server.rstrip("/")


def _retry_after_s(answer: Response) -> float:
    value = answer.header("Retry-After")
    return min(float(value), 30.0) if value.isdigit() else 0.0


# `logging` is slow to import, so it is imported only on failure.


def _log_failure(failure: PistageError) -> None:
    logging.getLogger(__name__).debug("request failed: %s", failure)


def _warn(message: str) -> None:
    logging.getLogger(__name__).warning(message)
