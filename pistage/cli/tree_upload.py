"""Packs a working tree, and uploads the blocks that the masters lack."""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from pistage.agent.files.chunking import index_by_path
from pistage.agent.files.uploads import BlockUpload
from pistage.agent.files.window import TransferWindow
from pistage.cli.local.packed_history import MergeBase
from pistage.cli.local.packed_tree import PackedTree, TreeChangedError, pack_tree
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.meter import progress_meter
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork
from pistage.client.workers import WorkerStoppedError
from pistage.core import limits
from pistage.core.plans.git import Checkout, GitFacts
from pistage.core.values.sizes import size_text
from pistage.errors import Code, PistageError
from pistage.value import Frozen
from pistage.wire.block_compression import compress_block
from pistage.wire.bundles import BundleRoot, FileBlock, FileKind

if TYPE_CHECKING:
    from pistage.api_types.trees import UploadLimit
    from pistage.client import Client


_TRIES: Final = 3  # if files change while they are read
_NAMED_MAX: Final = 5
_HELD_BYTES_MAX: Final = 16 * limits.BLOCK_BYTES_MAX
#: How many blocks are uploaded at once: at first, after a fast upload, and after one that took more than `_SLOW_S`.
#: The masters drop a block that arrives too slowly, so a slow connection must not be shared between uploads.
_FIRST_PUTS_MAX: Final = 4
_FAST_PUTS_MAX: Final = 8
_SLOW_PUTS_MAX: Final = 1
_SLOW_S: Final = 5.0
_THREADS: Final = _FAST_PUTS_MAX + 2  # two more threads ask the masters which blocks they lack


class TreeSource(Frozen):
    """A working tree, and the checkouts that the tasks want of it. `remote` names the remote of its repository."""

    git: GitFacts
    remote: str
    checkouts: Collection[Checkout]
    base: MergeBase | None = None


class SentTree(Frozen):
    """The digest of an uploaded tree's bundle, and the commit that has its files."""

    bundle: str
    commit: str


class TreeUpload:
    """Uploads one working tree with a blocking `client`, and tells the user what it sends."""

    def __init__(self, client: Client, source: TreeSource, limit: UploadLimit) -> None:
        self._client = client
        self._source = source
        self._limit = limit
        self._told: set[str] = set()

    def send(self) -> SentTree:
        """Upload what the masters lack. Call it outside an event loop.

        Raises PistageError `too_large` before anything is sent if the tree exceeds the limit.
        """
        for _ in range(_TRIES - 1):
            try:
                return asyncio.run(self._send())
            except TreeChangedError:
                self._tell("note: files changed during the upload; reading them again")
        return asyncio.run(self._send())

    async def _send(self) -> SentTree:
        source = self._source
        top = Path(source.git.directory)
        packing = pack_tree(
            top, source.git, source.checkouts, source.remote, base=source.base, check_sizes=self._check_sizes
        )
        async with AsyncExitStack() as stack:
            # Close each progress meter before printing a message. Otherwise the message would be mixed into its line.
            with progress_meter() as progress:
                progress("reading the working tree", 0, 0)
                packed = await stack.enter_async_context(packing)
            self._check_sizes(packed.sizes)
            for warning in packed.warnings:
                self._tell(f"warning: {warning}", fg="yellow")
            if packed.untracked:
                self._tell(_about_untracked(packed.untracked))
            with progress_meter() as progress:
                progress("uploading", 0, packed.size)
                sender = _BlockSender(self._client, lambda done: progress("uploading", done, packed.size))
                with closing(sender):
                    bundle = await _send_bundle(sender, packed)
        stdio.print_message(f"uploaded {size_text(sender.sent_bytes)} for a working tree of {size_text(packed.size)}")
        return SentTree(bundle=bundle, commit=packed.commit)

    def _check_sizes(self, sizes: Mapping[str, int]) -> None:
        limit = self._limit
        total = sum(sizes.values())
        if total > limit["bytes_max"]:
            message = f"the working tree has {size_text(total)}, but {limit['reason']}; the largest files are "
            hint = f"ignore files in .gitignore or .git/info/exclude, or {limit['hint']}"
            raise PistageError(Code.TOO_LARGE, terminal.one_line(message + _largest(sizes)), hint=hint)
        if len(sizes) > limit["files_max"]:
            message = f"the working tree has {len(sizes):,} files, but the limit is {limit['files_max']:,}"
            raise PistageError(Code.TOO_LARGE, message, hint="ignore files in .gitignore or .git/info/exclude")

    def _tell(self, text: str, fg: str | None = None) -> None:
        """Print a line once, however often the tree is sent."""
        if text not in self._told:
            self._told.add(text)
            stdio.print_message(terminal.one_line(text), fg=fg)


class _BlockSender:
    """Sends the requests of a `BlockUpload`, each in a thread with a blocking client. Call `close` at the end.

    `progress` receives the number of bytes that the masters are known to have.
    """

    def __init__(self, client: Client, progress: Callable[[int], None]) -> None:
        self._clients = [client.another() for _ in range(_THREADS)]
        self._idle = list(self._clients)
        self._threads = ThreadPoolExecutor(_THREADS)
        self._puts = TransferWindow(_FIRST_PUTS_MAX)
        self._progress = progress
        self._stored_bytes = 0
        self.sent_bytes = 0  # after compression

    async def missing(self, blocks: Sequence[FileBlock]) -> set[bytes]:
        asked = [(block.name, block.length) for block in blocks]
        missing = set(map(bytes.fromhex, await self._call(lambda client: client.find_missing_blocks(asked))))
        self._count(sum(block.length for block in blocks if block.digest not in missing))
        return missing

    async def put(self, block: FileBlock, data: bytes) -> None:
        async def compress_and_put(client: Client) -> int:
            compressed = compress_block(data)
            await client.put_block(block.name, compressed)
            return len(compressed)

        async with self._puts.holding(1):
            began_s = time.monotonic()
            sent_bytes = await self._call(compress_and_put)
            self._puts.resize(_SLOW_PUTS_MAX if time.monotonic() - began_s > _SLOW_S else _FAST_PUTS_MAX)
        self.sent_bytes += sent_bytes
        self._count(block.length)

    def close(self) -> None:
        """Abort the requests that are under way, and close the connections."""
        for client in self._clients:
            assert isinstance(client.network, SocketNetwork), "threads need a blocking network"
            client.network.cut(WorkerStoppedError())
        self._threads.shutdown(cancel_futures=True)
        for client in self._clients:
            run_blocking(client.network.close())

    def _count(self, stored_bytes: int) -> None:
        self._stored_bytes += stored_bytes
        self._progress(self._stored_bytes)

    def _call[T](self, request: Callable[[Client], Coroutine[Any, Any, T]]) -> Awaitable[T]:
        def call() -> T:
            client = self._idle.pop()  # the most recently used one has an open connection
            try:
                return run_blocking(request(client))
            finally:
                self._idle.append(client)

        return asyncio.get_running_loop().run_in_executor(self._threads, call)


async def _send_bundle(sender: _BlockSender, packed: PackedTree) -> str:
    """Upload the files' contents, their index, and a root block that refers to both. Return the root's digest."""
    async with BlockUpload(sender, TransferWindow(_HELD_BYTES_MAX), None).under_way() as upload:
        contents = await upload.add(partial(packed.read, packed.entries), packed.lengths)
        root = BundleRoot(
            contents=contents,
            entries=await upload.add_packed(list(index_by_path(packed.entries))),
            files=sum(entry.kind is not FileKind.DIRECTORY for entry in packed.entries),
            size=sum(packed.lengths),
        )
        block = await upload.add_root(root.pack())
    return block.name


def _about_untracked(sizes: Mapping[str, int]) -> str:
    count = "1 untracked file" if len(sizes) == 1 else f"{len(sizes):,} untracked files"
    more = ", …" if len(sizes) > _NAMED_MAX else ""
    names = ", ".join(heapq.nlargest(_NAMED_MAX, sizes, key=sizes.__getitem__))
    return f"sending {count} ({size_text(sum(sizes.values()))}): {names}{more}"


def _largest(sizes: Mapping[str, int]) -> str:
    paths = heapq.nlargest(_NAMED_MAX, sizes, key=sizes.__getitem__)
    return ", ".join(f"{path} ({size_text(sizes[path])})" for path in paths)
