"""Builds a container's config.json (OCI Runtime Specification). No other module defines container settings.

`OciContainerOptions` can express only what a task is allowed to request. Namespaces, capabilities, devices, the seccomp
profile and the masked paths are constants that match Docker's defaults. As in Docker, `noNewPrivileges` is off, so that
`sudo` and `ping` work as users expect. The only exception is `with_privileges`, for private engines.
"""

from __future__ import annotations

import os
import posixpath
import resource
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.oci.cgroups import NO_CGROUPS, ContainerCgroups
from pistage.agent.runtimes.oci.network.networks import ContainerEndpoint
from pistage.agent.runtimes.oci.seccomp import seccomp_profile
from pistage.core import limits
from pistage.core.plans.plan import Resources
from pistage.value import Frozen, field

#: The supervisor's directory in a container.
HOME: Final = posixpath.dirname(supervisor.PATH)
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: The capabilities of an ordinary container.
_CAPABILITIES: Final = tuple(
    f"CAP_{name}"
    for names in (
        ("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "MKNOD", "SETFCAP", "SYS_CHROOT"),
        ("KILL", "SETGID", "SETUID", "SETPCAP", "AUDIT_WRITE", "NET_BIND_SERVICE", "NET_RAW"),
    )
    for name in names
)
#: All capabilities, in the order of their numbers (linux/capability.h).
_ALL_CAPABILITIES: Final = """
    CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE NET_BIND_SERVICE
    NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN
    SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE
    MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE
"""
_MASKED: Final = (
    *(f"/proc/{name}" for name in ("acpi", "asound", "interrupts", "kcore", "keys", "latency_stats", "sched_debug")),
    *(f"/proc/{name}" for name in ("scsi", "timer_list", "timer_stats")),
    *("/sys/devices/virtual/powercap", "/sys/firmware"),
)
_READ_ONLY: Final = tuple(f"/proc/{name}" for name in ("bus", "fs", "irq", "sys", "sysrq-trigger"))
#: The keys of the config's `linux` section that `with_privileges` removes.
_RESTRICTIONS: Final = ("maskedPaths", "readonlyPaths", "seccomp")
#: Mount options that disable setuid programs, devices and execution.
_INERT: Final = ("nosuid", "nodev", "noexec")
_TERMINALS_GROUP: Final = 5  # the id of the group `tty`
_MEMORY_MIN: Final = 6 * limits.MIB  # the same minimum as in Docker, because runc itself starts within the limit
# A CPU limit is a quota of CPU time in each period, both in microseconds.
_PERIOD_US: Final = 100_000
_QUOTA_MIN_US: Final = 1_000


class DirectoryMount(Frozen):
    """A host directory or file to mount into a container.

    The path `source` either belongs to the agent or has passed the checks for bind mounts. A task might be able to
    replace part of that path with a symlink after the check. In that case, `descriptor` is the file descriptor that was
    opened during the check, and only that exact file is mounted.
    """

    source: Path
    target: str
    is_read_only: bool = False
    descriptor: int | None = None
    is_volume: bool = False


class OciContainerOptions(Frozen):
    """The settings that can be requested for an OCI container. Without `endpoint`, it has no network."""

    env: Mapping[str, str] = field(default_factory=dict)
    mounts: Sequence[DirectoryMount] = ()
    resources: Resources = field(default_factory=Resources)
    endpoint: ContainerEndpoint | None = None
    shm_bytes: int = 0  # the size of /dev/shm; 0 means the default of 64 MiB


class ContainerHost(Frozen):
    """The properties of the machine that are needed to build a container's OCI configuration.

    `gids` is the number of group ids that containers can use.
    """

    architecture: str
    groups: ContainerCgroups | None  # the cgroups for containers, or None if the agent cannot use any
    gids: int
    masked: tuple[str, ...] = ()  # machine-specific paths to mask, in addition to the standard ones

    @property
    def can_limit(self) -> bool:
        """Return whether containers can have CPU and memory limits."""
        return self.groups is not None and self.groups.can_limit


def specification_of(wish: OciContainerOptions, host: ContainerHost, *, name: str, hostname: str) -> dict[str, Any]:
    """Return the OCI config.json for the container `name`. Raise `ExecutionError` (`refused`) for unsupported options.

    The config refers to directories that the caller must create next to it: `root`, `home`, and `binds/N` for each
    mount that has an open file descriptor.
    """
    network: dict[str, Any] = {"type": "network"}
    if wish.endpoint:
        network["path"] = wish.endpoint.namespace
    kinds = ["pid", "mount", "ipc", "uts"]
    if host.groups is None or host.groups.is_unified:  # as in Docker, there is no cgroup namespace under cgroup v1
        kinds.append("cgroup")
    return {
        "ociVersion": "1.0.2",
        "root": {"path": "root"},
        "hostname": hostname,
        "process": _process({"PATH": _PATH, "HOSTNAME": hostname, **wish.env}, host),
        # The supervisor's directory comes last, so that no mount covers it.
        "mounts": [*_own_mounts(wish, host), *_requested_mounts(wish), _bind("home", HOME)],
        "linux": {
            "namespaces": [*({"type": kind} for kind in kinds), network],
            "sysctl": dict(wish.endpoint.sysctls) if wish.endpoint else {},
            "maskedPaths": [*_MASKED, *host.masked],
            "readonlyPaths": _READ_ONLY,
            "seccomp": seccomp_profile(host.architecture),
            **_limits(wish.resources, host, name),
        },
    }


def with_privileges(specification: Mapping[str, Any], bounding_set: int) -> dict[str, Any]:
    """Return a config.json with every privilege that the agent has. Its namespaces and resource limits remain.

    `bounding_set` has a bit for each available capability. runc fails if it is asked for any other.
    """
    linux = {key: one for key, one in specification["linux"].items() if key not in _RESTRICTIONS}
    if "resources" in linux:
        linux["resources"] = linux["resources"] | {"devices": [{"allow": True, "access": "rwm"}]}
    # Replace the read-only mounts of /sys and the cgroups with writable ones.
    other_mounts = [one for one in specification["mounts"] if one["type"] not in {"sysfs", "cgroup"}]
    mounts = [_mount("sysfs", "/sys", *_INERT), _mount("cgroup", "/sys/fs/cgroup", *_INERT), *other_mounts]
    available = [f"CAP_{name}" for bit, name in enumerate(_ALL_CAPABILITIES.split()) if (bounding_set >> bit) & 1]
    capability_sets = specification["process"]["capabilities"]  # bounding, effective and permitted
    capabilities = dict.fromkeys(capability_sets, available)
    process = specification["process"] | {"capabilities": capabilities}
    return {**specification, "process": process, "mounts": mounts, "linux": linux}


def throttle_counters(root: Path = Path("/")) -> tuple[str, ...]:
    """Return the paths of the CPU thermal throttling counters.

    Docker masks them, because they leak information about other workloads.
    """
    found = root.glob("sys/devices/system/cpu/cpu[0-9]*/thermal_throttle")
    return tuple(sorted(f"/{path.relative_to(root)}" for path in found))


def _process(env: Mapping[str, str], host: ContainerHost) -> dict[str, Any]:
    rlimits = {"NOFILE": limits.OPEN_FILES_MAX}
    if not host.groups:  # without a cgroup, only the NPROC limit stops a fork bomb
        rlimits["NPROC"] = limits.PIDS_MAX
    return {
        "args": [supervisor.PATH, "keep"],
        "cwd": "/",
        "env": [f"{name}={value}" for name, value in env.items() if name],
        "user": {"uid": 0, "gid": 0},
        "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), _CAPABILITIES),
        "rlimits": [_rlimit(f"RLIMIT_{kind}", wanted) for kind, wanted in rlimits.items()],
    }


def _rlimit(kind: str, wanted: int) -> dict[str, Any]:
    _, hard = resource.getrlimit(getattr(resource, kind))
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    return {"type": kind, "soft": limit, "hard": limit}


def _limits(wanted: Resources, host: ContainerHost, name: str) -> dict[str, Any]:
    if wanted.gpus:
        raise refused("the oci runtime does not support GPUs: use an agent with `runtime: docker`")
    if (wanted.cpus_milli or wanted.memory_bytes) and not host.can_limit:
        raise refused(f"on this agent {NO_CGROUPS}")
    if (groups := host.groups) is None:
        return {}
    if wanted.memory_bytes and wanted.memory_bytes < _MEMORY_MIN:
        raise refused(f"a container needs a `memory` limit of at least {_MEMORY_MIN // limits.MIB}Mi")
    # runc adds the devices that every container has: null, zero, full, random, urandom and terminals.
    resources: dict[str, Any] = {"devices": [{"allow": False, "access": "rwm"}], "pids": {"limit": limits.PIDS_MAX}}
    if wanted.cpus_milli:
        machine_cpus_milli = 1000 * (os.cpu_count() or 1)
        cpus_milli = min(wanted.cpus_milli, machine_cpus_milli)  # an agent may offer more cores than there are
        quota_us = cpus_milli * _PERIOD_US // 1000
        resources["cpu"] = {"period": _PERIOD_US, "quota": max(quota_us, _QUOTA_MIN_US)}
    if wanted.memory_bytes:
        resources["memory"] = {"limit": wanted.memory_bytes}
        if groups.limits_swap:  # `swap` limits memory plus swap, so an equal value allows nothing beyond the limit
            resources["memory"]["swap"] = wanted.memory_bytes
    return {"cgroupsPath": groups.path_of(name), "resources": resources}


def _own_mounts(options: OciContainerOptions, host: ContainerHost) -> list[dict[str, Any]]:
    terminals = ["newinstance", "ptmxmode=0666", "mode=0620"]
    if host.gids > _TERMINALS_GROUP:  # the group `tty` must be mapped into the container
        terminals.append(f"gid={_TERMINALS_GROUP}")
    return [
        _mount("proc", "/proc", *_INERT),
        _mount("tmpfs", "/dev", "nosuid", "strictatime", "mode=755", "size=64m"),
        _mount("devpts", "/dev/pts", "nosuid", "noexec", *terminals),
        _mount("tmpfs", "/dev/shm", *_INERT, "mode=1777", f"size={options.shm_bytes or '64m'}"),
        _mount("mqueue", "/dev/mqueue", *_INERT),
        _mount("sysfs", "/sys", "ro", *_INERT),
        *([_mount("cgroup", "/sys/fs/cgroup", "ro", *_INERT)] if host.groups else []),
    ]


def _requested_mounts(options: OciContainerOptions) -> list[dict[str, Any]]:
    """Return the bind mounts for the network's files and the requested mounts. The last one for a target wins."""
    binds = {}
    descriptor_count = 0  # the mounts that have a descriptor get the sources `binds/0`, `binds/1` and so on
    if options.endpoint:
        for target, file in options.endpoint.files.items():
            binds[target] = _bind(str(file), target)
    for mount in options.mounts:
        target = _checked_target(mount.target)
        source = str(mount.source)
        if mount.descriptor is not None:
            source = f"binds/{descriptor_count}"
            descriptor_count += 1
        flags = _read_only(mount) if mount.is_read_only else ()
        binds[target] = _bind(source, target, *flags)
    return [binds[target] for target in sorted(binds)]  # so that a parent is mounted before its children


def _checked_target(target: str) -> str:
    if not target.startswith("/"):
        raise refused(f"a mount needs an absolute path in the container, not {target!r}")
    path = posixpath.normpath("/" + target.lstrip("/"))
    if path == "/" or any(f"{path}/".startswith(f"{reserved}/") for reserved in ("/proc", HOME)):
        raise refused(f"nothing can be mounted at {path}")
    return path


def _mount(kind: str, target: str, *options: str) -> dict[str, Any]:
    return {"type": kind, "source": kind, "destination": target, "options": list(options)}


def _bind(source: str, target: str, *options: str) -> dict[str, Any]:
    return {"type": "bind", "source": source, "destination": target, "options": ["rbind", "rprivate", *options]}


def _read_only(mount: DirectoryMount) -> list[str]:
    """Return the mount options that make a bind mount read-only.

    The options repeat any `nosuid`, `nodev` and `noexec` flags of the source file system. Otherwise runc 1.1 would try
    to clear those flags, which a user namespace forbids.
    """
    try:
        flags = os.statvfs(mount.source if mount.descriptor is None else mount.descriptor).f_flag
    except OSError:  # runc will report the problem
        flags = 0
    restrictions = {"nosuid": os.ST_NOSUID, "nodev": os.ST_NODEV, "noexec": os.ST_NOEXEC}
    return ["ro", *(option for option, flag in restrictions.items() if flags & flag)]
