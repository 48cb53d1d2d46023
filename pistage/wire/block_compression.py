"""The compressed form of a block of an artifact or a cache, on the wire and on the masters' disks.

A block is either plain or compressed, but it is always named by the digest of its plain content. A reader finds out
which form it has by checking that digest, so neither form needs a marker. A master can therefore still send plain
blocks to an agent that does not support compression.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import Final

from pistage.core import limits
from pistage.errors import PistageError
from pistage.wire import codecs

#: The query parameter with which an agent accepts a block in either form.
ACCEPTS_COMPRESSED: Final = "compressed"
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_RATIO_MAX: Final = 0.95  # a smaller gain is not worth decompressing on every read


def compress_block(plain: bytes) -> bytes:
    """Return the compressed form of a block, or `plain` itself if that is about as short."""
    compressed = codecs.compress(codecs.Codec.ZSTD, plain)
    return compressed if len(compressed) < _RATIO_MAX * len(plain) else plain


def plain_block(digest: bytes, either: bytes) -> bytes | None:
    """Return the plain content of a block in either form, or None if it does not match `digest`."""
    if either.startswith(_ZSTD_MAGIC):
        with suppress(PistageError):  # a plain block may start with a user's own zstd file
            plain = codecs.decompress(codecs.Codec.ZSTD, either, limits.BLOCK_BYTES_MAX)
            if sha256(plain).digest() == digest:
                return plain
    return either if sha256(either).digest() == digest else None
