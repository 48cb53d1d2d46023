"""Tests of the CPUs, memory and labels that an agent offers for running tasks.

Unless they are configured, they are detected on the machine, and a reserve is subtracted from the capacity. Slots limit
how many tasks the agent runs at once.
"""

import os
import platform
from collections.abc import Mapping
from pathlib import Path

import pytest

from pistage.agent.capacity import MachineSize, capacity_of, labels_of
from pistage.agent.gpus import Gpu
from pistage.config.services import AgentConfig
from pistage.core.runtimes import RuntimeName
from tests.support.agent.fake_root import a_root

CORES_MILLI = len(os.sched_getaffinity(0)) * 1000
V1, V2 = "sys/fs/cgroup/cpu/", "sys/fs/cgroup/"


@pytest.mark.parametrize(
    ("files", "cpus_milli"),
    [
        ({}, CORES_MILLI),
        ({V2 + "cpu.max": "max 100000\n"}, CORES_MILLI),
        ({V2 + "cpu.max": "55555 100000\n"}, 555),
        ({V2 + "cpu.max": "1000 100000\n"}, 100),
        ({V2 + "cpu.max": "99900000 100000\n"}, CORES_MILLI),
        ({V1 + "cpu.cfs_quota_us": "-1\n", V1 + "cpu.cfs_period_us": "100000\n"}, CORES_MILLI),
        ({V1 + "cpu.cfs_quota_us": "25000\n", V1 + "cpu.cfs_period_us": "100000\n"}, 250),
        ({V1 + "cpu.cfs_quota_us": "25000\n", V1 + "cpu.cfs_period_us": "0\n"}, CORES_MILLI),
        (
            {
                "proc/self/cgroup": "0::/system.slice/pistage.service\n",
                V2 + "system.slice/pistage.service/cpu.max": "80000 100000\n",
                V2 + "system.slice/cpu.max": "70000 100000\n",
            },
            700,
        ),
        (
            {
                "proc/self/cgroup": "0::/../../x\n4:cpu:/a\nnonsense\n",
                V1 + "a/cpu.cfs_quota_us": "30000",
                V1 + "a/cpu.cfs_period_us": "100000",
            },
            300,
        ),
    ],
    ids=["none", "max", "half", "little", "more than there is", "v1 none", "v1", "v1 broken", "a slice", "v1 group"],
)
def test_a_cpu_quota_limits_the_offered_cores(tmp_path: Path, files: Mapping[str, str], cpus_milli: int) -> None:
    settings = AgentConfig(data_dir=tmp_path)
    assert capacity_of(settings, gpus=0, root=a_root(tmp_path, files)).cpus_milli == cpus_milli


def test_reserve_is_subtracted_unless_the_capacity_is_configured(tmp_path: Path) -> None:
    for given, cpus_milli in (
        ({"reserve_cpus": 0.25}, CORES_MILLI - 250),
        ({"reserve_cpus": 1000}, 100),
        ({"reserve_cpus": 0.5, "cpus": 3}, 3000),
    ):
        settings = AgentConfig(data_dir=tmp_path, **given)  # type: ignore[arg-type]
        assert capacity_of(settings, gpus=0, root=tmp_path).cpus_milli == cpus_milli


def test_an_agent_with_less_than_a_core_still_has_slots(tmp_path: Path) -> None:
    assert capacity_of(AgentConfig(data_dir=tmp_path, cpus=0.2), gpus=0, root=tmp_path).slots == 4


def test_memory_beyond_the_cgroups_limit_is_not_offered(tmp_path: Path) -> None:
    root = a_root(tmp_path, {"sys/fs/cgroup/memory.max": str(1024 * 1024**2)})
    assert capacity_of(AgentConfig(data_dir=tmp_path), gpus=0, root=root).memory_bytes == 768 * 1024**2


@pytest.mark.parametrize(
    ("groups", "file"),
    [
        ("0::/a.slice/b.service\n", "a.slice/b.service/memory.max"),
        ("0::/a.slice/b.service\n", "a.slice/memory.max"),
        ("0::/bücher/b\n", "bücher/memory.max"),
        ("5:cpu:/other\n4:memory:/a/b\n0::/\n", "memory/a/b/memory.limit_in_bytes"),
        ("4:memory:/a/b\n", "memory/a/memory.limit_in_bytes"),
    ],
)
def test_agent_cgroup_memory_limit_applies_to_process_runtimes(tmp_path: Path, groups: str, file: str) -> None:
    def offered(runtime: RuntimeName, root: Path) -> int:
        settings = AgentConfig(data_dir=tmp_path, runtime=runtime, allow_host_runtime=True)
        return capacity_of(settings, gpus=0, root=root).memory_bytes

    root = a_root(tmp_path, {"proc/self/cgroup": groups, V2 + file: f"{1024**3}\n"})
    assert offered("sandbox", root) == offered("host", root) == 768 * 1024**2
    assert offered("docker", root) == offered("docker", tmp_path / "without limits")


def test_all_cores_are_offered_without_sched_getaffinity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "sched_getaffinity")
    assert capacity_of(AgentConfig(data_dir=tmp_path), gpus=0, root=tmp_path).cpus_milli / 1000 == os.cpu_count()


def test_agents_own_cgroup_limits_apply_only_to_an_engine_on_the_same_machine(tmp_path: Path) -> None:
    root = a_root(tmp_path, {"sys/fs/cgroup/cpu.max": "150000 100000", "sys/fs/cgroup/memory.max": str(1024**3)})
    settings = AgentConfig(data_dir=tmp_path, reserve_cpus=0)
    for is_local, expected in ((True, (1500, 768 * 1024**2)), (False, (64_000, 98 * 1024**3))):
        machine = MachineSize(cores=64, memory_bytes=100 * 1024**3, is_local=is_local)
        capacity = capacity_of(settings, gpus=0, root=root, machine=machine)
        assert (capacity.cpus_milli, capacity.memory_bytes) == expected


def test_labels_describe_the_machine(tmp_path: Path) -> None:
    labels = labels_of(AgentConfig(data_dir=tmp_path, labels={"zone": "a"}), ())
    assert labels == {"os": "linux", "arch": labels["arch"], "host": platform.node(), "zone": "a"}
    assert labels["arch"] not in {"", "x86_64"}


def test_configured_labels_override_detected_ones(tmp_path: Path) -> None:
    gpu = Gpu(vendor="amd", id="/dev/dri/renderD128", index=0)
    labels = labels_of(AgentConfig(data_dir=tmp_path, labels={"host": "b", "gpu": "mi300"}), [gpu])
    assert (labels["host"], labels["gpu"], labels["gpu_vendor"]) == ("b", "mi300", "amd")
