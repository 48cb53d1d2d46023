"""The host directories and working trees that `pistage run` has allowed the local agent to use.

Steps may mount these directories in addition to the agent's `bind_paths`. Each list is a file in the agent's data
directory, which only the agent's user can write and steps never see.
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
    """Return the extra host paths that `pistage run` has allowed the local agent to mount for steps.

    `data_dir` is the agent's data directory, where the list is stored.
    """
    return _read(data_dir / _FILE)


def open_paths(data_dir: Path, paths: Sequence[str]) -> None:
    """Allow the local agent to mount the host directories `paths` for steps, until `close_paths` is called.

    `data_dir` is the agent's data directory, where the permission is stored.
    """
    _add(data_dir / _FILE, paths)


def close_paths(data_dir: Path) -> None:
    """Revoke the local agent's permission to mount the extra host directories that `open_paths` allowed.

    `data_dir` is the agent's data directory, where the permission is stored.
    """
    (data_dir / _FILE).unlink(missing_ok=True)


def opened_trees(data_dir: Path) -> tuple[str, ...]:
    """Return the root directories of the local Git working trees that the user has allowed an agent to copy for its
    tasks.

    `data_dir` is the agent's data directory.
    """
    return _read(data_dir / _TREES)


def open_tree(data_dir: Path, top: Path) -> None:
    """Allow the agent in `data_dir` to copy the working tree at `top` for its tasks.

    The permission is permanent, so that it also covers tasks that start later, after a retry or an approval.
    """
    _add(data_dir / _TREES, [str(top)])


def tree_name(data_dir: Path, top: Path) -> str:
    """Return a short, unique name for the local Git working tree whose root directory is `top`.

    The name is based on the directory's name. A number is added if an earlier tree has the same name, as in "app-2".
    The name never changes once `open_tree` has recorded the tree in the agent's data directory, `data_dir`.
    """
    # Names are not stored. They are stable because every call assigns them in the order in which trees were recorded.
    names: dict[str, str] = {}
    for path in dict.fromkeys((*opened_trees(data_dir), str(top))):
        cleaned = re.sub(r"[^\w.-]+", "-", Path(path).name).strip(".-")  # "my app (old)" becomes "my-app-old"
        stem = cleaned[:_TREE_NAME_CHARS_MAX] or "tree"
        name = stem
        number = 1
        while name in names:
            number += 1
            name = f"{stem}-{number}"
        names[name] = path
    return next(name for name, path in names.items() if path == str(top))


def _read(file: Path) -> tuple[str, ...]:
    try:
        lines = file.read_text(encoding="utf-8").splitlines()
    except OSError:
        return ()
    return tuple(str(json.loads(line)) for line in lines)


def _add(file: Path, paths: Sequence[str]) -> None:
    new = dict.fromkeys(path for path in paths if path not in _read(file))
    if new:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # the agent may not have created it yet
        fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        with os.fdopen(fd, "wb") as stream:  # a single write, because other processes may append at the same time
            stream.write("".join(f"{json.dumps(path)}\n" for path in new).encode())
