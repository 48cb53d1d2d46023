"""Packs plain values as msgpack, and makes ids."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from typing import Any

import msgpack

from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.wire.clock import now_ms

_id_lock = threading.Lock()
_last_id = ""


def new_id() -> str:
    """A new id: unique, unguessable, and greater than the previous one of this process; see `ids.next_id`.

    Runs start and are listed in the order of their ids, so draw those in the order that the runs should have.
    """
    global _last_id  # noqa: PLW0603 - all code in a process shares one sequence
    with _id_lock:
        _last_id = ids.next_id(_last_id, now_ms(), os.urandom(10))
        return _last_id


def continue_ids_after(last: str) -> None:
    """Make new ids greater than `last`, which another process made by its own clock."""
    global _last_id  # noqa: PLW0603
    with _id_lock:
        _last_id = max(_last_id, last)


def pack_value(value: Any) -> bytes:
    """Plain values (see `codec.to_plain`) as msgpack."""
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
