"""Downloads an artifact into a directory, streaming file by file and resuming after a lost connection."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pistage.client.network import CONNECTION_ERRORS
from pistage.client.safe_extraction import ArtifactExtractor
from pistage.client.transport import Request, Transport
from pistage.client.value_base import ClientValue
from pistage.errors import Code, PistageError

_FIRST_PAGE: Final = "0.0"  # the cursor of the first page of an artifact's files
_TRIES_MAX: Final = 5  # download attempts for an artifact that is replaced during the download


@dataclass(frozen=True)
class SavedArtifact(ClientValue):
    """The result of an artifact download: the number of files and their total size in bytes.

    `left_out` lists the symbolic links that were skipped because they point outside the directory, or because
    this is Windows. `renamed` lists the files that the file system cannot store under their own names.
    """

    files: int
    size: int
    left_out: tuple[str, ...]
    renamed: tuple[str, ...] = ()


async def save_artifact(transport: Transport, path: str, into: Path) -> SavedArtifact:
    """Download the artifact at the API path `path` into the directory `into`, overwriting existing files.

    Raises PistageError `storage` if a file cannot be written, and `unavailable` if an interrupted download cannot be
    resumed.
    """
    tries = 0
    while True:
        extractor = ArtifactExtractor(into)
        try:
            return await _save_once(transport, path, extractor)
        except PistageError as error:
            tries += 1
            if error.code is not Code.CONFLICT or tries == _TRIES_MAX:
                raise
        finally:
            extractor.close()


async def _save_once(transport: Transport, path: str, extractor: ArtifactExtractor) -> SavedArtifact:
    """List the artifact page by page, and download the contents of each page's files as one byte range.

    Raises PistageError `conflict` if the artifact's `sha256` changes between pages.
    """
    cursor = _FIRST_PAGE
    start = 0  # the offset of this page's files in the concatenated contents of all files
    files = 0
    sha256 = ""  # of the whole artifact; empty until the first page has arrived
    while cursor:
        page = await transport.fetch_json(Request(method="GET", path=path, parameters={"cursor": cursor}))
        if sha256 != "" and page["sha256"] != sha256:
            raise PistageError(Code.CONFLICT, "the artifact was replaced during the download", hint="try again")
        entries = page["items"]
        sha256 = page["sha256"]
        cursor = page["next"]
        await transport.network.aside(extractor.expect, entries)
        end = start + sum(entry["size"] for entry in entries)
        async for piece in _content(transport, path, start, end, {"If-Match": f'"{sha256}"'}):
            await transport.network.aside(extractor.take, piece)
        start = end
        files += sum(entry["kind"] == "file" for entry in entries)
    await transport.network.aside(extractor.finish)
    return SavedArtifact(files=files, size=start, left_out=tuple(extractor.left_out), renamed=tuple(extractor.renamed))


async def _content(
    transport: Transport, path: str, start: int, end: int, headers: Mapping[str, str]
) -> AsyncIterator[bytes]:
    """Download a byte range of an artifact, resuming after connection errors.

    `start` and `end` (exclusive) are offsets into the concatenated contents of all its files.
    """
    patience = transport.patience()
    while start < end:
        part = {**headers, "Range": f"bytes={start}-{end - 1}"}
        request = Request(method="GET", path=path, parameters={"as": "content"}, headers=part)
        start_of_request = start
        try:
            async with transport.open(request, patience=patience) as answer:
                async for piece in answer.pieces():
                    start += len(piece)
                    yield piece
        except CONNECTION_ERRORS as error:
            if start > start_of_request:  # this request made progress, so the retry deadline starts anew
                patience = transport.patience()
            elif patience.is_over():
                reason = str(error) or type(error).__name__
                raise PistageError(
                    Code.UNAVAILABLE, f"the download was interrupted: {reason}", hint="try again"
                ) from None
            await patience.pause()
