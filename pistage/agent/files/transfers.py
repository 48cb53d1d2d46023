"""Uploads and downloads bundles (the file sets of artifacts and caches), many blocks at a time.

A bundle is stored as blocks, each named by its digest. The "contents" are the blocks with the data of all files,
concatenated. The "index" is the blocks that list the files, or "entries". The "root" is one block that lists the blocks
of both, and its digest is the bundle's name. An "outer link" is a symbolic link that points outside the bundle.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.files.chunking import block_lengths, index_by_path, lengths_by_path, spans_of
from pistage.agent.files.common_files import write_only
from pistage.agent.files.file_modes import open_parents, opened
from pistage.agent.files.file_times import backdated, touched
from pistage.agent.files.requests import FileRequests
from pistage.agent.files.uploads import BlockUpload, ReadChunks, raising_first
from pistage.agent.files.window import TransferWindow
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.disk_caches import DiskCache
from pistage.agent.runtimes.common.file_trees import FileTree, ReadableFiles
from pistage.agent.session.connection import MasterSession
from pistage.background import run_concurrently, run_in_thread
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.plan import FailureClass
from pistage.errors import PistageError
from pistage.value import Frozen, replace
from pistage.wire.bundles import (
    BundleEntry,
    BundleRoot,
    FileBlock,
    FileKind,
    pack_entries,
    pack_outer_links,
    unpack_entries,
    unpack_outer_links,
    unpack_root,
)
from pistage.wire.stored_files import CacheRequest, FoundCache, UploadRequest

_BUNDLE_NAME: Final = re.compile(r"[0-9a-f]{64}")
_SENT_BYTES_MAX: Final = 12 * limits.BLOCK_BYTES_MAX  # data in memory, across all of the agent's uploads
_FETCHED_BYTES_MAX: Final = 8 * limits.BLOCK_BYTES_MAX  # data that one download has requested and not yet passed on
# A smaller block counts as this much, so that one download has at most 48 requests open.
_REQUEST_BYTES_MIN: Final = _FETCHED_BYTES_MAX // 48
# The contents of a larger bundle are not prefetched. It may be mounted from an unpacked copy, which needs no download.
_PREFETCHED_BYTES_MAX: Final = limits.BLOCK_BYTES_MAX

#: Maps a path to another path.
PathMapper = Callable[[str], str]


class StoredBundle(Frozen, kw_only=False):
    """A reference to an artifact or a cache that is stored on the masters, with its file count and size.

    `name` is the hex digest of the top-level metadata, which points to the file list and the file contents.
    """

    name: str
    files: int
    size: int


class FileTransfers:
    """Uploads artifacts and caches from the steps' file systems to the masters, and downloads them again.

    Pass `is_kept` to a method to also cache the transferred data on the agent's disk. The methods raise ExecutionError
    on failure.
    """

    def __init__(self, requests: FileRequests, kept: LocalBlockCache) -> None:
        self.requests = requests
        self._block_cache = kept
        self._upload_memory = TransferWindow(_SENT_BYTES_MAX)

    @classmethod
    def of_agent(cls, settings: AgentConfig, session: MasterSession) -> FileTransfers:
        """Create the object that uploads and downloads an agent's artifacts and caches.

        Its requests go to the masters whose addresses the agent's connection (`session`) knows.
        """
        requests = FileRequests(session.calls, wait_s=settings.output_wait)
        return cls(requests, LocalBlockCache(settings.data_dir / "files", bytes_max=settings.cache_max))

    def disk_cache(self) -> DiskCache:
        return self._block_cache.disk_cache()

    async def announce(self, upload: UploadRequest) -> None:
        """Ask the masters for permission to upload an artifact or a cache.

        Raises RefusedFilesError with the reason if it is denied.
        """
        await self.requests.announce(upload)

    async def cache(self, wanted: CacheRequest) -> FoundCache | None:
        """Find the cache to restore for a step. Return None on a miss."""
        return await self.requests.cache(wanted)

    async def send(
        self,
        tree: ReadableFiles,
        entries: Sequence[BundleEntry],
        *,
        top: str = "",
        named: PathMapper | None = None,
        is_kept: bool = False,
        is_cut_by_path: bool = False,
        keeps_times: bool = False,
        announcement: UploadRequest | None = None,
        is_spare: bool = False,
    ) -> StoredBundle:
        """Upload the files `entries` from the file system `tree` as one artifact or cache.

        On return, the masters have stored the files durably. If `top` is given, all entries must be under that
        directory, and the stored paths are relative to `top`. Otherwise the optional function `named` maps each local
        path to the path to store.

        - `is_cut_by_path` chooses the block boundaries by the files' paths, which makes later versions of the files
          cheaper to upload. Do not use it for artifacts. Their digests depend on the boundaries, and reuse keys and
          releases need the same digest from agents of every version.
        - `keeps_times` marks an artifact with `touch: false`, whose modification times `put` does not replace.
        - `announcement` asks the masters for permission during the upload. That saves one round trip compared with
          calling `announce` first.
        - `is_spare` is a weaker `is_kept`, for files that may never be read. They are cached only if they are small
          enough, and are evicted first.
        """
        if top:
            prefix_length = len(f"{top}/")
            named = lambda path: path[prefix_length:]  # noqa: E731
        lengths, packed_entries = await run_in_thread(_cut_into_blocks, entries, named, is_cut_by_path)
        files = [entry for entry in entries if entry.kind is FileKind.FILE]
        links = pack_outer_links(_renamed([entry for entry in entries if entry.is_outer], named))
        is_spare = is_spare and self._block_cache.could_spare(sum(lengths))
        async with self._uploading(is_kept, is_spare, announcement) as upload:
            contents = await upload.add(partial(tree.read, files), lengths)
            return await _complete(
                upload,
                contents,
                packed_entries,
                files=_count_files(entries),
                top=top,
                outer_links=links,
                keeps_times=keeps_times,
            )

    async def send_index(
        self,
        contents: tuple[FileBlock, ...],
        entries: list[bytes],
        *,
        files: int,
        top: str = "",
        is_kept: bool = False,
        outer_links: bytes = b"",
        keeps_times: bool = False,
    ) -> StoredBundle:
        """Complete a bundle whose `contents` are already stored, by uploading its index and its root.

        `entries` is the file list in packed form: the data of each index block.
        """
        async with self._uploading(is_kept) as upload:
            return await _complete(
                upload, contents, entries, files=files, top=top, outer_links=outer_links, keeps_times=keeps_times
            )

    async def send_blocks(
        self, read: ReadChunks, lengths: Sequence[int], is_kept: bool = False
    ) -> tuple[FileBlock, ...]:
        """Upload data as blocks of these `lengths`, skipping blocks that the masters already have.

        `read` yields the data in chunks of the given sizes. Return all blocks in order, including the skipped ones.
        """
        async with self._uploading(is_kept) as upload:
            return await upload.add(read, lengths)

    def _uploading(
        self, is_kept: bool, is_spare: bool = False, announcement: UploadRequest | None = None
    ) -> AbstractAsyncContextManager[BlockUpload]:
        keep = partial(self._block_cache.keep_all, is_spare=is_spare) if is_kept or is_spare else None
        announce = None if announcement is None else partial(self.requests.announce, announcement)
        return BlockUpload(self.requests, self._upload_memory, keep).under_way(announce)

    # --- downloads ------------------------------------------------------------------------------------------

    async def prefetch(self, bundles: Iterable[str]) -> None:
        """Cache the metadata of several bundles, and the contents of the small ones, in two round trips.

        Raises ExecutionError only if the masters do not respond. The later reads report missing or damaged bundles.
        """
        blocks: list[FileBlock] = []
        window = TransferWindow(_FETCHED_BYTES_MAX)

        async def add_blocks_of(bundle: str) -> None:
            async with window.holding(_REQUEST_BYTES_MIN):
                root = await self.read_root(bundle, is_kept=True)
            blocks.extend(root.entries)  # the blocks of the index
            if root.size <= _PREFETCHED_BYTES_MAX:
                blocks.extend(root.contents)

        try:
            await run_concurrently(*map(add_blocks_of, set(bundles)))
            if blocks and self._block_cache.could_spare(sum(block.length for block in blocks)):
                await self._fetch_into_cache(blocks)
        except ExecutionError as error:
            if error.failure is FailureClass.LOST:  # the masters did not respond
                raise

    async def read_root(self, bundle: str, is_kept: bool = False) -> BundleRoot:
        if _BUNDLE_NAME.fullmatch(bundle) is None:  # the name comes from another agent and is used in local paths
            raise _damaged()
        try:
            return unpack_root(await self._fetch_block(bundle, is_kept))
        except PistageError as error:
            raise ExecutionError(FailureClass.FAILURE, error.message) from None

    async def read_index(self, bundle: str, is_kept: bool = False) -> tuple[BundleRoot, list[BundleEntry]]:
        """Download the metadata of the stored artifact or cache whose digest is `bundle`.

        Return a pair: the top-level record, which lists the blocks of file data, and the list of files.
        """
        root = await self.read_root(bundle, is_kept)
        try:
            if is_kept:
                await self._fetch_into_cache(root.entries)
                packed = [data async for data in self._read_cached(root.entries)]
            else:
                async with self._download(root.entries, is_kept=False) as pieces:
                    packed = [data async for data in pieces]
            return root, await run_in_thread(lambda: unpack_entries(packed) + unpack_outer_links(root))
        except PistageError as error:
            raise ExecutionError(FailureClass.FAILURE, error.message) from None

    async def read_placed(
        self, bundle: str, *, directory: str | None = None, placed: PathMapper | None = None, is_kept: bool = False
    ) -> tuple[BundleRoot, list[BundleEntry]]:
        """Return the same pair as `read_index`, but give each entry the path to which `put` would write it."""
        root, entries = await self.read_index(bundle, is_kept)
        if sum(block.length for block in root.contents) != sum(entry.size for entry in entries):
            raise _damaged()
        parent = root.top if directory is None else directory  # "" if the paths are not relative to one directory
        if parent:
            return root, await run_in_thread(_renamed, entries, lambda path: f"{parent}/{path}")
        return root, await run_in_thread(_renamed, entries, placed)

    async def put(
        self,
        bundle: str,
        tree: FileTree,
        *,
        directory: str | None = None,
        placed: PathMapper | None = None,
        is_kept: bool = False,
        only: Collection[str] | None = None,
        mtime_ns: int | None = None,
        offsets_ns: Mapping[str, int] | None = None,
        before_s: int | None = None,
        is_open: bool = False,
        opens_parents: bool = False,
        outer_links: dict[str, BundleEntry] | None = None,
    ) -> StoredBundle:
        """Download an artifact or a cache from the masters, and write its files into `tree`.

        `bundle` is the digest of the artifact or cache. By default the files go to their original paths. Pass
        `directory` to put them under that directory, or the function `placed` to map each path to a new path.
        `only` limits the files to those with these new paths.

        - `mtime_ns` replaces the stored modification times, unless the artifact has `touch: false`. `offsets_ns` has
          an amount to add to that time for some paths.
        - `before_s`, a Unix time, moves modification times in or after that second to just before it, in order. A
          restored cache uses this to be older than the checkout.
        - `is_open` makes the world-readable files and directories world-writable too.
        - `opens_parents` does the same for the parent directories that have to be created.
        - Links that point outside the artifact are never created. They are added to the dict `outer_links`, by path.
          If the dict has a link from an earlier artifact at a path that this artifact writes, that link is removed.
        """
        root, entries = await self.read_placed(bundle, directory=directory, placed=placed, is_kept=is_kept)
        if only is not None:
            # Unwanted files that have contents stay in the list, so that `write_only` can skip their bytes.
            entries = [entry for entry in entries if entry.path in only or entry.size]
        if mtime_ns is not None and not root.keeps_times:
            entries = await run_in_thread(touched, entries, mtime_ns, offsets_ns or {})
        if before_s is not None:
            entries = await run_in_thread(backdated, entries, before_s)
        if is_open:
            entries = await run_in_thread(opened, entries)
        if opens_parents:
            entries, only = await _with_open_parents(tree, entries, only)
        if root.outer_links or outer_links:  # this bundle has outer links, or may overwrite those of earlier bundles
            collected = {} if outer_links is None else outer_links  # without `outer_links`, the links are dropped
            entries = await run_in_thread(_defer_outer_links, entries, collected)
        with self._block_cache.pinned(block.name for block in root.contents):
            write = tree.write if only is None else partial(write_only, tree, only)
            await self._write(root, partial(write, entries), is_kept)
        return StoredBundle(name=bundle, files=root.files, size=root.size)

    def could_keep(self, root: BundleRoot) -> bool:
        """Return whether a bundle fits into the agent's disk cache. Otherwise it would only evict everything else."""
        return self._block_cache.could_hold(root.size)

    async def _write(
        self, root: BundleRoot, write: Callable[[AsyncIterator[bytes]], Awaitable[None]], is_kept: bool
    ) -> None:
        """Download a bundle's contents, and pass them to `write`."""
        is_kept = is_kept and self.could_keep(root)
        # A step's cache that is only partly restored is worse than none, and a master may fail at any time. So download
        # all blocks to the agent's disk before writing any file, if there is room.
        if is_kept and await self._fetch_into_cache(root.contents):
            await write(self._read_cached(root.contents))
            return
        async with self._download(root.contents, is_kept) as pieces:
            await write(pieces)

    async def copy_blocks(
        self, blocks: Sequence[FileBlock], write: Callable[[bytes], Awaitable[None]], *, is_kept: bool = False
    ) -> None:
        """Download blocks, and pass them to `write` in order."""
        async with self._download(blocks, is_kept) as pieces:
            async for piece in pieces:
                await write(piece)

    @asynccontextmanager
    async def _download(self, blocks: Sequence[FileBlock], is_kept: bool) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield an iterator over the data of `blocks`, in order. Later blocks are downloaded ahead of the reader."""
        window = TransferWindow(_FETCHED_BYTES_MAX)
        downloads: asyncio.Queue[asyncio.Task[bytes]] = asyncio.Queue()  # the window limits its size

        async def arriving() -> AsyncIterator[bytes]:
            for block in blocks:
                download = await downloads.get()
                data = await download
                window.release(_window_bytes_of(block))
                yield data

        async with raising_first(), asyncio.TaskGroup() as group:

            async def fetch() -> None:
                for block in blocks:
                    await window.take(_window_bytes_of(block))
                    downloads.put_nowait(group.create_task(self._fetch_block(block.name, is_kept)))

            group.create_task(fetch())
            yield arriving()

    async def _fetch_into_cache(self, blocks: Sequence[FileBlock]) -> bool:
        """Download any of the file data `blocks` that are missing from the agent's disk cache.

        Return whether all the blocks are in the cache afterwards. The result can be False if disk space is low.
        """
        by_name = {block.name: block for block in blocks}
        cached = await run_in_thread(self._block_cache.find_all, by_name)
        missing = [name for name in by_name if name not in cached]
        window = TransferWindow(_FETCHED_BYTES_MAX)

        async def fetch(block: FileBlock) -> None:
            async with window.holding(_window_bytes_of(block)):
                await self._fetch_block(block.name, is_kept=True)

        await run_concurrently(*(fetch(by_name[name]) for name in missing))
        if missing:
            cached |= await run_in_thread(self._block_cache.find_all, missing)
        return len(cached) == len(by_name)

    async def _read_cached(self, blocks: Sequence[FileBlock]) -> AsyncIterator[bytes]:
        """Yield the data of `blocks` from the disk cache. Several small blocks are read in one call to a thread."""
        names = (block.name for block in blocks)
        for span in spans_of(block.length for block in blocks):
            span_names = [next(names) for _ in span]  # a span lists the lengths of consecutive blocks
            # `map` is lazy, so the reads happen in the thread.
            found: list[bytes | None] = await run_in_thread(list, map(self._block_cache.read, span_names))
            for name, data in zip(span_names, found, strict=True):
                yield data or await self._fetch_block(name, is_kept=True)  # another cache may have evicted the block

    async def _fetch_block(self, name: str, is_kept: bool) -> bytes:
        """Return the block of artifact or cache data with the hex digest `name`, by downloading it from a master.

        With `is_kept`, the agent's disk cache is tried first, and a downloaded block is added to it.
        """
        if is_kept and (found := await run_in_thread(self._block_cache.read, name)) is not None:
            return found
        data = await self.requests.get(name)
        if is_kept:
            await run_in_thread(self._block_cache.keep, FileBlock(bytes.fromhex(name), len(data)), data)
        return data


async def _complete(
    upload: BlockUpload,
    contents: tuple[FileBlock, ...],
    packed_entries: Sequence[bytes],
    *,
    files: int,
    top: str,
    outer_links: bytes,
    keeps_times: bool,
) -> StoredBundle:
    """Add a bundle's index and its root to an upload. `packed_entries` has the data of each index block."""
    index = await upload.add_packed(packed_entries)
    size = sum(block.length for block in contents)
    root = BundleRoot(contents=contents, entries=index, files=files, size=size, top=top, outer_links=outer_links)
    try:
        packed = replace(root, keeps_times=keeps_times).pack()
    except PistageError as error:
        raise ExecutionError(FailureClass.FAILURE, error.message) from None
    block = await upload.add_root(packed)
    return StoredBundle(name=block.name, files=files, size=size)


async def _with_open_parents(
    tree: FileTree, entries: list[BundleEntry], only: Collection[str] | None
) -> tuple[list[BundleEntry], Collection[str] | None]:
    """Return `entries` and the path filter `only`, both extended by the parent directories that `tree` lacks.

    The added directories are world-writable. If `only` is None, all entries are wanted, and it stays None.
    """
    wanted = entries if only is None else [entry for entry in entries if entry.path in only]
    parents = await open_parents(tree, wanted)
    if only:
        only = {*only, *(entry.path for entry in parents)}
    return parents + entries, only


def _window_bytes_of(block: FileBlock) -> int:
    """Return how many bytes of a download's window a block takes."""
    return max(block.length, _REQUEST_BYTES_MIN)


def _damaged() -> ExecutionError:
    return ExecutionError(FailureClass.FAILURE, "the stored files are damaged")


def _renamed(entries: Sequence[BundleEntry], rename: PathMapper | None) -> list[BundleEntry]:
    if rename is None:
        return list(entries)
    renamed = []
    for entry in entries:
        path = rename(entry.path)
        renamed.append(entry if path == entry.path else replace(entry, path=path))
    return renamed


def _defer_outer_links(entries: Sequence[BundleEntry], links: dict[str, BundleEntry]) -> list[BundleEntry]:
    """Update `links` with the outer links among `entries`, and return the other entries."""
    for entry in entries:
        if entry.is_outer:
            links[entry.path] = entry
        else:
            links.pop(entry.path, None)
    return [entry for entry in entries if not entry.is_outer]


def _cut_into_blocks(
    entries: Sequence[BundleEntry], rename: PathMapper | None, is_by_path: bool
) -> tuple[list[int], list[bytes]]:
    """Return a pair for a bundle of `entries`: the length of each content block, and the data of each index block."""
    entries = _renamed([entry for entry in entries if not entry.is_outer], rename)
    if is_by_path:
        return lengths_by_path(entries), list(index_by_path(entries))
    return list(block_lengths(entry.size for entry in entries)), list(pack_entries(entries))


def _count_files(entries: Iterable[BundleEntry]) -> int:
    return sum(entry.kind is not FileKind.DIRECTORY for entry in entries)
