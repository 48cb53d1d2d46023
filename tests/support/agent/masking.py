"""Helpers for secret masking tests: a secret with many special characters, and a reference masker."""

import functools
import itertools
from collections.abc import Sequence

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.encodings import encodings_of
from pistage.agent.logs.masking import Masker, Masks
from pistage.agent.runtimes.process.secret_files import SecretFiles

SECRET = "p'a$s w\"ö/r<d>+1~?"
masks_of = functools.cache(Masks)


def masked(secrets: Sequence[str], pieces: Sequence[bytes]) -> bytes:
    masker = Masker(masks_of(tuple(secrets)))
    return b"".join(masker.feed(piece) for piece in pieces) + masker.finish()


def oracle(secrets: Sequence[str], text: bytes) -> bytes:
    """Mask by the specification: from the left, take the longest encoding that starts here, or else one byte."""
    encodings = sorted({one for secret in secrets for one in encodings_of(secret)}, key=len, reverse=True)
    out, at = b"", 0
    while at < len(text):
        found = next((one for one in encodings if text.startswith(one, at)), None)
        out += b"***" if found else text[at : at + 1]
        at += len(found) if found else 1
    return out


def added_masks(entry: JournalEntry, files: SecretFiles | None = None) -> AddedMasks:
    """Return the values of `::add-mask::` that `entry` has, as an agent loads them."""
    added = AddedMasks(entry, files, AttemptWarnings(entry), on_change=lambda _: None, fail=lambda _: None)
    added.restore()
    return added


def cut(text: bytes, *places: int) -> list[bytes]:
    borders = [0, *sorted(places), len(text)]
    return [text[start:end] for start, end in itertools.pairwise(borders)]
