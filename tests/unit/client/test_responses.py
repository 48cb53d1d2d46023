"""Tests of the client's HTTP/1.1 parser with complete, unusual and malformed responses."""

import io
from typing import Any

import pytest

from pistage.client.network import BrokenError
from pistage.client.responses import PIECE_BYTES_MAX, read_body, read_head


@pytest.mark.parametrize(
    ("answer", "body", "is_reusable"),
    [
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", "hello", True),
        ("HTTP/1.1 200\r\ncontent-length:5\r\nConnection: close\r\n\r\nhello", "hello", False),
        ("HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nhello", "hello", False),
        ("HTTP/1.1 200 OK\r\n\r\nup to the end", "up to the end", False),
        (
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nhe\r\n3\r\nllo\r\n0\r\nA: b\r\n\r\n",
            "hello",
            True,
        ),
        ("HTTP/1.1 204 No Content\r\nContent-Length: 5\r\n\r\n", "", True),
        ("HTTP/1.1 304 Not Modified\r\nTransfer-Encoding: chunked\r\n\r\n", "", True),
        ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\nx", "x", False),
        ("HTTP/1.1 200 OK\nContent-Length: 1\n\nx", "x", True),
    ],
)
def test_body_length_follows_the_status_and_headers(answer: str, body: str, is_reusable: bool) -> None:
    stream = io.BytesIO(answer.encode())
    head = read_head(stream)
    assert b"".join(read_body(head)).decode() == body
    assert head.will_close is not is_reusable
    assert stream.read() == b""


def test_headers_are_case_insensitive_and_repeats_are_joined() -> None:
    head = read_head(io.BytesIO(b"HTTP/1.1 503 Not  now\r\nRETRY-After:  7\r\nVia: a\r\nvia: b\r\n\r\n"))
    assert (head.status, head.reason, head.getheader("retry-after"), head.getheader("Via")) == (
        503,
        "Not  now",
        "7",
        "a, b",
    )


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        ("", "cut off"),
        ("SSH-2.0-OpenSSH_9.2\r\n", "does not speak HTTP"),
        ("HTTP/1.1 2OO OK\r\n\r\n", "does not speak HTTP"),
        ("HTTP/1.1 200 OK\r\nContent-Le", "cut off"),
        (f"HTTP/1.1 200 OK\r\nX: {'x' * 70_000}\r\n\r\n", "malformed"),
        ("HTTP/1.1 200 OK\r\n" + "X: x\r\n" * 300, "malformed"),
        ("HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n", "its Content-Length"),
        ("HTTP/1.1 200 OK\r\nContent-Length:\r\n\r\nhel", "its Content-Length"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 5\r\n\r\nhello", "its Content-Length"),
        ("HTTP/1.1 200 OK\r\nBad name: x\r\nContent-Length: 9\r\n\r\nhello", "a header line is invalid"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n5\r\nhel", "its Transfer-Encoding"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nn=100\r\n0\r\n\r\n", "declared length"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhello", "cut off"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhel", "cut off"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello", "cut off"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhello\r\n", "declared length"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhello\r\n", "cut off"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-5\r\nhello\r\n", "cut off"),
    ],
)
def test_malformed_or_truncated_response_raises(answer: str, reason: str) -> None:
    stream = io.BytesIO(answer.encode())
    with pytest.raises(BrokenError, match=reason):
        b"".join(read_body(read_head(stream)))


def test_large_chunk_is_yielded_in_parts() -> None:
    data = b"x" * (2 * PIECE_BYTES_MAX + 1)
    stream = io.BytesIO(
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(data), data)
    )
    pieces = list(read_body(read_head(stream)))
    assert [len(piece) for piece in pieces] == [PIECE_BYTES_MAX, PIECE_BYTES_MAX, 1]


class Records(io.RawIOBase):
    """A fake connection that returns at most 16 KiB per read, like TLS."""

    def __init__(self, data: bytes) -> None:
        self._data = io.BytesIO(data)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._data.readinto(memoryview(buffer)[: 16 * 1024])


def test_tls_records_of_a_chunk_are_joined_even_if_truncated() -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunk, rest = b"%x\r\n%s\r\n" % (PIECE_BYTES_MAX, b"x" * PIECE_BYTES_MAX), b"%x\r\n%s" % (99_999, b"y" * 88_888)
    stream = io.BufferedReader(Records(head + chunk + rest))
    body = read_body(read_head(stream))
    assert next(body) == b"x" * PIECE_BYTES_MAX
    assert next(body) == b"y" * 88_888
    with pytest.raises(BrokenError, match="cut off"):
        next(body)
