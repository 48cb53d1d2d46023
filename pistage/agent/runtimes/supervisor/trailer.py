"""Trailers: mark the end of a command's output in a shared container, and hold its exit code."""

from __future__ import annotations


class TrailerScanner:
    """Passes a stream on up to its trailer, `\\x01<nonce>:<code>\\n`; the possible beginning of one is held back.

    The code may be followed by `:oom`: the kernel killed a process for memory while the command ran.
    """

    def __init__(self, nonce: str) -> None:
        self._mark = b"\x01" + nonce.encode() + b":"
        self._held = b""
        self.code: int | None = None
        self.is_oom = False

    def feed(self, chunk: bytes) -> bytes:
        """The bytes that are certainly output; b"" once the trailer has arrived."""
        if self.code is not None:
            return b""
        text = self._held + chunk
        at = text.find(self._mark)
        if at < 0:
            keep = self._may_begin(text)
            self._held = text[keep:]
            return text[:keep]
        line, newline, _ = text[at + len(self._mark) :].partition(b"\n")
        if newline:
            code, _, note = line.partition(b":")
            self.code, self.is_oom = int(code), note == b"oom"
            self._held = b""
        else:
            self._held = text[at:]
        return text[:at]

    def _may_begin(self, text: bytes) -> int:
        """The position where a trailer may begin that extends beyond the end of `text`."""
        at = text.find(self._mark[:1], max(0, len(text) - len(self._mark) + 1))
        while at >= 0:
            if self._mark.startswith(text[at:]):
                return at
            at = text.find(self._mark[:1], at + 1)
        return len(text)
