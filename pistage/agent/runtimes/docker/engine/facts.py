"""What an engine reports about itself, and which resource limits it enforces."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from pistage.value import Frozen, field

#: For each limit, the field of `/info` that reports support for it.
_FIELDS: Final = {"cpu": "CpuCfsQuota", "memory": "MemoryLimit", "swap": "SwapLimit", "pids": "PidsLimit"}
_REMEDY: Final = "enable these cgroup controllers; a rootless engine needs cgroup v2 and delegation by systemd"


class EngineFacts(Frozen):
    """The answers to `/version` and `/info`.

    Two fields are reported only by Podman, and are None otherwise. `registries` holds the entries of its
    registries.conf, by prefix. `controllers` lists the cgroup controllers that it may use, and needs cgroup v2.
    """

    version: Mapping[str, Any] = field(default_factory=dict)
    info: Mapping[str, Any] = field(default_factory=dict)
    controllers: tuple[str, ...] | None = None
    registries: Mapping[str, Any] | None = None

    @property
    def is_podman(self) -> bool:
        return any("podman" in str(part.get("Name")).lower() for part in self.version.get("Components") or ())

    @property
    def has_cgroup_v2(self) -> bool:
        return self.info.get("CgroupVersion") == "2"

    @property
    def unenforced(self) -> tuple[str, ...]:
        """Return the limits that the engine does not enforce, out of `cpu`, `memory`, `swap` and `pids`."""
        is_rootless = "name=rootless" in (self.info.get("SecurityOptions") or ())
        has_systemd_cgroup_v2 = self.has_cgroup_v2 and self.info.get("CgroupDriver") == "systemd"
        if is_rootless and not has_systemd_cgroup_v2:
            return tuple(_FIELDS)  # its containers get no cgroup, whatever the kernel supports
        if self.is_podman and self.has_cgroup_v2:
            # Podman derives the `/info` fields from the mounts of cgroup v1, so only its controllers are reliable here.
            if self.controllers is None:  # Podman did not report them
                return ()
            return tuple(name for name in ("cpu", "memory", "pids") if name not in self.controllers)
        return tuple(name for name, key in _FIELDS.items() if self.info.get(key) is False)

    @property
    def can_limit(self) -> bool:
        """Return whether the engine enforces both `cpus` and `memory`."""
        unenforced = self.unenforced
        return "cpu" not in unenforced and "memory" not in unenforced

    @property
    def lacks(self) -> tuple[str, ...]:
        """Return a message about the limits that are not enforced, if there are any."""
        if not self.unenforced:
            return ()
        effect = "" if self.can_limit else ", so tasks with `cpus` or `memory` do not run here"
        return (f"the engine cannot limit {', '.join(self.unenforced)}{effect}: {_REMEDY}",)
