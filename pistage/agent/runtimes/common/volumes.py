"""Maps a plan's volume names to their names on the machine, and checks which volumes a task may use."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError
from pistage.core.plans.plan import Context, FailureClass, Service, Volume
from pistage.wire import Assign

#: The pattern for valid volume and network names.
NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")
#: The name prefix of the volumes and networks that belong to runs.
RUN_RESOURCE_PREFIX: Final = "pistage-"
#: The directory below which volumes are mounted while the supervisor copies an image's files into them.
SEEDED: Final = "/.pistage-volumes"
#: The journal key of the directory on which the agent has mounted a copy-on-write workspace.
WORKSPACE_MOUNT: Final = "workspace-mount"
#: The journal key prefix, plus a container's id, of the directory on which the agent has mounted its /pistage.
TOOLS_MOUNT: Final = "tools-mount:"


class MissingVolumeError(ExecutionError):
    """A volume that earlier tasks have used (see `Assign.used_volumes`) no longer exists.

    The volume is not created again, because the task might wrongly succeed with an empty volume.
    """

    def __init__(self, volume: str) -> None:
        super().__init__(FailureClass.LOST, f"the volume {volume!r} was removed, with the files of earlier tasks")
        self.volume = volume


def check_workspace_mount(notebook: AttemptNotes) -> None:
    """Raise ExecutionError if a new container would get an empty directory instead of a mounted one."""
    workspace = notebook.read(WORKSPACE_MOUNT)
    if workspace and not os.path.ismount(workspace):
        raise ExecutionError(FailureClass.LOST, "its workspace was unmounted, as by a restart of the machine or engine")
    if not all(os.path.ismount(directory) for _, directory in notebook.notes(TOOLS_MOUNT)):
        raise ExecutionError(FailureClass.LOST, "its tools were unmounted, as by a restart of the machine or engine")


def physical_volume(volume: Volume, run_id: str, index: int) -> str:
    """Return the actual name on this machine of a volume that the pipeline declares.

    An external volume retains its declared name. Any other volume is named after the run id and `index`, the volume's
    position in the run's list of volumes. Raises ExecutionError `refused` if an external volume's name is invalid, or
    has the prefix that is reserved for the volumes of runs.
    """
    if volume.is_external:
        if volume.name.startswith(RUN_RESOURCE_PREFIX):
            raise ExecutionError(FailureClass.REFUSED, f"the volume {volume.name} belongs to another run")
        if not NAME.fullmatch(volume.name):
            raise ExecutionError(FailureClass.REFUSED, f"{volume.name!r} is not a valid volume name")
        return volume.name
    return f"{RUN_RESOURCE_PREFIX}{run_id}-{index}"


def volume_names(assign: Assign) -> dict[str, str]:
    """Return the actual name on this machine of each volume in the assignment, keyed by the name that the pipeline
    uses.
    """
    return {volume.name: physical_volume(volume, assign.run_id, index) for index, volume in assign.numbered_volumes}


def own_volumes(assign: Assign, context: Context | Service) -> tuple[str, ...]:
    """Return the paths at which a container mounts writable volumes that were created for its run.

    Volumes that the pipeline declares as external are omitted.
    """
    own = {volume.name for volume in assign.volumes if not volume.is_external}
    mounts = (mount for mount in context.mounts if mount.kind == "volume" and not mount.is_read_only)
    return tuple(mount.target for mount in mounts if mount.source in own)


def declared_name(names: Mapping[str, str], name: str, kind: str) -> str:
    """Return the actual name on this machine of the volume or network that the pipeline calls `name`.

    `names` maps each declared name to the actual name. Raises ExecutionError for an undeclared name, which could
    otherwise refer to another user's volume or network.
    """
    if name not in names:
        raise ExecutionError(FailureClass.REFUSED, f"the plan declares no {kind} {name!r}")
    return names[name]
