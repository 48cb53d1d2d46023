"""The modification times that a task's files get, on which build tools base their decisions.

`make` rebuilds a file only if a source is newer, so a cache must be older than the checkout and the artifacts. BuildKit
skips a file whose name, size and time it has seen, so files that differ only in their contents need different times.
"""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Final

from pistage.agent.runtimes.common.file_trees import path_sort_key
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

SECOND_NS: Final = 1_000_000_000
#: An upper bound for `time_offsets`, which moves a time by 1 ns per directory. No checkout has this many directories.
_OFFSET_MAX_NS: Final = 1_000_000


def checkout_time_ns(now_ns: int) -> int:
    """Return the time for the files of a checkout, which is near the start of the current second.

    The time is moved back because the clock of a file system can lag behind the agent's, and a file that a step writes
    must not seem older than its sources. For example, 12.5 s becomes 12 s + 0.001 s + 0.0005 s.
    """
    fraction_ns = now_ns % SECOND_NS
    second_start_ns = now_ns - fraction_ns
    # The margin keeps a file inside this second even if `time_offsets` makes the file older.
    margin_ns = _OFFSET_MAX_NS
    # A thousandth of the fraction is kept, so that two checkouts in the same second get different times.
    shrunk_fraction_ns = fraction_ns // 1_000
    return second_start_ns + margin_ns + shrunk_fraction_ns


def lookalikes(entries: Iterable[BundleEntry]) -> list[list[BundleEntry]]:
    """Return the groups of two or more files that have the same name and size, and may differ in their contents."""
    groups: defaultdict[tuple[str, int], list[BundleEntry]] = defaultdict(list)
    for entry in entries:
        if entry.kind is FileKind.FILE and entry.size:
            name = entry.path.rpartition("/")[2]
            groups[name, entry.size].append(entry)
    return [group for group in groups.values() if len(group) > 1]


def time_offsets(groups: Iterable[Sequence[BundleEntry]], digests: Mapping[str, Hashable]) -> dict[str, int]:
    """Return the nanoseconds to add to file times, by path, so that files with different contents get different times.

    `groups` is the result of `lookalikes`, and `digests` identifies the contents of each file, by path.

    The first file of a group keeps its time, and so does every file with the same contents. The other files move. Their
    directories are numbered from 1, and a file moves by the number of its directory. For example, if `a/VERSION`,
    `b/VERSION` and `c/VERSION` all differ, the result is `{"b/VERSION": 1, "c/VERSION": 2}`.

    Autotools sources, such as `Makefile.am`, get a negative offset. If they became newer, `make` would regenerate the
    committed files that depend on them.
    """
    moved: list[str] = []
    for group in groups:
        paths = [entry.path for entry in group]
        first = min(paths, key=lambda path: _directory_order(posixpath.dirname(path)))
        moved += [path for path in paths if digests[path] != digests[first]]
    directories = sorted({posixpath.dirname(path) for path in moved}, key=_directory_order)
    offsets = {directory: offset for offset, directory in enumerate(directories, start=1)}
    return {path: offsets[posixpath.dirname(path)] * (-1 if _is_autotools_source(path) else 1) for path in moved}


def touched(entries: Iterable[BundleEntry], mtime_ns: int, offsets_ns: Mapping[str, int]) -> list[BundleEntry]:
    """Return `entries` with the time `mtime_ns`, plus their `time_offsets`."""
    return [replace(entry, mtime_ns=mtime_ns + offsets_ns.get(entry.path, 0)) for entry in entries]


def backdated(entries: Sequence[BundleEntry], before_s: int) -> list[BundleEntry]:
    """Return `entries` with times before the second `before_s`, in the same order of age.

    Times move by whole seconds, and no further than necessary. Tools that compare only seconds therefore see the same
    order too, and one file from the distant future does not move the others. For example, if `before_s` is 10, the
    seconds 5, 9, 10 and 99 become 5, 7, 8 and 9.
    """
    moved_s: dict[int, int] = {}  # by how many seconds each original second moves back
    limit_s = before_s
    for second in sorted({entry.mtime_ns // SECOND_NS for entry in entries}, reverse=True):
        if second < limit_s:
            break
        limit_s -= 1
        moved_s[second] = second - limit_s
    if not moved_s:
        return list(entries)
    return [
        replace(entry, mtime_ns=entry.mtime_ns - moved_s.get(entry.mtime_ns // SECOND_NS, 0) * SECOND_NS)
        for entry in entries
    ]


def _is_autotools_source(path: str) -> bool:
    name = posixpath.basename(path)
    return name.endswith((".am", ".ac", ".m4")) and name != "aclocal.m4"


def _directory_order(directory: str) -> tuple[bool, str]:
    """Sort Git's own directories last, so that their files move instead of the repository's."""
    return "/.git/" in f"/{directory}/", path_sort_key(directory)
