"""Computes the state digest, a hash chain over all applied Raft entries and their outcomes.

All masters must compute the same digest at a given log index, so a difference reveals that their states have diverged.

The wording of messages is left out, so that a release can reword them. Masters older than `REASON_CODES_SINCE` hash the
wording too, so every master does that until all are upgraded.
"""

from __future__ import annotations

import json
import sqlite3
from hashlib import blake2b

from pistage import raft
from pistage.core import machine
from pistage.core.commands.versions import REASON_CODES_SINCE
from pistage.core.machine import Outcome

#: The fields of a command's result that contain messages.
_MESSAGE_FIELDS = frozenset({"audited", "change", "refused", "verdicts"})
_CANONICAL_JSON = json.JSONEncoder(sort_keys=True, separators=(",", ":"))


def next_digest(db: sqlite3.Connection, previous: bytes, entry: raft.Entry, outcome: Outcome) -> bytes:
    """Return the digest that follows `previous`, once `entry` has been applied to `db` with this `outcome`."""
    # Most outcomes have no text, and testing that first saves the version query.
    hashes_wording = _has_text(outcome) and machine.command_version(db) < REASON_CODES_SINCE
    hashed_value = {}
    for key, item in outcome.value.items():
        drops_wording = key in _MESSAGE_FIELDS and not hashes_wording
        hashed_value[key] = _without_wording(item) if drops_wording else item
    error = outcome.error
    hashed_error = None if error is None else [error.code, error.message if hashes_wording else ""]
    head = b"%d.%d." % (entry.index, entry.term)
    encoded = _CANONICAL_JSON.encode([hashed_value, hashed_error]).encode()
    return blake2b(b"".join((previous, head, entry.payload, encoded)), digest_size=16).digest()


def _has_text(outcome: Outcome) -> bool:
    """Return whether an outcome has an error, or a string in one of its `_MESSAGE_FIELDS`."""
    message_fields = (item for key, item in outcome.value.items() if key in _MESSAGE_FIELDS)
    return outcome.error is not None or any(_without_wording(item) != item for item in message_fields)


def _without_wording(value: object) -> object:
    """Replace each string in a JSON value, except the keys, with whether it has any text."""
    if isinstance(value, dict):
        return {key: _without_wording(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_wording(item) for item in value]
    return bool(value) if isinstance(value, str) else value
