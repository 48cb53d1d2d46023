"""Creates Git checkouts: collects the files from a server or a working tree, and writes them into a workspace."""

from __future__ import annotations

import posixpath
import time
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.git_config import ANY_OWNER, ANY_OWNER_FILE
from pistage.agent.checkout.index import refresh_indexes
from pistage.agent.checkout.mirror import MirrorLimits
from pistage.agent.checkout.mirrors import Mirrors
from pistage.agent.checkout.server_source import FetchAccess, ServerSource
from pistage.agent.checkout.stored_checkout import StoredCheckout
from pistage.agent.checkout.uploaded_tree import UploadedTreeSource
from pistage.agent.checkout.working_tree import WorkingTreeSource
from pistage.agent.files.file_times import checkout_time_ns
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common.contract import ExecutionError, ProviderOutageError
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.step_users import StepUsers
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.agent.session.master_calls import MasterCalls
from pistage.background import run_concurrently, run_in_thread
from pistage.config.local_mounts import opened_trees
from pistage.config.services import AgentConfig
from pistage.core.plans.git import Checkout, GitEvent, GitFacts
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.reuse.files import digest_of_files
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field
from pistage.wire import Assign, new_id
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.git import CHECKOUT_PATH, PROVIDER_OUTAGE, CheckoutAccess, CheckoutRequest
from pistage.wire.stored_files import pack_fields, unpack_fields

_WORKSPACE: Final = "/workspace"
_ACCESS_WAIT_S: Final = 60.0  # the masters may have to query a Git provider, which may be unavailable
_REFUSALS: Final = {
    Code.STALE_FENCE: FailureClass.LOST,
    Code.FORBIDDEN: FailureClass.REFUSED,
    Code.NOT_FOUND: FailureClass.REFUSED,
}


class WrittenCheckout(Frozen):
    """A summary of a checkout that was written. The file count and size exclude `.git`."""

    files: int
    size: int
    remarks: tuple[str, ...] = ()
    digests: Mapping[str, str] = field(default_factory=dict)  # digest of each file, if edits may be applied later
    inputs_digest: str = ""  # digest of all files, for `reuse` in a working tree run


#: Receives the file digests of a newer checkout, and returns the paths to write.
ChoosePaths = Callable[[Mapping[str, str]], Awaitable[Container[str]]]


class Checkouts:
    """The agent's service for writing Git checkouts into workspaces. `serve` must run as a background task."""

    def __init__(
        self, settings: AgentConfig, fetch_access: FetchAccess, transfers: FileTransfers | None = None
    ) -> None:
        home = settings.data_dir.absolute()
        self._bytes_max = settings.mirror_max
        self._scratch = home / "checkouts" / new_id()  # unique to this process
        self.mirrors = Mirrors(
            home / "mirrors", MirrorLimits(bytes_max=self._bytes_max, timeout_s=settings.pull_timeout)
        )
        self._server = ServerSource(self.mirrors, fetch_access)
        self._transfers = transfers
        self._settings = settings

    @classmethod
    def of_agent(
        cls, settings: AgentConfig, calls: MasterCalls, incarnation: str, transfers: FileTransfers | None = None
    ) -> Checkouts:
        """Create an agent's checkout service, set up to fetch Git credentials from the masters through `calls`."""
        return cls(settings, partial(_fetch_access, calls, incarnation), transfers)

    async def serve(self) -> None:
        """Delete the temporary checkout directories that earlier agent processes left, then keep pruning the cached Git
        repositories until cancelled.
        """
        for directory in list(self._scratch.parent.glob("*")):
            if directory != self._scratch:
                await run_in_thread(remove_tree, directory)
        await self.mirrors.serve()

    async def put(
        self,
        assign: Assign,
        git: GitFacts,
        checkout: Checkout,
        tree: FileTree,
        users: StepUsers = StepUsers.NOBODY,
        *,
        choose: ChoosePaths | None = None,
        stored: StoredCheckout | None = None,
    ) -> WrittenCheckout:
        """Write an attempt's checkout into its workspace. Raises ExecutionError on failure.

        `tree` is the workspace. `users` says which users besides the workspace's owner run steps there.

        Pass `choose` to update an existing checkout: only the paths that it returns are written, and `.git` is left
        alone. `stored` gives access to a copy of the checkout that the masters keep for rollbacks. If that copy exists,
        the files come from there instead of from Git.
        """
        files = CheckoutFiles(self._scratch / assign.attempt_id, bytes_max=self._bytes_max)
        collect = partial(self._source_of(git).collect, assign, git, checkout, files)
        try:
            files.scratch.mkdir(mode=0o700, parents=True)
            # `tree.home()` makes the runtime start its file helper while the files are being collected.
            await run_concurrently(stored.collect(files, collect) if stored else collect(), tree.home())
            await _adapt_to_task(files, assign.task, users)
            inputs_digest = await _digest_for_reuse(files, assign.task, git)
            mounted = mounted_directories(assign.task)
            entries = await _entries_to_write(files, users, mounted)
            outside_git = [one for one in entries if ".git" not in one.path.split("/")]
            digests = await run_in_thread(files.digests, outside_git) if takes_edits(assign) else {}
            if choose is not None:
                chosen = await choose(digests)
                entries = [one for one in outside_git if one.path in chosen]
            if entries:
                async with aclosing(files.contents(entries)) as contents:
                    await tree.write(entries, contents)
            if choose is None and files.repositories:
                await refresh_indexes(files, entries, tree, has_mounts=bool(mounted))
        except PistageError as error:
            raise ExecutionError(FailureClass.PULL, error.message) from None
        except OSError as error:
            raise ExecutionError(FailureClass.LOST, f"the agent cannot read or write a file: {error}") from None
        finally:
            await run_in_thread(remove_tree, files.scratch)
        sizes = [one.size for one in outside_git if one.kind is not FileKind.DIRECTORY]
        return WrittenCheckout(
            files=len(sizes),
            size=sum(sizes),
            remarks=tuple(files.remarks),
            digests=digests,
            inputs_digest=inputs_digest,
        )

    def _source_of(self, git: GitFacts) -> CheckoutSource:
        if git.remote is not None:  # the user has uploaded a working tree to the masters
            assert self._transfers is not None, "an agent can download from its masters"
            return UploadedTreeSource(self._transfers, timeout_s=self._settings.pull_timeout)
        if git.event is not GitEvent.LOCAL:
            return self._server
        if git.directory not in opened_trees(self._settings.data_dir):
            raise refusal("it needs a local working tree, which only the agent of `pistage run` in that tree can read")
        return WorkingTreeSource(Path(git.directory), timeout_s=self._settings.pull_timeout)


def takes_edits(assign: Assign) -> bool:
    """Return whether a user can edit local files while a failed step is paused, and have the edits copied into the
    workspace on resume.

    That requires a run of a local working tree with pausing on failure turned on.
    """
    return bool(assign.task.hold_s) and assign.git is not None and _is_on_this_machine(assign.git)


def mounted_directories(task: Task) -> list[str]:
    """Return the workspace directories at which the task's containers have mounts. "" is the workspace itself."""
    targets = {posixpath.normpath(f"/{mount.target.lstrip('/')}") for one in task.contexts for mount in one.mounts}
    in_workspace = [target for target in targets if f"{target}/".startswith(f"{_WORKSPACE}/")]
    return sorted(target.removeprefix(_WORKSPACE).removeprefix("/") for target in in_workspace)


async def _adapt_to_task(files: CheckoutFiles, task: Task, users: StepUsers) -> None:
    """Reduce the checkout to the files that the task's `reuse` selects, or else let all of the task's users run Git."""
    if task.reuse is not None:
        await run_in_thread(files.keep_only, task.reuse.paths)  # this also removes `.git`
    elif users is not StepUsers.NOBODY:
        files.add_text(ANY_OWNER_FILE, ANY_OWNER)
        files.share_repositories()


async def _digest_for_reuse(files: CheckoutFiles, task: Task, git: GitFacts) -> str:
    """Return a digest of all files if they may differ from the files in the task's reuse key. Otherwise return "".

    A task with `reuse` stores its result under a key that is computed from its files before the task starts. The user
    may have edited a local working tree since then.
    """
    if task.reuse is not None and _is_on_this_machine(git):
        return await run_in_thread(_digest_of, files)
    return ""


async def _entries_to_write(files: CheckoutFiles, users: StepUsers, mounted: list[str]) -> list[BundleEntry]:
    """Return the entries outside the `mounted` directories, with their final permissions and modification times."""
    is_open = users is StepUsers.OTHERS  # other users need write permission
    undated = await run_in_thread(partial(files.entries, at_s=0, is_open=is_open, mounted=mounted))
    # Files get the current time, as after a clone, because build tools compare it with the times of cached files.
    return await run_in_thread(files.touched, undated, checkout_time_ns(time.time_ns()))


def _is_on_this_machine(git: GitFacts) -> bool:
    """Return whether the files come from a working tree that the agent reads, and that the user may still edit."""
    return git.event is GitEvent.LOCAL and git.remote is None


def _digest_of(files: CheckoutFiles) -> str:
    entries = [one for one in files.entries(at_s=0, is_open=False) if one.kind is not FileKind.DIRECTORY]
    digests = files.digests([one for one in entries if ".git" not in one.path.split("/")])
    return digest_of_files(sorted(digests), digests)


async def _fetch_access(calls: MasterCalls, incarnation: str, assign: Assign, submodule: str) -> CheckoutAccess:
    asked = CheckoutRequest(
        attempt_id=assign.attempt_id, fence=assign.fence, incarnation=incarnation, submodule=submodule
    )
    try:
        answer = await calls.ask(
            "POST", CHECKOUT_PATH, pack_fields(asked), wait_s=_ACCESS_WAIT_S, outlasts_outage=False
        )
        return unpack_fields(CheckoutAccess, answer)
    except PistageError as error:
        if error.details.get(PROVIDER_OUTAGE):
            raise ProviderOutageError(str(error)) from None
        raise ExecutionError(_REFUSALS.get(error.code, FailureClass.PULL), error.message) from None


class CheckoutSource(Protocol):
    """The origin of a checkout's files: a Git server, a local working tree or an uploaded one."""

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        """Add all files of the checkout, including `.git`, to `files`.

        Raises ExecutionError, PistageError or OSError on failure.
        """
