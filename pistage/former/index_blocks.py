"""Reads all summaries of a log index at once. Current code iterates over `each`."""

from __future__ import annotations

from pathlib import Path

from pistage.master.logs.index_blocks import IndexBlock, each


def read(path: Path) -> list[IndexBlock]:
    """Read a file of log index summaries, each of which describes one group of index records.

    Reading stops at the first damaged or truncated summary. A missing file counts as empty.
    """
    return list(each(path))
