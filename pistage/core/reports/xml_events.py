"""A streaming XML parser for untrusted reports, built on expat and safe against XXE and entity expansion.

Memory use does not grow with the file, and declarations cannot increase the parsing time. Declarations of entities and
attributes are rejected, and nothing is ever fetched. The rest of a DOCTYPE, which coverage tools write, is ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final
from xml.parsers import expat

_DEPTH_MAX: Final = 100  # expat tracks every open element; real reports nest about five deep
_TOKEN_BYTES_MAX: Final = 1 << 20  # one start tag with its attributes, which expat buffers completely
_PIECE_BYTES: Final = 1 << 16


class ReportError(ValueError):
    """Raised if a test or coverage report cannot be parsed completely.

    The message is shown after the file's name, as in "FILE covers too many blocks".
    """


class XmlEvents:
    """An incremental XML parser that calls `begin` and `end` for each element, and `text` for chunks of text."""

    def __init__(
        self,
        begin: Callable[[str, Mapping[str, str]], None],
        end: Callable[[str], None],
        text: Callable[[str], None] | None = None,
    ) -> None:
        self._depth = 0
        self._fed = 0
        self._begin = begin
        self._end = end
        self._parser = expat.ParserCreate()
        self._parser.StartElementHandler = self._open
        self._parser.EndElementHandler = self._close
        self._parser.AttlistDeclHandler = _refuse_attribute
        # Otherwise Expat waits for twice the data after an incomplete token, which `feed` would count as one token.
        self._parser.SetReparseDeferralEnabled(False)
        self._parser.EntityDeclHandler = _refuse_entity
        if text is not None:
            self._parser.CharacterDataHandler = text
            self._parser.buffer_text = True  # buffers up to 8 KiB; otherwise every line causes a call

    def feed(self, data: bytes) -> None:
        """Parse the next chunk. Raise `ReportError` if it is not valid XML or exceeds the limits for a report."""
        for begin in range(0, len(data), _PIECE_BYTES):
            piece = data[begin : begin + _PIECE_BYTES]
            self._fed += len(piece)
            self._parse(piece, is_last=False)
            buffered_bytes = self._fed - max(0, self._parser.CurrentByteIndex)  # the index is -1 before the first token
            if buffered_bytes > _TOKEN_BYTES_MAX + _PIECE_BYTES:
                raise ReportError(f"has an element of more than {_TOKEN_BYTES_MAX >> 20} MiB")

    def close(self) -> None:
        """Finish parsing. Raise `ReportError` if the document is truncated."""
        self._parse(b"", is_last=True)

    def _parse(self, data: bytes, *, is_last: bool) -> None:
        try:
            self._parser.Parse(data, is_last)
        except expat.ExpatError as error:
            if is_last and self._depth:
                raise ReportError(f"is truncated at line {error.lineno}") from None
            raise ReportError(f"is not valid XML at line {error.lineno}: {expat.ErrorString(error.code)}") from None
        except (LookupError, ValueError) as error:
            if isinstance(error, ReportError):  # raised by a handler; it is a ValueError too
                raise
            raise ReportError("has an unknown encoding") from None

    def _open(self, name: str, attributes: Mapping[str, str]) -> None:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise ReportError(f"is nested more than {_DEPTH_MAX} elements deep")
        self._begin(_local(name), attributes)

    def _close(self, name: str) -> None:
        self._depth -= 1
        self._end(_local(name))


def _local(name: str) -> str:
    """Return an element name without its namespace prefix."""
    return name.rpartition(":")[2]


def _refuse_attribute(*_: Any) -> None:
    # Expat would check every element against its declared attributes, and add their defaults.
    raise ReportError("declares an attribute list, which is not allowed in reports")


def _refuse_entity(*_: Any) -> None:
    raise ReportError("declares an entity, which is not allowed in reports")
