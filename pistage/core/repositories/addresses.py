"""Validation of the URLs, paths and names that users give for Git providers and repositories."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from ipaddress import IPv6Address
from typing import Final

from pistage.core import limits
from pistage.core.repositories.settings import ForgeKind
from pistage.core.values.stable_unicode import stable_lower
from pistage.errors import Code, PistageError

# The scheme, a host name or a bracketed IPv6 address, an optional port and an optional path.
_URL: Final = re.compile(
    r"https?://(?:\w[\w.-]*|\[(?P<ip>[0-9A-Fa-f:.]+)\])(?::(?P<port>[0-9]{1,5}))?(?:/[\w.~%+@:=,/-]*)?", re.ASCII
)
_PART: Final = re.compile(r"(?!\.\.?$)[\w.][\w.+-]*", re.ASCII)  # one segment of a path, but not "." or ".."
_PARTS: Final = "letters, digits and . _ + -"
_PORT_MAX: Final = 65_535


def checked_url(text: str) -> str:
    """Validate an HTTP(S) URL and return it without trailing slashes.

    The `invalid` error does not quote the URL, because it may contain a password.
    """
    if not _is_url(text):
        raise PistageError(
            Code.INVALID,
            "the address must be https://HOST/PATH or http://HOST/PATH, without a login and without a query",
            hint="SSH is not supported; pass a token or password in a file",
        )
    return text.rstrip("/")


def checked_path(text: str, kind: ForgeKind) -> str:
    """Validate the path of a repository at a Git provider, and return it without `.git`.

    Only GitLab allows nested groups.
    """
    path = text.removesuffix("/").removesuffix(".git")
    parts = path.split("/")
    has_valid_depth = len(parts) >= 2 if kind is ForgeKind.GITLAB else len(parts) == 2
    if not has_valid_depth or not all(map(_PART.fullmatch, parts)):
        message = f"expected OWNER/REPOSITORY as the path at the Git provider, got {text[:100]!r}"
        raise PistageError(Code.INVALID, message, hint="for example: pistage repo add git/shop/prices")
    return path


def check_pattern(pattern: str) -> None:
    """Raise an `invalid` error unless a pattern of repositories has `*` only in its last part, as in `shop/api-*`.

    The owner must be spelled out. With `*/api`, anybody could create a repository that matches.
    """
    *owner, name = pattern.split("/")
    example_name = name.replace("*", "x")
    has_valid_parts = all(map(_PART.fullmatch, (*owner, example_name)))
    if not owner or not has_valid_parts or "**" in name:
        message = f"expected a pattern with * only in the repository's name, got {pattern[:100]!r}"
        raise PistageError(
            Code.INVALID, message, hint="use one for each owner or subgroup, such as shop/* or shop/api-*"
        )


def matches_pattern(path: str, pattern: str) -> bool:
    """Return whether a path matches a pattern that `check_pattern` accepts. Git providers ignore case."""
    return has_same_owner(path, pattern) and fnmatchcase(path.lower(), pattern.lower())


def has_same_owner(path: str, other: str) -> bool:
    """Return whether two paths at a Git provider are in the same account, or on GitLab in the same subgroup."""
    return stable_lower(path.rpartition("/")[0]) == stable_lower(other.rpartition("/")[0])


def check_name(name: str, what: str, *, has_slashes: bool = False) -> None:
    """Raise an `invalid` error unless `name` is valid for a Git provider or repository.

    The characters are restricted because the name is used in paths and patterns.
    """
    parts = name.split("/") if has_slashes else [name]
    if len(name) > limits.NAME_CHARS_MAX or not all(map(_PART.fullmatch, parts)):
        hint = f"use up to {limits.NAME_CHARS_MAX} {_PARTS}" + (", with / between words" if has_slashes else "")
        raise PistageError(Code.INVALID, f"{name[:100]!r} is not a valid name for {what}", hint=hint)


def _is_url(text: str) -> bool:
    found = _URL.fullmatch(text)
    if found is None:
        return False
    if found["port"] and not 0 < int(found["port"]) <= _PORT_MAX:
        return False
    return not found["ip"] or _is_ipv6(found["ip"])


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True
