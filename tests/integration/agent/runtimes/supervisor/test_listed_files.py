"""Tests of the parser for the supervisor's file listings, with generated listings that arrive in arbitrary pieces."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest

from pistage.agent.runtimes.common.contract import STDOUT
from pistage.agent.runtimes.common.file_trees import fingerprint_of
from pistage.agent.runtimes.supervisor import listed_files
from pistage.agent.runtimes.supervisor.listed_files import ListedTree, SupervisorCommandOutput
from pistage.core.paths.selection import Selection
from pistage.wire.bundles import BundleEntry, FileKind

TYPES = {FileKind.FILE: 0o100000, FileKind.DIRECTORY: 0o040000, FileKind.LINK: 0o120000}
PARTS = ("a", " ", "\n", "ü", "\udcff", ",", "81a4 1 2 3,4,5,6,7,8 ", "a1ff ")


class RecordedTree(ListedTree):
    def __init__(self, listed: bytes, rng: Random) -> None:
        super().__init__("/top")
        self._recorded, self._rng, self._at = listed, rng, 0

    @asynccontextmanager
    async def listing(self, words: Sequence[str]) -> AsyncIterator[Any]:
        self._at = 0
        yield self

    def reading(self, rows: bytes) -> Any:
        raise NotImplementedError

    def broken(self, what: str) -> Exception:
        return ConnectionError(what)

    async def read_out(self) -> SupervisorCommandOutput | None:
        begin, self._at = self._at, self._at + self._rng.randrange(1, 80)
        return SupervisorCommandOutput(STDOUT, data) if (data := self._recorded[begin : self._at]) else None

    async def write_in(self, data: bytes) -> None:
        assert self._at >= len(self._recorded), "the listing has not ended"


def an_entry(number: int, rng: Random) -> BundleEntry:
    kind, name, target = rng.choice(list(TYPES)), *("".join(rng.choices(PARTS, k=3)) for _ in range(2))
    return BundleEntry(
        path=f"{number:03}{name}",
        kind=kind,
        mode=rng.randrange(1 << rng.randrange(13)),
        mtime_ns=rng.randrange(2**62),
        size=rng.randrange(2**40) if kind is FileKind.FILE else 0,
        target=target if kind is FileKind.LINK else "",
    )


def record_of(entry: BundleEntry, inode: str) -> str:
    seconds, nanoseconds = divmod(entry.mtime_ns, 10**9)
    head = f"{TYPES[entry.kind] | entry.mode:x} {entry.size:x} {seconds:x} {nanoseconds:x}{inode} /top/{entry.path}\0"
    return f"{head}{entry.target}\0" if entry.target else head


@pytest.mark.parametrize("seed", range(10))
async def test_listing_is_parsed_wherever_it_is_split(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listed_files, "_BATCH_BYTES", 50)
    rng, everything = Random(seed), Selection(["*"])
    entries = [an_entry(number, rng) for number in range(40 * (seed > 0))]
    records = [record_of(entry, ",1,2,3,4,5" * (seed % 2)) for entry in entries] + ["11a4 0 0 0 /top/pipe\0"]
    listed = ("".join(rng.sample(records, len(records))) + "\0").encode("utf-8", "surrogateescape")
    tree = RecordedTree(listed, rng)
    found = await tree.find(everything)
    assert (found.entries, found.others) == (entries, ["pipe"])
    assert await tree.fingerprint(everything) == fingerprint_of(found.entries)
    with pytest.raises(ConnectionError, match="cut off"):
        await RecordedTree(listed[: rng.randrange(len(listed))], rng).fingerprint(everything)
