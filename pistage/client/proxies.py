"""Selects the HTTP proxy for a request from HTTP_PROXY, HTTPS_PROXY and NO_PROXY, in upper or lower case."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import unquote, urlsplit
lazy import urllib.request

from pistage.errors import Code, PistageError

#: Never proxied: a proxy would take these hosts to mean itself, and `pistage dev` should work without NO_PROXY.
_THIS_MACHINE: Final = frozenset({"localhost", "127.0.0.1", "::1", "0.0.0.0", "::"})
_DIRECTLY: Final = "list the host in NO_PROXY to connect directly"


@dataclass(frozen=True)
class Proxy:
    """A proxy that is reached over plain HTTP.

    `url` has no password and is safe to display. `headers` must be sent only to the proxy.
    """

    url: str
    headers: Mapping[str, str]

    @property
    def hint(self) -> str:
        """Return the hint to add to the error when a request through this proxy fails."""
        return f"the request went through the proxy {self.url}; {_DIRECTLY}"


def proxy_for(url: str) -> Proxy | None:
    """Return the proxy for a URL, or None to connect directly. Raise PistageError `usage` for an unsupported proxy."""
    target = urlsplit(url)
    variable = f"{target.scheme}_proxy"
    host = target.hostname or ""
    if host in _THIS_MACHINE or not any(name.lower() == variable for name in os.environ):
        return None
    proxies = urllib.request.getproxies()  # by scheme; the key "no" has the value of NO_PROXY
    _, _, host_and_port = target.netloc.rpartition("@")
    if target.scheme not in proxies or urllib.request.proxy_bypass(host_and_port):
        return None
    if _is_in_groups(host, proxies.get("no", "")):
        return None
    return _parsed(proxies[target.scheme], variable.upper())


def _is_in_groups(host: str, listed: str) -> bool:
    """Return whether a host matches a NO_PROXY entry such as 10.0.0.0/8 or *.example.org.

    Go accepts these forms, but urllib does not.
    """
    for entry in map(str.strip, listed.lower().split(",")):
        if entry.startswith("*.") and host.endswith(entry.removeprefix("*")):
            return True
        with suppress(ValueError):
            if ip_address(host) in ip_network(entry, strict=False):
                return True
    return False


def _parsed(text: str, variable: str) -> Proxy:
    with suppress(ValueError):
        parts = urlsplit(text if "://" in text else f"http://{text}")
        if parts.scheme == "http" and parts.hostname and parts.port != 0:
            login, _, address = parts.netloc.rpartition("@")
            user_and_password = unquote(login if ":" in login else f"{login}:")
            basic = b64encode(user_and_password.encode()).decode()
            return Proxy(url=f"http://{address}", headers={"Proxy-Authorization": f"Basic {basic}"} if login else {})
    raise PistageError(
        Code.USAGE, f"{variable}: expected http://[USER:PASSWORD@]HOST:PORT", hint=f"use that form, or {_DIRECTLY}"
    )
