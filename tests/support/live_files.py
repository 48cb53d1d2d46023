"""The files of a directory in which servers are at work. `Path.rglob` raises if a folder is removed while it walks."""

import os
from collections.abc import Iterator
from pathlib import Path


def files_in(directory: Path, pattern: str = "*") -> list[Path]:
    """The files at any depth whose paths end in the pattern."""
    paths = (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)
    return sorted(path for path in paths if path.match(pattern) and path.is_file())


def contents_in(directory: Path, pattern: str = "*") -> Iterator[tuple[Path, bytes]]:
    """Those files with their contents, unless they are removed before they are read."""
    for path in files_in(directory, pattern):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            continue
        yield path, content
