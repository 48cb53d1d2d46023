"""Block placement: which masters store a block. It depends only on the digest and the members, so needs no index."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import Final

#: Number of masters that store each block. In a smaller cluster, all of them do.
COPIES: Final = 2


def placement_of(digest: bytes, members: Iterable[str]) -> list[str]:
    """Return all members in order of preference for storing the block. The first `COPIES` members store it.

    This is rendezvous hashing (Thaler and Ravishankar, 1998): when a member joins or leaves, only its own share of the
    blocks moves.
    """
    return sorted(members, key=lambda node_id: sha256(digest + node_id.encode()).digest())


def belongs_to(node_id: str, digest: bytes, members: Iterable[str]) -> bool:
    """Return whether the master `node_id` is one of those responsible for storing the block of file data with this
    digest.
    """
    return node_id in placement_of(digest, members)[:COPIES]
