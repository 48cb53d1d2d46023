"""Submodule URLs: resolves the entries of `.gitmodules` to HTTP(S) URLs, and compares repository URLs."""

from __future__ import annotations

import posixpath
import re
from typing import Final
from urllib.parse import quote

# A host name, an IPv4 address, or an IPv6 address in brackets.
_HOST: Final = r"(?P<host>[A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+\])"
# The ranges cover all printable ASCII characters except the space, "#" (a fragment), "?" (a query) and the backslash.
_PATH: Final = r"(?P<path>[!\"$->@-\[\]-~]*)"
# The three forms of a Git URL. Each accepts a login such as `git@` before the host, and does not capture it.
#   _HTTP: https://example.org:8443/shop/prices. Only a slash or the end of the URL may follow the host and port.
#   _SSH:  ssh://git@example.org:22/shop/prices
#   _SCP:  git@example.org:shop/prices. `(?!//|:)` rules out the other forms, and Git's `transport::address`.
_HTTP: Final = re.compile(rf"(?P<scheme>https?)://(?:[^/@\s]*@)?{_HOST}(?P<port>:[0-9]{{1,5}})?(?=/|$){_PATH}")
_SSH: Final = re.compile(rf"(?:ssh|git|git\+ssh|ssh\+git)://(?:[^/@\s]*@)?{_HOST}(?::[0-9]{{1,5}})?/{_PATH}")
_SCP: Final = re.compile(rf"(?:[^/@:\s]*@)?{_HOST}:(?!//|:){_PATH}")
_PORTS: Final = {"http": ":80", "https": ":443"}
_CHARS_MAX: Final = 2_000


def submodule_url(written: str, parent: str, forge: str = "") -> str | None:
    """Convert a submodule URL from `.gitmodules` to an HTTP(S) URL without credentials, or return None.

    `parent` is the URL of the repository that contains the submodule. Relative URLs, and SSH URLs with the host of
    `parent`, are converted to URLs on the server of `parent`.

    `forge` is the Git provider's home page, such as https://example.org/git. If `forge` is on that same server, an SSH
    URL is converted by appending its path to `forge`.
    """
    base = _HTTP.fullmatch(parent)
    if len(written) > _CHARS_MAX or base is None:
        return None
    written = re.sub(r"[^\0-\x7f]+", lambda found: quote(found[0], errors="replace"), written)  # escape all but ASCII
    if written.startswith(("./", "../")):
        path = posixpath.normpath(f"/{base['path'].strip('/')}/{written}")
        return _without_login(_server(base) + path)
    ssh = _SSH.fullmatch(written) or _SCP.fullmatch(written)
    if ssh and ssh["host"].lower() == base["host"].lower():
        root = forge if is_same_server(forge, parent) else _server(base)
        return _without_login(f"{root}/{ssh['path'].lstrip('/')}")
    return _without_login(written)


def redirected_url(url: str, location: str) -> str | None:
    """Return the URL to which an HTTP redirect from `url` leads, without credentials.

    `location` is the redirect's target, either a full URL or a path. Return None if the result would not be an HTTP(S)
    URL.
    """
    if len(location) > _CHARS_MAX:
        return None
    base = _HTTP.fullmatch(url)
    if base is None:
        return None
    if location.startswith("//"):
        return _without_login(f"{base['scheme']}:{location}")
    if location.startswith("/"):
        return _without_login(_server(base) + location)
    return _without_login(location)


def public_url(written: str) -> str:
    """Return a Git remote's URL without credentials. Return "" unless it is HTTP(S), or SSH without a password."""
    if http_url := _without_login(written):
        return http_url
    is_ssh = _SSH.fullmatch(written) or _SCP.fullmatch(written)
    login, _, _ = written.removeprefix("ssh://").rpartition("@")
    has_password = ":" in login
    return written if is_ssh and not has_password else ""


def is_same_server(one: str, other: str) -> bool:
    """Return whether two URLs have the same scheme, host and port."""
    first = _HTTP.fullmatch(one)
    second = _HTTP.fullmatch(other)
    return first is not None and second is not None and _server(first) == _server(second)


def is_same_repository(one: str, other: str, *, ignores_case: bool = False) -> bool:
    """Return whether two URLs name the same repository, ignoring a trailing `.git`.

    Set `ignores_case` for Git providers, which ignore the case of paths.
    """
    if ignores_case:
        one = one.lower()
        other = other.lower()
    return is_same_server(one, other) and _name(one) == _name(other)


def _without_login(url: str) -> str | None:
    """Normalize an HTTP(S) URL and remove its credentials. Return None for any other URL."""
    found = _HTTP.fullmatch(url)
    return None if found is None else _server(found) + found["path"].rstrip("/")


def _server(found: re.Match[str]) -> str:
    """Return the scheme, lowercase host and port of a match of `_HTTP`. A default port is left out."""
    default_port = _PORTS[found["scheme"]]
    port = "" if found["port"] in {None, default_port} else found["port"]
    return f"{found['scheme']}://{found['host'].lower()}{port}"


def _name(url: str) -> list[str]:
    """Return the segments of a repository's path: ["shop", "prices"] for https://example.org/shop/prices.git."""
    parts = url.rstrip("/").removesuffix(".git").split("/")
    path_parts = parts[3:]  # skips "https:", the "" between the two slashes, and the host
    return [part for part in path_parts if part]
