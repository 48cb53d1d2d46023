"""The names by which a machine knows the volumes of a plan, and which of them a task may use."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import Context, FailureClass, Service, Volume
from pistage.wire import Assign

#: Of volumes and networks.
NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")
#: How the names of those of runs begin.
OURS: Final = "pistage-"


def physical_volume(volume: Volume, run_id: str, index: int) -> str:
    """The machine's name of a plan's volume; ExecutionError `refused` for one that no task may use."""
    if volume.is_external:
        if volume.name.startswith(OURS):
            raise ExecutionError(FailureClass.REFUSED, f"the volume {volume.name} belongs to another run")
        if not NAME.fullmatch(volume.name):
            raise ExecutionError(FailureClass.REFUSED, f"{volume.name!r} is not the name of a volume")
        return volume.name
    return f"{OURS}{run_id}-{index}"


def volume_names(assign: Assign) -> dict[str, str]:
    """The same for all volumes of an assignment, by their names in the plan."""
    return {volume.name: physical_volume(volume, assign.run_id, index) for index, volume in enumerate(assign.volumes)}


def own_volumes(assign: Assign, context: Context | Service) -> tuple[str, ...]:
    """Where a context has volumes of the run itself that are writable."""
    own = {volume.name for volume in assign.volumes if not volume.is_external}
    mounts = (mount for mount in context.mounts if mount.kind == "volume" and not mount.is_read_only)
    return tuple(mount.target for mount in mounts if mount.source in own)


def declared(names: Mapping[str, str], name: str, kind: str) -> str:
    """The machine's name of a volume or network. An undeclared one is refused: it could be somebody else's."""
    if name not in names:
        raise ExecutionError(FailureClass.REFUSED, f"the plan declares no {kind} {name!r}")
    return names[name]
