"""Selects the files of a task with `split`, and divides them among its jobs.

A "unit" is what is given to a job as a whole: a file or, with `by: directory`, a directory.
"""

from __future__ import annotations

import hashlib
import heapq
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from statistics import median_low
from typing import Final

from pistage.core import limits
from pistage.core.paths.filters import NOT, expression_of_list
from pistage.core.plans.splits import Split
from pistage.core.reuse.files import selecting_patterns
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError

#: Line breaks, and the surrogates that stand for bytes of a file name that are not UTF-8.
_NOT_IN_A_LINE: Final = re.compile("[\n\r\ud800-\udfff]")


def matching_files(split: Split, paths: Iterable[str]) -> list[str]:
    """Return the paths that `split.files` selects, sorted."""
    return sorted(filter(expression_of_list(split.patterns).fullmatch, paths))


def listing_of(files: Sequence[str]) -> str:
    """Return a digest of a sorted list of paths."""
    return hashlib.sha256("\0".join(files).encode(errors="surrogateescape")).hexdigest()[:32]


def units_of(split: Split, files: Sequence[str]) -> list[str]:
    """Return what is divided: the matching `files`, or their directories. Raise PistageError if that is impossible."""
    _check_every_pattern_matches(split.patterns, files)
    units = sorted({posixpath.dirname(one) or "." for one in files}) if split.is_by_directory else list(files)
    if len(units) > limits.SPLIT_FILES_MAX:
        message = f"split.files matches {len(units):,} files; the limit is {limits.SPLIT_FILES_MAX:,}"
        raise PistageError(Code.TOO_LARGE, f"{message}: use several tasks, or 'by: directory'")
    for unit in units:
        if _NOT_IN_A_LINE.search(unit):
            message = f"{shortened(unit)!a} matches split.files, but has a line break or is not UTF-8"
            raise PistageError(Code.INVALID, f"{message}: rename it, or exclude it with '!'")
    return units


def timing_key(unit: str) -> str:
    """Return the short name under which the duration of a file is stored."""
    return hashlib.blake2b(unit.encode(), digest_size=6).hexdigest()


def divide(units: Sequence[str], times_ms: Mapping[str, int], jobs: int) -> list[int]:
    """Return the number of the job, from 1, that runs each unit. `times_ms` is keyed by `timing_key`.

    The longest remaining unit goes to the job with the least work (Graham's LPT rule). An unknown unit counts as the
    median of the known ones. A job stays empty only if there are more jobs than units.
    """
    durations_ms = [times_ms.get(timing_key(unit)) for unit in units]  # None for a unit that was never measured
    measured = [duration for duration in durations_ms if duration is not None]
    median_ms = median_low(measured) if measured else 0
    # Adding 1 spreads the units that take no time, which would otherwise all go to the same job.
    weights = [1 + (median_ms if duration is None else duration) for duration in durations_ms]
    loads = [(0, number) for number in range(1, jobs + 1)]  # a min-heap of each job's total weight and its number
    numbers = [0] * len(units)
    longest_first = sorted(range(len(units)), key=lambda at: -weights[at])
    for at in longest_first:
        load, number = loads[0]
        numbers[at] = number
        heapq.heapreplace(loads, (load + weights[at], number))
    return numbers


def lines_of(split: Split, units: Iterable[str]) -> str:
    """Return the content of $PISTAGE_SPLIT. `./` keeps a name from being read as an option or a Go import path."""
    lines = []
    for unit in units:
        is_subdirectory = split.is_by_directory and unit != "."
        prefix = "./" if is_subdirectory or unit[0] in "-@" else ""
        lines.append(f"{prefix}{unit}\n")
    return "".join(lines)


def _check_every_pattern_matches(patterns: Sequence[str], files: Sequence[str]) -> None:
    """Raise PistageError if there are no files, or if a pattern selects none. Exclusions (`!...`) need not match."""
    # `**` matches every file, so it counts as matched as soon as there is any.
    matched = {"**", *selecting_patterns(patterns, files)} if files else set()
    unmatched = [one for one in patterns if not one.startswith(NOT) and one not in matched]
    if unmatched or not files:
        pattern = shortened(unmatched[0] if unmatched else patterns[0])
        raise PistageError(Code.INVALID, f"{pattern!r} in split.files matches no file of the task's checkout")
