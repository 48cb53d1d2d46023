"""File trees: how the agent finds, reads and writes files where steps run, whatever runtime that is."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path
from typing import Protocol

from pistage.core.paths.selection import Selection
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry

#: Contents: bytes, or a file of this machine that has them.
Piece = bytes | bytearray | Path
#: What is read, in pieces.
Contents = AsyncGenerator[bytes | bytearray, None]


class FoundFiles(Frozen):
    """What a selection has found, with directories before what is in them, and the paths of `others`, such as pipes."""

    entries: Sequence[BundleEntry]
    others: Sequence[str] = ()


class FileTree(Protocol):
    """The files of a workspace, or of all that a step sees. Paths are relative to its top, and no link is followed.

    Its methods raise ExecutionError.
    """

    #: Absolute paths by which steps know the top.
    names: Sequence[str]

    async def home(self) -> str:
        """The home of the step's user, as an absolute path."""

    async def find(self, selection: Selection) -> FoundFiles:
        """Everything that is selected."""

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        """The files, directories and links at these very paths."""

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """The contents of these files, one after the other, in pieces of these lengths.

        FileChangedError for a file that is not as it was found, unless it `is_growing` and is no shorter.
        """

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[Piece]) -> None:
        """Make files, directories and links, which replace what is there; they belong to the step's user.

        `contents` are those of the files, one after the other.
        """


def shown(path: str) -> str:
    """A path for people, whatever bytes its name has."""
    text = path.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    return text if text.isprintable() and text == text.strip() and text else repr(text)


def in_order(path: str) -> str:
    """A key by which a directory comes right before all that is in it."""
    return path.replace("/", "\0")
