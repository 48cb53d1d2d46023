"""HTTP helpers for all routes: body size limits, query parameters, JSON responses, and errors as problem+json."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Final
from urllib.parse import quote

from aiohttp import hdrs, web

from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.definition.document.names import with_plain_spaces
from pistage.errors import Code, PistageError
from pistage.master.web import csrf
from pistage.master.web.caller import CONFIRM

log = logging.getLogger(__name__)

#: The SHA-256 of the body of a conditional request, once the body has been read.
BODY_DIGEST: Final = web.RequestKey("body_digest", str)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


_ERROR_HEADERS: Final = ("Allow", "Content-Range")  # headers to copy to an error response
_PART_BYTES: Final = 256 * limits.KIB

#: The id of a stream's final event, which is greater than all other ids.
LAST_EVENT: Final = 1 << 53


class HeadSent(Exception):  # noqa: N818 - control flow, not an error
    """Raised to stop a streaming handler after it has sent the headers for a HEAD request, which gets no body."""

    def __init__(self, response: web.StreamResponse) -> None:
        super().__init__()
        self.response = response


async def begin(request: web.Request, response: web.StreamResponse) -> None:
    """Send the headers of a streaming response. Raises HeadSent if the request method is HEAD."""
    await response.prepare(request)
    if request.method == "HEAD":
        raise HeadSent(response)


@web.middleware
async def normalize_path_names(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Replace space-like characters in the path's `name` and `id` with plain spaces, as is done for pipeline names."""
    for key in {"name", "id"} & request.match_info.keys():
        request.match_info[key] = with_plain_spaces(request.match_info[key])
    return await handler(request)


@web.middleware
async def explain_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert every error to a problem+json response. Unexpected exceptions are logged, and their details hidden."""
    try:
        return await handler(request)
    except HeadSent as head:
        return head.response
    except PistageError as error:
        return problem(error)
    except web.HTTPException as error:
        if error.status < 400:
            _prefix_redirect(request, error)
            raise
        return _problem_of_http_error(request, error)
    except ConnectionError:
        return web.Response(status=499)  # the client disconnected, so this is never read
    except Exception:
        log.exception("%s %s failed", request.method, request.path)
        return problem(PistageError(Code.INTERNAL, "the master failed to handle the request; its log has the reason"))


def _prefix_redirect(request: web.Request, redirect: web.HTTPException) -> None:
    """Add the proxy's path prefix to a redirect for a browser. API clients prepend their server URL instead."""
    location = redirect.headers.get("Location", "")
    if csrf.wants_html(request) and location.startswith("/"):
        redirect.headers["Location"] = csrf.path_prefix_of(request) + location


def _problem_of_http_error(request: web.Request, error: web.HTTPException) -> web.Response:
    """Convert one of aiohttp's errors, such as the 404 for an unknown route, to a problem+json response."""
    code = {404: Code.NOT_FOUND, 405: Code.USAGE, 413: Code.TOO_LARGE}.get(error.status, Code.USAGE)
    detail = f"{request.method} {request.path}: {error.reason}"
    response = problem(PistageError(code, detail, hint="the routes are in /openapi.json"), status=error.status)
    response.headers.update({name: error.headers[name] for name in _ERROR_HEADERS if name in error.headers})
    return response


def problem(error: PistageError, *, status: int | None = None) -> web.Response:
    """Convert an error to an RFC 9457 problem+json response."""
    headers = {"Retry-After": "1"} if error.code is Code.UNAVAILABLE else {}
    if error.code is Code.UNAUTHENTICATED:
        headers["WWW-Authenticate"] = 'Bearer realm="pistage"'
    text = json.dumps(error.to_problem() | {"status": status or error.http_status}, ensure_ascii=False)
    return web.Response(
        text=text.encode(errors="replace").decode(),  # may quote an unpaired surrogate from the request
        status=status or error.http_status,
        content_type="application/problem+json",
        headers=headers,
    )


def answer(value: object, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Build a JSON response."""
    text = json.dumps(value, ensure_ascii=False)
    return web.Response(text=text, status=status, content_type="application/json", headers=headers)


def answer_cached(request: web.Request, value: Mapping[str, object]) -> web.Response:
    """Build a JSON response with an ETag, or a 304 response if the client already has that version.

    The ETag ignores the field `applied_index`. That field is the current Raft log position, which also changes with
    unrelated writes.
    """
    text = json.dumps(value, ensure_ascii=False)
    without_index = json.dumps({key: item for key, item in value.items() if key != "applied_index"}, ensure_ascii=False)
    etag = f'W/"{hashlib.sha256(without_index.encode()).hexdigest()[:32]}"'
    if request.headers.get("If-None-Match") == etag:
        return web.Response(status=304, headers={"ETag": etag})
    return web.Response(text=text, content_type="application/json", headers={"ETag": etag})


async def read_body(
    request: web.Request,
    *,
    bytes_max: int = limits.REQUEST_BODY_BYTES_MAX,
    rate: int = limits.REQUEST_BODY_RATE_MIN_BYTES_S,
) -> bytes:
    """Read the whole request body.

    Raises PistageError `too_large` if it exceeds `bytes_max`, or `timeout` if it arrives at less than `rate` bytes per
    second. An upload may take hours, so the caller's access is checked again at the end.
    """
    if (request.content_length or 0) > bytes_max:
        raise _too_large(bytes_max)
    started = time.monotonic()
    pieces: list[bytes] = []
    size = 0
    while not request.content.at_eof():
        allowed_s = limits.REQUEST_HEADER_TIMEOUT_S + size / rate
        is_fully_received = request.content.is_eof()  # the rest is already buffered, so it needs no timeout
        left_s = None if is_fully_received else started + allowed_s - time.monotonic()
        try:
            async with asyncio.timeout(left_s):
                pieces.append(await request.content.readany())
        except TimeoutError:
            request.protocol.force_close()
            raise PistageError(Code.TIMEOUT, "the request's body arrived too slowly") from None
        size += len(pieces[-1])
        if size > bytes_max:
            request.protocol.force_close()
            raise _too_large(bytes_max)
    confirm = request.get(CONFIRM)
    if confirm is not None:
        await confirm()
    body = b"".join(pieces)
    if hdrs.IF_NONE_MATCH in request.headers:
        request[BODY_DIGEST] = hashlib.sha256(body).hexdigest()
    return body


def _too_large(bytes_max: int) -> PistageError:
    return PistageError(Code.TOO_LARGE, f"the request's body is over {bytes_max / limits.MIB:g} MiB")


def error_in(body: bytes) -> PistageError:
    """Parse another master's error response into a PistageError."""
    try:
        return PistageError.from_problem(json.loads(body))
    except ValueError, AttributeError:
        return PistageError(Code.UNAVAILABLE, f"unexpected response {body[:200]!r}")


async def in_parts(raw: bytes | memoryview) -> AsyncIterator[memoryview]:
    """Yield a body in chunks, so that the event loop can handle heartbeats while it is sent."""
    for start in range(0, len(raw), _PART_BYTES):
        yield memoryview(raw)[start : start + _PART_BYTES]


def no_more_events() -> web.Response:
    """Build the 204 response for a client that already has the final event.

    An EventSource reconnects whenever a stream ends, unless it gets a 204. See
    https://html.spec.whatwg.org/multipage/server-sent-events.html#sse-processing-model
    """
    return web.Response(status=204)


def in_project(path: str, project: str) -> str:
    """Append ?project= to a path that has no query string, unless the project is the default one."""
    return path if project == DEFAULT_PROJECT else f"{path}?project={quote(project, safe='')}"


def number_in(request: web.Request, name: str, default: int, *, least: int = 0, most: int | None = None) -> int:
    """Return an integer query parameter, or `default` if it is absent. Raises PistageError `usage` if it is invalid."""
    text = request.query.get(name)
    if text is None:
        return default
    if not text.isascii() or not text.isdigit() or len(text) > 18:
        raise PistageError(Code.USAGE, f"{name}: expected a whole number, got {text[:50]!r}")
    if int(text) < least or (most is not None and int(text) > most):
        expected = f"at least {least}" if most is None else f"{least} to {most}"
        raise PistageError(Code.USAGE, f"{name}: expected {expected}, got {text}")
    return int(text)


def is_set(request: web.Request, name: str) -> bool:
    """Return whether a query flag is set, as in `?follow`, `?follow=1` or `?follow=true`."""
    return request.query.get(name, "0").lower() in {"", "1", "true", "yes"}
