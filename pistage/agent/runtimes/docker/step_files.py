"""Reads the files that steps write for Pistage in a Docker container: summaries, outputs and exported variables."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from pistage.agent.runtimes.common import output_files
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.archives import can_redirect_downloads, fetch_directory, fetch_start_of_file
from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineGoneError
from pistage.agent.runtimes.docker.failures import EngineExecutionError, translated_errors
from pistage.agent.runtimes.docker.main_process import wait_for_engine
from pistage.core.plans.plan import FailureClass

_DELAYS_S: Final = (0.1, 0.2, 0.4, 0.8, 1.6, 3.2)  # a restarted Docker daemon responds before it can start an exec
_READ_S: Final = 120.0


class StepFiles:
    """Fetches small files from a container, in one of two ways.

    To "read" a file is to ask Pistage's supervisor in the container for it, over a connection called the channel. To
    "download" a file is to use the engine's archive API.
    """

    def __init__(self, engine: Engine, container: str) -> None:
        self._engine = engine
        self._container = container

    async def start_of_file(self, directory: str, name: str, bytes_max: int) -> bytes:
        """Return up to `bytes_max` bytes of a file, or b"" if there is no such regular file."""
        return await self._fetch(
            lambda: fetch_start_of_file(self._engine, self._container, posixpath.join(directory, name), bytes_max),
            lambda: self._tree(directory).start_of_file(name, bytes_max),
        )

    async def small_files(self, directory: str, variable: str) -> Mapping[str, bytes]:
        """Return the regular files in a directory by name. `variable` names the directory in error messages."""

        async def download() -> Mapping[str, bytes]:
            bytes_max = output_files.TAR_BYTES_MAX
            archive = await fetch_directory(self._engine, self._container, directory, bytes_max=bytes_max)
            if archive is None:
                raise output_files.too_large(variable)
            return await asyncio.to_thread(output_files.files_of_tar, archive, variable)

        return await self._fetch(download, lambda: self._tree(directory).small_files(variable))

    def _tree(self, directory: str) -> ContainerTree:
        async def container() -> str:
            return self._container

        return ContainerTree(self._engine, container, top=directory, user="0")

    async def _fetch[T](self, download: Callable[[], Awaitable[T]], read: Callable[[], Awaitable[T]]) -> T:
        """Call `download` or `read`, and try again if the engine restarts or the container stops meanwhile."""
        delays = iter(_DELAYS_S)
        with translated_errors():
            while True:
                try:
                    return await self._fetch_once(download, read)
                except EngineGoneError as gone:
                    await wait_for_engine(self._engine, gone)
                except TimeoutError:
                    raise _unreadable(f"no response within {_READ_S:g} s") from None
                except EngineExecutionError as error:
                    if (delay_s := next(delays, None)) is None:
                        raise _unreadable(error.reason) from None
                    await asyncio.sleep(delay_s)

    async def _fetch_once[T](self, download: Callable[[], Awaitable[T]], read: Callable[[], Awaitable[T]]) -> T:
        """Call `read`, which uses the channel, or `download`, which uses the engine's archive API.

        If a step could redirect a download to a file that it may not read, only `read` is safe. Otherwise `read` is
        tried only if the channel is already open, and `download` is the fallback.
        """
        inspected = await self._engine.inspect(self._container)
        if inspected:
            self._container = inspected["Id"]
        must_read = can_redirect_downloads(inspected)
        if must_read or self._engine.channels.find(self._container):
            try:
                async with asyncio.timeout(_READ_S):
                    return await read()
            except ExecutionError, TimeoutError:
                if must_read:
                    raise
        return await download()


def _unreadable(cause: str) -> ExecutionError:
    reason = f"its files could not be read, perhaps because its container is out of memory ({cause})"
    return ExecutionError(FailureClass.LOST, reason)
