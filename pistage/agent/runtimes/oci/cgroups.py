"""Finds the cgroup under which the agent may create containers, if any. runc creates and removes their cgroups."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

from pistage.agent.runtimes.common.cgroups import has_killed_for_memory
from pistage.file_status import exists
from pistage.value import Frozen

LIMITS_REQUIREMENTS: Final = (
    "this requires the controllers `cpu`, `memory` and `pids`, and root or a delegated cgroup v2 "
    "(`systemd-run --user --scope pistage …`)"
)
NO_CGROUPS: Final = (
    "containers have no CPU and memory limits, so tasks that set `cpus` or `memory` go to other agents: "
    + LIMITS_REQUIREMENTS
)
_TOP: Final = "sys/fs/cgroup"
_OURS: Final = "pistage"
_MOVED: Final = "init"  # the child cgroup into which `_vacate` moves processes
_MOVES_MAX: Final = 5  # several rounds, because processes may fork during the move
_NEEDED: Final = frozenset({"cpu", "memory", "pids"})


class ContainerCgroups(Frozen):
    """Describes where the agent creates the cgroups of containers, and which limits those support.

    `top` is the mount point of the cgroup file system. `parent` is the cgroup under which each container gets a child
    cgroup.
    """

    top: Path
    parent: PurePosixPath
    is_unified: bool  # cgroup v2
    limits_swap: bool
    # Whether CPU and memory can be limited. Even if not, an agent that runs as root needs cgroups to block its
    # containers' access to devices.
    can_limit: bool = True

    @classmethod
    def find(cls, *, is_rootless: bool, root: Path = Path("/")) -> ContainerCgroups | None:
        """Find the cgroup under which the agent can create containers, or return None if there is none.

        `root` is the directory that contains /sys and /proc. If the agent itself runs in a container, there is a side
        effect: that container's processes are moved to a child cgroup.
        """
        top = root / _TOP
        is_unified = exists(top / "cgroup.controllers")
        if is_unified:
            _vacate(top)
        above: PurePosixPath | None = PurePosixPath("/")
        if is_rootless:
            above = _delegated(root) if is_unified else None
        if above is None:
            return None
        limits_swap = is_unified or exists(top / "memory/memory.memsw.limit_in_bytes")
        can_limit = not is_unified or _can_divide(top / above.relative_to("/"))
        return cls(top=top, parent=above / _OURS, is_unified=is_unified, limits_swap=limits_swap, can_limit=can_limit)

    def path_of(self, container: str) -> str:
        """Return the `cgroupsPath` for a container's specification."""
        return str(self.parent / container)

    def has_killed(self, container: str) -> bool:
        """Return whether the OOM killer has killed a process of a running container."""
        group = self.path_of(container).lstrip("/")
        file = f"{group}/memory.events" if self.is_unified else f"memory/{group}/memory.oom_control"
        return has_killed_for_memory(self.top / file)

    def thaw(self, container: str) -> None:
        """Resume the paused containers of a private engine, because cgroup v1 cannot kill a frozen process."""
        for group, _, _ in os.walk(self.top / "freezer" / self.path_of(container).lstrip("/")):
            with suppress(OSError):
                Path(group, "freezer.state").write_text("THAWED", encoding="ascii")


def would_move_processes(root: Path = Path("/")) -> bool:
    """Return whether setting up cgroups for containers would move existing processes to a child cgroup.

    `ContainerCgroups.find` does that setup. The move is a permanent side effect, so this function lets a caller check
    first.
    """
    return bool(_blocking_processes(root / _TOP)) and os.access(root / _TOP, os.W_OK)


def _delegated(root: Path) -> PurePosixPath | None:
    """Find a cgroup under which a non-root agent may create cgroups for containers, or return None.

    The result is the highest ancestor of the agent's own cgroup that the agent's user may subdivide.
    """
    lines = _text_in(root / "proc/self/cgroup").splitlines()
    # The line for cgroup v2 looks like "0::/user.slice/user-1000.slice/session-1.scope".
    paths = (PurePosixPath(line.removeprefix("0::")) for line in lines if line.startswith("0::/"))
    own = next(paths, PurePosixPath("/"))
    if ".." in own.parts:  # the agent's cgroup is outside the root of its cgroup namespace
        return None
    for group in reversed(own.parents):
        directory = root / _TOP / group.relative_to("/")
        is_ours = all(os.access(directory / name, os.W_OK) for name in (".", "cgroup.procs", "cgroup.subtree_control"))
        if is_ours and _can_divide(directory):
            return group
    return None


def _can_divide(group: Path) -> bool:
    """Return whether a cgroup can enable the needed controllers for its children."""
    controllers = set(_text_in(group / "cgroup.controllers").split())
    return controllers >= _NEEDED and not _blocking_processes(group)


def _blocking_processes(group: Path) -> list[str]:
    """Return the processes that prevent a cgroup from enabling controllers for its children.

    In cgroup v2, a cgroup that contains processes cannot enable controllers. The machine's root cgroup is exempt, and
    is recognized by having no `cgroup.type` file.
    """
    return _text_in(group / "cgroup.procs").split() if exists(group / "cgroup.type") else []


def _vacate(top: Path) -> None:
    """Move all processes from the cgroup `top` to a child cgroup, to allow memory limits for steps.

    This is needed when the agent itself runs in a container, whose root cgroup is `top`. If processes remained in
    `top`, runc would switch the whole cgroup tree to threaded mode, in which memory cannot be limited. The moved
    processes remain subject to the same limits as before.
    """
    for _ in range(_MOVES_MAX):
        for process in _blocking_processes(top):
            with suppress(OSError):
                (top / _MOVED).mkdir(exist_ok=True)
                (top / _MOVED / "cgroup.procs").write_text(process, encoding="ascii")


def _text_in(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes())
    except OSError:
        return ""
