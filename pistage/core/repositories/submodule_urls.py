"""Addresses of submodules: what `.gitmodules` says as an HTTP(S) URL, and whether two URLs mean the same."""

from __future__ import annotations

import posixpath
import re
from typing import Final
from urllib.parse import quote

_HOST: Final = r"(?P<host>[A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+\])"
_PATH: Final = r"(?P<path>[!\"$->@-\[\]-~]*)"  # printable ASCII without a query, a fragment or a backslash
_HTTP: Final = re.compile(rf"(?P<scheme>https?)://(?:[^/@\s]*@)?{_HOST}(?P<port>:[0-9]{{1,5}})?(?=/|$){_PATH}")
_SSH: Final = re.compile(rf"(?:ssh|git|git\+ssh|ssh\+git)://(?:[^/@\s]*@)?{_HOST}(?::[0-9]{{1,5}})?/{_PATH}")
_SCP: Final = re.compile(rf"(?:[^/@:\s]*@)?{_HOST}:(?!//|:){_PATH}")
_PORTS: Final = {"http": ":80", "https": ":443"}
_CHARS_MAX: Final = 2_000


def submodule_url(written: str, parent: str, forge: str = "") -> str | None:
    """The URL, without a login, of a submodule of the repository at `parent`; None if it has none over HTTP(S).

    What is relative, or is for SSH at the host of `parent`, is found at the server of `parent`. Paths for SSH
    begin at `forge`, if that is the front page of this server.
    """
    if len(written) > _CHARS_MAX or (base := _HTTP.fullmatch(parent)) is None:
        return None
    written = re.sub(r"[^\0-\x7f]+", lambda found: quote(found[0], errors="replace"), written)
    if written.startswith(("./", "../")):
        written = _server(base) + posixpath.normpath(f"/{base['path'].strip('/')}/{written}")
    elif (other := _SSH.fullmatch(written) or _SCP.fullmatch(written)) and other["host"].lower() == base[
        "host"
    ].lower():
        written = f"{forge if is_same_server(forge, parent) else _server(base)}/{other['path'].lstrip('/')}"
    return _without_login(written)


def redirected_url(url: str, location: str) -> str | None:
    """The same for a repository that has moved from `url`; `location` may be a path at its server."""
    if len(location) > _CHARS_MAX or (base := _HTTP.fullmatch(url)) is None:
        return None
    start = f"{base['scheme']}:" if location.startswith("//") else _server(base) if location.startswith("/") else ""
    return _without_login(start + location)


def public_url(written: str) -> str:
    """The address of a remote without its credentials; "" unless it is for HTTP(S), or for SSH without a password."""
    is_ssh = _SSH.fullmatch(written) or _SCP.fullmatch(written)
    has_password = "@" in written and ":" in written.removeprefix("ssh://").rpartition("@")[0]
    return _without_login(written) or (written if is_ssh and not has_password else "")


def is_same_server(one: str, other: str) -> bool:
    """Whether two URLs have the same scheme, host and port."""
    first, second = _HTTP.fullmatch(one), _HTTP.fullmatch(other)
    return first is not None and second is not None and _server(first) == _server(second)


def is_same_repository(one: str, other: str, *, ignores_case: bool = False) -> bool:
    """Whether two URLs differ in no more than `.git` at their ends. Forges ignore the case of paths."""
    if ignores_case:
        one, other = one.lower(), other.lower()
    return is_same_server(one, other) and _name(one) == _name(other)


def _without_login(url: str) -> str | None:
    found = _HTTP.fullmatch(url)
    return None if found is None else _server(found) + found["path"].rstrip("/")


def _server(found: re.Match[str]) -> str:
    port = "" if found["port"] in {None, _PORTS[found["scheme"]]} else found["port"]
    return f"{found['scheme']}://{found['host'].lower()}{port}"


def _name(url: str) -> list[str]:
    return [part for part in url.rstrip("/").removesuffix(".git").split("/")[3:] if part]
