"""Plans remote runs: untrusted runs of a working tree that a user has uploaded.

The tree is treated like a commit of the repository. Two keys of a pipeline file can therefore skip tasks, as they do
for a push. `changed` skips a task if none of its files have changed. `paths` skips a task that has already passed with
the same files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pistage.core import codec
from pistage.core.commands import FileRun, versions
from pistage.core.definition import PlanningResult
from pistage.core.definition.planner.remote_runs import for_remote_run
from pistage.core.features import Feature
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.machine.runs.uploaded_trees import name_taken
from pistage.core.model import AgentInfo
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import BRANCHES, REMOTE_PREFIX, GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import STORED_PROVIDER_TOKEN, SecretRule
from pistage.core.repositories.commits import Commit, PushedChanges
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.files.storage import FileStorage
from pistage.master.planning.planner import Planner, Submission
from pistage.master.repositories.history import QUERY_S
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.watcher import Watcher
from pistage.master.reuse.uploaded_listings import UploadedCommit, read_listing
from pistage.master.state.queries import action_queries, placement_queries, secret_queries
from pistage.master.state.queries.repositories import head_queries, repository_queries
from pistage.value import Frozen, replace

#: `paths` and `changed` apply only with these events. A remote run can simulate an event, such as a push of a tag.
_PATH_FILTERED_EVENTS: Final = frozenset({GitEvent.LOCAL, GitEvent.PUSH, GitEvent.PULL_REQUEST})


class PlannedRun(Frozen):
    """The plan of a run, the text of its pipeline file, and the file count and size of its uploaded tree, if any."""

    planned: PlanningResult
    source: str
    tree_files: int = 0
    tree_size: int = 0


class RemotePlanner:
    """Plans one user's remote runs in a project. The caller must have checked that the user is an editor."""

    def __init__(self, replica: Replica, planner: Planner, project: str, user: str) -> None:
        self._replica = replica
        self._planner = planner
        self._project = project
        self._user = user

    async def preview(self, submission: Submission, watcher: Watcher) -> PlanningResult:
        """Plan a run whose tree is not uploaded yet. Without the tree, `paths` and `changed` skip nothing."""
        _, commit = await self._resolve(submission, watcher)
        planned, _ = await self._planner.plan(replace(submission, commit=commit), self._project)
        return await self._restricted(planned)

    async def plan_run(self, submission: Submission, files: FileStorage, watcher: Watcher) -> PlannedRun:
        """Check the uploaded tree, and plan the run that the leader is about to create."""
        repository, commit = await self._resolve(submission, watcher)
        assert commit.git.remote is not None
        if not (bundle := commit.git.remote.bundle):
            raise PistageError(Code.INVALID, "working_tree.remote has no bundle", hint="upload the tree first")
        count, size = await files.trees.refuse_unless_own(self._project, self._user, bundle)
        tree = UploadedCommit(await read_listing(files.reader, bundle), watcher.history_of(repository), commit.git)
        is_filtered = _may_skip_unchanged_tasks(submission, commit)
        if is_filtered:
            commit = await self._with_changes(commit, repository, tree)
        submission = replace(submission, commit=commit)
        planned, source = await self._planner.plan_run(submission, self._project, self._user)
        if is_filtered:
            planned = replace(planned, plan=await self._with_path_skips(planned.plan, commit, repository, tree))
        planned = self._planner.with_warnings(await self._restricted(planned))
        if submission.upload is not None and submission.upload.has_siblings:
            planned = replace(planned, plan=replace(planned.plan, must_run_steps=False))
        return PlannedRun(planned=planned, source=source, tree_files=count, tree_size=size)

    async def _resolve(self, submission: Submission, watcher: Watcher) -> tuple[StoredRepository, Commit]:
        """Find the repository, and complete the Git context with what only the masters know."""
        commit = submission.commit
        assert commit is not None and commit.git.remote is not None, "the submission is not for a remote run"
        if self._replica.command_version < versions.REMOTE_RUNS_SINCE:
            raise PistageError(Code.CONFLICT, "some masters are too old for remote runs", hint="upgrade them to 0.8.0")
        name = commit.git.remote.repository
        async with self._replica.reader.snapshot() as snapshot:
            repository = await repository_queries.named(snapshot, self._project, name)
            # Remote runs of `shop` are named `remote/shop/…`, so a repository called `remote/shop` would clash.
            with_reserved_name = await repository_queries.named(snapshot, self._project, REMOTE_PREFIX + name)
        if repository is None:
            message = f"project {self._project} has no repository {name[:100]!r}"
            raise PistageError(Code.NOT_FOUND, message, hint="pistage repo ls lists them")
        if with_reserved_name is not None:  # the state machine refuses it too, but only after the upload
            raise name_taken(repository.name)
        remote = replace(commit.git.remote, repository=repository.name, repository_id=repository.id, user=self._user)
        git = replace(commit.git, remote=remote, default_branch=repository.default_branch)
        ancestors = [*filter(None, [git.commit]), *(submission.upload.ancestors if submission.upload else ())]
        base = await self._merge_base(repository, git.base_branch, ancestors, watcher)
        return repository, replace(commit, git=_with_base(replace(git, remote=replace(remote, base_commit=base)), base))

    async def _merge_base(
        self, repository: StoredRepository, branch: str, ancestors: Sequence[str], watcher: Watcher
    ) -> str:
        """Return the merge base of `branch` and a tree with these `ancestors`, or "" if there is none to be found."""
        head = await self._head_of(repository, branch)
        if head is None or not ancestors:
            return ""
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(QUERY_S):
                return await watcher.history_of(repository).merge_base_of_unpushed(head, ancestors)
        return ""

    async def _head_of(self, repository: StoredRepository, branch: str) -> str | None:
        async with self._replica.reader.snapshot() as snapshot:
            head = await head_queries.head(snapshot, repository.id, BRANCHES + branch)
        return None if head is None else str(head["commit_id"])

    async def _with_changes(self, commit: Commit, repository: StoredRepository, tree: UploadedCommit) -> Commit:
        """Add the list of changed files, if the pipeline file may use the key `changed`.

        The tree is compared with its merge base with the base branch, as a pull request to that branch would be.
        """
        if b"changed" not in commit.files[commit.git.file]:
            return commit
        assert commit.git.remote is not None
        base = commit.git.remote.base_commit or await self._head_of(repository, commit.git.base_branch)
        if base is None:
            return commit
        paths = await tree.changed_paths(base, commit.git.commit, from_merge_base=False)
        return replace(commit, pushed=PushedChanges(paths=paths))

    async def _with_path_skips(
        self, plan: Plan, commit: Commit, repository: StoredRepository, tree: UploadedCommit
    ) -> Plan:
        """Apply `paths`: skip the tasks that passed on the default branch and whose files are unchanged."""
        on_default_branch = replace(commit, git=replace(commit.git, branch=repository.default_branch))
        path_filter = PathFilter(self._replica, repository.id, tree)
        run = FileRun(run_id="", plan=plan, source="")  # the filter takes a run, but only its plan matters here
        # `stands_for` lists the pull requests that a run also serves. A remote run serves none.
        filtered, reason = await path_filter.apply(run, on_default_branch, stands_for=())
        if isinstance(filtered, FileRun):
            return filtered.plan
        return _all_unchanged(plan, filtered.fingerprint, reason)  # the filter skips the whole pipeline file

    async def _restricted(self, planned: PlanningResult) -> PlanningResult:
        """Adapt a plan to a remote run, which may use only secrets that allow untrusted runs and need no repository."""
        async with self._replica.reader.snapshot() as snapshot:
            stored = await secret_queries.rules(snapshot, self._project)
            agents = [one.info for one in await placement_queries.agents_of_project(snapshot, self._project)]
            actions = await action_queries.load_open_names(snapshot, self._project)
        rules: dict[str, SecretRule] = {name: codec.from_json(SecretRule, rule) for name, rule in stored.items()}
        secrets = {name for name, rule in rules.items() if rule.allows_untrusted and not rule.needs_repository}
        secrets.discard(STORED_PROVIDER_TOKEN)
        _refuse_if_all_outdated(agents)
        return await asyncio.to_thread(for_remote_run, planned, secrets, actions, agents)


def _with_base(git: GitFacts, base: str) -> GitFacts:
    """Give a simulated pull request the merge base, unless it has that of an earlier run."""
    simulated = git.simulated
    if simulated is None or simulated.event is not GitEvent.PULL_REQUEST or simulated.pull_request is None:
        return git
    pull_request = replace(simulated.pull_request, base_commit=simulated.pull_request.base_commit or base)
    return replace(git, simulated=replace(simulated, pull_request=pull_request))


def _may_skip_unchanged_tasks(submission: Submission, commit: Commit) -> bool:
    """Return whether `paths` and `changed` apply. They do not if the user selected tasks or asked for a fresh run."""
    if submission.only or submission.is_fresh:
        return False
    return commit.git.as_seen.event in _PATH_FILTERED_EVENTS  # `as_seen` has the simulated event, if there is one


def _all_unchanged(plan: Plan, file_fingerprint: Fingerprint | None, reason: str) -> Plan:
    """Skip every task, because a push of this tree would start no run: `on.paths` skips the whole pipeline file.

    A fingerprint records why something can be skipped, including the earlier run that passed with the same files. Each
    task that is skipped here gets a copy of the file's fingerprint, so that the task names that earlier run. The copy
    omits `definitions`, because those are the digests of all the file's tasks.
    """
    assert file_fingerprint is not None, "a path filter skips a file only with its fingerprint"
    tasks = tuple(replace(task, skip_reason=task.skip_reason or reason) for task in plan.tasks)
    fingerprints = tuple(
        replace(file_fingerprint, task=task.name, definitions=()) for task in plan.tasks if task.skip_reason is None
    )
    return replace(plan, tasks=tasks, fingerprints=fingerprints)


def _refuse_if_all_outdated(agents: Sequence[AgentInfo]) -> None:
    if agents and not any(Feature.RELEASE_0_8 in one.features for one in agents):
        message = f"no agent of this project supports remote runs: {agents[0].name} runs version {agents[0].version}"
        raise PistageError(Code.CONFLICT, message, hint="upgrade the agents to 0.8.0 or later")
