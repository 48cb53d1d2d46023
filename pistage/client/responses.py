"""Parses HTTP responses from a reused connection with `http.client`, and always detects a truncated response."""

from __future__ import annotations

from collections.abc import Iterator
from email.errors import MissingHeaderBodySeparatorDefect
from http import client
from typing import Any, BinaryIO, Final, Self

from pistage.client.network import BrokenError

#: Maximum size of a chunk yielded by `read_body`. Larger HTTP chunks are split.
PIECE_BYTES_MAX: Final = 256 * 1024
_CUT_OFF: Final = "the connection was cut off"


def read_head(stream: BinaryIO) -> client.HTTPResponse:
    """Read the next response's status and headers, skipping 1xx responses. Raise BrokenError on EOF or bad HTTP."""
    while True:
        # `HTTPResponse` expects a socket, but calls only its `makefile` method.
        response = client.HTTPResponse(_BorrowedStream(stream))  # type: ignore[arg-type]
        try:
            response.begin()
        except client.BadStatusLine, client.UnknownProtocol:
            raise BrokenError("the server there does not speak HTTP") from None
        except client.HTTPException as error:
            raise BrokenError(f"the response is malformed: {error}") from None
        if flaw := _flaw_of(response):
            raise BrokenError(f"the response is malformed: {flaw}")
        if response.status >= 200:
            return response


def read_body(response: client.HTTPResponse) -> Iterator[bytes]:
    """Yield the body, passing on each HTTP chunk as soon as it is complete. Raise BrokenError if it is truncated."""
    # TLS delivers 16 KiB at a time, and yielding parts that small doubles the CPU time. So join the parts as long as
    # more of the same HTTP chunk is expected.
    parts: list[bytes] = []
    room = PIECE_BYTES_MAX
    try:
        # `length` is the number of unread bytes, or None if it is unknown. It is 0 for 204 and 304, even if chunked.
        while response.length != 0:
            part = response.read1(room)
            if not part:
                break
            parts.append(part)
            room -= len(part)
            expected_bytes = response.chunk_left if response.chunked else response.length
            if not room or not expected_bytes:
                yield b"".join(parts)
                parts = []
                room = PIECE_BYTES_MAX
        is_whole = response.length in {0, None}  # no announced bytes are missing
    except client.HTTPException:
        is_whole = False
    if parts:
        yield b"".join(parts)
    if not is_whole:
        raise BrokenError(_CUT_OFF)


def _flaw_of(response: client.HTTPResponse) -> str:
    """Return the reason why a response's headers do not determine the length of its body, or "" if they do.

    Without this check, `http.client` would guess the length, and could mistake part of a body for all of it.
    """
    if any(isinstance(one, MissingHeaderBodySeparatorDefect) for one in response.headers.defects):
        return "a header line is invalid"  # the headers after that line are lost
    if response.chunked:
        return ""
    encoding = response.getheader("Transfer-Encoding", "")
    if "chunked" in encoding.lower():  # such as "gzip, chunked", which `http.client` does not treat as chunked
        return f"its Transfer-Encoding is {encoding[:20]!r}"
    length = response.getheader("Content-Length")
    if length is not None and (response.length is None or "," in length):
        return f"its Content-Length is {length[:20]!r}"
    return ""


class _BorrowedStream:
    """A fake socket through which `http.client` reads one response from a reusable connection.

    `http.client` closes its stream after each response. This wrapper ignores that call, so that the connection stays
    open.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def makefile(self, mode: str) -> Self:
        return self

    def readline(self, limit: int) -> bytes:
        line = self._stream.readline(limit)
        # `http.client` would mistake this EOF for the end of the headers.
        if len(line) < limit and not line.endswith(b"\n"):
            raise BrokenError(_CUT_OFF)
        return line

    def read(self, count: int) -> bytes:
        """Read and verify the CRLF that must follow each chunk of a chunked HTTP response.

        Raise BrokenError if the bytes are not CRLF. Without this check, `http.client` would silently discard them.

        `http.client` calls this method for no other purpose, because it reads response bodies with `read1`.
        """
        end = self._stream.read(count)
        if not b"\r\n".startswith(end):
            raise BrokenError("the response is malformed: a chunk does not have its declared length")
        return end

    def close(self) -> None:
        """Ignore the attempt of `http.client` to close the stream, so that the connection can be reused.

        The connection owns the stream and closes the stream itself.
        """

    flush = close
