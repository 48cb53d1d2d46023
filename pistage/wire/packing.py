"""Serializes plain values as msgpack, and generates ids."""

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
    """Return a unique, unguessable id that sorts after all ids that this process has generated so far.

    Runs are started and listed in the order of their ids, so generate the ids of several runs in the intended order.
    See `ids.next_id` for the format.
    """
    global _last_id  # noqa: PLW0603 - all code in a process shares one sequence
    with _id_lock:
        _last_id = ids.next_id(_last_id, now_ms(), os.urandom(10))
        return _last_id


def continue_ids_after(last: str) -> None:
    """Make all ids that this process generates from now on sort after `last`.

    Ids are ordered by time, and `last` comes from another process, whose clock may be ahead.
    """
    global _last_id  # noqa: PLW0603
    with _id_lock:
        _last_id = max(_last_id, last)


def pack_value(value: Any) -> bytes:
    """Serialize plain values (see `codec.to_plain`) as msgpack."""
    packed: bytes = msgpack.packb(value, use_bin_type=True)
    return packed


def pack_with_bytes(values: Sequence[Any], data: bytes) -> bytes:
    """Serialize `values` and the large byte string `data` as one msgpack list, without needless copying.

    The result is equivalent to `pack_value([*values, data])`, but `data` is copied once instead of four times. `values`
    may have at most 14 items.
    """
    packed = pack_value(list(values))
    # An array of up to 15 items is one header byte, 0x90 plus its length, followed by the items.
    packed_items = memoryview(packed)[1:]
    array_header = bytes([packed[0] + 1])  # the length grows by one, for `data`
    data_header = b"\xc6" + len(data).to_bytes(4, "big")  # msgpack's "bin 32": a marker and the length
    return b"".join((array_header, packed_items, data_header, data))


def unpack_value(raw: bytes) -> Any:
    """Deserialize a msgpack value. Raise `PistageError` (`invalid`) if it is malformed."""
    try:
        return msgpack.unpackb(raw, raw=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise PistageError(Code.INVALID, f"not msgpack: {error}") from None
