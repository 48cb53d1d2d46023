"""Tests of the isolation and resource limits of containers in the OCI runtime, which runs them without Docker.

They check the generated runtime specification and the cgroups. Container options may add mounts and limits, but never
any other privilege.
"""

import errno
import json
from dataclasses import replace
from pathlib import Path, PurePosixPath
from random import Random
from typing import Any

import pytest

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.oci.cgroups import ContainerCgroups, would_move_processes
from pistage.agent.runtimes.oci.seccomp import seccomp_profile
from pistage.agent.runtimes.oci.specification import (
    ContainerHost,
    DirectoryMount,
    OciContainerOptions,
    specification_of,
    throttle_counters,
)
from pistage.core import demand, limits
from pistage.core.model import AgentInfo, Capacity, Trait
from pistage.core.plans.plan import FailureClass, Resources
from tests.support.agent.fake_master import script, task
from tests.support.agent.runtimes.contexts import with_contexts

GROUPS = ContainerCgroups(top=Path("/none"), parent=PurePosixPath("/pistage"), is_unified=True, limits_swap=True)
ROOT = ContainerHost(architecture="amd64", groups=GROUPS, gids=2**32 - 1)
USER = ContainerHost(architecture="amd64", groups=None, gids=1)
PARTS = ("", ".", "..", "proc", "sys", "dev", ".pistage", "supervisor", "workspace", '"}', "\n", "a,rw", "é")
MIB = limits.MIB
BIND_OPTIONS = {"rbind", "rprivate", "ro", "nosuid", "nodev", "noexec"}


def written(wish: OciContainerOptions, host: ContainerHost = ROOT) -> dict[str, Any]:
    return json.loads(json.dumps(specification_of(wish, host, name="a-c1", hostname="host")))


def a_wish(rng: Random) -> OciContainerOptions:
    def text() -> str:
        return rng.choice(("/", "/", "//", "")) + "/".join(rng.choices(PARTS, k=rng.randint(0, 3)))

    mounts = [
        DirectoryMount(source=Path("/own"), target=text(), is_read_only=rng.random() < 0.5, descriptor=descriptor)
        for descriptor in rng.choices((None, 7), k=rng.randint(0, 2))
    ]
    sizes = Resources(cpus_milli=rng.choice((None, 1, 10**9)), memory_bytes=rng.choice((None, None, 8 * MIB)))
    return OciContainerOptions(env={text(): text() for _ in range(2)}, mounts=mounts, resources=sizes)


def test_container_options_add_only_mounts_and_limits() -> None:
    given = 0
    for seed in range(1_000):
        rng = Random(seed)
        wish, host = a_wish(rng), rng.choice((ROOT, ROOT, USER))
        plain = written(OciContainerOptions(), host)
        try:
            made = written(wish, host)
        except ExecutionError as refusal:
            assert refusal.failure is FailureClass.REFUSED, seed
            continue
        assert made["mounts"].pop() == plain["mounts"].pop(), seed  # the supervisor's mount
        made["mounts"], wished = made["mounts"][: len(plain["mounts"])], made["mounts"][len(plain["mounts"]) :]
        for mount in wished:
            assert mount["type"] == "bind" and set(mount["options"]) <= BIND_OPTIONS, seed
            assert mount["source"] in {"/own", "binds/0", "binds/1"}, seed
            target = PurePosixPath(mount["destination"])
            assert target.root == "/" and ".." not in target.parts, seed
            assert target.parts[1] not in {"proc", ".pistage"}, seed
        made["process"]["env"] = plain["process"]["env"]
        for limit in ("cpu", "memory"):
            made["linux"].get("resources", {}).pop(limit, None)
        assert made == plain, seed
        given += bool(wished)
    assert given > 100


@pytest.mark.parametrize("architecture", supervisor.programs())
def test_seccomp_profile_blocks_dangerous_syscalls(architecture: str) -> None:
    profile = seccomp_profile(architecture)
    free = [name for rule in profile["syscalls"] if set(rule) == {"names", "action"} for name in rule["names"]]
    closed = """mount umount2 move_mount fsopen open_tree pivot_root unshare setns clone clone3 socket personality bpf
        keyctl add_key request_key init_module finit_module kexec_load reboot swapon open_by_handle_at perf_event_open
        userfaultfd io_uring_setup clock_settime settimeofday sethostname acct pidfd_getfd iopl ioperm syslog"""
    assert profile["defaultAction"] == "SCMP_ACT_ERRNO"
    assert not set(free) & set(closed.split())
    assert len(free) == len(set(free))
    assert {"fchmodat2", "mseal", "map_shadow_stack", "futex_wait", "getxattrat", "statmount"} <= set(free)


def test_unknown_syscalls_fail_with_enosys_and_forbidden_ones_with_eperm() -> None:
    profile = seccomp_profile("amd64")
    rules = profile["syscalls"]
    forbidden = {name for rule in rules if rule.get("errnoRet") == errno.EPERM for name in rule["names"]}
    assert profile["defaultErrnoRet"] == errno.ENOSYS
    assert {"mount", "unshare", "bpf", "clone"} <= forbidden - set(rules[0]["names"])
    assert not any("clone3" in rule["names"] for rule in rules)


def test_resource_limits_match_those_of_docker() -> None:
    made = written(OciContainerOptions(resources=Resources(cpus_milli=500, memory_bytes=64 * MIB)))["linux"]
    assert made["cgroupsPath"] == "/pistage/a-c1"
    assert made["resources"] == {
        "devices": [{"allow": False, "access": "rwm"}],
        "pids": {"limit": limits.PIDS_MAX},
        "cpu": {"period": 100_000, "quota": 50_000},
        "memory": {"limit": 64 * MIB, "swap": 64 * MIB},
    }


@pytest.mark.parametrize(
    ("sizes", "host", "word"),
    [
        (Resources(gpus=1), ROOT, "does not support GPUs"),
        (Resources(memory_bytes=MIB), USER, "no CPU and memory limits"),
        (Resources(cpus_milli=500), replace(ROOT, groups=replace(GROUPS, can_limit=False)), "no CPU and memory limits"),
        (Resources(memory_bytes=MIB), ROOT, "at least 6Mi"),
    ],
)
def test_unsupported_resources_are_rejected(sizes: Resources, host: ContainerHost, word: str) -> None:
    with pytest.raises(ExecutionError, match=word):
        written(OciContainerOptions(resources=sizes), host)


def test_scheduler_explains_which_task_features_the_agent_rejects() -> None:
    room, refuses = Capacity(cpus_milli=1_000, memory_bytes=MIB), (Trait.LIMITS, Trait.OTHER_USERS)
    agent = AgentInfo(id="a", name="a", incarnation="", version="", runtimes=("oci",), capacity=room, refuses=refuses)
    tasks = [
        task(script("true", user="root")),
        task(script("true", user="1000")),
        with_contexts(task(script("true")), resources=Resources(memory_bytes=MIB)),
    ]
    assert [list(demand.mismatches(demand.demand_with(one, ()), agent)) for one in tasks] == [
        [],
        [demand.REFUSALS[Trait.OTHER_USERS]],
        [demand.REFUSALS[Trait.LIMITS]],
    ]


def a_machine(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


@pytest.mark.parametrize(
    ("controllers", "processes", "parent"),
    [("cpu memory pids", "", "/user/service/pistage"), ("memory pids", "", None), ("cpu memory pids", "7\n", None)],
)
def test_rootless_agent_uses_a_delegated_cgroup(
    tmp_path: Path, controllers: str, processes: str, parent: str | None
) -> None:
    service = "sys/fs/cgroup/user/service"
    files = {
        "proc/self/cgroup": "0::/user/service/agent\n",
        "sys/fs/cgroup/cgroup.controllers": "cpu memory pids",
        f"{service}/cgroup.controllers": controllers,
        f"{service}/cgroup.procs": processes,
        f"{service}/cgroup.subtree_control": "",
        f"{service}/cgroup.type": "domain",
    }
    found = ContainerCgroups.find(is_rootless=True, root=a_machine(tmp_path, files))
    assert (found and str(found.parent)) == parent


@pytest.mark.parametrize(("controllers", "can_limit"), [("cpu io memory pids", True), ("cpu io pids", False)])
def test_root_agent_denies_devices_even_without_limit_controllers(
    tmp_path: Path, controllers: str, can_limit: bool
) -> None:
    files = {"sys/fs/cgroup/cgroup.controllers": controllers, "sys/fs/cgroup/cgroup.procs": "2\n"}
    host = replace(ROOT, groups=ContainerCgroups.find(is_rootless=False, root=a_machine(tmp_path, files)))
    assert host.can_limit is can_limit
    assert written(OciContainerOptions(), host)["linux"]["resources"]["devices"] == [{"allow": False, "access": "rwm"}]
    assert not (tmp_path / "sys/fs/cgroup/init").exists()


@pytest.mark.parametrize("do_move", [True, False])
def test_containerized_agent_must_empty_the_root_cgroup_to_enforce_limits(tmp_path: Path, do_move: bool) -> None:
    files = {"cgroup.controllers": "cpu memory pids", "cgroup.type": "domain", "cgroup.procs": "1\n7\n"}
    top = a_machine(tmp_path / "sys/fs/cgroup", files)
    moved, write = [], Path.write_text

    def as_the_kernel(file: Path, process: str, encoding: str) -> None:
        assert file == top / "init/cgroup.procs" and file.parent.is_dir()
        if not do_move:
            raise PermissionError
        moved.append(process)
        write(top / "cgroup.procs", (top / "cgroup.procs").read_text().replace(f"{process}\n", ""))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "write_text", as_the_kernel)
        assert would_move_processes(tmp_path)
        groups = ContainerCgroups.find(is_rootless=False, root=tmp_path)
    assert groups is not None
    assert would_move_processes(tmp_path) != do_move
    assert (groups.can_limit, moved) == ((True, ["1", "7"]) if do_move else (False, []))


@pytest.mark.parametrize("file", ["pistage/c/memory.events", "memory/pistage/c/memory.oom_control"])
def test_oom_kills_are_detected_in_cgroup_v1_and_v2(tmp_path: Path, file: str) -> None:
    unified = {"sys/fs/cgroup/cgroup.controllers": ""} if file.endswith("events") else {}
    for count in (0, 2):
        root = a_machine(tmp_path, unified | {f"sys/fs/cgroup/{file}": f"oom_kill_disable 1\noom_kill {count}\n"})
        groups = ContainerCgroups.find(is_rootless=False, root=root)
        assert groups is not None
        assert (groups.has_killed("c"), groups.has_killed("other")) == (bool(count), False)


def test_container_sees_no_thermal_counters_or_agent_cgroup(tmp_path: Path) -> None:
    counters = "sys/devices/system/cpu/cpu12/thermal_throttle"
    root = a_machine(tmp_path, {f"{counters}/core_throttle_count": "3", "sys/devices/system/cpu/cpu0/online": "1"})
    made = written(OciContainerOptions(), replace(USER, masked=throttle_counters(root)))["linux"]
    assert [path for path in made["maskedPaths"] if "/cpu/" in path] == [f"/{counters}"]
    assert {"type": "cgroup"} in made["namespaces"]
