"""Streams stored files as HTTP responses: one file, a byte range, or a tar archive of all files."""

from __future__ import annotations

import asyncio
import logging
import tarfile
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Final

from aiohttp import web

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.web import http
from pistage.wire.bundles import BundleEntry, BundleRoot, FileKind

log = logging.getLogger(__name__)

#: How long a client may take to receive one block.
_BLOCK_S: Final = limits.REQUEST_HEADER_TIMEOUT_S + limits.BLOCK_BYTES_MAX / limits.BLOCK_RATE_MIN_BYTES_S
_COLLECTED_BYTES: Final = 256 * limits.KIB  # small files of an archive are buffered up to this size
_TYPES: Final = {FileKind.FILE: tarfile.REGTYPE, FileKind.DIRECTORY: tarfile.DIRTYPE, FileKind.LINK: tarfile.SYMTYPE}

Headers = Mapping[str, str]


async def send_part(
    request: web.Request, reader: BundleReader, root: BundleRoot, place: tuple[int, int], headers: Headers
) -> web.StreamResponse:
    """Stream one byte range of an artifact's stored content, such as one file, as the HTTP response.

    `root` identifies the stored content, and `place` is the (offset, size) of the range. The request's Range header can
    select a smaller part of that range.
    """
    offset, size = place
    etag = headers.get("ETag", "")
    if request.headers.get("If-Match", etag) != etag:
        raise PistageError(Code.CONFLICT, "the artifact has been replaced", hint="read its list again")
    part = _range_in(request, size, etag)
    start, end = part or (0, size)
    await reader.refuse_if_lost(root, offset + start, offset + end)
    response = web.StreamResponse(status=200 if part is None else 206, headers=headers)
    response.headers["Accept-Ranges"] = "bytes"
    response.content_length = end - start
    if part is not None:
        response.headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
    await http.begin(request, response)
    await _write_all(request, response, reader.contents(root, offset + start, offset + end))
    return response


def _range_in(request: web.Request, size: int, etag: str) -> tuple[int, int] | None:
    """Parse the Range header into (start, exclusive end), or return None to send the whole file.

    The header is ignored if it has multiple ranges, or if If-Range names a version of the file other than `etag` (RFC
    9110, sections 13.1.5 and 14.2).
    """
    text = request.headers.get("Range", "")
    if not text or "," in text or request.headers.get("If-Range", etag) != etag:
        return None
    try:
        start, end, _step = request.http_range.indices(size)  # `http_range` is a `slice`
    except ValueError:
        return None
    if start >= end:
        raise web.HTTPRequestRangeNotSatisfiable(
            reason=f"it has {size} bytes", headers={"Content-Range": f"bytes */{size}"}
        )
    return start, end


async def send_archive(
    request: web.Request, reader: BundleReader, root: BundleRoot, headers: Headers
) -> web.StreamResponse:
    """Stream all files of a bundle (a stored set of files) as a tar archive that is built on the fly."""
    await reader.refuse_unless_whole(root)
    response = web.StreamResponse(headers=headers)
    response.content_type = "application/x-tar"
    await http.begin(request, response)
    await _write_all(request, response, _archive(reader, root))
    return response


async def _write_all(request: web.Request, response: web.StreamResponse, pieces: AsyncGenerator[memoryview]) -> None:
    """Write the chunks to the response. A stalled client is disconnected, because unsent chunks occupy memory."""
    try:
        async with aclosing(pieces):
            async for piece in pieces:
                async with asyncio.timeout(_BLOCK_S):
                    async for part in http.in_parts(piece):
                        await response.write(part)
        await response.write_eof()
    except (PistageError, TimeoutError) as error:  # the response has started, and must not appear complete
        if isinstance(error, PistageError):
            log.warning("an artifact download was aborted: %s", error)
        request.protocol.force_close()
        raise ConnectionError(str(error)) from None


async def _archive(reader: BundleReader, root: BundleRoot) -> AsyncGenerator[memoryview]:
    """Yield the chunks of a tar archive of a bundle.

    The bundle's content is its files concatenated in the order of its entries. It arrives in pieces that ignore file
    boundaries, so `unread` carries the unused end of a piece over to the next file.
    """
    collected = bytearray()
    async with aclosing(reader.contents(root, 0, root.size)) as pieces:
        unread = memoryview(b"")
        for block in range(len(root.entries)):  # the list of entries is stored in several blocks
            for entry in await reader.entries(root, block):
                collected += _header(entry)
                bytes_to_copy = entry.size
                while bytes_to_copy:
                    if not unread:
                        unread = await anext(pieces)
                    taken = min(bytes_to_copy, len(unread))
                    collected += unread[:taken]
                    unread = unread[taken:]
                    bytes_to_copy -= taken
                    if len(collected) >= _COLLECTED_BYTES:
                        yield memoryview(bytes(collected))
                        collected.clear()
                collected += bytes(-entry.size % tarfile.BLOCKSIZE)  # pad the file to a whole tar block
    yield memoryview(bytes(collected) + bytes(2 * tarfile.BLOCKSIZE))  # two empty blocks end an archive


def _header(entry: BundleEntry) -> bytes:
    info = tarfile.TarInfo(entry.path)
    info.type = _TYPES[entry.kind]
    info.mode = entry.mode
    info.size = entry.size
    info.mtime = entry.mtime_ns // 10**9
    info.linkname = entry.target
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
