"""Resources that all attempts of the oci runtime share: directories, runc, images, networks and packages."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import SHORTAGE_ERRNOS, ExecutionError
from pistage.agent.runtimes.common.layer_caches import LayerCaches
from pistage.agent.runtimes.oci.images.store import ImageStore
from pistage.agent.runtimes.oci.network.networks import Networks
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.runc import Runc
from pistage.agent.runtimes.oci.specification import ContainerHost
from pistage.agent.runtimes.oci.tools import ToolError
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.background import run_in_thread
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen

_FULL_BYTES: Final = 16 * limits.MIB


class OciMachine(Frozen):
    """The shared resources of an opened oci runtime.

    Only the agent's user may enter `root`, because it contains the containers' files.
    """

    settings: AgentConfig
    root: Path
    privileges: Privileges
    host: ContainerHost
    runc: Runc
    images: ImageStore
    networks: Networks
    background: asyncio.TaskGroup
    layer_caches: LayerCaches

    @property
    def attempts(self) -> Path:
        """Return the directory that has one subdirectory per attempt, with its workspace and the files of its
        containers.
        """
        return self.root / "attempts"

    @property
    def volumes(self) -> Path:
        return self.root / "volumes"

    @property
    def packages(self) -> Path:
        return self.root / "packages"

    @property
    def layers(self) -> Path:
        """Return the directory that has the data of each layer cache."""
        return self.root / "layers"

    async def remove(self, tree: Path) -> None:
        """Remove a directory tree that containers wrote to, if it exists. Raise `ExecutionError` on failure."""
        # A rootless agent cannot directly remove the files of other container users.
        if not await run_in_thread(_try_to_remove, tree):
            try:
                await self.privileges.remove(tree)
            except ToolError as error:
                raise ExecutionError(FailureClass.LOST, f"{tree} could not be removed: {error}") from None


def _try_to_remove(tree: Path) -> bool:
    remove_tree(tree)
    return not os.path.lexists(tree)


def make_directory(path: Path, mode: int = 0o755) -> Path:
    """Create a directory for a container if it is missing, with `mode` regardless of the agent's umask."""
    try:
        path.mkdir(parents=True)
    except FileExistsError:
        return path
    path.chmod(mode)
    return path


def is_full(directory: Path) -> bool:
    """Return whether the directory's disk has so little free space that this could explain a failure."""
    filesystem = os.statvfs(directory)
    return filesystem.f_bavail * filesystem.f_frsize < _FULL_BYTES


def container_creation_error(error: OSError) -> ExecutionError:
    """Convert an `OSError` from creating a container's files into an `ExecutionError`."""
    failure = FailureClass.LOST if error.errno in SHORTAGE_ERRNOS else FailureClass.FAILURE
    return ExecutionError(failure, f"its container could not be created: {error}")
