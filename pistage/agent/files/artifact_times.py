"""Finds the files in a task's artifacts that differ only in their contents, and therefore need different times.

"Lookalikes" are files with the same base name and size, such as `a/VERSION` and `b/VERSION`. BuildKit confuses them if
their times are equal too: see `file_times`. A bundle stores the concatenated contents of its files in blocks, so a file
may span several blocks, and a block may hold several files.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Hashable, Iterator, Sequence
from functools import cached_property
from hashlib import sha256

from pistage.agent.files.file_times import lookalikes, time_offsets
from pistage.agent.files.transfers import FileTransfers
from pistage.background import run_in_thread
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry, BundleRoot, FileBlock


class _Piece(Frozen, kw_only=False, gc=False):
    """The part of a file's contents that one block holds."""

    block: FileBlock
    start: int
    end: int


class ArtifactLookalikes:
    """Compares the files of one task's artifacts that have the same name and size.

    Call `add` for each artifact in the order of their arrival, then `compare` for each, and then `time_offsets`. An
    artifact is given as its bundle and its `directory`, as for `FileTransfers.put`. The methods raise ExecutionError.
    """

    def __init__(self, transfers: FileTransfers) -> None:
        self._transfers = transfers
        # Maps an artifact's (bundle, directory) to its root, which lists its blocks, and to its files.
        self._listings: dict[tuple[str, str | None], tuple[BundleRoot, list[BundleEntry]]] = {}
        self._restored: dict[str, BundleEntry] = {}  # by path; a later artifact replaces the files of an earlier one
        self._digests: dict[str, Hashable] = {}  # by path: a value that identifies the file's contents

    async def add(self, bundle: str, directory: str | None) -> None:
        """Read the list of an artifact's files, unless they keep their times."""
        if (await self._transfers.read_root(bundle, is_kept=True)).keeps_times:
            return
        root, entries = await self._transfers.read_placed(bundle, directory=directory, is_kept=True)
        self._listings[bundle, directory] = root, entries
        self._restored.update((entry.path, entry) for entry in entries)

    async def compare(self, bundle: str, directory: str | None) -> None:
        """Compute a digest for each file of an artifact that has a lookalike."""
        listing = self._listings.get((bundle, directory))
        if listing is not None and self._lookalike_paths:
            root, entries = listing
            self._digests |= await _fetch_digests(self._transfers, root, entries, self._lookalike_paths)

    async def time_offsets(self) -> dict[str, int]:
        """Return the nanoseconds to add to the common time of the artifacts, by workspace path."""
        return await run_in_thread(time_offsets, self._groups, self._digests)

    @cached_property
    def _groups(self) -> list[list[BundleEntry]]:
        return lookalikes(self._restored.values())

    @cached_property
    def _lookalike_paths(self) -> set[str]:
        return {entry.path for group in self._groups for entry in group}


async def _fetch_digests(
    transfers: FileTransfers, root: BundleRoot, entries: Sequence[BundleEntry], paths: Container[str]
) -> dict[str, Hashable]:
    """Return a value that identifies the contents of each file at `paths`: the digests of the file's pieces.

    A piece that fills a whole block has the block's digest, which is already known. Only the blocks that several files
    share are downloaded, to hash the pieces in them.
    """
    # `_pieces_of` is a generator, so its work happens in the thread, when `dict` consumes it.
    files: dict[str, list[_Piece]] = await run_in_thread(dict, _pieces_of(root, entries, paths))
    digests: dict[_Piece, bytes] = {}
    shared: defaultdict[FileBlock, list[_Piece]] = defaultdict(list)
    for pieces in files.values():
        for piece in pieces:
            if piece.end - piece.start == piece.block.length:
                digests[piece] = piece.block.digest
            else:
                shared[piece.block].append(piece)
    in_order = iter(shared.values())  # `copy_blocks` calls `hash_block` once for each key of `shared`, in this order

    async def hash_block(content: bytes) -> None:
        digests.update(await run_in_thread(_hash_pieces, content, next(in_order)))

    await transfers.copy_blocks(list(shared), hash_block, is_kept=transfers.could_keep(root))
    return {path: tuple(digests[piece] for piece in pieces) for path, pieces in files.items()}


def _pieces_of(
    root: BundleRoot, entries: Sequence[BundleEntry], paths: Container[str]
) -> Iterator[tuple[str, list[_Piece]]]:
    """Yield where the contents of the files at `paths` are, in a bundle that has these `entries`."""
    block_index = 0
    start = 0  # the offset in that block at which the next file begins
    for entry in entries:
        is_wanted = entry.path in paths
        pieces = []
        left = entry.size
        while left:
            block = root.contents[block_index]
            end = min(start + left, block.length)
            if is_wanted:
                pieces.append(_Piece(block, start, end))
            left -= end - start
            start = end
            if end == block.length:
                block_index += 1
                start = 0
        if is_wanted:
            yield entry.path, pieces


def _hash_pieces(content: bytes, pieces: Sequence[_Piece]) -> dict[_Piece, bytes]:
    return {piece: sha256(content[piece.start : piece.end]).digest() for piece in pieces}
