"""The mounts of OCI containers: bind mounts, volumes and the workspace.

Volumes and the workspace are plain directories that the agent manages. A "bundle" is the directory from which runc
starts a container.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from pistage.agent.runtimes.common import binds
from pistage.agent.runtimes.common.containers import SERVICE_WORKSPACE, workspace_target
from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.common.volumes import MissingVolumeError, declared_name, volume_names
from pistage.agent.runtimes.docker.engine.address import engine_sockets
from pistage.agent.runtimes.oci.machine import OciMachine, container_creation_error, make_directory
from pistage.agent.runtimes.oci.specification import DirectoryMount
from pistage.config.local_mounts import opened_paths
from pistage.core.plans.plan import Context, Mount, Service
from pistage.file_status import is_dir
from pistage.wire import Assign

#: The name of the workspace in an attempt's directory, which also holds the container bundles.
WORKSPACE_DIRECTORY = "workspace"
#: In an attempt's directory, `tools.NAME` is the directory that the container NAME sees as /pistage. It cannot collide
#: with a bundle, because no container's name has a dot.
TOOLS_DIRECTORY = "tools."


@contextmanager
def mounts_of(machine: OciMachine, assign: Assign, context: Context | Service) -> Iterator[list[DirectoryMount]]:
    """Yield the volume, bind and workspace mounts for a step or service container.

    The caller must start the container inside the `with` block, because the checked bind sources stay open only until
    it exits. Raise `ExecutionError` (`refused`) for a mount that is not allowed.
    """
    check_volumes(machine, assign)
    with ExitStack() as stack:
        try:
            mounts = [
                _bind(machine, mount, stack) if mount.kind == "bind" else _volume(machine, assign, mount)
                for mount in context.mounts
            ]
            if target := workspace_target(assign.task, context):
                shared = make_directory(machine.attempts / assign.attempt_id / WORKSPACE_DIRECTORY)
                mounts.append(DirectoryMount(source=shared, target=target, is_read_only=target == SERVICE_WORKSPACE))
        except OSError as error:
            raise container_creation_error(error) from None
        yield mounts


def bundles_in(attempt: Path) -> list[Path]:
    """Return the bundles of the containers in an attempt's directory."""
    others = {attempt / WORKSPACE_DIRECTORY, *attempt.glob(f"{TOOLS_DIRECTORY}*")}
    return [one for one in attempt.glob("*") if one not in others]


def check_volumes(machine: OciMachine, assign: Assign) -> None:
    """Raise `MissingVolumeError` if a volume of earlier tasks is gone."""
    for volume in assign.used_volumes or ():
        if not is_dir(machine.volumes / volume_names(assign)[volume]):
            raise MissingVolumeError(volume)


def empty_volumes(machine: OciMachine, assign: Assign, context: Context | Service) -> list[str]:
    """Return the mount points of a container's writable volumes that are still empty.

    The result is used to set ownership: the user of the first command that runs with an empty volume becomes the
    volume's owner. External volumes are included.
    """
    names = volume_names(assign)
    mounts = (mount for mount in context.mounts if mount.kind == "volume" and not mount.is_read_only)
    return [mount.target for mount in mounts if _is_empty(machine.volumes / names[mount.source])]


def _is_empty(directory: Path) -> bool:
    with suppress(OSError), os.scandir(directory) as entries:
        return next(entries, None) is None
    return False


def _volume(machine: OciMachine, assign: Assign, mount: Mount) -> DirectoryMount:
    name = declared_name(volume_names(assign), mount.source, "volume")
    volume = next(one for one in assign.volumes if one.name == mount.source)
    if volume.driver != "local" and not volume.is_external:
        raise refused(f"volume driver {volume.driver!r} needs an engine: the oci runtime supports only local")
    source = make_directory(machine.volumes / name)
    return DirectoryMount(source=source, target=mount.target, is_read_only=mount.is_read_only, is_volume=True)


def _bind(machine: OciMachine, mount: Mount, stack: ExitStack) -> DirectoryMount:
    """Check a bind mount of a host path, and open its source. The descriptor stays open until `stack` closes."""
    settings = machine.settings
    roots = [*map(os.path.normpath, settings.bind_paths), *opened_paths(settings.data_dir)]
    root, path = binds.allowed_bind(mount.source, roots)
    descriptor = binds.open_bind(root, path, mount.source)
    stack.callback(os.close, descriptor)
    for engine in engine_sockets(settings.engine):
        binds.refuse_engine_socket(descriptor, mount.source, engine)
    found = Path(f"/proc/self/fd/{descriptor}").readlink()
    # A step that could write to a bundle or an image layer would control the input of runc and of other runs.
    for own in (machine.root, settings.images_dir or settings.data_dir / "images"):
        if binds.contains(descriptor, own) or found.is_relative_to(own.resolve()):
            what = f"{mount.source} overlaps the agent's own containers or images ({own}), which steps may not access"
            raise refused(f"{what}: mount another directory, or move the data directory")
    return DirectoryMount(source=found, target=mount.target, is_read_only=mount.is_read_only, descriptor=descriptor)
