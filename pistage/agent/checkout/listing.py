"""Parses Git's listing of a commit's tree entries."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

from pistage.agent.checkout.files import refusal
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.core.paths.containment import is_clean
from pistage.git import working_files

DIRECTORY: Final = "040000"
EXECUTABLE: Final = working_files.EXECUTABLE
LINK: Final = working_files.LINK
SUBMODULE: Final = working_files.SUBMODULE


class TreeEntry(NamedTuple):
    """One line of `git ls-tree`. `name` is the object id."""

    mode: str
    name: str
    size: int
    path: str


def tree_entries(listed: bytes) -> list[TreeEntry]:
    """Parse the output of `git ls-tree -r -t -l -z`. Raises ExecutionError for a path that is unsafe to check out."""
    entries = []
    # Each line is "MODE TYPE OBJECT_ID SIZE", a tab, the path and a NUL. A directory or submodule has the size "-".
    for line in os.fsdecode(listed).split("\0")[:-1]:
        about, _, path = line.partition("\t")
        mode, _type, name, size = about.split()
        if not is_clean(path) or ".git" in path.lower().split("/"):
            raise refusal(f"it has the path {display_path(path)}, which Git forbids")
        entries.append(TreeEntry(mode, name, int(size) if size.isdigit() else 0, path))
    return entries
