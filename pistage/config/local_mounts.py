"""What `pistage run` opened to the agent of this machine: directories beside its `bind_paths`, and working trees.

Each kind is a file in the agent's data directory. Only its user can write that, and steps never see it.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path

_FILE = "opened-paths"
_TREES = "opened-trees"
_TREE_NAME_CHARS_MAX = 40


def opened_paths(data_dir: Path) -> tuple[str, ...]:
    """The paths that were opened to the agent with this data directory."""
    return _read(data_dir / _FILE)


def open_paths(data_dir: Path, paths: Sequence[str]) -> None:
    """Open `paths` until `close_paths`."""
    _add(data_dir / _FILE, paths)


def close_paths(data_dir: Path) -> None:
    """Close all of them."""
    (data_dir / _FILE).unlink(missing_ok=True)


def opened_trees(data_dir: Path) -> tuple[str, ...]:
    """The tops of the working trees that were opened to the agent with this data directory."""
    return _read(data_dir / _TREES)


def open_tree(data_dir: Path, top: Path) -> None:
    """Let tasks begin with a copy of a working tree. That lasts, for retries and approvals of later commands."""
    _add(data_dir / _TREES, [str(top)])


def tree_name(data_dir: Path, top: Path) -> str:
    """What a working tree is called: like its directory, with a number if a tree that was opened earlier has that name.

    The name is the tree's own, and never changes, once the tree is opened.
    """
    names: dict[str, str] = {}
    for path in dict.fromkeys((*opened_trees(data_dir), str(top))):
        name = stem = re.sub(r"[^\w.-]+", "-", Path(path).name).strip(".-")[:_TREE_NAME_CHARS_MAX] or "tree"
        number = 1
        while name in names:
            name = f"{stem}-{(number := number + 1)}"
        names[name] = path
    return next(name for name, path in names.items() if path == str(top))


def _read(file: Path) -> tuple[str, ...]:
    try:
        lines = file.read_text(encoding="utf-8").splitlines()
    except OSError:
        return ()
    return tuple(str(json.loads(line)) for line in lines)


def _add(file: Path, paths: Sequence[str]) -> None:
    if new := dict.fromkeys(path for path in paths if path not in _read(file)):
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # the agent may be about to make it
        fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        with os.fdopen(fd, "wb") as stream:  # in one write, for others may do the same
            stream.write("".join(f"{json.dumps(path)}\n" for path in new).encode())
