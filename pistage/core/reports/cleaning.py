"""Makes plain UTF-8 of a report, however its tool wrote it: secrets are found only in that."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress
from typing import Final

from pistage.core.text import NoTextError, encoding_of

_DECLARED: Final = re.compile(rb"""\s*+<\?xml\s[^>]{0,100}?encoding\s*=\s*["']([\w.-]+)""")
_DECLARATION: Final = re.compile(r"\s*+<\?xml\s[^>]*+>")
#: Colours and other control characters, which tools copy from what tests print, and XML does not allow.
_CONTROL: Final = re.compile(r"\x1b\[[0-9;]*+m|[\x00-\x08\x0b\x0c\x0e-\x1f]")


class ReportCleaner:
    """Cleans one report in pieces, of which the first has its whole declaration. Lines keep their numbers."""

    def __init__(self) -> None:
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, data: bytes) -> bytes:
        """The next piece, without a mark, a declaration of XML or control characters."""
        if self._decoder is not None:
            text = self._decoder.decode(data)
        else:
            self._decoder = codecs.getincrementaldecoder(_encoding(data))("replace")
            text = self._decoder.decode(data).removeprefix("\ufeff")
            if declaration := _DECLARATION.match(text):
                text = "\n" * declaration[0].count("\n") + text[declaration.end() :]
        return _CONTROL.sub("", text).encode("utf-8", "replace")


def _encoding(start: bytes) -> str:
    """The declared one, if the declaration is written in it: .NET declares UTF-16 in files that are UTF-8."""
    with suppress(LookupError, UnicodeError):
        if (declared := _DECLARED.match(start)) and b"<?xml".decode(name := declared[1].decode(), "replace") == "<?xml":
            return name
    try:
        return encoding_of(start)[1]
    except NoTextError:
        return "utf-32"
