"""Compression of step logs, on the wire and on disk."""

from __future__ import annotations

import threading
import zlib
from enum import IntEnum
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, assert_never

from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    import zstandard

# Measured with program output in blocks of 256 KiB, per core. deflate: 145 MB/s at level 1; 119 MB/s at level 3, which
# saves 3 %. zstd: 470 MB/s at level 1; 350 MB/s at level 3, which saves nothing.
_ZLIB_LEVEL = 1
_ZSTD_LEVEL = 1
_INSTALL_HINT = "pip install 'pistage[zstd]'"


class Codec(IntEnum):
    """A compression format. Its number is stored with the data, on the wire and on disk."""

    RAW = 0
    ZLIB = 1
    ZSTD = 2


def available() -> tuple[Codec, ...]:
    """Return the compression formats that this installation supports, with the preferred format last."""
    return (Codec.RAW, Codec.ZLIB) if _module() is None else (Codec.RAW, Codec.ZLIB, Codec.ZSTD)


def named(text: str) -> Codec:
    """Return the codec with this lowercase name. Raise `PistageError` (`usage`) if it is unknown or not installed."""
    codec = next((codec for codec in Codec if codec.name.lower() == text), None)
    if codec is None:
        names = ", ".join(codec.name.lower() for codec in Codec)
        raise PistageError(Code.USAGE, f"unknown codec {text[:20]!r}", hint=f"use one of {names}")
    if codec not in available():
        raise _missing(Code.USAGE)
    return codec


def compress(codec: Codec, data: bytes | memoryview) -> bytes:
    """Compress `data`. This is thread-safe and releases the GIL.

    Raise `PistageError` (`usage`) if zstd is requested but not installed.
    """
    match codec:
        case Codec.RAW:
            return bytes(data)
        case Codec.ZLIB:
            return zlib.compress(data, _ZLIB_LEVEL)
        case Codec.ZSTD:
            return _of_this_thread().compressor.compress(data)
        case _:
            assert_never(codec)


def decompress(codec: int, raw: bytes | memoryview, bytes_max: int) -> bytes:
    """Decompress the bytes `raw` with the algorithm `codec`, producing at most `bytes_max` bytes.

    Raise `PistageError` (`invalid`) if the result would be longer, if the input is corrupt, or if the codec is unknown
    or not installed. `Codec.RAW` means no compression, and cannot detect corrupt input.
    """
    match codec:
        case Codec.RAW:
            if len(raw) > bytes_max:
                raise _too_long(bytes_max)
            return bytes(raw)
        case Codec.ZLIB:
            return _inflate(raw, bytes_max)
        case Codec.ZSTD:
            return _unzstd(raw, bytes_max)
        case _:
            raise PistageError(Code.INVALID, f"unknown codec number {codec}", hint="a newer version may support it")


def _inflate(raw: bytes | memoryview, bytes_max: int) -> bytes:
    stream = zlib.decompressobj()
    try:
        # One extra byte detects longer data, and avoids 0, which means no limit.
        data = stream.decompress(raw, bytes_max + 1)
    except zlib.error as error:
        raise _damaged(str(error)) from None
    if len(data) > bytes_max:
        raise _too_long(bytes_max)
    if not stream.eof or stream.unused_data:
        raise _damaged("it is truncated or has trailing bytes")
    return data


def _unzstd(raw: bytes | memoryview, bytes_max: int) -> bytes:
    zstd = _module()
    if zstd is None:
        raise _missing(Code.INVALID)
    contexts = _of_this_thread()
    try:
        # zstd allocates the size that the frame header declares. Our frames always declare one, and -1 means that it is
        # missing.
        length = zstd.frame_content_size(raw)
        if length > bytes_max:
            raise _too_long(bytes_max)
        if length < 0:
            raise _damaged("it does not declare its length")
        data: bytes = contexts.decompressor.decompress(raw, allow_extra_data=False)
    except zstd.ZstdError as error:
        raise _damaged(str(error)) from None
    if not data and bytes(raw) != contexts.nothing:  # zstandard does not check the rest of an empty frame
        raise _damaged("it is truncated or has trailing bytes")
    return data


class _Contexts(threading.local):
    """Per-thread zstd contexts. Each has a megabyte of tables and cannot be shared between threads."""

    def __init__(self) -> None:
        zstd = _module()
        if zstd is None:
            raise _missing(Code.USAGE)
        self.compressor: zstandard.ZstdCompressor = zstd.ZstdCompressor(level=_ZSTD_LEVEL, write_checksum=True)
        self.decompressor: zstandard.ZstdDecompressor = zstd.ZstdDecompressor()
        self.nothing: bytes = self.compressor.compress(b"")  # the frame for empty data


@cache
def _of_this_thread() -> _Contexts:
    return _Contexts()


@cache
def _module() -> ModuleType | None:
    try:
        import zstandard  # noqa: PLC0415 -- optional, and most CLI commands do not need it
    except ImportError:
        return None
    return zstandard


def _missing(code: Code) -> PistageError:
    return PistageError(code, "zstd is not installed here", hint=_INSTALL_HINT)


def _too_long(bytes_max: int) -> PistageError:
    return PistageError(Code.INVALID, f"the data decompresses to more than {bytes_max:,} bytes")


def _damaged(why: str) -> PistageError:
    return PistageError(Code.INVALID, f"the compressed data is damaged: {why}")
