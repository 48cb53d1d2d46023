"""Uploads and downloads bundles (the file sets of artifacts and caches), a few blocks at a time."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from itertools import accumulate, pairwise
from typing import Final

from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.files.chunking import block_lengths, index_by_path, lengths_by_path, spans_of
from pistage.agent.files.common_files import write_only
from pistage.agent.files.file_modes import open_parents, opened
from pistage.agent.files.file_times import backdated, touched
from pistage.agent.files.requests import FileRequests
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.disk_caches import DiskCache
from pistage.agent.runtimes.common.file_trees import Contents, FileTree, ReadableFiles
from pistage.agent.session.connection import MasterSession
from pistage.background import run_in_thread
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass
from pistage.errors import PistageError
from pistage.value import Frozen, replace
from pistage.wire.bundles import (
    BundleEntry,
    BundleRoot,
    FileBlock,
    FileKind,
    block_of,
    pack_entries,
    pack_outer_links,
    unpack_entries,
    unpack_outer_links,
    unpack_root,
)
from pistage.wire.stored_files import CacheRequest, FoundCache, UploadRequest

_NAME: Final = re.compile(r"[0-9a-f]{64}")  # the name of a bundle
_SENT_AT_ONCE: Final = 12  # limit of spans of blocks in memory, across all of the agent's uploads
_ASKED_AT_ONCE: Final = 4
_FETCHED_AHEAD: Final = 8  # blocks prefetched per download

#: Maps a path to another path.
PathMapper = Callable[[str], str]
#: Consecutive blocks with their contents.
_Span = list[tuple[FileBlock, bytes]]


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
        self._kept = kept
        self._room = asyncio.Semaphore(_SENT_AT_ONCE)

    @classmethod
    def of_agent(cls, settings: AgentConfig, session: MasterSession) -> FileTransfers:
        """Create the object that uploads and downloads an agent's artifacts and caches.

        Its requests go to the masters whose addresses the agent's connection (`session`) knows.
        """
        requests = FileRequests(session.calls, wait_s=settings.output_wait)
        return cls(requests, LocalBlockCache(settings.data_dir / "files", bytes_max=settings.cache_max))

    def disk_cache(self) -> DiskCache:
        return self._kept.disk_cache()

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
    ) -> StoredBundle:
        """Upload the files `entries` from the file system `tree` as one artifact or cache.

        On return, the masters have stored the files durably. If `top` is given, all entries must be under that
        directory, and the stored paths are relative to `top`. Otherwise the optional function `named` maps each local
        path to the path to store.

        `is_cut_by_path` makes later versions of the files cheaper to upload. It is not for artifacts: their digests in
        reuse keys and releases cover their blocks, so agents of every version must cut them alike.
        """
        if top:
            named = lambda path: path[len(top) + 1 :]  # noqa: E731
        lengths, packed_entries = await run_in_thread(_cut, entries, named, is_cut_by_path)
        files = [entry for entry in entries if entry.kind is FileKind.FILE]
        contents = await self.send_blocks(partial(tree.read, files), lengths, is_kept)
        links = pack_outer_links(_renamed([entry for entry in entries if entry.is_outer], named))
        return await self.send_index(
            contents,
            packed_entries,
            files=_count(entries),
            top=top,
            is_kept=is_kept,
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
        """Complete a bundle whose `contents` are stored, by uploading its packed `entries` and its root."""
        index, size = await self._send_all(entries, is_kept), sum(block.length for block in contents)
        root = BundleRoot(contents=contents, entries=index, files=files, size=size, top=top, outer_links=outer_links)
        try:
            packed = replace(root, keeps_times=keeps_times).pack()
        except PistageError as error:
            raise ExecutionError(FailureClass.FAILURE, error.message) from None
        # The root goes last, so it never refers to missing blocks.
        (block,) = await self._send_all([packed], is_kept)
        return StoredBundle(name=block.name, files=root.files, size=size)

    async def _send_all(self, pieces: Sequence[bytes], is_kept: bool) -> tuple[FileBlock, ...]:
        return await self.send_blocks(partial(_in_parts, b"".join(pieces)), [len(piece) for piece in pieces], is_kept)

    async def send_blocks(
        self, read: Callable[[Sequence[int]], Contents], lengths: Sequence[int], is_kept: bool = False
    ) -> tuple[FileBlock, ...]:
        """Upload data as blocks of these `lengths`, skipping blocks that the masters already have.

        `read` yields the data in chunks of the given sizes. Return all blocks in order, including the skipped ones.
        """
        blocks: list[FileBlock] = []
        spans = deque(spans_of(lengths))
        contents = read([sum(span) for span in spans])
        async with _raising_one(), aclosing(contents), asyncio.TaskGroup() as group:
            while pieces := await self._some(contents):
                hashed, missing = await self._looked_up(pieces, [spans.popleft() for _ in pieces])
                for span in hashed:
                    new = {block: data for block, data in span if block.digest in missing}
                    missing.difference_update(block.digest for block in new)
                    storing = group.create_task(self._store(new, span if is_kept else []))
                    storing.add_done_callback(lambda _: self._room.release())
                    blocks += [block for block, _ in span]
        return tuple(blocks)

    async def _looked_up(
        self, pieces: list[bytes | bytearray], lengths: Sequence[Sequence[int]]
    ) -> tuple[list[_Span], set[bytes]]:
        """Cut each chunk of file data into blocks of its `lengths`, and ask the masters which of them they lack.

        Return the blocks of each chunk, and the digests of the blocks that must be uploaded.
        """
        try:
            spans = await asyncio.gather(*map(partial(run_in_thread, _hashed), pieces, lengths))
            return spans, await self.requests.missing([block for span in spans for block, _ in span])
        except BaseException:
            self._give_back(pieces)
            raise

    async def _some(self, contents: Contents) -> list[bytes | bytearray]:
        """Read the next few chunks of file data to upload, as many as the memory limit allows.

        Return an empty list at the end of `contents`. Each returned chunk holds one slot of the semaphore that enforces
        the memory limit. The caller must release that slot after uploading the chunk.
        """
        pieces: list[bytes | bytearray] = []
        while len(pieces) < _ASKED_AT_ONCE and not (pieces and self._room.locked()):
            await self._room.acquire()
            try:
                pieces.append(await anext(contents))
            except BaseException as error:
                self._room.release()
                if isinstance(error, StopAsyncIteration):
                    break
                self._give_back(pieces)
                raise
        return pieces

    def _give_back(self, pieces: Sequence[bytes | bytearray]) -> None:
        for _ in pieces:
            self._room.release()

    async def _store(self, new: Mapping[FileBlock, bytes], kept: _Span) -> None:
        for block, data in new.items():
            await self.requests.put(block, data)
        if kept:
            await run_in_thread(self._kept.keep_all, kept)

    # --- downloads ------------------------------------------------------------------------------------------

    async def read_root(self, bundle: str, is_kept: bool = False) -> BundleRoot:
        if _NAME.fullmatch(bundle) is None:  # the name comes from another agent and is used in local paths
            raise _damaged()
        try:
            return unpack_root(await self._piece(bundle, is_kept))
        except PistageError as error:
            raise ExecutionError(FailureClass.FAILURE, error.message) from None

    async def read_index(self, bundle: str, is_kept: bool = False) -> tuple[BundleRoot, list[BundleEntry]]:
        """Download the metadata of the stored artifact or cache whose digest is `bundle`.

        Return a pair: the top-level record, which lists the blocks of file data, and the list of files.
        """
        root = await self.read_root(bundle, is_kept)
        try:
            if is_kept:
                await self._has_fetched(root.entries)
                packed = [data async for data in self._each_kept(root.entries)]
            else:
                packed = [await self.requests.get(block.name) for block in root.entries]
            return root, await run_in_thread(lambda: unpack_entries(packed) + unpack_outer_links(root))
        except PistageError as error:
            raise ExecutionError(FailureClass.FAILURE, error.message) from None

    async def read_placed(
        self, bundle: str, *, directory: str | None = None, placed: PathMapper | None = None, is_kept: bool = False
    ) -> tuple[BundleRoot, list[BundleEntry]]:
        """Return `read_index` with the paths to which `put` would write the files."""
        root, entries = await self.read_index(bundle, is_kept)
        if sum(block.length for block in root.contents) != sum(entry.size for entry in entries):
            raise _damaged()
        above = root.top if directory is None else directory
        return root, await run_in_thread(_renamed, entries, (lambda path: f"{above}/{path}") if above else placed)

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

        `mtime_ns` replaces the stored modification times, unless the artifact has `touch: false`, and `offsets_ns` adds
        to it for some paths. `before_s` backdates the files that are not older than that second. With `is_open`, all
        users can write what all may read, and with `opens_parents` also the directories that are created above it.

        Links that point outside the artifact are not created, but added to `outer_links` by path. Links of earlier
        artifacts are removed from there if this one replaces them.
        """
        root, entries = await self.read_placed(bundle, directory=directory, placed=placed, is_kept=is_kept)
        if only is not None:  # the other files stay in the list, because their contents are in the same blocks
            entries = [entry for entry in entries if entry.path in only or entry.size]
        if mtime_ns is not None and not root.keeps_times:
            entries = await run_in_thread(touched, entries, mtime_ns, offsets_ns or {})
        if before_s is not None:
            entries = await run_in_thread(backdated, entries, before_s)
        if is_open:
            entries = await run_in_thread(opened, entries)
        if opens_parents:
            wanted = entries if only is None else [entry for entry in entries if entry.path in only]
            parents = await open_parents(tree, wanted)
            only = only and {*only, *(entry.path for entry in parents)}
            entries = parents + entries
        if root.outer_links or outer_links:
            entries = await run_in_thread(_defer_outer_links, entries, {} if outer_links is None else outer_links)
        with self._kept.pinned(block.name for block in root.contents):
            write = tree.write if only is None else partial(write_only, tree, only)
            await self._write(root, partial(write, entries), is_kept)
        return StoredBundle(name=bundle, files=root.files, size=root.size)

    def could_keep(self, root: BundleRoot) -> bool:
        """Return whether a bundle fits into the agent's disk cache. Otherwise it would only evict everything else."""
        return self._kept.could_hold(root.size)

    async def _write(
        self, root: BundleRoot, write: Callable[[AsyncIterator[bytes]], Awaitable[None]], is_kept: bool
    ) -> None:
        is_kept = is_kept and self.could_keep(root)
        # A partial cache is worse than none, and a master may fail at any time, so download everything before writing.
        if is_kept and await self._has_fetched(root.contents):
            await write(self._each_kept(root.contents))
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
        pieces: asyncio.Queue[asyncio.Task[bytes] | None] = asyncio.Queue(_FETCHED_AHEAD)
        async with _raising_one(), asyncio.TaskGroup() as group:

            async def fetch() -> None:
                for block in blocks:
                    await pieces.put(group.create_task(self._piece(block.name, is_kept)))
                await pieces.put(None)

            group.create_task(fetch())
            yield _arriving(pieces)

    async def _has_fetched(self, blocks: Sequence[FileBlock]) -> bool:
        """Download any of the file data `blocks` that are missing from the agent's disk cache.

        Return whether all the blocks are in the cache afterwards. The result can be False if disk space is low.
        """
        names = [block.name for block in blocks]
        here = await run_in_thread(self._kept.find_all, names)
        missing = [name for name in dict.fromkeys(names) if name not in here]
        room = asyncio.Semaphore(_FETCHED_AHEAD)

        async def fetch(name: str) -> None:
            async with room:
                await self._piece(name, is_kept=True)

        async with _raising_one(), asyncio.TaskGroup() as group:
            for name in missing:
                group.create_task(fetch(name))
        here |= await run_in_thread(self._kept.find_all, missing) if missing else {}
        return len(here) == len(set(names))

    async def _each_kept(self, blocks: Sequence[FileBlock]) -> AsyncIterator[bytes]:
        names = (block.name for block in blocks)
        for span in spans_of(block.length for block in blocks):
            some = [next(names) for _ in span]
            found: list[bytes | None] = await run_in_thread(list, map(self._kept.read, some))
            for name, data in zip(some, found, strict=True):
                yield data or await self._piece(name, is_kept=True)  # another cache may have evicted the block

    async def _piece(self, name: str, is_kept: bool) -> bytes:
        """Return the block of artifact or cache data with the hex digest `name`, by downloading it from a master.

        With `is_kept`, the agent's disk cache is tried first, and a downloaded block is added to it.
        """
        if is_kept and (found := await run_in_thread(self._kept.read, name)) is not None:
            return found
        data = await self.requests.get(name)
        if is_kept:
            await run_in_thread(self._kept.keep, FileBlock(bytes.fromhex(name), len(data)), data)
        return data


def _damaged() -> ExecutionError:
    return ExecutionError(FailureClass.FAILURE, "the stored files are damaged")


def _renamed(entries: Sequence[BundleEntry], name: PathMapper | None) -> list[BundleEntry]:
    if name is None:
        return list(entries)
    return [entry if (path := name(entry.path)) == entry.path else replace(entry, path=path) for entry in entries]


def _defer_outer_links(entries: Sequence[BundleEntry], links: dict[str, BundleEntry]) -> list[BundleEntry]:
    """Update `links` with the outer links among `entries`, and return the other entries."""
    for entry in entries:
        if entry.is_outer:
            links[entry.path] = entry
        else:
            links.pop(entry.path, None)
    return [entry for entry in entries if not entry.is_outer]


def _cut(entries: Sequence[BundleEntry], name: PathMapper | None, is_by_path: bool) -> tuple[list[int], list[bytes]]:
    """Return the lengths of the blocks with the contents of `entries`, and the blocks that list them."""
    entries = _renamed([entry for entry in entries if not entry.is_outer], name)
    if is_by_path:
        return lengths_by_path(entries), list(index_by_path(entries))
    return list(block_lengths(entry.size for entry in entries)), list(pack_entries(entries))


def _hashed(data: bytes | bytearray, lengths: Sequence[int]) -> _Span:
    return [(block_of(piece), piece) for piece in _split(data, lengths)]


def _split(data: bytes | bytearray, lengths: Sequence[int]) -> Iterator[bytes]:
    for begin, end in pairwise(accumulate(lengths, initial=0)):
        yield bytes(memoryview(data)[begin:end])


def _count(entries: Iterable[BundleEntry]) -> int:
    return sum(entry.kind is not FileKind.DIRECTORY for entry in entries)


async def _in_parts(data: bytes, lengths: Sequence[int]) -> Contents:
    for piece in _split(data, lengths):
        yield piece


async def _arriving(pieces: asyncio.Queue[asyncio.Task[bytes] | None]) -> AsyncIterator[bytes]:
    while (task := await pieces.get()) is not None:
        yield await task


@asynccontextmanager
async def _raising_one() -> AsyncIterator[None]:
    """Unwrap a task group's ExceptionGroup and raise its first error."""
    try:
        yield
    except BaseExceptionGroup as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None
