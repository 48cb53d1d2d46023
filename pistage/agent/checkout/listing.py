"""Parses Git's listings of a commit's tree entries and submodules."""

from __future__ import annotations

import os
import stat
import unicodedata
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.checkout.files import refusal
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.core.paths.containment import is_clean
from pistage.git import working_files
from pistage.value import Frozen

DIRECTORY: Final = "040000"
EXECUTABLE: Final = working_files.EXECUTABLE
LINK: Final = working_files.LINK
SUBMODULE: Final = working_files.SUBMODULE
_TRUE: Final = frozenset({"true", "yes", "on", "1", ""})  # a key without a value is true


class TreeEntry(NamedTuple):
    """One line of `git ls-tree`. `name` is the object id."""

    mode: str
    name: str
    size: int
    path: str


class Submodule(Frozen):
    """A section of `.gitmodules`."""

    name: str
    path: str
    url: str
    is_shallow: bool = False


def tree_entries(listed: bytes) -> list[TreeEntry]:
    """Parse the output of `git ls-tree -r -t -l -z`. Raises ExecutionError for a path that is unsafe to check out."""
    entries = []
    for line in os.fsdecode(listed).split("\0")[:-1]:
        about, _, path = line.partition("\t")
        mode, _, name, size = about.split()
        if not is_clean(path) or ".git" in path.lower().split("/"):
            raise refusal(f"it has the path {display_path(path)}, which Git forbids")
        entries.append(TreeEntry(mode, name, int(size) if size.isdigit() else 0, path))
    return entries


def colliding_paths(top: Path, paths: Iterable[str]) -> list[str]:
    """Return those of `paths` under `top` that are the same file as another one with a similar name.

    By default, macOS ignores case and Unicode normalization, so that `README` and `readme` are one file.
    """
    alike: defaultdict[str, list[str]] = defaultdict(list)
    for path in paths:
        alike[unicodedata.normalize("NFD", path).casefold()].append(path)
    names: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
    for folded, group in alike.items():
        for path in group if len(group) > 1 else ():
            with suppress(OSError):
                if not stat.S_ISDIR((status := (top / path).lstat()).st_mode):
                    names[folded, status.st_ino].append(path)
    return sorted(path for group in names.values() if len(group) > 1 for path in group)


def submodules_in(listed: bytes) -> list[Submodule]:
    """Parse `git config --list -z` output, and return the submodules that `git submodule update` would fetch."""
    sections: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for line in os.fsdecode(listed).split("\0"):
        key, _, value = line.partition("\n")
        if key.startswith("submodule."):
            name, _, setting = key.removeprefix("submodule.").rpartition(".")
            sections[name][setting] = value
    return [
        Submodule(
            name=name,
            path=one["path"].rstrip("/"),
            url=one["url"],
            is_shallow=one.get("shallow", "no").lower() in _TRUE,
        )
        for name, one in sections.items()
        if "path" in one and "url" in one and one.get("update") != "none"
    ]
