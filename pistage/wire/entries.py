"""Serializes commands as the payloads of Raft log entries. Only masters import this module."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, get_args

from pistage.core import codec
from pistage.core.commands import (
    AuditEntry,
    BeginHeads,
    Command,
    DeliverWebhook,
    FireAfters,
    FireSchedules,
    MoveHeads,
    SubmitRun,
    SubmitRuns,
)
from pistage.core.sparse import to_sparse
from pistage.errors import Code, PistageError
from pistage.wire.packing import pack_value, unpack_value

#: The class for each command kind. Decoding with the specific class instead of the whole union makes startup faster,
#: because msgspec prepares each class on first use and a master uses only a few.
_COMMANDS: Final[Mapping[str, type[Any]]] = {one.kind: one for one in get_args(Command)}
_AUDITED: Final = "audited"  # no command has a field of this name
#: These commands omit their empty fields, which are most of a plan. Other commands are small, and faster to pack whole.
_WITH_PLANS: Final = (SubmitRun, SubmitRuns, FireSchedules, FireAfters, DeliverWebhook, BeginHeads, MoveHeads)


def pack_command(command: Command, audited: AuditEntry | None = None) -> bytes:
    """Serialize a command, and its audit log entry if any, as the payload of a Raft log entry.

    Raise `PistageError` (`invalid`) for values that msgpack cannot represent.
    """
    try:
        plain = to_sparse(command) if isinstance(command, _WITH_PLANS) else codec.to_plain(Command, command)
        if audited is not None:
            plain[_AUDITED] = codec.to_plain(AuditEntry, audited)
        return pack_value(plain)
    except (OverflowError, ValueError, RecursionError) as error:  # an integer above 64 bits, or excessive nesting
        raise PistageError(Code.INVALID, f"it has a value that cannot be stored: {str(error)[:200]}") from None


def unpack_entry(payload: bytes) -> tuple[Command, AuditEntry | None]:
    """Deserialize the command in a Raft log entry, together with its audit log entry if it has one."""
    plain = unpack_value(payload)
    kind = plain.get("kind") if isinstance(plain, dict) else None
    known = _COMMANDS.get(kind) if isinstance(kind, str) else None
    command: Command = codec.from_plain(known or Command, plain)
    if _AUDITED not in plain:
        return command, None
    return command, codec.from_plain(AuditEntry, plain[_AUDITED])
