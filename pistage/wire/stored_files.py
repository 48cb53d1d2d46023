"""Requests of agents about stored files, besides the blocks themselves."""

from __future__ import annotations

from typing import Annotated, Any, TypeVar

from msgspec import Meta

from pistage.core import codec, limits
from pistage.core.model import Count
from pistage.value import Frozen
from pistage.wire.packing import pack_value, unpack_value

Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]  # SHA-256
T = TypeVar("T")


class UploadRequest(Frozen):
    """An attempt is about to store files: an `artifact`, or a cache if that is ""."""

    attempt_id: str
    fence: int
    size: Count  # bytes
    files: Count
    artifact: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""


class CacheRequest(Frozen):
    """An attempt looks for a cache with `key`, best with the same hash of the files that it names."""

    attempt_id: str
    fence: int
    key: str
    files_hash: str


class FoundCache(Frozen):
    """The best cache that there is. Unless `is_exact`, its files had another hash."""

    bundle: str  # the digest of its root, in hex
    is_exact: bool


def pack_fields(value: Any) -> bytes:
    """One of the classes above as msgpack."""
    return pack_value(codec.to_plain(type(value), value))


def unpack_fields(kind: type[T], raw: bytes) -> T:
    """An instance of `kind`, one of the classes above. PistageError `invalid` for anything else."""
    value: T = codec.from_plain(kind, unpack_value(raw))
    return value


def unpack_digests(raw: bytes) -> list[bytes]:
    """A list of digests. PistageError `invalid` for anything else."""
    digests: list[bytes] = codec.from_plain(list[Digest], unpack_value(raw))
    return digests
