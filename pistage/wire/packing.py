"""Packs plain values as msgpack, and makes ids."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import msgpack

from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.wire.clock import now_ms


def new_id() -> str:
    """A new id: sortable by time, and unique."""
    return ids.make_id(now_ms(), os.urandom(10))


def pack_value(value: Any) -> bytes:
    """Plain values (no dataclass) as msgpack."""
    packed: bytes = msgpack.packb(value, use_bin_type=True)
    return packed


def pack_with_bytes(values: Sequence[Any], data: bytes) -> bytes:
    """`pack_value([*values, data])` for at most 14 values. Copies `data` once, where msgpack copies it four times."""
    head = pack_value(list(values))
    count = bytes([head[0] + 1])  # an array of up to 15 begins with 0x90 and its length
    return b"".join((count, memoryview(head)[1:], b"\xc6", len(data).to_bytes(4, "big"), data))


def unpack_value(raw: bytes) -> Any:
    """The value in the bytes of `pack_value`. PistageError `invalid` for anything else."""
    try:
        return msgpack.unpackb(raw, raw=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise PistageError(Code.INVALID, f"not msgpack: {error}") from None


def end_of_value(raw: bytes, start: int) -> int:
    """Where the packed value ends that begins at `start`. PistageError `invalid` if none does."""
    reader = msgpack.Unpacker(max_buffer_size=len(raw))
    try:
        reader.feed(raw[start:])
        reader.skip()
    except (ValueError, msgpack.UnpackException) as error:
        raise PistageError(Code.INVALID, f"not msgpack: {error}") from None
    end: int = start + reader.tell()
    return end
