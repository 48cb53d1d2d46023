"""Request bodies for the upload of a working tree."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits


class BlockBody(Body):
    """A block of a working tree: the SHA-256 and the length of its content before compression."""

    digest: Annotated[str, Meta(pattern="^[0-9a-f]{64}$", max_length=64)]
    length: Annotated[int, Meta(ge=1, le=limits.BLOCK_BYTES_MAX)]


class BlocksBody(Body):
    """The blocks that a client is about to upload."""

    blocks: Annotated[list[BlockBody], Meta(max_length=5_000)]
