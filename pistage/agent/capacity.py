"""Detection of the agent's capacity (CPUs, memory, slots) and labels. The configuration overrides detected values.

System files are read relative to `root`, so that tests can simulate a machine.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from pistage.agent.gpus import Gpu
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.model import Capacity
from pistage.value import Frozen

#: A tenth of the machine's memory, within these bounds, is reserved for the engine, the agent and the system.
_RESERVE_MIN = 256 * limits.MIB
_RESERVE_MAX = 2 * limits.GIB
_CPUS_MILLI_MIN = 100  # with less, no task could ever be scheduled
_CGROUPS = Path("sys/fs/cgroup")
_CGROUP_V2 = ""  # in place of a controller's name: v2 has one hierarchy for all controllers, and it has no name
#: Maps kernel architecture names to the names that images and orchestrators use.
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i686": "386"}


class MachineSize(Frozen):
    """The size of the machine that runs the steps. The agent's cgroup limits apply only if it `is_local`."""

    cores: int
    memory_bytes: int
    is_local: bool = True


def capacity_of(
    settings: AgentConfig, *, gpus: int, root: Path = Path("/"), machine: MachineSize | None = None
) -> Capacity:
    """Return the CPUs, memory, GPUs and task slots that this agent offers to the masters.

    Values that are set in the configuration are used as they are. The others are derived from `machine`, which
    defaults to this one.
    """
    machine = machine or _this_machine()
    cpus_milli = round(settings.cpus * 1000) if settings.cpus else _cpus_to_offer(settings.reserve_cpus, machine, root)
    cpus_rounded_up = (cpus_milli + 999) // 1000
    return Capacity(
        cpus_milli=cpus_milli,
        memory_bytes=settings.memory if settings.memory is not None else _memory_to_offer(settings, machine, root),
        gpus=gpus,
        slots=settings.slots or cpus_rounded_up * limits.SLOTS_DEFAULT_PER_CPU,
    )


def architecture() -> str:
    """Return this machine's CPU architecture as container images name it, such as `amd64`."""
    return _ARCHITECTURES.get(platform.machine(), platform.machine())


def labels_of(settings: AgentConfig, gpus: Sequence[Gpu]) -> Mapping[str, str]:
    """Return the agent's labels, which tasks can require. Configured labels override detected ones."""
    known = {
        "os": platform.system().lower(),
        "arch": architecture(),
        "host": platform.node(),
    }
    if gpus:
        known |= {"gpu": "true", "gpu_vendor": gpus[0].vendor}
    return {key: value for key, value in known.items() if value} | settings.labels


def _this_machine() -> MachineSize:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return MachineSize(cores=cores, memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))


def _cpus_to_offer(reserve: float, machine: MachineSize, root: Path) -> int:
    # An agent in a container sees all cores of the machine but may use only its quota.
    usable = min([machine.cores * 1000, *(_quotas(root) if machine.is_local else ())])
    return max(usable - round(reserve * 1000), _CPUS_MILLI_MIN)


def _quotas(root: Path) -> Iterator[int]:
    """Yield each cgroup CPU quota that applies to this process, in thousandths of a core, rounded down."""
    # In cgroup v2, `cpu.max` holds "50000 100000" for half a core, or "max 100000" without a limit.
    for group in _groups(root, _CGROUP_V2):
        match _words_in(group / "cpu.max"):
            case [quota, period] if quota.isdigit() and period.isdigit() and int(period):
                yield int(quota) * 1000 // int(period)
    # In cgroup v1, the two numbers are in separate files. Without a limit the quota is "-1", which fails `isdigit`.
    for group in (*_groups(root, "cpu"), *_groups(root, "cpu,cpuacct")):
        match _words_in(group / "cpu.cfs_quota_us"), _words_in(group / "cpu.cfs_period_us"):
            case [quota], [period] if quota.isdigit() and period.isdigit() and int(period):
                yield int(quota) * 1000 // int(period)


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the root cgroup of `controller`, then this process's cgroup and its ancestors.

    `controller` is a name of cgroup v1, such as "memory", or `_CGROUP_V2`. Inside a container, the root is the
    container's own cgroup.
    """
    top = root / _CGROUPS / controller
    yield top
    for line in _text_in(root / "proc/self/cgroup").splitlines():
        # A line is `ID:CONTROLLERS:PATH`, such as `0::/system.slice/pistage.service`.
        _, _, rest = line.partition(":")
        names, _, path = rest.partition(":")
        if names == controller and ".." not in Path(path).parts:
            group = top / path.lstrip("/")
            while group != top and group.is_relative_to(top):
                yield group
                group = group.parent


def _memory_to_offer(settings: AgentConfig, machine: MachineSize, root: Path) -> int:
    total = min([machine.memory_bytes, *(_memory_limits(settings, root) if machine.is_local else ())])
    reserve = min(max(total // 10, _RESERVE_MIN), _RESERVE_MAX)
    return max(total - reserve, total // 2)


def _memory_limits(settings: AgentConfig, root: Path) -> Iterator[int]:
    """Yield each cgroup memory limit that applies to steps, in bytes, from cgroup v2 and then v1."""
    # Docker and rootful OCI containers run outside the agent's cgroup, so a memory limit on the agent's service does
    # not apply to them.
    steps_have_own_cgroups = settings.runtime == "docker" or (settings.runtime == "oci" and os.geteuid() == 0)
    for controller, file in ((_CGROUP_V2, "memory.max"), ("memory", "memory.limit_in_bytes")):
        top, *own = _groups(root, controller)
        groups = [top] if steps_have_own_cgroups else [top, *own]
        for group in groups:
            match _words_in(group / file):
                case [limit] if limit.isdigit():
                    yield int(limit)


def _words_in(file: Path) -> list[str]:
    return _text_in(file).split()


def _text_in(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes())
    except OSError:
        return ""
