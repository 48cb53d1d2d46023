"""Compatibility shim for the former `pistage.client.http1`, implemented with `http.client`."""

from collections.abc import Iterator
from typing import BinaryIO

from pistage.client import responses


class ResponseHead:
    """The status line and headers of an HTTP response."""

    def __init__(self, status: int, reason: str, fields: dict[str, str], *, can_persist: bool) -> None:
        self.status, self.reason, self.fields, self.is_reusable = status, reason, fields, can_persist
        self.is_chunked = fields.get("transfer-encoding", "").lower() == "chunked"
        self.length = int(fields["content-length"]) if "content-length" in fields else None
        self.body: Iterator[bytes] = iter(())


def read_head(stream: BinaryIO) -> ResponseHead:
    """Read the status line and headers of the next HTTP response."""
    response = responses.read_head(stream)
    fields = {name.lower(): response.getheader(name, "").strip() for name in response.headers}
    head = ResponseHead(response.status, response.reason, fields, can_persist=not response.will_close)
    head.body = responses.read_body(response)
    return head


def read_body(stream: BinaryIO, head: ResponseHead) -> Iterator[bytes]:
    """Return an iterator over the body of a response that `read_head` returned."""
    return head.body
