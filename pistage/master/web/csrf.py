"""Session cookies, CSRF and DNS rebinding protection, and the public URL of a master behind a proxy.

A browser attaches the session cookie to requests from any page, and can reach local masters that require no token.
Modifying requests must therefore come from one of this master's own pages. Other clients send none of the headers that
are checked here, and a page can neither omit nor forge them.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from typing import Final, Protocol
from urllib.parse import urlsplit

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

from pistage.config.addresses import is_loopback
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.value import Frozen

#: The prefix of the cookie name. Browsers send a cookie to all ports of a host, so each cluster uses its own name.
COOKIE: Final = "pistage_session_"
#: The header with the original host of a request that a proxy or another master forwarded.
FORWARDED_HOST: Final = "X-Forwarded-Host"
_FORWARDED_SCHEME: Final = "X-Forwarded-Proto"
#: The header with the path prefix that a proxy removed.
_FORWARDED_PREFIX: Final = "X-Forwarded-Prefix"
# A path of at most ten short segments. None begins with a dot, so `..` cannot occur.
_PREFIX: Final = re.compile(r"(/[A-Za-z0-9_~%-][A-Za-z0-9_.~%-]{0,99}){1,10}")
#: The header in which the browser reports where a request comes from (https://www.w3.org/TR/fetch-metadata/). Browsers
#: send it only to HTTPS and local addresses.
_SITE: Final = "Sec-Fetch-Site"
_PORT: Final = re.compile(r":\d*$")
_READS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_EVENTS: Final = "text/event-stream"
_PUBLIC_URL: Final = web.RequestKey("public_url", str)


class Login(Frozen):
    """The login session of a browser."""

    owner: str
    used_at: int  # Unix milliseconds, accurate to a few minutes
    ends_at: int


class LoginRegister(Protocol):
    """The interface for finding browser sessions by the secret in their cookie."""

    @property
    def cookie(self) -> str:
        """Return the name of the session cookie."""

    async def find(self, secret: str) -> Login | None:
        """Return the session that has this secret, or None."""

    async def until_ended(self, secret: str) -> None:
        """Wait until shortly after the session with this secret has ended."""


#: The browser session that authenticated a request. It is absent for requests that use a token.
LOGIN: Final = web.RequestKey("login", Login)


class PageOrigin(Enum):
    """Classifies the web page that sent a request as same-origin, cross-origin or unknown."""

    OWN = auto()
    FOREIGN = auto()
    UNKNOWN = auto()  # or not sent by a page at all


def origin_of(request: web.Request) -> PageOrigin:
    """Return whether a request came from one of this server's own pages, another origin, or an unknown one.

    The answer is based on the Sec-Fetch-Site and Origin headers.
    """
    site = request.headers.get(_SITE, "none")
    origin = request.headers.get(hdrs.ORIGIN)
    if site != "none":  # "none" means that the user typed the URL
        return PageOrigin.OWN if site == "same-origin" else PageOrigin.FOREIGN
    if origin is None:
        return PageOrigin.UNKNOWN
    _, _, origin_host = origin.lower().partition("://")
    return PageOrigin.OWN if origin_host == host_of(request).lower() else PageOrigin.FOREIGN


def reject_cross_origin(request: web.Request, *, is_by_cookie: bool = False) -> None:
    """Raise PistageError `forbidden` if a request may be a cross-site request forgery.

    A page from another origin may not send a modifying request, or open a WebSocket or an event stream.

    Pass `is_by_cookie` if the request is authenticated by a session cookie. Modifying requests and WebSockets of
    unknown origin are then rejected too. Event streams of unknown origin are allowed, because without TLS browsers send
    no origin for same-origin streams. That is safe because browsers never expose a stream to another origin.
    """
    page = origin_of(request)
    is_socket = request.headers.get(hdrs.UPGRADE, "").lower() == "websocket"
    is_change = request.method not in _READS or is_socket
    if page is PageOrigin.FOREIGN and (is_change or _EVENTS in request.headers.get(hdrs.ACCEPT, "")):
        sender = request.headers.get(hdrs.ORIGIN, "another site")
        raise PistageError(
            Code.FORBIDDEN,
            f"a page from {sender[:100]} may not send this request to {host_of(request)[:100]}",
            hint="use this master's own console; behind a proxy, have it forward the Host header",
        )
    if page is PageOrigin.UNKNOWN and is_change and is_by_cookie:
        raise PistageError(
            Code.FORBIDDEN,
            "a write request with a session cookie needs the Origin header",
            hint="browsers send it; programs use the token instead: Authorization: Bearer TOKEN",
        )


def is_stream(request: web.Request) -> bool:
    """Return whether the request asks for a streaming response that may never end."""
    return _EVENTS in request.headers.get(hdrs.ACCEPT, "") or "follow" in request.query


def reject_unknown_host(request: web.Request, names: Collection[str]) -> None:
    """Raise PistageError `forbidden` if a browser's request names an unknown host in its Host header.

    Loopback names and the hosts in `names` are known.

    This check protects a master that requires no login against DNS rebinding. In that attack, the attacker's host name
    resolves to this master, so the browser treats the attacker's pages as same-origin.
    """
    name = _PORT.sub("", request.headers.get(hdrs.HOST, "")).strip("[]").removesuffix(".").lower()
    is_ours = not name or is_loopback(name) or name.endswith(".localhost") or name in names
    if not is_ours and _is_from_browser(request):
        raise PistageError(
            Code.FORBIDDEN,
            f"this master has no token, so it rejects browser requests for the host {name[:100]!r}",
            hint="open it as 127.0.0.1 or localhost; or set a token, or advertise to a URL with this name",
        )


def _is_from_browser(request: web.Request) -> bool:
    # Every browser sends Accept-Language, and a page cannot suppress it.
    headers = request.headers
    has_browser_header = any(name in headers for name in (_SITE, hdrs.ORIGIN, hdrs.ACCEPT_LANGUAGE))
    return has_browser_header or headers.get(hdrs.USER_AGENT, "").startswith("Mozilla/")


def host_of(request: web.Request) -> str:
    """Return the host and port that the client originally requested, before any proxy."""
    return request.headers.get(FORWARDED_HOST, request.host).partition(",")[0].strip()


def attach_public_url(public_url: str) -> Middleware:
    """Return middleware that attaches the cluster's public URL to each request, for `url_of` and `is_over_tls`."""

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        request[_PUBLIC_URL] = public_url
        return await handler(request)

    return middleware


def url_of(request: web.Request) -> str:
    """Return the base URL for links: `public_url` if it is set, otherwise the URL at which the client reached this
    master.
    """
    scheme = "https" if is_over_tls(request) else "http"
    return request.get(_PUBLIC_URL) or f"{scheme}://{host_of(request)}{_prefix_of(request)}"


def link_to(request: web.Request, path: str) -> dict[str, str | bool]:
    """Return the JSON fields with which an API response links to `path` on this cluster.

    `url` is the full URL. `is_public_url` is added, as true, if the URL is based on the `public_url` setting. Clients
    use the URL unchanged in that case.
    """
    url = url_of(request) + path
    return {"url": url, "is_public_url": True} if has_public_url(request) else {"url": url}


def has_public_url(request: web.Request) -> bool:
    """Return whether the `public_url` setting is available for building links.

    Without it, `url_of` guesses the master's URL from the request.
    """
    return _PUBLIC_URL in request


def is_at_public_url(request: web.Request) -> bool:
    """Return whether the request was sent to the host and port of `public_url`."""
    return has_public_url(request) and urlsplit(request[_PUBLIC_URL]).netloc.lower() == host_of(request).lower()


def path_prefix_of(request: web.Request) -> str:
    """Return the prefix to put before this master's paths in links and redirects.

    This is the path prefix that a proxy reports, if any. Otherwise it is a relative path to the root, such as `../..`.
    """
    prefix = _prefix_of(request)
    if prefix:
        return prefix
    depth = request.rel_url.raw_path.count("/") - 1  # 0 for /runs, 1 for /runs/ID
    return "/".join([".."] * depth) if depth > 0 else "."


def _prefix_of(request: web.Request) -> str:
    prefix = request.headers.get(_FORWARDED_PREFIX, "").rstrip("/")
    return prefix if _PREFIX.fullmatch(prefix) else ""


def wants_html(request: web.Request) -> bool:
    """Return whether the request comes from a browser that will display the response as a page."""
    return "text/html" in request.headers.get(hdrs.ACCEPT, "")


def is_over_tls(request: web.Request) -> bool:
    """Return whether the browser uses TLS, either to this master or to a proxy."""
    forwarded_scheme = request.headers.get(_FORWARDED_SCHEME, "").partition(",")[0].strip().lower()
    is_at_https_public_url = request.get(_PUBLIC_URL, "").startswith("https:") and is_at_public_url(request)
    if forwarded_scheme:
        return forwarded_scheme == "https"
    return is_at_https_public_url or request.scheme == "https"


def set_cookie(request: web.Request, response: web.Response, name: str, secret: str) -> None:
    """Set the session cookie to `secret`, or delete the cookie if `secret` is ""."""
    age_s = limits.LOGIN_AGE_MS // 1000 if secret else 0
    response.set_cookie(
        name, secret, max_age=age_s, path="/", httponly=True, samesite="Lax", secure=is_over_tls(request)
    )
