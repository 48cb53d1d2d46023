"""Streams test or coverage reports from a workspace through their parser, within limits on their number and size."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.core import limits
from pistage.core.reports import ReportError
from pistage.core.reports.cleaning import ReportCleaner
from pistage.wire.bundles import BundleEntry

_CHUNK_BYTES: Final = 1 << 20


class _Reader(Protocol):
    """A parser of one report file."""

    def feed(self, data: bytes) -> None: ...
    def close(self) -> None: ...


class CombinedReports(Protocol):
    """The data of all test reports, or of all coverage reports. `reader` returns a parser that adds a file."""

    is_incomplete: bool

    def reader(self, path: str = "", written_ns: int = 0) -> _Reader: ...


async def parse_reports(tree: FileTree, files: Sequence[BundleEntry], reports: CombinedReports) -> list[str]:
    """Add the data of `files` to `reports`, and return a message for each problem."""
    notes = []
    accepted = list(_within_limits(files))
    if len(accepted) < len(files):
        most = f"{limits.REPORT_FILES_MAX} files and {limits.REPORT_FILES_BYTES_MAX >> 20} MiB"
        notes.append(f"only {len(accepted)} of {len(files)} reports were read: the limit is {most}")
    # `contents` is one stream for all files. It yields a chunk of each requested length, so no chunk spans two files.
    contents = tree.read(accepted, [length for file in accepted for length in _chunk_lengths(file.size)])
    try:
        for file in accepted:
            reader = reports.reader(file.path, file.mtime_ns)
            cleaner = ReportCleaner()  # sanitizes XML before the parser sees it
            problem = ""
            for _ in _chunk_lengths(file.size):
                data = bytes(await anext(contents))
                if not problem:  # after an error, the remaining chunks are still consumed, to reach the next file
                    problem = await asyncio.to_thread(_feed_reader, reader, cleaner, data)
            if not problem:
                problem = await asyncio.to_thread(_close_reader, reader)
            if problem:
                notes.append(f"the report {display_path(file.path)} {problem}")
    finally:
        await contents.aclose()
    return notes


def _within_limits(files: Sequence[BundleEntry]) -> Iterator[BundleEntry]:
    size = 0
    for file in files[: limits.REPORT_FILES_MAX]:
        size += file.size
        if size <= limits.REPORT_FILES_BYTES_MAX:
            yield file


def _chunk_lengths(size: int) -> list[int]:
    return [min(_CHUNK_BYTES, size - begin) for begin in range(0, size, _CHUNK_BYTES)]


def _feed_reader(reader: _Reader, cleaner: ReportCleaner, data: bytes) -> str:
    """Feed the next chunk of a report to `reader`. Return the parse error, or ""."""
    try:
        reader.feed(cleaner.feed(data))
    except ReportError as error:
        return str(error)
    return ""


def _close_reader(reader: _Reader) -> str:
    """Tell `reader` that the report has ended. Return the parse error, or ""."""
    try:
        reader.close()
    except ReportError as error:
        return str(error)
    return ""
