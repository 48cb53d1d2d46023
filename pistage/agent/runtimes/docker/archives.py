"""Downloads files through the engine's archive API, and repeats downloads that are refused or incomplete.

Podman sends the status 200 before it reads the files. If it unmounts a container that has just exited at that moment,
the archive is empty.
"""

from __future__ import annotations

import asyncio
import io
import re
import tarfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final

from aiohttp import StreamReader

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.containers import DirectoryOwner
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.failures import removed_externally
from pistage.core.plans.plan import FailureClass

_DELAYS_S: Final = (0.05, 0.1, 0.2, 0.4, 0.8)
_END_OF_ARCHIVE: Final = bytes(2 * tarfile.BLOCKSIZE)  # two blocks of zeros; alone, they are an empty archive
# Sizes of 8 GiB or more are in a POSIX pax extended header.
_LARGE_SIZE = re.compile(rb"^\d+ size=(\d+)$", re.MULTILINE)


class IncompleteArchiveError(EngineError):
    """The engine accepted a download, but did not send all of the archive."""

    def __init__(self, path: str) -> None:
        super().__init__(HTTPStatus.BAD_GATEWAY, f"the engine sent only a part of {path}")


def can_redirect_downloads(known: Mapping[str, Any] | None) -> bool:
    """Return whether a step could trick a download into returning a file that the step is not allowed to read.

    `known` is the container's inspect data. Engines check a file's type first and open the file later, as root. In
    between, a running process can replace the file with a symbolic link. That is harmless if all steps of the container
    run as root, because they can read every file anyway.
    """
    if known is None or known["State"]["Status"] != "running":
        return False
    # Only a container with the supervisor's `init` keeps running after a step. The argument of `init` is the owner of
    # the steps' directories, which tells whether all steps run as root.
    words = [known["Path"], *known["Args"]]
    return words[:2] == [supervisor.PATH, "init"] and words[2] != DirectoryOwner.ROOT


async def retry_download[T](engine: Engine, container: str, download: Callable[[], Awaitable[T]]) -> T:
    """Call `download`, and repeat it a few times after an `EngineError`, unless the container is gone."""
    for delay_s in _DELAYS_S:
        try:
            return await download()
        except EngineError:
            if await engine.inspect(container) is None:
                raise
        await asyncio.sleep(delay_s)
    return await download()


async def fetch_directory(engine: Engine, container: str, path: str, *, bytes_max: int) -> bytes | None:
    """Return a complete tar archive of a directory in a container, or None if it exceeds `bytes_max`.

    The archive has no entries if the container has no such directory. Raise `ExecutionError` (`lost`) if the container
    is gone or the archive stays incomplete.
    """

    async def download() -> bytes | None:
        archive = await engine.pack(container, path, bytes_max=bytes_max)
        if archive is not None and not await asyncio.to_thread(_is_complete, archive):
            raise IncompleteArchiveError(path)
        return archive

    try:
        return await retry_download(engine, container, download)
    except IncompleteArchiveError as error:
        raise ExecutionError(FailureClass.LOST, error.message) from None
    except EngineError as error:
        if await engine.inspect(container) is None:
            raise removed_externally() from None
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return _END_OF_ARCHIVE


async def fetch_start_of_file(engine: Engine, container: str, path: str, bytes_max: int) -> bytes:
    """Return up to `bytes_max` bytes of a file in a container, or b"" if there is no such regular file."""

    async def download() -> bytes:
        try:
            async with engine.packed(container, path) as tar:
                header = await read_header(tar)
                return await tar.readexactly(min(header.size, bytes_max)) if header.isreg() else b""
        except asyncio.IncompleteReadError, tarfile.HeaderError:
            raise IncompleteArchiveError(path) from None
        except EngineError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return b""

    return await retry_download(engine, container, download)


async def read_header(tar: StreamReader) -> tarfile.TarInfo:
    """Read the tar headers of the first file, up to its content. A pax extended header may precede the real one."""
    header = tarfile.TarInfo.frombuf(await tar.readexactly(tarfile.BLOCKSIZE), "utf-8", "replace")
    if header.type != tarfile.XHDTYPE:
        return header
    padding = -header.size % tarfile.BLOCKSIZE  # up to the next block boundary
    large = _LARGE_SIZE.search(await tar.readexactly(header.size + padding))
    file_header = await read_header(tar)
    if large:
        file_header.size = int(large[1])
    return file_header


def writable_file(path: str) -> bytes:
    """Build a tar archive that creates an empty file that every user can write. Unpack it at a container's root."""
    member = tarfile.TarInfo(path.lstrip("/"))
    member.mode = 0o666
    return member.tobuf() + _END_OF_ARCHIVE


def _is_complete(archive: bytes) -> bool:
    """Return whether an archive has at least one entry, followed by the end-of-archive marker.

    Even the archive of an empty directory has one entry, for the directory itself.
    """
    with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        return bool(tar.getmembers()) and archive.startswith(_END_OF_ARCHIVE, tar.offset)
    return False
