"""Where the control groups of containers are, if the agent can have any. runc makes, limits and removes them."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

from pistage.agent.runtimes.common.cgroups import has_killed_for_memory

NO_CGROUPS: Final = (
    "containers have no limits of processors and memory, and tasks that set `cpus` or `memory` go to other agents: that"
    " takes root, or a delegated control group of version 2 (`systemd-run --user --scope pistage …`)"
)
_TOP: Final = "sys/fs/cgroup"
_OURS: Final = "pistage"
_NEEDED: Final = frozenset({"cpu", "memory", "pids"})


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerGroups:
    """The groups of containers are below `parent`, a path in the hierarchies that are mounted at `top`."""

    top: Path
    parent: PurePosixPath
    is_unified: bool  # version 2
    limits_swap: bool

    @classmethod
    def find(cls, *, is_rootless: bool, root: Path = Path("/")) -> ContainerGroups | None:
        """Those of this machine, whose files are below `root`; None if this user can make none."""
        top = root / _TOP
        is_unified = (top / "cgroup.controllers").exists()
        above = PurePosixPath("/") if not is_rootless else _delegated(root) if is_unified else None
        if above is None:
            return None
        limits_swap = is_unified or (top / "memory/memory.memsw.limit_in_bytes").exists()
        return cls(top=top, parent=above / _OURS, is_unified=is_unified, limits_swap=limits_swap)

    def path_of(self, container: str) -> str:
        """`cgroupsPath` of a container."""
        return str(self.parent / container)

    def has_killed(self, container: str) -> bool:
        """Whether the kernel has killed a process of a running container for memory."""
        group = self.path_of(container).lstrip("/")
        file = f"{group}/memory.events" if self.is_unified else f"memory/{group}/memory.oom_control"
        return has_killed_for_memory(self.top / file)


def _delegated(root: Path) -> PurePosixPath | None:
    """The highest group above this process that its user may divide. One with processes cannot be divided."""
    lines = _text_in(root / "proc/self/cgroup").splitlines()
    own = next((PurePosixPath(line[3:]) for line in lines if line.startswith("0::/")), PurePosixPath("/"))
    for group in reversed(own.parents) if ".." not in own.parts else ():
        directory = root / _TOP / group.relative_to("/")
        is_ours = all(os.access(directory / name, os.W_OK) for name in (".", "cgroup.procs", "cgroup.subtree_control"))
        is_able = set(_text_in(directory / "cgroup.controllers").split()) >= _NEEDED
        if is_ours and is_able and not _text_in(directory / "cgroup.procs").strip():
            return group
    return None


def _text_in(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes())
    except OSError:
        return ""
