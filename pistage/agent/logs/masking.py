"""Secret masking: replaces secrets in a byte stream with `***`, even if a secret is split between chunks."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import accumulate
from typing import Any

import re2

from pistage.agent.logs.encodings import encodings_of
from pistage.core import limits
from pistage.core.values.plaintext import to_plain_text

MASK = b"***"
#: The search uses only this many leading bytes of each encoded secret, which for most is the whole of it. A match is
#: then compared with the full encoded secret.
_PREFIX_BYTES_MAX = 64
#: The limit on the total size of the searched prefixes. If they exceed it, they are shortened, so that RE2's automaton
#: stays within its memory limit. The automaton builds its states lazily, and needs only a few hundred for input without
#: secrets.
_PROGRAM_BYTES = 1 * limits.MIB
_AUTOMATON_BYTES_MAX = 256 * limits.MIB
#: Code that truncates a step's string must insert this marker (see `truncate_end` and `end_of`), so that a fragment of
#: a secret next to it can be masked.
_CUT = re.compile(" ?… ?".encode())
_FRAGMENT_BYTES_MIN = 4  # shorter fragments reveal almost nothing and match ordinary text
#: ANSI color sequences. Tools such as grep and diff insert them in the middle of a word, where readers do not see them.
#: The pattern captures a run of one or more sequences, each like `ESC[1;31m`, `ESC[K` or `ESC(B`.
_COLOURS = re.compile(rb"(\x1b(?:\[[0-9;:]{0,40}[mK]|\(B)(?:\x1b(?:\[[0-9;:]{0,40}[mK]|\(B))*)")
_COLOURS_BYTES_MAX = 256  # a longer run of sequences ends a match, which bounds the withheld bytes
#: An incomplete color sequence at the end of a chunk, such as `ESC[1;3`.
_BEGUN_COLOUR = re.compile(rb"\x1b(?:\[[0-9;:]{0,40}|\()?\Z")
#: Line breaks with their indentation, and backslashes. Rendered Markdown shows neither. The lookbehind starts a match
#: only at the first of several blanks, so that a long run of blanks is not rescanned from each position.
_WRAPPING = re.compile(rb"((?:(?<![ \t])[ \t]*[\r\n][ \t\r\n]*|\\)+)")

_Span = tuple[int, int]  # the offsets of a match's first byte and of the byte after its last


class Masks:
    """A set of secrets, compiled for searching. Any number of streams can share one instance.

    `added` are values from `::add-mask::`. They may be shorter than secrets, and may contain surrogate escapes.

    An "encoding" is a byte string that must be masked: a secret or a part of it, as it is or, for example, in base64.
    The search uses two beginnings of each encoding:

    - The "prefix" has up to `_PREFIX_BYTES_MAX` bytes. `_prefix_pattern` finds the prefixes in a text.
    - The "key" is the first `_key_bytes` bytes, so all keys have the same length. Where a prefix was found, `_by_key`
      gives the encodings that may start there. These are compared with the text in full, longest first.

    At the end of a chunk, even a prefix may be cut off. There, `_key_pattern` searches for the keys instead.

    `is_last` means that no more text follows, so nothing needs to be withheld as the possible start of a secret.
    """

    def __init__(self, secrets: Iterable[str], added: Iterable[str] = ()) -> None:
        self._given = tuple(secrets)
        self._added = tuple(added)
        # An added value is masked as the exact bytes that the step printed, however short. Like a secret, it is also
        # masked in its other encodings, which are computed from valid text.
        added_bytes = [value.encode(errors="surrogateescape") for value in self._added]
        added_texts = [raw.decode(errors="replace") for raw in added_bytes]
        values = (*added_texts, *self._given)
        self._secret_by_encoding = dict(zip(added_bytes, self._added, strict=True))
        self._secret_by_encoding |= {encoding: secret for secret in values for encoding in encodings_of(secret)}
        encodings = set(self._secret_by_encoding)
        self._key_bytes = min([limits.MASK_CHARS_MIN, *map(len, added_bytes)])  # no encoding is shorter
        self._longest_bytes = max(map(len, encodings), default=0)
        by_key: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for encoding in sorted(encodings, key=lambda one: (-len(one), one)):
            by_key[encoding[: self._key_bytes]].append(encoding)
        self._by_key = {key: tuple(longest_first) for key, longest_first in by_key.items()}
        #: `_beginnings[n]` holds the first n bytes of every encoding, for each n that is less than the length of a key.
        self._beginnings = tuple(frozenset(key[:length] for key in by_key) for length in range(self._key_bytes))
        if encodings:  # otherwise this object is falsy, has no patterns, and must not be asked to scan
            self._prefix_pattern = _any_of(_prefixes_of(encodings, self._key_bytes))
            self._key_pattern = _any_of(set(by_key))

    def __bool__(self) -> bool:
        """Return whether there is anything to mask."""
        return bool(self._longest_bytes)

    def plus(self, secrets: Iterable[str], added: Iterable[str] = ()) -> Masks:
        """Return masks for these secrets, and for `secrets` and `added`."""
        return Masks((*self._given, *secrets), (*self._added, *added))

    def in_text(self, text: str, *, is_cut: bool = False) -> str:
        """Mask all secrets in a complete string, such as an error message, and return the result.

        This also masks a secret that is interrupted by terminal control sequences, and part of a secret at a point of
        truncation. Such a point is normally marked by `…`. Set `is_cut` if the string was truncated without that
        marker.
        """
        if not self:
            return text
        masked = self._mask_with_fragments(text, is_cut=is_cut)
        plain = to_plain_text(masked)
        if plain != masked and self.secret_in(plain):  # control sequences have hidden a secret
            return self._mask_with_fragments(plain, is_cut=False)
        return masked

    def across_lines(self, text: str) -> str:
        """Mask the secrets in `text` that are interrupted by line breaks or backslashes."""
        if not self:
            return text
        data = text.encode(errors="replace")
        pieces = _WRAPPING.split(data)
        spans, _ = self._find_across(pieces, is_last=True)
        return _replaced(data, spans).decode(errors="replace")

    def secret_in(self, text: str) -> str | None:
        """Return a secret that appears in `text`, in any encoding or in part, or None.

        The string is checked both with and without its control sequences.
        """
        if not self:
            return None
        for shown in (text, to_plain_text(text)):
            data = shown.encode(errors="replace")
            spans, _ = self._find(data, is_last=True)
            if spans:
                start, stop = spans[0]
                return self._secret_by_encoding[data[start:stop]]
        return None

    def scan(self, text: bytes, *, is_last: bool) -> tuple[bytes, bytes]:
        """Mask `text`, and return the masked part and an unmasked remainder that may be the start of a secret.

        If secrets overlap, the leftmost match is replaced, and among those the longest.
        """
        spans, end = self._find(text, is_last=is_last)
        return _replaced(text[:end], spans), text[end:]

    def scan_coloured(self, text: bytes, *, is_last: bool) -> tuple[bytes, bytes]:
        """Mask secrets in `text`, even if terminal color codes appear in the middle of a secret.

        Such codes are moved to after the mask.

        Like `scan`, return the masked text and an unmasked remainder that may be the start of a secret.
        """
        # An incomplete color sequence at the end is not searched, so it becomes part of the remainder.
        last_escape = max(0, text.rfind(b"\x1b"))
        begun = None if is_last else _BEGUN_COLOUR.search(text, last_escape)
        whole = text[: begun.start()] if begun else text
        pieces = _COLOURS.split(whole)  # alternating text and color sequences
        colour_runs = pieces[1::2]
        if max(map(len, colour_runs), default=0) > _COLOURS_BYTES_MAX:
            pieces = _with_long_colour_runs_as_text(pieces)
        spans, end = self._find_across(pieces, is_last=is_last)
        return _replaced(text[:end], spans, keeps_colours=True), text[end:]

    def _find_across(self, pieces: list[bytes], *, is_last: bool) -> tuple[list[_Span], int]:
        """Like `_find` for the joined `pieces`, but ignore every second piece when matching.

        The pieces `[b"sec", colour, b"ret"]` are searched as the plain text `b"secret"`. The returned offsets refer to
        all pieces joined, so the span of that match includes the color sequence.
        """
        plain_pieces = pieces[::2]
        ignored_pieces = pieces[1::2]
        plain_ends = list(accumulate(map(len, plain_pieces)))  # where each plain piece ends in the plain text
        ignored_bytes = [0, *accumulate(map(len, ignored_pieces))]  # item n is the size of the first n ignored pieces

        def full_offset(plain_offset: int) -> int:
            # An ignored piece follows each plain piece except the last.
            plain_pieces_before = bisect_right(plain_ends, plain_offset)
            ignored_pieces_before = min(plain_pieces_before, len(ignored_pieces))
            return plain_offset + ignored_bytes[ignored_pieces_before]

        spans, end = self._find(b"".join(plain_pieces), is_last=is_last)
        # `stop - 1` is the last byte of a match, and the span ends right after that byte. Converting `stop` itself
        # would extend the span over an ignored piece that follows the match.
        return [(full_offset(start), full_offset(stop - 1) + 1) for start, stop in spans], full_offset(end)

    def _find(self, text: bytes, *, is_last: bool) -> tuple[list[_Span], int]:
        """Find the secrets in a chunk of output.

        Return their (start, end) offsets, and the length of the prefix that is safe to emit once they are masked.

        The bytes after that prefix may be the start of a secret that continues in the next chunk.
        """
        spans: list[_Span] = []
        at = 0
        safe_end = len(text) if is_last else self._unfinished_start(text, 0)
        while (found := self._prefix_pattern.search(text, at)) is not None:
            start = found.start()
            if start >= safe_end:
                break
            known = self._by_key[text[start : start + self._key_bytes]]
            encoding = next((one for one in known if text.startswith(one, start)), None)
            if encoding is None:  # only the prefix matches
                at = start + 1
                continue
            at = start + len(encoding)
            spans.append((start, at))
            if safe_end < at:  # the match extends into the bytes that were to be withheld
                safe_end = self._unfinished_start(text, at)
        return spans, safe_end

    def _mask_with_fragments(self, text: str, *, is_cut: bool) -> str:
        """Mask whole secrets and the fragments next to a `…`. With `is_cut`, drop a secret's start at the very end."""
        data = text.encode(errors="replace")
        spans, end = self._find(data, is_last=not is_cut)
        kept = data[:end]
        fragments = self._beside_cuts(kept)
        return _replaced(kept, sorted([*spans, *fragments])).decode(errors="replace")

    def _beside_cuts(self, text: bytes) -> Iterator[_Span]:
        """Yield the (start, end) offsets of partial secrets next to a `…` that marks a truncation in `text`.

        A partial secret is the start of a secret just before the `…`, or the end of a secret just after the `…`. The
        caller masks these ranges.
        """
        for start, stop in _spans_between_cuts(text):
            piece = text[start:stop]
            if stop < len(text):  # a marker follows, so the piece may end with the start of a secret
                at = self._unfinished_start(piece, 0)
                if len(piece) - at >= _FRAGMENT_BYTES_MIN:
                    yield start + at, stop
            if start > 0:  # a marker precedes the piece, so it may start with the end of a secret
                length = self._leading_fragment_bytes(piece)
                if length:
                    yield start, start + length

    def _leading_fragment_bytes(self, piece: bytes) -> int:
        """Return the length of the longest start of `piece` that is the end of a secret, or 0 if there is none."""
        for length in range(min(len(piece), self._longest_bytes), _FRAGMENT_BYTES_MIN - 1, -1):
            last_bytes = piece[length - _FRAGMENT_BYTES_MIN : length]  # of the candidate, `piece[:length]`
            known = self._by_end.get(last_bytes, ())
            if any(one.endswith(piece[:length]) for one in known):
                return length
        return 0

    @cached_property
    def _by_end(self) -> dict[bytes, list[bytes]]:
        """Return the encodings, grouped by their last `_FRAGMENT_BYTES_MIN` bytes."""
        by_end: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for encoding in self._secret_by_encoding:
            by_end[encoding[-_FRAGMENT_BYTES_MIN:]].append(encoding)
        return by_end

    def _unfinished_start(self, text: bytes, start: int) -> int:
        """Find a suffix of `text` that may be the start of a secret that continues in the next log chunk.

        Return the offset of the longest such suffix at or after `start`, or `len(text)` if there is none. All encodings
        of the secrets are considered.
        """
        unfinished_bytes_max = self._longest_bytes - 1  # an unfinished encoding lacks at least one byte
        at = max(start, len(text) - unfinished_bytes_max)
        while (found := self._key_pattern.search(text, at)) is not None:
            at = found.start()
            rest = text[at:]
            if any(len(one) > len(rest) and one.startswith(rest) for one in self._by_key[rest[: self._key_bytes]]):
                return int(at)
            at += 1
        # The search above cannot find a suffix that is shorter than a key. Try those suffixes, longest first.
        for length in range(min(self._key_bytes - 1, len(text) - start), 0, -1):
            if text[-length:] in self._beginnings[length]:
                return len(text) - length
        return len(text)


class Masker:
    """Masks secrets in one stream. The result does not depend on how the stream is split into chunks."""

    def __init__(self, masks: Masks) -> None:
        self.masks = masks  # may be replaced; the withheld bytes are then searched for the new secrets too
        # The stream passes through two scans, and each withholds its own remainder.
        self._held = b""  # by `scan`
        self._held_coloured = b""  # by `scan_coloured`, which searches the output of `scan`

    def feed(self, data: bytes) -> bytes:
        """Return the masked output that is safe to emit. Bytes that may be the start of a secret are withheld."""
        return self._masked(data, is_last=False)

    def finish(self) -> bytes:
        """Return the last bytes of the stream with secrets masked.

        They were withheld until now because they might have been the start of a secret.

        Afterwards, this object can mask another stream.
        """
        return self._masked(b"", is_last=True)

    def _masked(self, data: bytes, *, is_last: bool) -> bytes:
        text = (self._held + data) if self._held else data
        masked, self._held = self.masks.scan(text, is_last=is_last)
        # Output without an escape byte can skip the second scan. That is safe even if a chunk ends with the start of a
        # secret and the next begins with a color sequence: `scan` withholds the start, and releases it together with
        # the escape byte.
        if self._held_coloured or b"\x1b" in masked:
            masked, self._held_coloured = self.masks.scan_coloured(self._held_coloured + masked, is_last=is_last)
        return masked


def _replaced(text: bytes, spans: list[_Span], *, keeps_colours: bool = False) -> bytes:
    """Replace each of the sorted `spans` with a mask. Overlapping spans share one mask."""
    pieces: list[bytes] = []
    done = 0
    for start, stop in spans:
        if start >= done:
            pieces += (text[done:start], MASK)
            if keeps_colours:  # the color sequences within the secret follow its mask
                pieces += _COLOURS.findall(text, start, stop)
        done = max(done, stop)
    return b"".join([*pieces, text[done:]]) if pieces else text


def _spans_between_cuts(text: bytes) -> Iterator[_Span]:
    """Yield the span of each piece of `text` before, between and after the `…` markers."""
    start = 0
    for cut in _CUT.finditer(text):
        yield start, cut.start()
        start = cut.end()
    yield start, len(text)


def _with_long_colour_runs_as_text(pieces: list[bytes]) -> list[bytes]:
    """Return alternating text and color `pieces`, with each overlong run of colors moved into the text after it."""
    joined = pieces[:1]
    for colours, text in zip(pieces[1::2], pieces[2::2], strict=True):
        if len(colours) > _COLOURS_BYTES_MAX:
            joined += (b"", colours + text)  # an empty run of colors keeps the pieces alternating
        else:
            joined += (colours, text)
    return joined


def _prefixes_of(encodings: set[bytes], length_min: int) -> set[bytes]:
    """Return prefixes of the encoded secrets (`encodings`), to build the pattern that finds them in logs.

    The pattern has a size limit, so the prefixes are shortened as needed to stay within that limit. Shortening also
    merges encodings that start with the same bytes.
    """
    length = _PREFIX_BYTES_MAX
    while True:
        prefixes = {encoding[:length] for encoding in encodings}
        if length == length_min or sum(map(len, prefixes)) <= _PROGRAM_BYTES:
            return prefixes
        length = max(length_min, length // 2)


def _any_of(literals: set[bytes]) -> Any:
    """Compile an RE2 expression that matches any of the `literals`, byte for byte."""
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.never_capture = True
    options.log_errors = False
    options.max_mem = _AUTOMATON_BYTES_MAX
    expression = re2.compile(b"|".join(map(re2.escape, sorted(literals))), options=options)
    re2.purge()  # otherwise re2 caches the last 128 expressions, with their memory and the secrets in them
    return expression
