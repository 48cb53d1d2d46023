"""The container security policy: builds every container specification and checks it against an allowlist.

These classes can express only what a task is allowed to request. They have no field for privileged mode, host
namespaces, capabilities, devices other than GPUs, security options or sockets, so no input can enable those.
`refuse_unless_allowed` checks the finished request again, independently of how it was built. The only exceptions are
added afterwards, in `private_engine`. Containers keep the engine's default capabilities, and `no-new-privileges` is
off, so that `sudo` and `ping` work as users expect.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from pistage.agent.gpus import CDI_GPU_PREFIX, KFD, Gpu, device_request
from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import volumes
from pistage.agent.runtimes.common.containers import SECRETS
from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.common.volumes import NAME, RUN_RESOURCE_PREFIX
from pistage.core import limits
from pistage.core.plans.engine_strings import Alphabet
from pistage.core.plans.plan import HealthCheck, Network, Resources
from pistage.value import Frozen, field

#: Allowed network drivers. Other drivers give access to the host's network interfaces.
NETWORK_DRIVERS = ("bridge", "overlay")
_ID_START = re.compile(r"[0-9a-f]+")
_NO_NETWORK = "none"
physical_volume = volumes.physical_volume  # alias for backward compatibility

_TOP_LEVEL = frozenset(
    {
        "Image",
        "Entrypoint",
        "Cmd",
        "Env",
        "WorkingDir",
        "User",
        "Labels",
        "HostConfig",
        "NetworkingConfig",
        "Healthcheck",
        "StopTimeout",
        "Volumes",
        "AttachStdin",
        "AttachStdout",
        "AttachStderr",
        "OpenStdin",
        "Tty",
    }
)
_HOST_CONFIG = frozenset(
    {
        "Init",
        "NetworkMode",
        "Mounts",
        "NanoCpus",
        "Memory",
        "MemorySwap",
        "ShmSize",
        "Tmpfs",
        "PidsLimit",
        "DeviceRequests",
        "Devices",
        "LogConfig",
    }
)
_MOUNT = frozenset({"Type", "Source", "Target", "ReadOnly"})
#: The device file of an AMD GPU. All such GPUs also need the shared compute device `KFD`.
_RENDER_NODE = re.compile(r"/dev/dri/renderD\d{1,4}")
#: A GPU's index (`0`) or UUID (`GPU-…`), optionally after the prefix of a Container Device Interface (CDI) name.
_GPU_ID = re.compile(rf"(?:{re.escape(CDI_GPU_PREFIX)})?(?:[0-9]{{1,3}}|GPU-[0-9a-fA-F-]{{8,64}})")
_SHM_OPTIONS = "rw,nosuid,nodev,noexec,mode=1777,size="
#: The only allowed value of `Volumes`: an anonymous volume at the directory of the supervisor, which is the program of
#: Pistage that starts steps inside a container.
_SUPERVISOR_VOLUME: dict[str, Any] = {supervisor.PATH.rpartition("/")[0]: {}}
_LOG_DRIVERS = frozenset({"local", "json-file"})


class VolumeMount(Frozen):
    """A mount of a named engine volume or, with `is_bind`, of a host directory that the bind policy has approved."""

    source: str
    target: str
    is_read_only: bool = False
    is_bind: bool = False

    def render(self) -> dict[str, Any]:
        kind = "bind" if self.is_bind else "volume"
        return {"Type": kind, "Source": self.source, "Target": self.target, "ReadOnly": self.is_read_only}


class ContainerSpec(Frozen):
    """The specification of a container, limited to the settings that tasks may use.

    `networks` holds pairs of a network's name in the engine and the container's aliases in it. With `has_init`, the
    engine runs an init program as PID 1, which reaps orphaned processes.
    """

    image: str
    entrypoint: Sequence[str] | None = None
    command: Sequence[str] | None = None
    env: Mapping[str, str] = field(default_factory=dict)
    workdir: str = ""
    user: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    networks: Sequence[tuple[str, Sequence[str]]] = ()
    mounts: Sequence[VolumeMount] = ()
    resources: Resources = field(default_factory=Resources)
    gpus: Sequence[Gpu] = ()
    health: HealthCheck | None = None
    image_check: Mapping[str, Any] = field(default_factory=dict)  # the image's HEALTHCHECK, which `health` overrides
    has_init: bool = False
    has_network: bool = True  # whether to use the engine's default network if `networks` is empty
    log_driver: str = "local"
    shm_bytes: int = 0
    has_secret_files: bool = False
    # A volume protects the supervisor from kaniko, which snapshots and deletes the root file system but skips mounts.
    has_supervisor_volume: bool = False
    stop_timeout_s: int | None = None  # None selects the engine's default

    def render(self) -> dict[str, Any]:
        """Return the request body for the engine's container creation call."""
        body: dict[str, Any] = {
            "Image": self.image,
            "Env": [f"{name}={value}" for name, value in self.env.items()],
            "Labels": dict(self.labels),
            "AttachStdin": False,
            "AttachStdout": True,
            "AttachStderr": True,
            "OpenStdin": False,
            "Tty": False,
            "HostConfig": self._host_config(),
        }
        optional = {"Entrypoint": self.entrypoint, "Cmd": self.command, "WorkingDir": self.workdir, "User": self.user}
        for key, value in optional.items():
            if value:
                body[key] = list(value) if isinstance(value, tuple) else value
        if self.networks:
            name, aliases = self.networks[0]
            body["NetworkingConfig"] = {"EndpointsConfig": {name: {"Aliases": list(aliases)}}}
        if self.health is not None:
            # Without a command, the image's health check is used. Podman needs it to be repeated in the request.
            test = {"Test": ["CMD-SHELL", self.health.command]} if self.health.command else {}
            interval_ns = round(self.health.interval_s * 1e9)
            body["Healthcheck"] = {**self.image_check, **test, "Interval": interval_ns, "Retries": self.health.retries}
        if self.has_supervisor_volume:
            body["Volumes"] = _SUPERVISOR_VOLUME
        if self.stop_timeout_s is not None:
            body["StopTimeout"] = self.stop_timeout_s
        return body

    def _host_config(self) -> dict[str, Any]:
        config: dict[str, Any] = {"PidsLimit": limits.PIDS_MAX, "LogConfig": _log_config(self.log_driver)}
        if self.has_init:
            config["Init"] = True
        elif self.has_supervisor_volume:  # the supervisor must be PID 1, whatever the engine's default is
            config["Init"] = False
        if self.networks:
            first_network, _aliases = self.networks[0]
            config["NetworkMode"] = first_network
        elif not self.has_network:
            config["NetworkMode"] = _NO_NETWORK
        if self.mounts:
            config["Mounts"] = [mount.render() for mount in self.mounts]
        if self.resources.cpus_milli:
            config["NanoCpus"] = self.resources.cpus_milli * 1_000_000
        if self.resources.memory_bytes:
            # Equal limits prevent the container from using swap beyond its memory limit.
            config["Memory"] = config["MemorySwap"] = self.resources.memory_bytes
        if self.has_secret_files:
            # Secret files are kept in /dev/shm (`SECRETS`). Mount a separate tmpfs there, because Podman's default
            # /dev/shm is also mounted in its storage directory, where a backup would copy the files.
            config["Tmpfs"] = {SECRETS: f"{_SHM_OPTIONS}{self.shm_bytes or 64 * limits.MIB}"}
        elif self.shm_bytes:
            config["ShmSize"] = self.shm_bytes
        nvidia_gpus = [gpu for gpu in self.gpus if gpu.vendor == "nvidia"]
        if nvidia_gpus:
            config["DeviceRequests"] = [device_request(nvidia_gpus)]
        amd_paths = [gpu.id for gpu in self.gpus if gpu.vendor == "amd"]
        if amd_paths:
            config["Devices"] = [
                {"PathOnHost": path, "PathInContainer": path, "CgroupPermissions": "rw"} for path in (KFD, *amd_paths)
            ]
        return config


def _log_config(driver: str) -> dict[str, Any]:
    # A restarted agent reads the output from the engine's log. The `local` driver stores bytes unchanged, while
    # json-file replaces invalid UTF-8. Use one file with no effective size limit, because the engine silently drops
    # output when it rotates logs.
    if driver == "local":
        return {"Type": "local", "Config": {"max-size": "1048576g", "max-file": "1", "compress": "false"}}
    return {"Type": driver, "Config": {}}


def refuse_unless_allowed(body: Mapping[str, Any], *, vetted_binds: Sequence[str] = ()) -> None:
    """Check a container creation request against the allowlist.

    Raise `ExecutionError` (`refused`) if it contains anything else. `vetted_binds` lists the host directories that the
    bind policy has approved for mounting.
    """
    host = body.get("HostConfig", {})
    _check_keys(body, host)
    _check_networks(body, host)
    for mount in host.get("Mounts", ()):
        _check_mount(mount, vetted_binds)
    _check_tmpfs(host)
    _check_devices(host)
    if host.get("LogConfig", {}).get("Type", "local") not in _LOG_DRIVERS:
        raise refused("only the log drivers local and json-file are allowed")


def _check_keys(body: Mapping[str, Any], host: Mapping[str, Any]) -> None:
    forbidden = [key for key in body if key not in _TOP_LEVEL]
    forbidden += [key for key in host if key not in _HOST_CONFIG]
    if body.get("Volumes", _SUPERVISOR_VOLUME) != _SUPERVISOR_VOLUME:
        forbidden.append("Volumes")
    if forbidden:
        raise refused(f"a container may not be given {', '.join(sorted(forbidden))}")


def _check_networks(body: Mapping[str, Any], host: Mapping[str, Any]) -> None:
    names = list(body.get("NetworkingConfig", {}).get("EndpointsConfig", {}))
    # The mode "none" is allowed for a container without networks. Any other mode must be an allowed network's name.
    if names or host.get("NetworkMode", _NO_NETWORK) != _NO_NETWORK:
        names.append(host["NetworkMode"])
    for name in names:
        _check_network_name(name)


def _check_tmpfs(host: Mapping[str, Any]) -> None:
    for path, options in host.get("Tmpfs", {}).items():
        if path != SECRETS or not re.fullmatch(rf"{_SHM_OPTIONS}[0-9]+", options):
            raise refused(f"a container may not be given Tmpfs other than {SECRETS}")


def _check_devices(host: Mapping[str, Any]) -> None:
    for request in host.get("DeviceRequests", ()):
        if not _is_gpu_request(request):
            raise refused("devices other than GPUs cannot be requested")
    for device in host.get("Devices", ()):
        path = str(device.get("PathOnHost"))
        is_amd_gpu = path == KFD or _RENDER_NODE.fullmatch(path)
        if path != device.get("PathInContainer") or not is_amd_gpu:
            raise refused("devices other than GPUs cannot be requested")


def _is_gpu_request(request: Mapping[str, Any]) -> bool:
    """Return whether an entry of `DeviceRequests` has the form that `device_request` builds."""
    keys_besides_driver = set(request) - {"Driver"}
    if keys_besides_driver != {"DeviceIDs", "Capabilities"}:
        return False
    if request["Capabilities"] != [["gpu"]] or request.get("Driver", "cdi") != "cdi":
        return False
    return all(_GPU_ID.fullmatch(gpu_id) for gpu_id in request["DeviceIDs"])


def _check_network_name(name: str) -> None:
    if name in {"host", "none"} or not NAME.fullmatch(name):
        raise refused(f"the network {name!r} may not be joined by tasks")


def _check_mount(mount: Mapping[str, Any], vetted_binds: Sequence[str]) -> None:
    if set(mount) - _MOUNT:
        raise refused("a mount has options that no task may set")
    if not str(mount["Target"]).startswith("/"):
        raise refused(f"a mount needs an absolute path in the container, not {mount['Target']!r}")
    paths = [mount["Target"]]
    if mount["Type"] == "bind":
        paths.append(mount["Source"])
    for path in paths:
        if not Alphabet.MOUNT_PATH.allows(path):  # Podman would parse the text after a comma as options
            raise refused(f"{path!r} cannot be mounted: expected {Alphabet.MOUNT_PATH.expected}")
    match mount["Type"]:
        case "volume" if NAME.fullmatch(mount["Source"]):
            return
        case "bind" if mount["Source"] in vetted_binds:
            return
    raise refused(f"{mount['Source']!r} cannot be mounted")


def physical_network(network: Network, run_id: str, index: int) -> str:
    """Return the engine's name for a network in the plan.

    Raise `ExecutionError` (`refused`) if tasks may not use the network.
    """
    if network.is_external:
        if network.name.startswith(RUN_RESOURCE_PREFIX):
            raise refused(f"the network {network.name} belongs to another run")
        _check_network_name(network.name)
        return network.name
    if network.driver not in NETWORK_DRIVERS:
        raise refused(f"network driver {network.driver!r} is not allowed, only {' and '.join(NETWORK_DRIVERS)}")
    return f"{RUN_RESOURCE_PREFIX}{run_id}-{index}"


def may_be_id(network: str) -> bool:
    """Return whether the engine could interpret this name as an id prefix, which could match any of its networks."""
    return _ID_START.fullmatch(network) is not None


def refuse_unless_name(network: str, names: Collection[str]) -> None:
    """Raise `ExecutionError` (`refused`) unless `network` is one of `names`, the names of the container engine's
    networks.

    This prevents a task from referring to a network by its id.
    """
    if network not in names:
        raise refused(f"the engine has no network with the name {network!r}; network ids are not accepted")
