"""Conflicts between the files of matrix jobs."""

from __future__ import annotations

import re
from itertools import product

from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry, BundleRoot, block_of
from pistage.wire.job_files import find_conflict


class Bundles:
    """Stored bundles whose blocks have three bytes, so that files share and span blocks."""

    def __init__(self) -> None:
        self._blocks, self._indexes = {}, {}

    def store(self, files: dict[str, bytes], *, top="", source="a.rows", is_counterpart=False) -> StoredFiles:
        name, content = f"a:{len(self._indexes)}", b"".join(files.values())
        pieces = [content[at : at + 3] for at in range(0, len(content), 3)]
        self._blocks |= {block_of(piece).name: piece for piece in pieces}
        root = BundleRoot(contents=tuple(map(block_of, pieces)), entries=(), files=len(files), size=0, top=top)
        self._indexes[name] = root, [BundleEntry(path=path, size=len(one)) for path, one in files.items()]
        return StoredFiles(directory="", bundle=name, source=source, job=name, is_counterpart=is_counterpart)

    async def read_index(self, bundle):
        return self._indexes[bundle]

    async def conflict_in(self, received) -> str | None:
        return await find_conflict(received, self.read_index, self.get)

    async def get(self, name):
        return self._blocks[name]


async def test_contents_must_agree_among_the_counterparts_or_else_among_all_jobs() -> None:
    for jobs in product(product([None, b"", b"rows of eu", b"rows of us"], [False, True]), repeat=3):
        bundles = Bundles()
        received = [
            bundles.store({f"own{at}": b"x" * at} | ({} if rows is None else {"rows": rows}), is_counterpart=is_own)
            for at, (rows, is_own) in enumerate(jobs)
        ]
        if len({rows for rows, is_own in jobs if is_own} - {None} or {rows for rows, _ in jobs} - {None}) > 1:
            assert re.match(
                r"a:\d and a:\d have different contents at rows: write", await bundles.conflict_in(received)
            )
        else:
            assert await bundles.conflict_in(received) is None


async def test_only_the_same_workspace_path_of_the_same_artifact_conflicts() -> None:
    bundles = Bundles()
    apart = [bundles.store({"f": b"1"}, top="eu"), bundles.store({"f": b"2"}, top="us")]
    assert await bundles.conflict_in([*apart, bundles.store({"eu/f": b"3"}, source="b.rows")]) is None
    assert "at eu/f" in await bundles.conflict_in([*apart, bundles.store({"eu/f": b"3"})])
