"""Parses the submodules that `.gitmodules` declares."""

from __future__ import annotations

import os
from collections import defaultdict
from typing import Final

from pistage.value import Frozen

SUBMODULES_MAX: Final = 500  # per checkout, including nested submodules
_TRUE: Final = frozenset({"true", "yes", "on", "1", ""})  # a key without a value is true


class Submodule(Frozen):
    """A section of `.gitmodules`."""

    name: str
    path: str
    url: str
    is_shallow: bool = False


def submodules_in(listed: bytes) -> list[Submodule]:
    """Parse `git config --list -z` output, and return the submodules that `git submodule update` would fetch."""
    sections: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for line in os.fsdecode(listed).split("\0"):
        key, _, value = line.partition("\n")
        if key.startswith("submodule."):
            name, _, setting = key.removeprefix("submodule.").rpartition(".")
            sections[name][setting] = value
    submodules = []
    for name, section in sections.items():
        is_complete = "path" in section and "url" in section
        if not is_complete or section.get("update") == "none":
            continue
        path = section["path"].rstrip("/")
        is_shallow = section.get("shallow", "no").lower() in _TRUE
        submodules.append(Submodule(name=name, path=path, url=section["url"], is_shallow=is_shallow))
    return submodules
