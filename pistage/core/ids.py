"""Generation and validation of IDs, which are lowercase ULIDs that sort by time and never contain user input."""

from __future__ import annotations

import re

from pistage.core import limits

_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"  # Crockford's base 32: each character encodes 5 bits
_PAIRS = [first + second for first in _ALPHABET for second in _ALPHABET]  # the two characters for each 10-bit number
_PATTERN = re.compile(r"[0-7][0-9a-hjkmnp-tv-z]{25}")  # an ID has 128 bits, so its first character encodes only 3


def make_id(at_ms: int, entropy: bytes) -> str:
    """Build a 26-character ULID (https://github.com/ulid/spec) from a time in milliseconds UTC and 10 random bytes."""
    if len(entropy) != 10:
        raise ValueError(f"expected 10 bytes of entropy, got {len(entropy)}")
    number = (at_ms << 80) | int.from_bytes(entropy, "big")  # 48 bits of time, then 80 random bits
    return from_bytes(number.to_bytes(16, "big"))


def next_id(last: str, at_ms: int, entropy: bytes) -> str:
    """Generate an ID that sorts after the previous ID `last`, even if the clock has not advanced.

    `last` is "" if there is no previous ID. If the time `at_ms` does not give a greater ID, a random 72-bit number is
    added to `last`. The ULID specification adds 1, but IDs serve as keys and must not be predictable.

    A `last` that is more than `ID_AHEAD_MAX_MS` in the future came from a wrong clock. Such an ID is ignored, because
    searches by time rely on the timestamps in IDs.
    """
    fresh = make_id(at_ms, entropy)
    if fresh > last or time_of(last) > at_ms + limits.ID_AHEAD_MAX_MS:
        return fresh
    last_number = int.from_bytes(to_bytes(last))
    increment = 1 + int.from_bytes(entropy[1:])
    return from_bytes((last_number + increment).to_bytes(16))


def to_bytes(text: str) -> bytes:
    """Return the 16-byte form of an ID. Raise `ValueError` if `text` is not an ID."""
    if not is_id(text):
        raise ValueError(f"not a ULID in lower case: {text!r}")
    number = 0
    for character in text:
        number = number << 5 | _ALPHABET.index(character)
    return number.to_bytes(16, "big")


def from_bytes(raw: bytes) -> str:
    """Convert the 16-byte form of an ID to its string form."""
    number = int.from_bytes(raw, "big")
    # Encode 13 groups of 10 bits (the mask 1023), the most significant first. Each group gives two characters.
    return "".join([_PAIRS[(number >> shift) & 1023] for shift in range(120, -1, -10)])


def time_of(text: str) -> int:
    """Return the creation time of an ID in milliseconds UTC. Raise `ValueError` if `text` is not an ID."""
    return int.from_bytes(to_bytes(text)[:6], "big")


def is_id(text: str) -> bool:
    """Return whether `text` is a well-formed ID, and therefore safe in file names and container names."""
    return _PATTERN.fullmatch(text) is not None
