"""Packs commands as the payloads of entries of the Raft log. Only masters import this module."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, get_args

from pistage.core import codec
from pistage.core.commands import AuditEntry, Command
from pistage.errors import Code, PistageError
from pistage.wire.packing import pack_value, unpack_value

#: The class of each kind. msgspec prepares a class when it is first read, and a master meets few of them.
_COMMANDS: Final[Mapping[str, type[Any]]] = {one.kind: one for one in get_args(Command)}
_AUDITED: Final = "audited"  # no command has a field of this name


def pack_command(command: Command, audited: AuditEntry | None = None) -> bytes:
    """A command as the payload of a log entry, with its row of the audit trail if it has one.

    PistageError `invalid` for values that msgpack cannot hold.
    """
    try:
        plain = codec.to_plain(Command, command)
        if audited is not None:
            plain[_AUDITED] = codec.to_plain(AuditEntry, audited)
        return pack_value(plain)
    except (OverflowError, ValueError, RecursionError) as error:  # a number of more than 64 bits, or too deep nesting
        raise PistageError(Code.INVALID, f"it has a value that cannot be stored: {str(error)[:200]}") from None


def unpack_command(payload: bytes) -> Command:
    """The command in a log entry. PistageError `invalid` for one that this version does not know."""
    return unpack_entry(payload)[0]


def unpack_entry(payload: bytes) -> tuple[Command, AuditEntry | None]:
    """The same, and its row of the audit trail if it has one."""
    plain = unpack_value(payload)
    kind = plain.get("kind") if isinstance(plain, dict) else None
    known = _COMMANDS.get(kind) if isinstance(kind, str) else None
    command: Command = codec.from_plain(known or Command, plain)
    return command, codec.from_plain(AuditEntry, plain[_AUDITED]) if _AUDITED in plain else None
