"""A disk cache of the manifests, configurations and packed layers that the agent serves to private engines."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from pathlib import Path
from platform import machine
from typing import Final

from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache, NeededImages
from pistage.agent.runtimes.common.registry.documents import (
    ImageContents,
    ImageLayer,
    ImagePlatform,
    RegistryError,
    read_contents,
    resolve_manifest,
)
from pistage.background import run_in_thread
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.builds import BUILT_REPOSITORY, built_digest, built_owner
from pistage.wire import new_id

#: Receives the next chunk of a blob. It must not raise OSError, which would be treated as a broken connection.
WriteChunk = Callable[[bytes], Awaitable[None]]
#: Passes a blob to a callback, in chunks.
SendBlob = Callable[[WriteChunk], Awaitable[None]]

_FILES_MAX: Final = 10_000
_DOCUMENT_BYTES_MAX: Final = 4 * limits.MIB


class BlobTooLargeError(RegistryError):
    """A blob exceeds the agent's limit, so a retry would not help."""


class ImageFiles:
    """Stores blobs as files, and evicts the least recently used ones. Methods raise OSError or RegistryError.

    A file's modification time records when its blob was last used.

    Each blob belongs to a scope, such as a repository. A manifest can name any digest, so knowing a digest must not
    give access to another scope's blob.
    """

    def __init__(
        self,
        settings: AgentConfig,
        platform: Callable[[], ImagePlatform] = lambda: ImagePlatform(architecture=machine()),
    ) -> None:
        self.directory = settings.data_dir.absolute() / "image_files"
        self.platform = platform
        self._bytes_max = settings.images_max
        self._keep_s = settings.images_keep

    def scope(self, name: str) -> ScopedBlobs:
        return ScopedBlobs(self, name)

    def built_by(self, owner: str | None) -> ScopedBlobs:
        """Return the blobs of an owner's unpushed images."""
        return self.scope(f"{BUILT_REPOSITORY} {owner}")

    @contextmanager
    def draft(self) -> Iterator[Path]:
        """Yield the path of a temporary file. One that is left by a crash is evicted like any other file."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self.directory / new_id()
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)

    async def download(self, path: Path, send: SendBlob, algorithm: str = "sha256") -> str:
        """Write a blob of limited size to `path`, and return its digest."""
        hashed = hashlib.new(algorithm)
        with path.open("wb") as file:

            def append(chunk: bytes) -> None:
                if file.tell() + len(chunk) > self._bytes_max:
                    raise BlobTooLargeError("it is larger than the agent's images_max")
                hashed.update(chunk)
                try:
                    file.write(chunk)
                except OSError as error:
                    raise _WriteError(error) from None

            try:
                await send(partial(run_in_thread, append))
            except _WriteError as error:
                raise error.args[0] from None  # the original OSError of the disk
        return f"{algorithm}:{hashed.hexdigest()}"

    def trim(self) -> None:
        """Evict files until the limits on size, count and age are met."""
        kept_bytes = 0
        oldest = time.time() - self._keep_s
        newest_first = sorted(self._listed(), key=lambda one: -one[1].st_mtime_ns)
        for count, (path, stat) in enumerate(newest_first):
            kept_bytes += stat.st_size
            if kept_bytes > self._bytes_max or count >= _FILES_MAX or stat.st_mtime < oldest:
                path.unlink(missing_ok=True)

    def disk_cache(self, needed: NeededImages) -> DiskCache:
        """Return the files as a `DiskCache`, through which the agent evicts them when it needs disk space.

        `needed` returns the names of the images that attempts need. If such an image was built and never pushed, its
        files are first marked as used. They are then newer than `started_ns`, and are not offered for eviction.
        """

        async def list_unused() -> list[CachedItem]:
            started_ns = time.time_ns()
            for name in filter(built_digest, needed()):
                await self.built_by(built_owner(name)).find_image(built_digest(name))  # marks its files as used
            last_used = {path: stat.st_mtime_ns for path, stat in await run_in_thread(self._listed)}
            return [
                CachedItem(name=f"blob={path.name[:12]}", used_ns=ns, evict=partial(run_in_thread, _evict, path, ns))
                for path, ns in last_used.items()
                if ns < started_ns
            ]

        return DiskCache(directory=self.directory.parent, list_unused=list_unused)

    def _listed(self) -> list[tuple[Path, os.stat_result]]:
        found = []
        for path in self.directory.glob("*"):
            with suppress(FileNotFoundError):
                found.append((path, path.stat()))
        return found


class ScopedBlobs:
    """The cached blobs of one scope. It is also a `LayerSource`, whose `origin` is the scope's name."""

    def __init__(self, files: ImageFiles, name: str) -> None:
        self._files = files
        self.origin = name

    def size_of(self, digest: str) -> int | None:
        """Return the size of a blob and mark it as used, or return None if it is missing."""
        with suppress(FileNotFoundError):
            path = self._path_of(digest)
            now_ns = time.time_ns()
            os.utime(path, ns=(now_ns, now_ns))
            algorithm, _, expected = digest.partition(":")
            size = path.stat().st_size
            if size > 0:
                return size
            digest_of_no_bytes = hashlib.new(algorithm).hexdigest()
            if expected == digest_of_no_bytes:  # the blob really is empty
                return size
            # A crash has emptied the file, so treat the blob as missing. Other damage is left to `chunks`, which
            # withholds the last chunk of a damaged file. That does not work here, because an empty file has no chunk.
            path.unlink()
        return None

    async def store(self, send: SendBlob, expected: str = "") -> str:
        """Store a blob, and return its digest. Raises RegistryError if that differs from `expected`."""
        with self._files.draft() as draft:
            digest = await self._files.download(draft, send, expected.partition(":")[0] or "sha256")
            if expected and digest != expected:
                raise RegistryError(f"it is damaged: the content sent for {expected} has the digest {digest}")
            draft.replace(self._path_of(digest))
        await run_in_thread(self._files.trim)
        return digest

    async def put(self, content: bytes, expected: str = "") -> str:
        """Store a small blob like `store`."""
        return await self.store(lambda write: write(content), expected)

    async def read(self, digest: str) -> bytes:
        """Return a manifest or a configuration."""
        content = bytearray()

        async def append(chunk: bytes) -> None:
            content.extend(chunk)
            if len(content) > _DOCUMENT_BYTES_MAX:
                raise RegistryError(f"{digest} is too large for a manifest or a configuration")

        await self.copy(digest, append)
        return bytes(content)

    async def copy(self, digest: str, write: WriteChunk) -> None:
        async with aclosing(self.chunks(digest)) as chunks:
            async for chunk in chunks:
                try:
                    await write(chunk)
                except Exception:
                    # The receiver may have given up because the file is damaged. Read the rest, so that `chunks`
                    # verifies the digest and removes such a file.
                    async for _ in chunks:
                        pass
                    raise

    async def chunks(self, digest: str) -> AsyncGenerator[bytes]:
        """Yield a blob. Files are not synced to disk, so a damaged one is detected here, and removed.

        The last chunk is withheld until the digest is verified. A receiver therefore never gets all of a damaged file,
        and the file is gone before the receiver sees the transfer fail.
        """
        path = self._path_of(digest)
        algorithm, _, expected = digest.partition(":")
        hashed = hashlib.new(algorithm)
        if self.size_of(digest) is None:
            raise RegistryError(f"{digest} is not on this agent")
        withheld = b""
        with path.open("rb") as file:
            while chunk := await run_in_thread(file.read, limits.MIB):
                hashed.update(chunk)
                if withheld:
                    yield withheld
                withheld = chunk
        if hashed.hexdigest() != expected:
            path.unlink(missing_ok=True)
            raise RegistryError(f"the agent's copy of {digest} was damaged")
        if withheld:
            yield withheld

    async def find_image(self, digest: str) -> ImageContents | None:
        """Return the image that the manifest `digest` has for this machine, or None if a part of it is missing."""
        with suppress(RegistryError):
            manifest = await resolve_manifest(await self.read(digest), self._files.platform(), self.read)
            blobs = [(one.digest, one.size) for one in manifest.layers or ()]
            if all(self.size_of(blob) == size for blob, size in blobs):
                return read_contents(await self.read(manifest.configuration().digest), digest, blobs)
        return None

    async def offers(self, layer: ImageLayer) -> bool:
        return self.size_of(layer.digest) is not None

    async def send(self, layer: ImageLayer, write: WriteChunk) -> None:
        await self.copy(layer.digest, write)

    def _path_of(self, digest: str) -> Path:
        return self._files.directory / hashlib.sha256(f"{self.origin} {digest}".encode()).hexdigest()


def _evict(path: Path, used_ns: int) -> bool:
    """Remove a file unless it has been used again since `used_ns`, and return whether it was removed."""
    with suppress(FileNotFoundError):
        if path.stat().st_mtime_ns == used_ns:
            path.unlink()
            return True
    return False


class _WriteError(Exception):
    """Carries an OSError of the disk past a sender, which would take it for a broken connection."""
