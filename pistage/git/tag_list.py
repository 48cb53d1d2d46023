"""Lists a Git server's tags in one round trip, whereas `git ls-remote` needs a new connection and two requests."""

from __future__ import annotations

import asyncio
import re
from typing import Final

import aiohttp

from pistage.core import limits
from pistage.core.plans.git import TAGS
from pistage.errors import PistageError
from pistage.git.smart_http import RESULT_TYPE, command_request, sending
from pistage.wire.git import GitRemote

_BYTES_MAX: Final = 32 * limits.MIB
_FLUSH: Final = b"0000"  # the packet that ends a complete answer
#: One packet of the answer to `ls-refs`: its length in four hex digits, an object id, and a ref's name. A symbolic ref
#: adds its target, and an annotated tag adds the "peeled" id of the object that it points to. For example:
#: `0050<id> HEAD symref-target:refs/heads/main`. `[^\0- ]` is any byte above the space character.
_REF: Final = re.compile(
    rb"(?P<length>[0-9a-f]{4})(?P<object>[0-9a-f]{40}|[0-9a-f]{64}) (?P<name>[^\0- ]+)"
    rb"(?: symref-target:(?P<target>[^\0- ]+))?(?: peeled:(?P<peeled>[0-9a-f]{40}|[0-9a-f]{64}))?\n"
)


async def fetch_tag_list(
    remote: GitRemote, commit: str, *, with_default_branch: bool, pool: aiohttp.BaseConnector | None = None
) -> bytes | None:
    """Return a repository's tags, and its HEAD if `with_default_branch`, as `git ls-remote --symref` prints them.

    `commit` is any commit of the repository. Return None for anything but a complete list, such as an error or the
    answer of a server with an older protocol. The caller must then run `git ls-remote`, which reports any error.
    """
    head = ("symrefs", "ref-prefix HEAD") if with_default_branch else ()
    request = command_request(remote, "ls-refs", commit, ("peel", *head, f"ref-prefix {TAGS}"))
    answer = bytearray()
    try:
        async with sending(remote, request, pool) as response:
            if response.status != 200 or response.content_type != RESULT_TYPE:
                return None
            async for piece in response.content.iter_any():
                answer += piece
                if len(answer) > _BYTES_MAX:
                    return None
    except aiohttp.ClientError, OSError, ValueError, PistageError:
        return None
    return await asyncio.to_thread(_as_lines, bytes(answer))


def _as_lines(answer: bytes) -> bytes | None:
    """Convert an answer to `ls-refs` to the lines of `git ls-remote`. Return None if it is malformed or incomplete.

    Each ref gives a line such as `<id> refs/tags/v1`, with a tab as the separator. A symbolic ref has the line
    `ref: refs/heads/main HEAD` before it. An annotated tag has the line `<peeled id> refs/tags/v1^{}` after it.
    """
    lines = []
    at = 0
    while ref := _REF.match(answer, at):
        if int(ref["length"], 16) != len(ref[0]):
            return None
        if ref["target"]:
            lines.append(b"ref: %b\t%b\n" % (ref["target"], ref["name"]))
        lines.append(b"%b\t%b\n" % (ref["object"], ref["name"]))
        if ref["peeled"]:
            lines.append(b"%b\t%b^{}\n" % (ref["peeled"], ref["name"]))
        at = ref.end()
    return b"".join(lines) if answer[at:] == _FLUSH else None
