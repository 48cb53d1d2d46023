"""Tests of which resource limits an engine enforces, judged by its description of itself."""

from typing import Any

import pytest

from pistage.agent.runtimes.docker.engine.facts import EngineFacts

ALL = ("cpu", "memory", "swap", "pids")
V2 = {"CgroupVersion": "2", "CgroupDriver": "systemd"}
ROOTLESS = {"SecurityOptions": ["name=seccomp,profile=default", "name=rootless"]}
#: Podman reports this on cgroup v2 although the limits work.
DENIES = {"CpuCfsQuota": False, "MemoryLimit": False, "SwapLimit": False}


@pytest.mark.parametrize(
    ("name", "info", "controllers", "unenforced"),
    [
        ("Engine", {}, None, ()),
        ("Engine", V2 | {"MemoryLimit": False, "SwapLimit": False}, None, ("memory", "swap")),
        ("Engine", V2 | ROOTLESS | {"CpuCfsQuota": False}, None, ("cpu",)),
        ("Engine", V2 | ROOTLESS | {"CgroupDriver": "none"}, None, ALL),
        ("Podman Engine", {"CgroupVersion": "1", "PidsLimit": False}, None, ("pids",)),
        ("Podman Engine", {"CgroupVersion": "1", "MemoryLimit": True} | ROOTLESS, None, ALL),
        ("Podman Engine", V2 | DENIES, None, ()),
        ("Podman Engine", V2 | DENIES | ROOTLESS, ("cpu", "memory", "pids"), ()),
        ("Podman Engine", V2 | DENIES | ROOTLESS, ("memory", "pids"), ("cpu",)),
        ("Podman Engine", V2 | ROOTLESS | {"CgroupDriver": "cgroupfs"}, ("cpu", "memory", "pids"), ALL),
    ],
)
def test_unenforced_limits(
    name: str, info: dict[str, Any], controllers: tuple[str, ...] | None, unenforced: tuple[str, ...]
) -> None:
    facts = EngineFacts(version={"Components": [{"Name": name}]}, info=info, controllers=controllers)
    assert facts.unenforced == unenforced
    assert facts.can_limit == (unenforced in {(), ("pids",)})
