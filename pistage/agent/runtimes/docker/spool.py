"""Recovers a command's output from the files in which it was saved, after its container has stopped.

`docker exec` does not work on a stopped container, so the files are downloaded through the engine's archive API.
"""

from __future__ import annotations

import asyncio
import tarfile
from pathlib import PurePosixPath

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Sink
from pistage.agent.runtimes.docker.archives import IncompleteArchiveError, read_header, retry_download
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.supervisor.trailer import TrailerReader, TrailerScanner
from pistage.core import limits

_FILES = {STDOUT: "out", STDERR: "err"}


async def read_stopped(engine: Engine, container: str, key: str, nonce: str, sink: Sink) -> dict[int, TrailerScanner]:
    """Copy the saved stdout and stderr of the command `key` from a stopped container to `sink`.

    The output of a finished command ends with a "trailer", which has the command's random `nonce` and its exit status.
    Return a `TrailerScanner` for each stream, which holds that status if the stream had a trailer. Raise `EngineError`
    if the container or an output file is gone.

    Use this on a running container only as a last resort. The engine cannot kill a container during the transfer, and
    the transfer may stall while `sink` waits for a master. See also `can_redirect_downloads`.
    """
    return await retry_download(engine, container, lambda: _download(engine, container, key, nonce, sink))


async def _download(engine: Engine, container: str, key: str, nonce: str, sink: Sink) -> dict[int, TrailerScanner]:
    reader = TrailerReader(nonce, sink, is_from_start=True)  # the sink skips what it already has
    directory = PurePosixPath(supervisor.PATH).with_name(key)
    # The step owns this directory, and could have replaced it with a symbolic link, which the engine would follow as
    # root. `packed` rejects a link, so opening the directory once is the check.
    async with engine.packed(container, str(directory)):
        pass
    for number, name in _FILES.items():
        path = directory / name
        async with engine.packed(container, str(path)) as tar:
            try:
                size = (await read_header(tar)).size
                for at in range(0, size, limits.FRAME_BYTES_MAX):
                    await reader.feed(number, await tar.readexactly(min(limits.FRAME_BYTES_MAX, size - at)))
            except asyncio.IncompleteReadError, tarfile.HeaderError:
                raise IncompleteArchiveError(str(path)) from None
        await reader.flush()
    return reader.scanners
