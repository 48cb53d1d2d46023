"""Extracts PEM blocks (RFC 7468) from a file, regardless of surrounding text, encoding and line endings."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.text import NoTextError, encoding_of

#: A block must start a line or directly follow the previous block. Any other block is commented out and must not be
#: trusted. The pattern's first line checks that, and skips indentation and byte-order marks. The second captures the
#: label and the body, which may contain single hyphens, as in the header `Proc-Type: 4,ENCRYPTED`.
_BLOCK: Final = re.compile(
    r"(?:(?<![^\r\n])|(?<=[A-Z]-----))(?:[^\S\r\n]|\ufeff)*"
    r"-----BEGIN ([A-Z0-9 ]{1,40})-----([^-]*(?:-[^-]+)*)-----END \1-----"
)


def pem_in(content: str | bytes, kind: str = "") -> str:
    """Return the PEM blocks whose label ends with `kind`, or "" if there are none.

    The result is ASCII, without indentation or empty lines.
    """
    text = content if isinstance(content, str) else _text_of(content)
    blocks = (
        f"-----BEGIN {label}-----\n{body}\n-----END {label}-----"
        for label, body in _BLOCK.findall(text)
        if label.endswith(kind)
    )
    lines = filter(None, map(str.strip, "\n".join(blocks).splitlines()))
    return "".join(f"{line}\n" for line in lines).encode("ascii", "replace").decode()


def certificates_in(content: str | bytes) -> str:
    """Return the certificates in a PEM bundle, without its comments and private keys."""
    return pem_in(content, "CERTIFICATE")


def _text_of(content: bytes) -> str:
    """Decode a PEM file leniently, since its comments may be in any encoding."""
    try:
        return content.decode(encoding_of(content)[1], "replace")
    except NoTextError:
        return ""
