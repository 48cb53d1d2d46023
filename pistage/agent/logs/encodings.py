"""Generates the encoded, quoted and line-wrapped forms in which a secret may appear in a log, so that they are masked
too.
"""

from __future__ import annotations

import base64
import html
import json
import re
from collections.abc import Iterator
from itertools import product
from urllib.parse import quote, quote_plus

from pistage.agent.logs.secret_parts import parts_of
from pistage.core import limits

#: One entry for each common URL encoder: the characters that it leaves unchanged, besides letters, digits and `_.-~`.
_URL_SAFE = ("", "/", "!'()*", ";,/?:@&=+$!'()*#")
_HEX_ESCAPE = re.compile(r"%[0-9A-F]{2}")
_SHELL_SPECIAL = re.compile(r"""([ \t'"\\|&;()<>!{}*\[\]?^$`])""")
_DOUBLE_QUOTED_SPECIAL = re.compile(r'([\\"$`])')
_HTML_IN_JSON = str.maketrans({"<": "\\u003c", ">": "\\u003e", "&": "\\u0026"})
_TO_URL_SAFE = str.maketrans("+/", "-_")
#: The number of leading base64 characters to skip if 0, 1 or 2 bytes precede the secret in a 3-byte group. These
#: characters also depend on those preceding bytes.
_SKIPPED_CHARS = (0, 2, 3)
_BASE64_WIDTHS = (64, 76)  # line lengths: PEM (RFC 7468) and openssl, MIME (RFC 2045) and coreutils


def encodings_of(secret: str) -> frozenset[bytes]:
    """Return the byte strings to mask in logs for `secret`, including its encoded forms.

    These cover the whole secret and its sensitive parts, such as the password in a URL. Strings that are too short to
    mask are omitted.
    """
    encodings = (encoding for part in parts_of(secret) for encoding in _encodings(part))
    return frozenset(encoding.encode() for encoding in encodings if len(encoding) >= limits.MASK_CHARS_MIN)


def _encodings(value: str) -> Iterator[str]:
    raw = value.encode()
    yield value
    yield raw.hex()
    yield raw.hex().upper()
    yield from _in_base64(raw)
    yield from _in_urls(value)
    yield from _in_json(value)
    yield from _in_shells(value)
    yield from _in_markup(value)
    yield from _in_workflow_commands(value)
    yield repr(value)[1:-1]  # as Python prints it, without the quotes
    yield repr(raw)[2:-1]  # as Python prints bytes, without the b'' around them
    yield " ".join(value.split())  # as in a one-line message or an XML attribute


def _in_base64(raw: bytes) -> Iterator[str]:
    """Yield the strings that can represent the secret `raw` inside base64 data, for masking in logs.

    Base64 encodes three bytes at a time, so the encoded secret differs depending on whether 0, 1 or 2 other bytes
    precede it in its first group. Each of these alignments has three forms, shown here for "test" at the start:

    - `padded` ("dGVzdA==") appears if the data ends with the secret.
    - `unpadded` ("dGVzdA") appears in the same case, if the encoder omits the padding.
    - `inner` ("dGVzd") appears whatever follows the secret.
    """
    for preceding_bytes, skipped_chars in enumerate(_SKIPPED_CHARS):
        filler = bytes(preceding_bytes)
        padded = base64.b64encode(filler + raw).decode()[skipped_chars:]
        unpadded = padded.rstrip("=")
        # Padding means that the last group is incomplete, so its last character would depend on a following byte.
        inner = unpadded[:-1] if padded != unpadded else unpadded
        for text in {inner, unpadded, padded}:
            yield text
            yield text.translate(_TO_URL_SAFE)
        for text in {inner, padded}:
            yield from _in_lines(text, skipped_chars)


def _in_lines(text: str, skipped_chars: int) -> Iterator[str]:
    """Yield the ways in which a base64-encoded secret can be split across lines when it is part of longer, wrapped
    base64 data.

    Every usual line width and every possible starting column is covered, so that the secret is masked in all of them.
    Base64 comes in groups of 4 characters, and `text` starts `skipped_chars` characters into a group. If that is 2, for
    example, `text` can start in the columns 2, 6, 10 and so on.
    """
    for width in _BASE64_WIDTHS:
        for column in range(skipped_chars, width, 4):
            first = text[: width - column]
            rest = text[width - column :]
            if rest:
                lines = [first, *(rest[at : at + width] for at in range(0, len(rest), width))]
                yield "\n".join(lines)
                yield "\r\n".join(lines)


def _in_urls(value: str) -> Iterator[str]:
    for encoded in (quote_plus(value), *(quote(value, safe=safe) for safe in _URL_SAFE)):
        yield encoded
        yield _HEX_ESCAPE.sub(lambda escape: escape[0].lower(), encoded)


def _in_json(value: str) -> Iterator[str]:
    for is_ascii in (False, True):
        text = json.dumps(value, ensure_ascii=is_ascii)[1:-1]  # without the quotes
        yield text
        yield text.replace("/", "\\/")  # as PHP writes it
        yield text.translate(_HTML_IN_JSON)  # as Go writes it


def _in_markup(value: str) -> Iterator[str]:
    """Yield the ways in which a secret `value` can appear when escaped for XML or HTML, for log masking.

    There is one variant for each common way of escaping quotes.
    """
    text = html.escape(value, quote=False)
    for double, single in product(('"', "&quot;", "&#34;"), ("'", "&apos;", "&#39;", "&#039;", "&#x27;")):
        yield text.replace('"', double).replace("'", single)


def _in_workflow_commands(value: str) -> Iterator[str]:
    """Yield the secret `value` as it is escaped in the message and in a property of a line such as `::error::`."""
    message = value.replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A")
    yield message
    yield message.replace(":", "%3A").replace(",", "%2C")


def _in_shells(value: str) -> Iterator[str]:
    """Yield the ways in which a shell may quote the secret `value`, for masking in logs.

    Such forms appear in the output of `set -x` or `printf %q`, for example.
    """
    # In single quotes, where it's is written as it'\''s or as it'"'"'s.
    yield value.replace("'", "'\\''")
    yield value.replace("'", "'\"'\"'")
    # In double quotes, where a$b is written as a\$b.
    yield _DOUBLE_QUOTED_SPECIAL.sub(r"\\\1", value)
    # Without quotes, where a&b is written as a\&b. Some shells escape commas too.
    backslashed = _SHELL_SPECIAL.sub(r"\\\1", value)
    yield backslashed
    yield backslashed.replace(",", "\\,")
    # In $'...', where a line break is written as \n.
    yield value.replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n")
