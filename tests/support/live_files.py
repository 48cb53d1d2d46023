"""Lists files in a directory that running servers modify. `Path.rglob` raises if a folder disappears during the
walk.
"""

import os
from collections.abc import Iterator
from pathlib import Path


def files_in(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the files, at any depth, whose paths end in the pattern."""
    paths = (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)
    return sorted(path for path in paths if path.match(pattern) and path.is_file())


def contents_in(directory: Path, pattern: str = "*") -> Iterator[tuple[Path, bytes]]:
    """Yield the matching files with their contents, skipping files that are deleted before they are read."""
    for path in files_in(directory, pattern):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            continue
        yield path, content
