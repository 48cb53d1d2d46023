"""Extracts PEM blocks (RFC 7468) from a file, regardless of surrounding text, encoding and line endings."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.text import NoTextError, encoding_of

#: Matches one block, and captures its label and its body. A block with other text before it on the same line, such as
#: `# -----BEGIN`, is commented out and must not be trusted.
_BLOCK: Final = re.compile(
    r"(?:(?<![^\r\n])"  # at the start of a line,
    r"|(?<=[A-Z]-----))"  # or directly after the end of the previous block
    r"(?:[^\S\r\n]|\ufeff)*"  # indentation and byte-order marks
    r"-----BEGIN ([A-Z0-9 ]{1,40})-----"  # the label, such as CERTIFICATE
    r"([^-]*(?:-[^-]+)*)"  # the body, which may contain single hyphens, as in `Proc-Type: 4,ENCRYPTED`
    r"-----END \1-----"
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
    lines = (line.strip() for line in "\n".join(blocks).splitlines())
    pem = "".join(f"{line}\n" for line in lines if line)
    return pem.encode("ascii", "replace").decode()


def certificates_in(content: str | bytes) -> str:
    """Return the certificates in a PEM bundle, without its comments and private keys."""
    return pem_in(content, "CERTIFICATE")


def _text_of(content: bytes) -> str:
    """Decode a PEM file leniently, since its comments may be in any encoding."""
    try:
        _byte_order_mark, encoding = encoding_of(content)
        return content.decode(encoding, "replace")
    except NoTextError:
        return ""
