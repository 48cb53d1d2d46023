"""Checks that a container engine in a virtual machine sees the agent's own files at the source of a bind mount.

The virtual machine shares only some of the host's directories. At any other path it has nothing, or files of its own,
which a step would use without an error.
"""

from __future__ import annotations

import asyncio
import tarfile
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from aiohttp import StreamReader

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.file_status import is_dir, is_file, is_symlink
from pistage.wire import new_id

_TARGET: Final = "/pistage-shared"
_DOWNLOAD_TIMEOUT_S: Final = 60.0


class SharedPaths:
    """Verifies each source of a bind mount once.

    It picks one file in the source as a sample, and mounts the source in a temporary container. The sample must have
    the same modification time in that container as on the host.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._verified: set[str] = set()
        self._lock = asyncio.Lock()

    async def require(
        self, source: str, image: str, create: Callable[[str, policy.ContainerSpec], Awaitable[object]]
    ) -> None:
        """Raise `ExecutionError` (`refused`) unless the engine sees the agent's files at the host path `source`.

        The callback `create` creates a container with the given name and specification.
        """
        async with self._lock:
            if source in self._verified:
                return
            name = f"pistage-{new_id()}-shared"
            mount = policy.VolumeMount(source=source, target=_TARGET, is_read_only=True, is_bind=True)
            spec = policy.ContainerSpec(
                image=image,
                entrypoint=(supervisor.PATH, "init"),
                command=("",),
                user="0",
                workdir="/",
                has_network=False,
                mounts=[mount],
            )
            try:
                with _sample_of(Path(source)) as sample:
                    await create(name, spec)
                    cause = await self._compare(name, sample, Path(_TARGET, sample.relative_to(source)))
            except (EngineError, OSError, EOFError) as error:
                cause = error.message if isinstance(error, EngineError) else str(error)
            finally:
                await self._engine.remove(name)
            if cause:
                raise refused(
                    f"{source} cannot be mounted, because the engine's virtual machine does not see it ({cause}): "
                    "add it to the shared directories of Docker Desktop, Colima or the Podman machine"
                )
            self._verified.add(source)

    async def _compare(self, container: str, sample: Path, inside: Path) -> str:
        """Return how the file `inside` the container differs from `sample`, or "" if it does not.

        Only modification times are compared. The sample may change during the download, so its time is read before
        and after. The time in the container must lie between the two, give or take a second, because tar stores only
        whole seconds.
        """
        await self._engine.unpack(container, supervisor.archive(self._engine.architecture))
        await retry_during_shortage(lambda: self._engine.start(container))
        before = await asyncio.to_thread(sample.stat)
        async with self._engine.packed(container, str(inside), timeout_s=_DOWNLOAD_TIMEOUT_S) as archive:
            seen_s = await _first_mtime(archive)
        after = await asyncio.to_thread(sample.stat)
        return "" if before.st_mtime - 1 < seen_s < after.st_mtime + 1 else f"it has a different {sample.name}"


async def _first_mtime(archive: StreamReader) -> float:
    """Return the modification time of the first member of a tar stream, without reading the rest."""
    while True:
        header = tarfile.TarInfo.frombuf(await archive.readexactly(tarfile.BLOCKSIZE), "utf-8", "replace")
        if header.type not in {tarfile.XHDTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK}:
            return header.mtime
        # This header only extends the next one. Skip its content, which is padded to whole blocks.
        padding = -header.size % tarfile.BLOCKSIZE
        await archive.readexactly(header.size + padding)


@contextmanager
def _sample_of(source: Path) -> Iterator[Path]:
    """Yield the path to compare, which is `source` itself if that is a file.

    In a directory, choose the oldest file, which is least likely to change. Without files, choose the oldest
    subdirectory. Without those too, create a temporary file.
    """
    if not is_dir(source):
        yield source
    elif oldest := min(_candidates_in(source), default=None):
        _, _, path = oldest
        yield path
    else:
        with tempfile.NamedTemporaryFile(dir=source, prefix=".pistage-") as marker:
            yield Path(marker.name)


def _candidates_in(directory: Path) -> Iterator[tuple[bool, float, Path]]:
    """Yield (is a directory, modification time, path), so that files sort before directories, and older ones first."""
    for entry in directory.iterdir():
        with suppress(FileNotFoundError):
            if not is_symlink(entry) and (is_file(entry) or is_dir(entry)):
                yield is_dir(entry), entry.stat().st_mtime, entry
