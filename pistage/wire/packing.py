"""Packs plain values and commands as msgpack, and makes ids."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any, Final, get_args

import msgpack

from pistage.core import codec, ids, limits
from pistage.core.commands import AuditEntry, Command, SubmitRun
from pistage.core.plans.plan import Plan
from pistage.core.recent import Recent
from pistage.errors import Code, PistageError
from pistage.wire.clock import now_ms

#: The class of each kind. Pydantic prepares a class when it is first converted; the whole union would take 0.1 s.
_COMMANDS: Final[Mapping[str, type[Any]]] = {
    str(field.default): one for one in get_args(get_args(Command)[0]) for field in fields(one) if field.name == "kind"
}
_AUDITED: Final = "audited"  # no command has a field of this name
_plans: Recent[Plan] = Recent(limits.RECENT_PLANS_BYTES_MAX)  # by their msgpack


def new_id() -> str:
    """A new id: sortable by time, and unique."""
    return ids.make_id(now_ms(), os.urandom(10))


def pack_command(command: Command, audited: AuditEntry | None = None) -> bytes:
    """A command as the payload of a log entry, with its row of the audit trail if it has one.

    PistageError `invalid` for values that msgpack cannot hold.
    """
    try:
        plain = codec.to_plain(type(command), command)
        if audited is not None:
            plain[_AUDITED] = codec.to_plain(AuditEntry, audited)
        return pack_value(plain)
    except (OverflowError, ValueError) as error:  # a number of more than 64 bits, or too deep nesting
        raise PistageError(Code.INVALID, f"it has a value that cannot be kept: {str(error)[:200]}") from None


def unpack_command(payload: bytes) -> Command:
    """The command in a log entry. PistageError `invalid` for one that this version does not know."""
    return unpack_entry(payload)[0]


def unpack_entry(payload: bytes) -> tuple[Command, AuditEntry | None]:
    """The same, and its row of the audit trail if it has one."""
    plain = unpack_value(payload)
    kind = plain.get("kind") if isinstance(plain, dict) else None
    known = _COMMANDS.get(kind) if isinstance(kind, str) else None
    command: Command = _submission(plain) if known is SubmitRun else codec.from_plain(known or Command, plain)
    return command, codec.from_plain(AuditEntry, plain[_AUDITED]) if _AUDITED in plain else None


def _submission(plain: dict[str, Any]) -> SubmitRun:
    """Submissions of one plan get the same object for it, which is checked once."""
    packed = pack_value(plain.get("plan"))
    plan = _plans.get(packed)
    command: SubmitRun = codec.from_plain(SubmitRun, plain if plan is None else plain | {"plan": plan})
    if plan is None:
        _plans.keep(packed, command.plan, len(packed))
    return command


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
