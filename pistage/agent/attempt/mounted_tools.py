"""Mounts cached tools copy-on-write. Each container with tools gets an overlay of its own on /pistage.

The agent unpacks a cached tool environment once, as a "tree" that all attempts share. Mounting moves the tree into a
container's overlay. `or_copied` suppresses the errors of mounting, and the caller then copies the files instead.

See docs/internals/decisions/0040-tools.md.
"""

from __future__ import annotations

import logging
import posixpath

from pistage.agent.files.overlay import WorkspaceOverlay, may_mount
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.files.unpacked_trees import (
    BYTES_PER_FILE,
    TOOLS_SCRATCH,
    UnmountableError,
    UnpackedTrees,
    UnpackTree,
    or_copied,
)
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import Executor, ToolsHost
from pistage.agent.runtimes.common.programs import ROOT
from pistage.agent.runtimes.common.volumes import TOOLS_MOUNT
from pistage.agent.tools.layout import ToolEnvironment
from pistage.background import run_in_thread
from pistage.core.plans.plan import Context

log = logging.getLogger(__name__)


class MountedTools:
    """The overlays for the tools of one attempt. The attempt's runtime unmounts the overlays."""

    def __init__(
        self, entry: JournalEntry, executor: Executor, transfers: FileTransfers, trees: UnpackedTrees | None
    ) -> None:
        self._entry = entry
        self._executor = executor
        self._transfers = transfers
        self._trees = trees if trees is not None and trees.is_enabled else None
        self._overlays: dict[str, WorkspaceOverlay] = {}  # by container

    async def prepare(self) -> None:
        """Mount the overlays. Call this before any container is created."""
        task = self._entry.assign.task
        executor = self._executor
        trees = self._trees
        if self._entry.is_inherited:  # the attempt began before the agent restarted
            return
        if not task.has_tools:
            return
        if trees is None or not isinstance(executor, ToolsHost):
            return
        with or_copied(self._entry.attempt_id):
            if not may_mount():
                raise UnmountableError("the agent is not root, or has SELinux or its own mount namespace")
            for context in filter(self._wants_overlay, task.contexts):
                if (target := await executor.tools_directory(context)) is None:
                    raise UnmountableError("the engine's volumes are not on this machine")
                scratch = trees.attempts / self._entry.attempt_id / f"{TOOLS_SCRATCH}{context.id}"
                self._overlays[context.id] = await run_in_thread(WorkspaceOverlay, trees.lower, scratch, target)
                self._entry.write(TOOLS_MOUNT + context.id, str(target))

    async def provide(
        self, context_id: str, environment: ToolEnvironment, bundle: str, unpack: UnpackTree, *, witness: str
    ) -> bool:
        """Mount a cached environment, whose `root` must exist. Return False if it must be copied instead.

        `witness` is the path of a file that the caller has written through the container. The file has two purposes:

        - If the file appears in the overlay, the container really uses the overlay.
        - The mounted files get the same owner as this file, just as copied files would.
        """
        if (overlay := self._overlays.get(context_id)) is None or self._trees is None:
            return False
        with or_copied(self._entry.attempt_id):
            owner = overlay.owner_of(posixpath.relpath(witness, ROOT))
            root = await self._transfers.read_root(bundle, is_kept=True)
            tree = await self._trees.hold(
                self._entry.attempt_id,
                (bundle, self._entry.assign.is_trusted),
                unpack,
                top=environment.root[1:],  # without the leading slash
                owner=owner,
                size=root.size + root.files * BYTES_PER_FILE,
            )
            await run_in_thread(overlay.move_directory, tree, posixpath.relpath(environment.prefix, ROOT))
            log.info("attempt=%s tree=%s was mounted", self._entry.attempt_id, tree.directory.name)
            return True
        return False  # `or_copied` has suppressed an error

    async def close(self) -> None:
        """Close the overlays. Call this after the executor has closed, and before the attempt's trees are released."""
        while self._overlays:
            _, overlay = self._overlays.popitem()
            await run_in_thread(overlay.close)

    def _wants_overlay(self, context: Context) -> bool:
        steps = self._entry.assign.task.steps_in(context)
        has_own_mount = any(f"{mount.target}/".startswith(f"{ROOT}/") for mount in context.mounts)
        uses_tools = any(step.tools and step.skip_reason is None for step in steps)
        return uses_tools and not has_own_mount
