"""Finds the PEM blocks (RFC 7468) in a file, whatever surrounds them and however the file was saved."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.text import NoTextError, encoding_of

#: A block begins a line, or follows the last one. Any other is commented out, and must not be trusted.
_BLOCK: Final = re.compile(
    r"(?:(?<![^\r\n])|(?<=[A-Z]-----))(?:[^\S\r\n]|\ufeff)*"
    r"-----BEGIN ([A-Z0-9 ]{1,40})-----([^-]*(?:-[^-]+)*)-----END \1-----"
)


def pem_in(content: str | bytes, kind: str = "") -> str:
    """The blocks whose label ends with `kind`, in ASCII, without indentation or empty lines; "" if there are none."""
    text = content if isinstance(content, str) else _text_of(content)
    blocks = (
        f"-----BEGIN {label}-----\n{body}\n-----END {label}-----"
        for label, body in _BLOCK.findall(text)
        if label.endswith(kind)
    )
    lines = filter(None, map(str.strip, "\n".join(blocks).splitlines()))
    return "".join(f"{line}\n" for line in lines).encode("ascii", "replace").decode()


def certificates_in(content: str | bytes) -> str:
    """The certificates of a bundle, without its comments and its keys."""
    return pem_in(content, "CERTIFICATE")


def _text_of(content: bytes) -> str:
    """Comments may be in any encoding."""
    try:
        return content.decode(encoding_of(content)[1], "replace")
    except NoTextError:
        return ""
