"""Makes and checks ids: ULIDs in lower case, ordered by time. They never contain text of users."""

from __future__ import annotations

import re

from pistage.core import limits

_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"
_PAIRS = [first + second for first in _ALPHABET for second in _ALPHABET]
_PATTERN = re.compile(r"[0-7][0-9a-hjkmnp-tv-z]{25}")


def make_id(at_ms: int, entropy: bytes) -> str:
    """A ULID (https://github.com/ulid/spec) of 26 characters from milliseconds UTC and 10 random bytes."""
    if len(entropy) != 10:
        raise ValueError(f"expected 10 bytes of entropy, got {len(entropy)}")
    return from_bytes(((at_ms << 80) | int.from_bytes(entropy, "big")).to_bytes(16, "big"))


def next_id(last: str, at_ms: int, entropy: bytes) -> str:
    """Like `make_id`, but greater than `last` (if that is not ""), even within a millisecond or after a clock step.

    Ids serve as keys, so it follows `last` by a random 72-bit step, not by 1 as in the ULID specification. A `last`
    more than ID_AHEAD_MAX_MS ahead came from a wrong clock and is ignored: searches by time rely on the time in ids.
    """
    fresh = make_id(at_ms, entropy)
    if fresh > last or time_of(last) > at_ms + limits.ID_AHEAD_MAX_MS:
        return fresh
    return from_bytes((int.from_bytes(to_bytes(last)) + 1 + int.from_bytes(entropy[1:])).to_bytes(16))


def to_bytes(text: str) -> bytes:
    """The 16 bytes of an id; ValueError if `text` is none."""
    if not is_id(text):
        raise ValueError(f"not a ULID in lower case: {text!r}")
    number = 0
    for character in text:
        number = number << 5 | _ALPHABET.index(character)
    return number.to_bytes(16, "big")


def from_bytes(raw: bytes) -> str:
    """The id with these 16 bytes."""
    number = int.from_bytes(raw, "big")
    return "".join([_PAIRS[(number >> shift) & 1023] for shift in range(120, -1, -10)])


def time_of(text: str) -> int:
    """When the id was made, in milliseconds UTC; ValueError if `text` is none."""
    return int.from_bytes(to_bytes(text)[:6], "big")


def is_id(text: str) -> bool:
    """Whether `text` has the form of an id, which is safe in the names of files and of containers."""
    return _PATTERN.fullmatch(text) is not None
