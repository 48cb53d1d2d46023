"""Uploads the artifacts of an attempt, and has the module `received_files` restore the artifacts that it needs.

An artifact is uploaded at up to three points:

- While the steps run (`checkpoints`), if it has the key `every`. Such an upload is a "checkpoint", from which a later
  attempt can resume.
- After a step (`store_at_step`), if it names that step.
- At the end of the task (`store`), if it names no step.

The last two upload the artifact's final version, which must be complete. A checkpoint may be empty, or omit files that
keep changing. A task that is stopped on request also gets a last checkpoint.
"""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise
from typing import Any, Final

from pistage.agent.attempt import results
from pistage.agent.attempt.cancellation import Cases, StopController, StoppedError
from pistage.agent.attempt.changing_files import Settle, store_when_stable
from pistage.agent.attempt.foreign_mounts import StepMounts
from pistage.agent.attempt.mounted_trees import MountedTrees
from pistage.agent.attempt.received_files import ReceivedFiles, has_opened_artifacts
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.files.file_modes import closed
from pistage.agent.files.outer_links import inner_target, outer_target
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.agent.runtimes.common.linked_paths import LinkedTree
from pistage.agent.runtimes.common.step_users import kinds_of_steps
from pistage.background import running
from pistage.core.attempt_events import ArtifactStored, AttemptEvent, StepStarted
from pistage.core.model import Result, State
from pistage.core.paths.selection import Selection, root_of
from pistage.core.plans.artifacts_and_caches import Artifact, KeepWhen
from pistage.core.plans.plan import FailureClass, When
from pistage.value import replace
from pistage.wire import now_ms
from pistage.wire.bundles import BundleEntry, FileKind, fit_in_root
from pistage.wire.stored_files import UploadRequest

_STORED: Final = "artifact:"  # journal key prefix: an artifact that was stored for good
_LAST_CHECKPOINT_S: Final = 10.0  # minimum time for the final checkpoint of a stopped task


class WorkspaceFiles:
    """Transfers the artifacts of one attempt to and from its workspace.

    The callback `report` sends an event to the masters. `brake` signals a stop, which is a request to end the attempt
    early, and `grace_s` is the time allowed for uploads after a stop. `remarks` collects the attempt's warnings.
    """

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        transfers: FileTransfers,
        brake: StopController,
        remarks: AttemptWarnings,
        *,
        report: Callable[[AttemptEvent], Awaitable[None]],
        grace_s: float,
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._executor = executor
        self._transfers = transfers
        self._stops = brake
        self._warnings = remarks
        self._report = report
        self._grace_s = max(grace_s, _LAST_CHECKPOINT_S)
        self._is_given_up = False
        # The timeout of the current upload of an attempt that did not succeed. `give_up` makes it expire at once.
        self._upload_timeout: asyncio.Timeout | None = None
        self._stored_entries: dict[str, Sequence[BundleEntry]] = {}  # each artifact's entries at its last upload
        # File sizes in each artifact's last checkpoint, even of an earlier attempt.
        self._checkpoint_sizes: dict[str, dict[str, int]] = {}

    def give_up(self) -> None:
        """Stop uploading this attempt's artifacts and checkpoints, because another attempt of the same task may already
        be running.
        """
        self._is_given_up = True
        if self._upload_timeout is not None and not self._upload_timeout.expired():
            self._upload_timeout.reschedule(0)

    async def put_at_start(self, *, is_on_host: bool = True, mounted: MountedTrees | None = None) -> None:
        """Restore the artifacts of other tasks and the task's own checkpoints into the workspace.

        Call this before the first step. `is_on_host` means that the agent uses the runtime `host`. Raises
        ExecutionError on failure.
        """
        received = ReceivedFiles(self._entry, self._executor, self._transfers, self._warnings)
        await received.restore(is_on_host=is_on_host, mounted=mounted)
        if not self._assign.files:  # there was nothing to restore
            return
        # Record the file sizes of restored checkpoints. `in_checkpoint` needs them to decide about the next upload.
        for artifact in self._assign.task.artifacts:
            if artifact.is_resumed and artifact.every_s is not None:
                tree = await self._executor.workspace()
                found = await tree.find(Selection(artifact.paths, artifact.exclude))
                self._checkpoint_sizes[artifact.name] = {entry.path: entry.size for entry in found.entries}

    @asynccontextmanager
    async def checkpoints(self) -> AsyncIterator[None]:
        """Upload the task's checkpoints periodically while the `async with` block runs the task's steps."""
        artifacts = [artifact for artifact in self._assign.task.artifacts if artifact.every_s is not None]
        async with running(*(self._store_periodically(artifact) for artifact in artifacts)):
            yield

    async def store(self, result: Result) -> Result:
        """Store the task's artifacts. Which ones are stored depends on whether `result` is a success.

        Return the attempt's final result, which is a failure if a required upload fails.
        """
        if result.state is State.SUCCEEDED:
            try:
                return await self._store_after_success(result)
            except _MissingPathError as error:  # the artifacts for a failure are stored below
                result = results.failed(error.failure, f"artifact {error.artifact}: {error.reason}")
            except StoppedError as stopped:
                assert stopped.stop is not None, "there is no deadline"
                result = stopped.stop.result()
        has_step_started = any(isinstance(event, StepStarted) for event in self._entry.events)
        if has_step_started:
            await self._store_after_failure(result)
        return result

    async def store_at_step(self, step_id: str, result: Result, cases: Cases) -> Result:
        """Store the artifacts that name a step which has ended, and return the step's result.

        A failed upload fails a successful step. Raises StoppedError if the attempt is stopped meanwhile. `cases` are
        the step's `when` conditions, which decide whether the upload gets the extra time of a cleanup step.
        """
        outcome = {State.SUCCEEDED: KeepWhen.SUCCESS, State.FAILED: KeepWhen.FAILURE}.get(result.state)
        if outcome is None:
            return result
        if result.state is State.FAILED:
            cases = cases | {When.FAILURE}  # the upload counts as cleanup, so it also runs after the task's timeout
        for artifact in self._unstored(step_id):
            if artifact.when not in {outcome, KeepWhen.ALWAYS}:
                continue
            try:
                async with self._stops.scope(cases=cases):
                    await self._store(artifact, is_last=True, has_succeeded=outcome is KeepWhen.SUCCESS)
            except ExecutionError as error:
                if result.state is State.SUCCEEDED:
                    result = results.failed(error.failure, f"artifact {artifact.name}: {error.reason}")
                else:
                    self._warnings.add(f"artifact {artifact.name} was not stored: {error.reason}")
        return result

    async def _store_periodically(self, artifact: Artifact) -> None:
        assert artifact.every_s is not None, "only checkpoints are stored repeatedly"
        while not self._is_given_up:
            await asyncio.sleep(artifact.every_s)
            try:
                await self._store(artifact, is_last=False)
            except ExecutionError as error:
                self._warnings.add(f"artifact {artifact.name} was not stored while steps ran: {error.reason}")

    async def _store_after_success(self, result: Result) -> Result:
        """Return `result`, or a failure if an upload fails.

        Raises `_MissingPathError` for an incomplete artifact, and StoppedError if the attempt is stopped meanwhile.
        """
        due = [artifact for artifact in self._unstored() if artifact.when is not KeepWhen.FAILURE]
        if not due:  # without uploads, a stop that arrives now must not change the result
            return result
        try:
            async with self._stops.scope():
                for artifact in due:
                    await self._store(artifact, is_last=True, has_succeeded=True)
        except _MissingPathError:
            raise
        except ExecutionError as error:  # `artifact` is the one whose upload failed
            return results.failed(error.failure, f"artifact {artifact.name}: {error.reason}")
        return result

    async def _store_after_failure(self, result: Result) -> None:
        """Upload the artifacts of an attempt that did not succeed. Upload errors only cause warnings.

        Only artifacts that are configured to be stored on failure are uploaded. If the attempt was stopped on request,
        a final version of each checkpoint is uploaded too.
        """
        is_lost = result.state is State.LOST
        was_stopped = self._was_stopped_in_order(result)
        if not was_stopped:
            timeout_s = None
        elif is_lost:
            timeout_s = self._grace_s
        else:
            timeout_s = max(self._grace_s, self._stops.cleanup_left_s)
        for artifact in self._unstored():
            needs_final_version = artifact.when is not KeepWhen.SUCCESS and not is_lost
            needs_checkpoint = artifact.every_s is not None and was_stopped
            if not self._is_given_up and (needs_final_version or needs_checkpoint):
                await self._store_or_warn(artifact, timeout_s, is_last=needs_final_version)

    def _was_stopped_in_order(self, result: Result) -> bool:
        """Return whether a stop caused `result`, and left the files consistent enough for a final checkpoint."""
        stop = self._stops.stop
        if stop is None or stop.state is not result.state:
            return False
        if result.state is State.LOST:
            # A lost task continues on another agent. Its files are consistent only if this agent stopped it on request.
            return stop.is_ordered
        return True

    async def _store_or_warn(self, artifact: Artifact, timeout_s: float | None, *, is_last: bool) -> None:
        try:
            async with asyncio.timeout(timeout_s) as self._upload_timeout:
                await self._store(artifact, is_last=is_last)
        except TimeoutError:
            self._warnings.add(f"artifact {artifact.name} was not stored: the upload timed out")
        except ExecutionError as error:
            self._warnings.add(f"artifact {artifact.name} was not stored: {error.reason}")
        finally:
            self._upload_timeout = None

    def _unstored(self, step_id: str = "") -> list[Artifact]:
        """Return the artifacts that are due at the end of the step `step_id`, and have not been stored yet.

        Without `step_id`, return those that are due at the end of the task, which are the artifacts that name no step.
        """
        artifacts = self._assign.task.artifacts
        if step_id:
            due = [one for one in artifacts if step_id in one.steps]
        else:
            due = [one for one in artifacts if not one.steps]
        return [one for one in due if self._entry.read(_STORED + one.name) is None]

    async def _store(self, artifact: Artifact, *, is_last: bool, has_succeeded: bool = False) -> None:
        """Store an artifact's final version or a checkpoint, and report it.

        Raises ExecutionError on failure, or if required files are missing. Unless the steps have succeeded, an
        artifact may lack some of its paths.
        """
        scan = _ArtifactScan(artifact, LinkedTree(await self._executor.workspace()), self._entry, self._warnings)

        async def upload(entries: Sequence[BundleEntry]) -> None:
            has_files = any(entry.kind is not FileKind.DIRECTORY and not entry.is_outer for entry in entries)
            if has_files:
                if has_succeeded and artifact.needs_each_path and scan.missing_paths:
                    raise _MissingPathError(artifact.name, scan.missing_paths)
                if entries != self._stored_entries.get(artifact.name):
                    await self._send(artifact, scan.tree, entries, scan.root)
            elif is_last and not artifact.may_be_missing:
                patterns = abbreviate_names([display_path(path) for path in artifact.paths])
                raise ExecutionError(FailureClass.FAILURE, f"no file was found at {patterns} in the workspace")

        on_changing_file: Settle = _never_omit
        if not is_last:
            on_changing_file = partial(in_checkpoint, self._checkpoint_sizes.get(artifact.name, {}))
        omitted = await store_when_stable(scan.find_entries, upload, on_changing_file)
        if omitted:
            self._warnings.add(
                f"a checkpoint of {artifact.name} omits files that keep changing: {abbreviate_names(omitted)}"
            )
        if is_last:
            self._entry.write(_STORED + artifact.name, True)

    async def _send(self, artifact: Artifact, tree: FileTree, entries: Sequence[BundleEntry], top: str) -> None:
        about: dict[str, Any] = {"attempt_id": self._assign.attempt_id, "fence": self._assign.fence}
        size = sum(entry.size for entry in entries)
        files = sum(entry.kind is not FileKind.DIRECTORY for entry in entries)
        stored = await self._transfers.send(
            tree,
            entries,
            top=top,
            keeps_times=artifact.keeps_times,
            announcement=UploadRequest(**about, size=size, files=files, artifact=artifact.name),
            # `is_spare` keeps a copy in the agent's block cache. A checkpoint gets no copy, as it is soon replaced.
            is_spare=artifact.every_s is None,
        )
        if self._is_given_up:
            return
        await self._report(
            ArtifactStored(
                **about,
                at=now_ms(),
                name=artifact.name,
                bundle=stored.name,
                files=stored.files,
                size=stored.size,
                keep_ms=None if artifact.keep_s is None else round(artifact.keep_s * 1000),
            )
        )
        self._stored_entries[artifact.name] = entries
        self._checkpoint_sizes[artifact.name] = {entry.path: entry.size for entry in entries}


def in_checkpoint(last: Mapping[str, int], file: BundleEntry, sizes: Sequence[int]) -> BundleEntry | None:
    """Decide how to include a file that keeps changing in a checkpoint of a running task's files.

    Return the entry to upload, or None to omit the file. A file that only grows is saved up to its current size, as
    after a power failure. A file that is being rewritten is omitted, unless the previous checkpoint has a complete
    version of the file. In that case the upload fails, so that the previous checkpoint remains.

    `sizes` are the file's earlier sizes during this upload. `last` maps each path in the previous checkpoint to the
    file's size there.
    """
    is_growing = all(one < other for one, other in pairwise([*sizes, file.size]))
    if is_growing and sizes[0] >= last.get(file.path, 0):
        return replace(file, is_growing=True)
    # An entry that is returned unchanged fails the upload if the file changes again.
    return file if file.path in last else None


def artifact_root(patterns: Sequence[str], entries: Sequence[BundleEntry]) -> str:
    """Return an artifact's root: the deepest workspace directory that contains all of its patterns.

    The root is `public` for the directory `public`, `dist` for the file `dist/app`, and `packages` for
    `packages/*/dist`.
    """
    directories = {entry.path for entry in entries if entry.kind is FileKind.DIRECTORY}
    tops = []
    for pattern in map(_clean, patterns):
        root = root_of(pattern)
        names_one_file = root == pattern and root not in directories
        tops.append(posixpath.dirname(root) if names_one_file else root)
    return posixpath.commonpath(tops)


class _MissingPathError(ExecutionError):
    def __init__(self, artifact: str, paths: Sequence[str]) -> None:
        names = abbreviate_names([display_path(path) for path in paths])
        hint = "correct the path, or write 'missing: ignore' in the artifact"
        super().__init__(FailureClass.FAILURE, f"nothing was found at {names} in the workspace: {hint}")
        self.artifact = artifact


class _ArtifactScan:
    """Lists what to upload of an artifact, and warns of everything that it has to omit."""

    def __init__(self, artifact: Artifact, tree: LinkedTree, journal: JournalEntry, warnings: AttemptWarnings) -> None:
        self._artifact = artifact
        self._journal = journal
        self._warnings = warnings
        self.tree = tree
        self.root = ""  # the artifact's root directory, as of the latest `find_entries`
        self.missing_paths: list[str] = []  # likewise, its paths without a wildcard that match nothing

    async def find_entries(self) -> list[BundleEntry]:
        """Return the files, directories and links that match the artifact's paths."""
        found = await self.tree.find(Selection(self._artifact.paths, self._artifact.exclude))
        self.root = artifact_root(self._artifact.paths, found.entries)
        if self._artifact.needs_each_path:
            self.missing_paths = self._missing_paths(found.entries)
        entries = await self._without_mounts(found.entries)
        if self._may_have_added_write_permissions():
            entries = [closed(entry) for entry in entries]  # without write permissions for the group and others
        storable = self._with_storable_links(entries)
        if found.others:
            others = abbreviate_names([display_path(path) for path in found.others])
            self._warn_of_omitted(f"special files, such as sockets and pipes: {others}")
        return storable

    def _missing_paths(self, entries: Sequence[BundleEntry]) -> list[str]:
        """Return the paths without a wildcard that do not exist. One that `exclude` leaves out is not wanted."""
        exact = {_clean(path) for path in self._artifact.paths if root_of(path) == path} - {""}
        wanted = Selection(self._artifact.paths, self._artifact.exclude)
        return sorted(filter(wanted.takes, exact - {entry.path for entry in entries}))

    async def _without_mounts(self, entries: Sequence[BundleEntry]) -> Sequence[BundleEntry]:
        """Remove the entries in mounts that the artifact's paths do not name.

        Such files may be credentials. For example, a mount at `home/.ssh` is left out of the path `home`, but not out
        of the path `home/.ssh`.
        """
        assign = self._journal.assign
        mounts = StepMounts(assign, assign.task.first_step(), WORKSPACE)
        await mounts.resolve(self.tree)
        starts = [self.tree.real_path(start) for start in Selection(self._artifact.paths).starts]
        patterns = mounts.left_out(starts)
        if not patterns:
            return entries
        mounted = Selection(patterns)
        omitted = {entry.path: entry for entry in entries if mounted.takes(self.tree.real_path(entry.path))}
        files = [display_path(path) for path, entry in omitted.items() if entry.size]
        if files:
            names = abbreviate_names(files)
            self._warn_of_omitted(f"mounted files: {names}; add the mount to its `paths` or `exclude`")
        return [entry for entry in entries if entry.path not in omitted]

    def _may_have_added_write_permissions(self) -> bool:
        """Return whether the agent may have made files writable by all, so that steps can run as different users."""
        task = self._journal.assign.task
        # For the checkout, only the plan is consulted. What really happened depends on which images the agent had.
        if task.checkout is not None and len(kinds_of_steps(task)) > 1:
            return True
        return has_opened_artifacts(self._journal)

    def _with_storable_links(self, entries: Sequence[BundleEntry]) -> list[BundleEntry]:
        """Return the entries below the root, with the targets of links rewritten for storage."""
        storable = []
        outer_links = []  # they leave the artifact's root, but can be stored
        unstorable_links = []  # they leave the workspace
        root = self.root
        workspace_paths = self.tree.names  # the absolute paths by which a link may refer to the workspace
        for entry in entries:
            if entry.path == root:
                continue
            if entry.kind is not FileKind.LINK:
                storable.append(_with_target(entry, ""))  # only links have a target
            elif (target := inner_target(entry, root, workspace_paths)) is not None:
                storable.append(_with_target(entry, target))
            elif (target := outer_target(entry, workspace_paths)) is not None:
                outer_links.append(replace(entry, target=target, is_outer=True))
            else:
                unstorable_links.append(display_path(entry.path))
        if not fit_in_root(outer_links):  # these links are stored in the artifact's index block, whose size is limited
            problem = f"{len(outer_links):,} links that point outside it are too many"
            raise ExecutionError(
                FailureClass.FAILURE, f"{problem}: add their targets to its 'paths', or 'exclude' them"
            )
        storable += outer_links
        if unstorable_links:
            self._warn_of_omitted(f"links that point outside the workspace: {abbreviate_names(unstorable_links)}")
        return storable

    def _warn_of_omitted(self, what: str) -> None:
        self._warnings.add(f"artifact {self._artifact.name} omits {what}")


def _never_omit(file: BundleEntry, _sizes: Sequence[int]) -> BundleEntry:
    """Keep a changing file in an artifact's final version. If it changes in every try, the upload fails."""
    return file


def _with_target(entry: BundleEntry, target: str) -> BundleEntry:
    return replace(entry, target=target) if target != entry.target else entry


def _clean(path: str) -> str:
    """Normalize a workspace-relative path. The workspace itself becomes ""."""
    clean = posixpath.normpath(path)
    return "" if clean == "." else clean
