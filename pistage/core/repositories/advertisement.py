"""Parser for the ref advertisement of a Git server at `info/refs` (gitprotocol-http(5), "Smart Clients").

It lists the branches and tags. Running `git ls-remote` instead would cost two processes per poll of each repository.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core import limits
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.errors import Code, PistageError
from pistage.value import Frozen

_LENGTH: Final = re.compile(rb"[0-9a-f]{4}")  # starts each packet; the length includes these four hex digits
_LENGTH_BYTES: Final = 4
_FLUSH_LENGTH: Final = 0  # marks a flush packet, which has no data
#: A line `COMMIT refs/heads/NAME` or `COMMIT refs/tags/NAME`, where `^{}` may follow. Captures the commit and the ref.
#: Does not match names that are not UTF-8 or contain characters that git-check-ref-format(1) forbids.
_HEAD: Final = re.compile(rf"([0-9a-f]{{40}}) ((?:{BRANCHES}|{TAGS})[^\x00-\x20\x7f~^:?*\[\\\ufffd]+)(?:\^\{{\}})?")
_DEFAULT: Final = f"symref=HEAD:{BRANCHES}"


class Advertisement(Frozen):
    """The branches and tags that a Git server advertises, as a mapping from ref to commit.

    `default_branch` is "" for an empty repository.
    """

    commits: Mapping[str, str]
    default_branch: str


def read_advertisement(answer: bytes) -> Advertisement:
    """Parse a Git server's `info/refs` response.

    Raise an `invalid` error if it is malformed or truncated, and a `too_large` error if it has too many refs.
    """
    commits = {}
    default_branch = ""
    for packet in _packets(answer):
        line, _, capabilities = packet.decode(errors="replace").removesuffix("\n").partition("\0")
        if head := _HEAD.fullmatch(line):
            # An annotated tag has two lines. The second, with `^{}`, replaces the tag object's ID with the commit.
            commit, ref = head.groups()
            commits[ref] = commit
        for capability in capabilities.split(" "):
            if capability.startswith(_DEFAULT):
                default_branch = capability.removeprefix(_DEFAULT)
            elif capability == "object-format=sha256":
                raise PistageError(Code.INVALID, "it uses SHA-256 commit ids", hint="only SHA-1 is supported")
    if len(commits) > limits.HEADS_MAX:
        message = f"it has {len(commits):,} branches and tags; at most {limits.HEADS_MAX:,} are supported"
        raise PistageError(Code.TOO_LARGE, message, hint="delete old ones")
    return Advertisement(commits=commits, default_branch=default_branch if BRANCHES + default_branch in commits else "")


def _packets(answer: bytes) -> Iterator[bytes]:
    """Split a Git server's ref listing into its length-prefixed packets (pkt-lines), and yield their data.

    Reading stops at the second flush packet (`0000`). The first flush packet ends the service name, and the second ends
    the list of refs.
    """
    at = 0
    flushes = 0
    while flushes < 2:
        length = _packet_length(answer, at)
        if length == _FLUSH_LENGTH:
            at += _LENGTH_BYTES
            flushes += 1
        elif length is not None and length >= _LENGTH_BYTES and at + length <= len(answer):
            yield answer[at + _LENGTH_BYTES : at + length]
            at += length
        else:
            hint = "give the address that `git clone` takes, of a server that speaks Git's smart HTTP"
            raise PistageError(Code.INVALID, "its response is not a complete list of branches", hint=hint)


def _packet_length(answer: bytes, at: int) -> int | None:
    """Return the length that the packet at the offset `at` declares, or None if no valid length stands there."""
    found = _LENGTH.match(answer, at)
    return int(found[0], 16) if found else None
