"""Reads only the command of a Raft log entry. Current code uses `unpack_entry`."""

from __future__ import annotations

from pistage.core.commands import Command
from pistage.wire.entries import unpack_entry


def unpack_command(payload: bytes) -> Command:
    """Deserialize the command in a log entry. Raise `PistageError` (`invalid`) if this version cannot read it."""
    return unpack_entry(payload)[0]
