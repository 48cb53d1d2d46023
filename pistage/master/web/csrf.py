"""What requests of browsers have besides those of programs: a cookie, and pages of others that may have caused them.

A browser adds the cookie to whatever any page sends here, and on a machine of its own it reaches masters that ask for
no token. So a change must come from a page of this master. Programs send none of the headers that are looked at here,
and no page can leave them out or forge them.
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

#: How the name of the cookie begins. Browsers show a cookie to all ports of a host, so each cluster has its own name.
COOKIE: Final = "pistage_session_"
#: The host that a request was sent to, where a proxy or another master has passed it on.
FORWARDED_HOST: Final = "X-Forwarded-Host"
_FORWARDED_SCHEME: Final = "X-Forwarded-Proto"
#: What a proxy has taken from the beginning of the path.
_FORWARDED_PREFIX: Final = "X-Forwarded-Prefix"
_PREFIX: Final = re.compile(r"(/[A-Za-z0-9_~%-][A-Za-z0-9_.~%-]{0,99}){1,10}")
#: From which page a request comes, in the browser's own words (https://www.w3.org/TR/fetch-metadata/). Only addresses
#: with TLS or of this machine get it.
_SITE: Final = "Sec-Fetch-Site"
_PORT: Final = re.compile(r":\d*$")
_READS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_EVENTS: Final = "text/event-stream"
_PUBLIC_URL: Final = web.RequestKey("public_url", str)


class Login(Frozen):
    """A browser that is logged in."""

    owner: str
    used_at: int  # milliseconds UTC, to within some minutes
    ends_at: int


class LoginRegister(Protocol):
    """Knows which browsers are logged in, by the secrets in their cookies."""

    @property
    def cookie(self) -> str:
        """The name of the cookie."""

    async def find(self, secret: str) -> Login | None:
        """The login with this secret, None if there is none."""

    async def until_ended(self, secret: str) -> None:
        """Return soon after the end of that login."""


#: The login by which a request is allowed, if it is not by the token.
LOGIN: Final = web.RequestKey("login", Login)


class PageOrigin(Enum):
    """Whose page sent a request."""

    OWN = auto()
    FOREIGN = auto()
    UNKNOWN = auto()  # or none: a program


def origin_of(request: web.Request) -> PageOrigin:
    """Whose page sent the request, as far as its headers say."""
    site, origin = request.headers.get(_SITE, "none"), request.headers.get(hdrs.ORIGIN)
    if site != "none":  # which means: no page, but a person who typed the address
        return PageOrigin.OWN if site == "same-origin" else PageOrigin.FOREIGN
    if origin is None:
        return PageOrigin.UNKNOWN
    return PageOrigin.OWN if origin.lower().partition("://")[2] == host_of(request).lower() else PageOrigin.FOREIGN


def refuse_foreign_page(request: web.Request, *, is_by_cookie: bool = False) -> None:
    """PistageError `forbidden` for a change, a WebSocket or an event stream that a page of others asks for.

    One that `is_by_cookie` must say whose page it is. Event streams need not: a browser says nothing of a page of the
    same origin where there is no TLS, and never shows the stream to any other page.
    """
    page, is_socket = origin_of(request), request.headers.get(hdrs.UPGRADE, "").lower() == "websocket"
    is_change = request.method not in _READS or is_socket
    if page is PageOrigin.FOREIGN and (is_change or _EVENTS in request.headers.get(hdrs.ACCEPT, "")):
        sender = request.headers.get(hdrs.ORIGIN, "another site")
        raise PistageError(
            Code.FORBIDDEN,
            f"a page of {sender[:100]} may not do this at {host_of(request)[:100]}",
            hint="use the page of this master; behind a proxy, let it pass the Host header on",
        )
    if page is PageOrigin.UNKNOWN and is_change and is_by_cookie:
        raise PistageError(
            Code.FORBIDDEN,
            "a change with a session's cookie needs the Origin header",
            hint="browsers send it; programs use the token instead: Authorization: Bearer TOKEN",
        )


def is_stream(request: web.Request) -> bool:
    """Whether the answer may go on for ever."""
    return _EVENTS in request.headers.get(hdrs.ACCEPT, "") or "follow" in request.query


def refuse_unknown_name(request: web.Request, names: Collection[str]) -> None:
    """PistageError `forbidden` if a browser asks a master without a token by a name that is not its own.

    Names of others may lead here, too (DNS rebinding). To the browser their pages would be pages of this master.
    """
    name = _PORT.sub("", request.headers.get(hdrs.HOST, "")).strip("[]").removesuffix(".").lower()
    is_ours = not name or is_loopback(name) or name.endswith(".localhost") or name in names
    if not is_ours and _is_from_browser(request):
        raise PistageError(
            Code.FORBIDDEN,
            f"this master has no token, and does not answer browsers as {name[:100]!r}",
            hint="open it as 127.0.0.1 or localhost; or set a token, or advertise to a URL with this name",
        )


def _is_from_browser(request: web.Request) -> bool:
    # Every browser sends the language, and no page can prevent that.
    headers = request.headers
    return any(name in headers for name in (_SITE, hdrs.ORIGIN, hdrs.ACCEPT_LANGUAGE)) or headers.get(
        hdrs.USER_AGENT, ""
    ).startswith("Mozilla/")


def host_of(request: web.Request) -> str:
    """Host and port that the request was sent to, before any proxy."""
    return request.headers.get(FORWARDED_HOST, request.host).partition(",")[0].strip()


def name_cluster(public_url: str) -> Middleware:
    """Middleware: tells `url_of` and `is_over_tls` the URL at which people reach the cluster."""

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        request[_PUBLIC_URL] = public_url
        return await handler(request)

    return middleware


def url_of(request: web.Request) -> str:
    """The URL for links: `public_url`, else that of this master for whoever sent the request."""
    scheme = "https" if is_over_tls(request) else "http"
    return request.get(_PUBLIC_URL) or f"{scheme}://{host_of(request)}{_prefix_of(request)}"


def link_to(request: web.Request, path: str) -> dict[str, str | bool]:
    """The keys of an answer that hands out a link: clients keep a URL that begins with `public_url`."""
    url = url_of(request) + path
    return {"url": url, "is_public_url": True} if has_public_url(request) else {"url": url}


def has_public_url(request: web.Request) -> bool:
    """Whether `url_of` gives a setting, and no guess from the request."""
    return _PUBLIC_URL in request


def is_at_public_url(request: web.Request) -> bool:
    """Whether the request was sent to the host and port of `public_url`."""
    return has_public_url(request) and urlsplit(request[_PUBLIC_URL]).netloc.lower() == host_of(request).lower()


def top_of(request: web.Request) -> str:
    """What an answer puts before a path of this master. It is relative unless a proxy names its prefix."""
    return _prefix_of(request) or "/".join([".."] * (request.rel_url.raw_path.count("/") - 1)) or "."


def _prefix_of(request: web.Request) -> str:
    said = request.headers.get(_FORWARDED_PREFIX, "").rstrip("/")
    return said if _PREFIX.fullmatch(said) else ""


def is_for_person(request: web.Request) -> bool:
    """Whether a browser will show the answer as a page."""
    return "text/html" in request.headers.get(hdrs.ACCEPT, "")


def is_over_tls(request: web.Request) -> bool:
    """Whether the browser speaks TLS, to this master or to a proxy."""
    said = request.headers.get(_FORWARDED_SCHEME, "").partition(",")[0].strip().lower()
    is_known = request.get(_PUBLIC_URL, "").startswith("https:") and is_at_public_url(request)
    return (said or ("https" if is_known else request.scheme)) == "https"


def set_cookie(request: web.Request, response: web.Response, name: str, secret: str) -> None:
    """Give the browser the secret of its login; "" takes it away."""
    age_s = limits.LOGIN_AGE_MS // 1000 if secret else 0
    response.set_cookie(
        name, secret, max_age=age_s, path="/", httponly=True, samesite="Lax", secure=is_over_tls(request)
    )
