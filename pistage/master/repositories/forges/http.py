"""HTTP client for the API of one Git provider: timeouts, response size limits, pagination and rate limits.

Every request goes to the URL that a cluster administrator configured. The only redirect that is followed is that of a
renamed repository on the same server. Other URLs in responses are never followed.

A `Requester` is the work on whose behalf the current asyncio task sends requests, such as one poll of a repository. It
sets their priority, and can abandon them (`waiting`). Its `is_redirected` tells a poll that the repository has moved.
The `RequestQueue` limits concurrent requests by priority (`slots`), and tracks the provider's rate limit.
"""

from __future__ import annotations

import asyncio
import json
import re
import ssl
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any, Final
from urllib.parse import unquote

import aiohttp
from yarl import URL

from pistage import __version__
from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.values.json_depth import bounded_loads
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError
from pistage.git.connections import pooled_session
from pistage.git.smart_http import ssl_context_of
from pistage.master.repositories.forges.interface import RateLimitedError
from pistage.master.repositories.forges.rate_limit_headers import (
    number_in_headers,
    pause_after_response,
    read_rate_limit,
)
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority, RequestQueue
from pistage.master.web.outbound import reason_of_fault
from pistage.remedies import RemedyCode
from pistage.validation import InvalidValueError, Model, validated_json
from pistage.value import Frozen

_ANSWER_S = 20.0  # request timeout, including the wait for a free slot
_ANSWER_BYTES_MAX = 32 * limits.MIB  # enough for a hundred pull requests with maximum-length descriptions
_PAGES_BYTES_MAX: Final = 32 * limits.MIB  # size of the cache of pages for conditional requests
_MESSAGE_CHARS_MAX: Final = 200
_WRITES_KEPT: Final = 1_000
#: The beginning of an API path that names a repository, at any provider: `/repos/shop/prices`, `/repositories/42` or
#: `/projects/shop%2Fprices`.
_REPOSITORY: Final = re.compile(r"/(?:repos/[\w.+-]+/[\w.+-]+|repositories/[0-9]+|projects/[\w.+%-]+)", re.ASCII)


class ForgeItem(Model):
    """An object with an id in a provider's response. Response models declare only the fields that are used."""

    id: int


class ForgeRefusalError(PistageError):
    """The Git provider responded with an HTTP error. `said` is the provider's own error message.

    `challenge` is the response's `WWW-Authenticate` header.
    """

    def __init__(self, forge_url: str, what: str, status: int, said: str, *, challenge: str = "") -> None:
        code, hint = _meaning_of(status, said)
        detail = f": {said}" if said else ""
        super().__init__(code, f"{forge_url} answered {status} to {what}{detail}", hint=hint)
        self.status = status
        self.said = said
        self.challenge = challenge


class _Response(Frozen, kw_only=False):
    status: int
    headers: Mapping[str, str]
    body: bytes


class _Page(Frozen, kw_only=False):
    items: Sequence[Any]
    etag: str  # "" if the provider sent none
    has_next: bool  # the Link header names a next page
    total: float  # the number of items on all pages, or 0 if the provider does not say


def forge_session() -> aiohttp.ClientSession:
    """Create the HTTP session for all Git providers.

    Git's own HTTP requests, which list refs and probe servers, share its connections, because most providers serve Git
    and their API at one address.
    """
    return pooled_session(headers={"Accept": "application/json", "User-Agent": f"pistage/{__version__}"})


def forge_ssl_context(authority: str) -> ssl.SSLContext:
    """Return an SSL context that trusts the PEM certificates in `authority`, or else the system's CAs.

    Raises PistageError `invalid` if the certificates cannot be parsed.
    """
    return ssl_context_of(authority)


class ForgeHttp:
    """An HTTP client for the Git provider API at `url`.

    Paths must already be URL-encoded, and may include a query. Methods raise the errors described in `ForgeRepository`.
    `headers` are sent with every request. Each request has the priority of the current `Requester` in `queue`.
    `authority` has the PEM certificates to trust, or is "" for the system's. Set `is_unchanged_free` if the provider
    does not count a 304 response against its rate limit. Requests with an empty `token` are anonymous.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        url: str,
        authority: str = "",
        monotonic_s: Callable[[], float] = time.monotonic,
        *,
        headers: Mapping[str, str] | None = None,
        is_unchanged_free: bool = False,
    ) -> None:
        self._headers = dict(headers or {})
        self._session = session
        self._url = url
        self._tls = forge_ssl_context(authority)
        self._monotonic_s = monotonic_s
        self._origin = str(URL(url).origin())
        self.queue = RequestQueue(monotonic_s, is_unchanged_free=is_unchanged_free)
        self._pages = BoundedCache[_Page](_PAGES_BYTES_MAX)
        self._writes: deque[float] = deque(maxlen=_WRITES_KEPT)  # the times that `count_write` recorded

    def with_own_limit(self) -> ForgeHttp:
        """Return a copy of this HTTP client with a queue of its own, for other credentials."""
        other = copy(self)
        other.queue = RequestQueue(self._monotonic_s, is_unchanged_free=self.queue.is_unchanged_free)
        # Polls may send only so many writes (requests other than GET) per minute. Both queues count toward that limit.
        other.queue.poll_writes_s = self.queue.poll_writes_s
        other._writes = deque(maxlen=_WRITES_KEPT)
        return other

    def count_write(self, writes_max: Mapping[int, int]) -> None:
        """Count a write of a pull request comment, or raise `RateLimitedError` if there have been too many.

        `writes_max` maps periods in seconds to the number of writes that they allow.
        """
        now = self._monotonic_s()
        for period_s, most in writes_max.items():
            if len(self._writes) < most:
                continue
            # The next write is allowed once the oldest of the last `most` writes has left the period.
            wait_s = self._writes[-most] + period_s - now
            if wait_s > 0:
                message = f"Pistage writes at most {most} comments in {period_s} s to {self._origin}"
                raise RateLimitedError(f"{message}, to leave its rate limit to commit statuses", wait_s)
        self._writes.append(now)

    async def fetch[T](self, kind: type[T], path: str, token: str, body: object = None) -> T:
        """Send a GET request, or a POST if there is a `body`, and parse the JSON response as `kind`.

        An empty `body`, such as `{}`, makes a POST request without content.
        """
        method = "GET" if body is None else "POST"
        answer = await self._request(method, path, token, body or None)
        return self._parse(kind, path, answer)

    async def fetch_header(self, name: str, path: str, token: str) -> str:
        """Send a GET request, and return a header of the response, or "" if it is missing."""
        return (await self._request("GET", path, token, None)).headers.get(name, "")

    async def send(self, method: str, path: str, token: str, body: object = None, *, pauses: bool = True) -> None:
        """Send a request to the Git provider's API, and ignore the response body.

        Normally, a rate limit response pauses all requests of this client. Pass `pauses=False` to prevent that for an
        API path that has a separate rate limit.
        """
        await self._request(method, path, token, body, pauses=pauses)

    async def fetch_all[Item: ForgeItem](
        self, kind: type[Item], path: str, token: str, *, per_page: int, most: int
    ) -> list[Item]:
        """Return the items of all pages. `path` must include a query that requests `per_page` items.

        Raises PistageError `too_large` if there are more than `most` items.
        """
        pages: list[Sequence[Item]] = []
        count = 0
        has_next = True
        while has_next:
            page = await self._fetch_page(kind, f"{path}&page={len(pages) + 1}", token)
            pages.append(page.items)
            count += len(page.items)
            if count > most:
                raise PistageError(Code.TOO_LARGE, f"{self._origin} lists more than {most} at {_without_query(path)}")
            # Any of three signs suggests another page: a link to it, a full page, or a total that is not yet reached.
            may_have_more = page.has_next or len(page.items) >= per_page or count < page.total
            has_next = bool(page.items) and may_have_more
        # Reread the earlier pages. If an item was removed from one in the meantime, an item from the next page moved up
        # and was missed.
        for number, items in enumerate(pages[:-1], 1):
            again = await self._fetch_page(kind, f"{path}&page={number}", token)
            if [item.id for item in again.items] != [item.id for item in items]:
                raise PistageError(Code.UNAVAILABLE, f"the list at {_without_query(path)} changed while it was read")
        by_id = {item.id: item for items in pages for item in items}  # an item may have appeared on two pages
        return list(by_id.values())

    async def _fetch_page[Item: ForgeItem](self, kind: type[Item], path: str, token: str) -> _Page:
        """Fetch one page with a conditional request. GitHub does not count 304 responses against its rate limit."""
        page = self._pages.get(path)
        answer = await self._request("GET", path, token, None, etag=page.etag if page else "")
        if page is None or answer.status != 304:
            # The type is built at run time, so the type checker cannot verify it.
            listed: list[Item | None] = self._parse(list[kind | None], path, answer)  # type: ignore[valid-type]
            page = _Page(
                items=[item for item in listed if item is not None],
                etag=answer.headers.get("ETag", ""),
                has_next='rel="next"' in answer.headers.get("Link", ""),
                total=number_in_headers(answer.headers, "X-Total-Count") or 0,
            )
            if page.etag:
                self._pages.keep(path, page, len(path) + len(repr(page)))
        return page

    async def _request(
        self, method: str, path: str, token: str, body: object, *, etag: str = "", pauses: bool = True
    ) -> _Response:
        """Send a request, and repeat it once at the new path if its repository has moved.

        Raises `RateLimitedError` or `ForgeRefusalError` unless it succeeds. With an `etag`, 304 counts as success.
        """
        headers = dict(self._headers)
        if token:
            headers["Authorization"] = f"Bearer {token}"
        if etag:
            headers["If-None-Match"] = etag
        answer = await self._send_following_move(method, path, headers, body)
        is_unchanged = bool(etag) and answer.status == 304
        is_refused = answer.status >= 300 and not is_unchanged
        provider_error = _error_message_in(answer.body, token) if is_refused else ""
        pause_s = pause_after_response(answer.status, answer.headers, provider_error)
        if pauses:
            self._note_limit(answer, pause_s)
        if pause_s and answer.status in {403, 429}:
            raise self._rate_limit_error(pause_s)
        if is_refused:
            challenge = answer.headers.get("WWW-Authenticate", "")
            raise ForgeRefusalError(
                self._origin, f"{method} {_without_query(path)}", answer.status, provider_error, challenge=challenge
            )
        return answer

    async def _send_following_move(self, method: str, path: str, headers: Mapping[str, str], body: object) -> _Response:
        """Send a request. If the response says that the repository has moved, send it again to the new path."""
        answer = await self._send_once(method, path, headers, body)
        repository = _REPOSITORY.match(path)
        if repository is None:
            return answer
        old_prefix = repository[0]  # such as `/repos/a/old`
        rest = path[repository.end() :]  # such as `/pulls?page=1`
        if answer.status == 405:  # GitLab redirects only GET requests, so ask for the repository itself with a GET
            answer_to_get = await self._send_once("GET", old_prefix, headers, None)
            new_prefix = self._moved_prefix_in(answer_to_get, below="")
        else:
            new_prefix = self._moved_prefix_in(answer, below=_without_query(rest))
        if new_prefix is None:
            return answer
        Requester.current().is_redirected = True
        return await self._send_once(method, new_prefix + rest, headers, body)

    async def _send_once(self, method: str, path: str, headers: Mapping[str, str], body: object) -> _Response:
        """Send one request when the queue admits it, and return the response, whatever its status."""
        url = URL(self._url + path, encoded=True)
        requester = Requester.current()
        try:
            async with requester.waiting(), asyncio.timeout(_ANSWER_S), self.queue.slots[requester.priority]:
                if left_s := self.queue.wait_s(requester.priority):
                    raise self._rate_limit_error(left_s)
                async with self._session.request(
                    method, url, headers=headers, json=body, ssl=self._tls, allow_redirects=False
                ) as response:
                    answer = _Response(response.status, response.headers, await self._read_body(response))
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
            raise self._connection_error(error) from None
        is_free = answer.status == 304 and self.queue.is_unchanged_free  # it does not count against the rate limit
        if requester.priority is RequestPriority.POLL and not is_free:
            self.queue.count_poll_request()
            if method != "GET":
                self.queue.poll_writes_s.append(self._monotonic_s())
        return answer

    def _moved_prefix_in(self, answer: _Response, *, below: str) -> str | None:
        """Return the new path prefix of a repository, if `answer` says that it has moved on this server.

        `below` is what followed the prefix in the request. A redirect from `/repos/a/old/pulls` to `/repos/a/new/pulls`
        gives `/repos/a/new`, if `below` is `/pulls`. Any redirect that changes more than the prefix gives None.
        """
        if answer.status not in {301, 307, 308}:
            return None
        base = URL(self._url)
        try:
            target = base.join(URL(answer.headers.get("Location", ""), encoded=True))
            is_here = (target.scheme, target.host, target.port) == (base.scheme, base.host, base.port)
        except ValueError:
            return None
        target_path = target.raw_path.removeprefix(base.raw_path.rstrip("/"))
        new = _REPOSITORY.match(target_path)
        if not is_here or not new:
            return None
        # GitHub also redirects from a renamed branch. That is not followed: the answer would be about another branch.
        target_below = target_path[new.end() :]
        return new[0] if unquote(target_below) == unquote(below) else None

    def _note_limit(self, answer: _Response, pause_s: float) -> None:
        """Pass a response's rate limit headers to the queue, and pause the queue if `pause_s` is not 0."""
        if (reported := read_rate_limit(answer.headers)) is not None:
            self.queue.note_limit(reported.limit, reported.remaining, reported.reset_in_s)
        if pause_s:
            self.queue.pause(Requester.current().priority, pause_s)

    async def _read_body(self, response: aiohttp.ClientResponse) -> bytes:
        body = bytearray()
        async for piece in response.content.iter_any():
            body += piece
            if len(body) > _ANSWER_BYTES_MAX:
                message = f"{self._origin} answered with over {_ANSWER_BYTES_MAX / limits.MIB:g} MiB"
                raise PistageError(Code.TOO_LARGE, message)
        return bytes(body)

    def _parse[T](self, kind: type[T], path: str, answer: _Response) -> T:
        try:
            return validated_json(kind, answer.body)
        except InvalidValueError as problem:
            raise PistageError(
                Code.UNAVAILABLE,
                f"{self._origin} did not answer {_without_query(path)} as this kind of Git provider does: {problem}",
                hint="check that the address is the Git provider's home page, and that no login page is in front of it",
            ) from None

    def _rate_limit_error(self, wait_s: float) -> RateLimitedError:
        return RateLimitedError(f"the rate limit of {self._origin} is used up", wait_s)

    def _connection_error(self, error: Exception) -> PistageError:
        """Convert a failed connection to the Git provider into a PistageError that is safe to show to users.

        The message of the original `error` is omitted, because that message may name a proxy or quote a response.
        """
        reason = "the connection broke, or the response was not HTTP"
        hint = None
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            message = f"{self._origin} does not answer: its certificate is not trusted"
            return PistageError(Code.UNAVAILABLE, message, remedy=RemedyCode.TRUST_PROVIDER_CA.of())
        if isinstance(error, aiohttp.ClientHttpProxyError | aiohttp.ClientProxyConnectionError):
            reason = reason_of_fault(error)
            hint = "check HTTPS_PROXY and NO_PROXY on the masters"
        elif isinstance(error, aiohttp.ClientConnectorError):
            reason = "the connection to its host failed"
            hint = "the masters must reach it at this address"
        elif isinstance(error, TimeoutError):
            reason = f"no answer within {_ANSWER_S:g} s"
        return PistageError(Code.UNAVAILABLE, f"{self._origin} does not answer: {reason}", hint=hint)


def _without_query(path: str) -> str:
    return path.partition("?")[0]


def _meaning_of(status: int, provider_error: str = "") -> tuple[Code, str | None]:
    """Return the error code and hint for a provider's HTTP status.

    The code is never `unauthenticated` or `forbidden`, because a client would blame its own token.
    """
    if status < 400:
        return Code.CONFLICT, "redirects are not followed, except for a renamed repository: has the Git provider moved?"
    if status in {400, 410} and "version" in provider_error.lower():
        return Code.CONFLICT, "the Git provider does not support the API version that Pistage uses: upgrade Pistage"
    if status == 401:
        return Code.CONFLICT, "the credentials are wrong or have expired: give new ones with pistage forge add"
    if status in {403, 404}:
        hint = "check that it exists, and that the Git provider's token has access to it"
        return Code.NOT_FOUND if status == 404 else Code.CONFLICT, hint
    # GitLab responds with 409 while another status of the same commit is being set.
    if status >= 500 or status in {408, 409}:
        return Code.UNAVAILABLE, None
    return Code.CONFLICT, None


def _error_message_in(body: bytes, token: str) -> str:
    """Extract a short, single-line message from a provider's JSON error response.

    The token is masked, because Gitea echoes tokens that it does not recognize.
    """
    try:
        found = bounded_loads(body[: limits.MIB])
    except ValueError:
        return ""
    if not isinstance(found, dict):
        return ""
    parts = [found[key] for key in ("message", "error", "errors") if found.get(key)]
    text = " ".join(part if isinstance(part, str) else json.dumps(part) for part in parts)
    text = text.replace(token, "***") if token else text
    return "".join(char if char.isprintable() else " " for char in truncate_end(text, _MESSAGE_CHARS_MAX))
