"""Result reuse on the leader: decides whether each task can take an earlier result (a hit) or must run (a miss).

A task is "due" when it is ready to run and awaits this decision. The decision takes these steps:

1. Check for a stale pattern in `reuse.paths`: one that matched files when the task passed earlier, but matches none
   now. Such a task fails without running.
2. Compute the task's reuse key, a hash of its inputs.
3. Check whether the task must run anyway, as in a retry.
4. Find an earlier result with the same key, and check that its agent, artifacts, tools and images still qualify.

Any doubt about a result leads to a miss. The decisions are proposed as a Raft command.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Sequence
from sqlite3 import Row
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core.changes import RunEnded
from pistage.core.commands import DecideReuse, ReuseDecision, versions
from pistage.core.machine import Outcome
from pistage.core.machine.runs.cache_owners import CacheOwner
from pistage.core.model import AgentInfo
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.tools import TOOLS_KEY, TOOLS_LAYOUT
from pistage.errors import Code, PistageError
from pistage.master.consensus.due_work import DueWorkers
from pistage.master.consensus.replica import Replica
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.images import ImageCheck
from pistage.master.reuse.inputs import DueRun, KeyedTask, KeyMaker, resolved_task
from pistage.master.reuse.merges import MergeProof, MergeSources
from pistage.master.reuse.misses import MissExplainer
from pistage.master.reuse.slots import RepositorySlots
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import file_queries, reuse_queries
from pistage.master.state.queries.repositories import repository_queries, result_queries
from pistage.value import replace

log = logging.getLogger(__name__)

_RUNS_AT_ONCE: Final = 16  # per repository; further runs wait while these query Git or an agent
_TASKS_AT_ONCE: Final = 200
_COMMAND_BYTES_MAX: Final = limits.MIB  # above this size, the remaining due tasks wait for the next round


class _EarlierResult(NamedTuple):
    """The result of an earlier task that has the same reuse key as a due task."""

    run_id: str
    title: str  # of the run
    # The task's row has three JSON columns: `bundles` identifies the stored artifacts, `images` the images and tools
    # that were used, and `info` describes the agent, or is NULL if the agent is gone.
    row: Row
    pull_number: int | None = None  # set if the result comes from a merged pull request


class ReuseDecider:
    """Decides for each ready task whether an earlier result can be reused instead of running the task.

    Run `serve` while this master is the leader. After a leader change, the new leader continues with the tasks that are
    still undecided.
    """

    def __init__(
        self,
        replica: Replica,
        contents: ContentDigests,
        new_image_check: Callable[[], ImageCheck],
        merges: MergeSources,
    ) -> None:
        self._merges = merges
        self._replica = replica
        self._contents = contents
        self._new_image_check = new_image_check
        self._slots = RepositorySlots(replica, _RUNS_AT_ONCE)
        self._has_blocked_run = False  # a run with due tasks is waiting for its concurrency group
        waiting = "result reuse decisions are delayed"
        self._workers = DueWorkers(replica, self._due_runs, self._decide, is_new=self._may_bring_work, waiting=waiting)

    async def serve(self) -> None:
        """Decide for each task that is ready whether it can reuse an earlier result instead of running, until
        cancelled.
        """
        await self._workers.serve()

    async def decide_due(self) -> bool:
        """Decide once, for each run in turn, whether its ready tasks can reuse earlier results.

        Return whether any decision was proposed through Raft.
        """
        proposed = [await self._decide(run_id) for run_id in await self._due_runs()]
        return any(proposed)

    async def _due_runs(self) -> list[str]:
        async with self._replica.reader.single() as snapshot:
            runs = await reuse_queries.due_runs(snapshot)
        self._has_blocked_run = any(runs.values())
        return [run_id for run_id, is_held in runs.items() if not is_held]

    def _may_bring_work(self, outcome: Outcome) -> bool:
        """Return whether a command may have brought new work: tasks became due, or a concurrency group has room."""
        if outcome.has_due_tasks:
            return True
        return self._has_blocked_run and any(isinstance(one, RunEnded) for one in outcome.changes)

    async def _decide(self, run_id: str) -> bool:
        """Decide for one batch of a run's due tasks, and propose the decisions. Return False if none was due."""
        async with self._slots.hold(run_id):
            async with self._replica.reader.snapshot() as snapshot:
                due = await reuse_queries.due_tasks(snapshot, run_id, _TASKS_AT_ONCE)
                if not due:
                    return False
                run = await _load_run(snapshot, run_id, due)
            one_round = _Round(self._replica, self._contents, self._new_image_check(), run, self._merges)
            decisions = []
            size = 0
            for task in due:
                decisions.append(await one_round.decision(task))
                size += len(codec.to_json(ReuseDecision, decisions[-1]))
                if size > _COMMAND_BYTES_MAX:
                    break
        await self._replica.propose(DecideReuse(decisions=tuple(decisions)))
        return True


class _Round:
    """Decides, for the tasks of one run that became ready at the same time, whether each can reuse an earlier
    result.
    """

    def __init__(
        self, replica: Replica, contents: ContentDigests, images: ImageCheck, run: DueRun, merges: MergeSources
    ) -> None:
        self._replica = replica
        self._contents = contents
        self._images = images
        self._run = run.row
        self._keys = KeyMaker(replica, contents, run)
        self._misses = MissExplainer(replica, contents, run)
        self._cache_owners = run.owners  # by task position: the set of caches that the task uses
        self._proof = MergeProof(merges, run.repository, run.git.commit) if run.repository and run.git else None

    async def decision(self, due: Row) -> ReuseDecision:
        """Decide whether a task can reuse an earlier result or has to run.

        On any error, the decision is that the task runs. No exception is raised, because that would crash this leader
        and then each new leader in turn.

        The decision is filled in step by step, so that a miss keeps what was learned up to that point. A hit has a
        `source_id`. A miss has a `reason`, and the digests of its `inputs`, by which later runs report what changed.
        """
        decision = ReuseDecision(run_id=self._run["id"], position=due["position"])
        try:
            task = await asyncio.to_thread(resolved_task, due)
            # Older masters do not know the fields `patterns`, `failure` and `files_key`.
            checks_patterns = self._replica.command_version >= versions.FAILED_ATTEMPTS_SINCE
            if checks_patterns:
                patterns, failure = await self._keys.check_patterns(task, due["pass_name"])
                decision = replace(decision, patterns=patterns, failure=failure)
            keyed = await self._keys.keyed(due, task)
            decision = replace(decision, key=keyed.key.key, files=keyed.files)
            if checks_patterns:
                decision = replace(decision, files_key=keyed.files_key)
            if decision.failure:
                return replace(decision, reason="a pattern of reuse.paths is stale")
            if reason := _reason_to_be_fresh(self._run, keyed.task, is_test=bool(due["is_test"])):
                return replace(decision, reason=reason, inputs=keyed.key.inputs)
            return await self._hit_or_miss(decision, keyed)
        except PistageError as problem:
            return replace(decision, reason=problem.message)
        except Exception as bug:
            log.exception("run=%s cannot compute the reuse key of task %d", decision.run_id, decision.position)
            return replace(decision, reason=f"its key could not be computed: {type(bug).__name__}")

    async def _hit_or_miss(self, decision: ReuseDecision, keyed: KeyedTask) -> ReuseDecision:
        """Complete the decision for a task that may reuse a result, by searching for one."""
        result = await self._find_result(keyed.key.key)
        cache_owner = self._cache_owners[decision.position]
        if result is None:
            return replace(decision, reason=await self._misses.reason(keyed), inputs=keyed.key.inputs)
        if reason := await self._reason_to_reject(result, keyed.task, cache_owner):
            return replace(decision, reason=reason, inputs=keyed.key.inputs)
        return self._as_hit(decision, keyed.task, result)

    def _as_hit(self, decision: ReuseDecision, task: Task, result: _EarlierResult) -> ReuseDecision:
        """Complete the decision to reuse `result`, with notes for the user if all masters support those."""
        decision = replace(decision, source_id=result.run_id)
        if self._replica.command_version < versions.DIGESTS_SINCE:
            return decision
        notes = tuple(self._images.notes)
        if result.pull_number is None:
            return replace(decision, notes=notes)
        note = f"{task.name}: passed in pull request {result.pull_number}, which is merged"
        return replace(decision, is_merged=True, notes=(note, *notes))

    async def _find_result(self, key: str) -> _EarlierResult | None:
        """Find a result with the reuse key `key` that the run has the right to use."""
        run_id = self._run["id"]
        now_ms = self._replica.now_ms()
        async with self._replica.reader.snapshot() as snapshot:
            found = await reuse_queries.result(snapshot, run_id, key, now_ms)
            if found is not None:
                return _EarlierResult(*found)
            if self._proof is None:
                return None
            candidates = await reuse_queries.results_if_merged(snapshot, run_id, key, now_ms)
        # These results are from other refs. One counts only if it is proven that its pull request was merged.
        for candidate in candidates:
            pull_number = await self._proof.number_of(candidate["git_ref"], candidate["git_commit"])
            if pull_number is not None:
                async with self._replica.reader.snapshot() as snapshot:
                    found = await reuse_queries.with_source(snapshot, candidate)
                return None if found is None else _EarlierResult(*found, pull_number=pull_number)
        if candidates and self._proof.problem:
            _run_id, _position, title, _ref, _commit = candidates[0]
            raise PistageError(Code.UNAVAILABLE, f"the merge of {title} is not proven: {self._proof.problem}")
        return None

    async def _reason_to_reject(self, result: _EarlierResult, task: Task, cache_owner: CacheOwner) -> str:
        """Return why `task` cannot reuse `result` despite their equal keys, or "" if it can."""
        title = result.title
        source = result.row
        if self._run["is_untrusted"] and not _takes_untrusted(source):
            return f"{title} passed with the same inputs, but on an agent that is not known to accept untrusted runs"
        try:
            await self._contents.refuse_unless_whole(json.loads(source["bundles"]))
        except PistageError as problem:
            return f"the artifacts of {title} are not complete: {problem.message}"
        if task.has_tools and not await self._has_same_tools(task, source, cache_owner):
            return f"the tools of {title} were renewed, or are not cached"
        change = await self._images.change_for(self._run, task, source)  # "" if the task's images are unchanged
        return f"{change} since {title}" if change else ""

    async def _has_same_tools(self, task: Task, source: Row, owner: CacheOwner) -> bool:
        """Return whether the task would restore exactly the tools with which the result `source` was produced.

        The result's `images` has two kinds of entries. One maps an image's name to its id. The other maps the
        `files_hash` of a cache of tools, which starts with `TOOLS_KEY`, to the bundle that was used.
        """
        async with self._replica.reader.snapshot() as snapshot:
            for files_hash, bundle in json.loads(source["images"]).items():
                is_of_tools = files_hash.startswith(TOOLS_KEY) and files_hash not in task.images
                if not is_of_tools:
                    continue
                # The prefix `TOOLS_LAYOUT` marks tools that were installed one by one. Pistage 0.6 installed them
                # together, so a dependency may have replaced the image's interpreter. Such results are not reused.
                if not files_hash.startswith(TOOLS_LAYOUT):
                    return False
                cache = await file_queries.best_cache(snapshot, owner, TOOLS_KEY, files_hash)
                if cache is None or cache["bundle"] != bundle:
                    return False
        return True


async def _load_run(snapshot: Snapshot, run_id: str, due: Sequence[Row]) -> DueRun:
    row = await reuse_queries.run(snapshot, run_id)
    repository = await repository_queries.with_id(snapshot, row["repository_id"]) if row["repository_id"] else None
    plan: Plan = codec.from_json(Plan, row["plan"])
    passes = None
    if plan.git is not None:
        git_for_passes = plan.git
        if plan.git.remote is not None:  # a remote run is compared only with the default branch
            git_for_passes = replace(plan.git, branch=plan.git.default_branch)
        # A working tree has no repository id, so its passes are found by project and pipeline name (`tree`).
        passes = await result_queries.last_passes(
            snapshot,
            repository_id=row["repository_id"] or "",
            git=git_for_passes,
            key="reuse.paths",
            tree=(row["project"], row["name"]),
        )
    return DueRun(
        row=row,
        git=plan.git,
        scheduled=plan.scheduled,
        last_passes=tuple(passes or ()),
        retry_of=await reuse_queries.first_run_id(snapshot, run_id) if row["retry_of"] else "",
        repository=repository,
        patterns=tuple(await reuse_queries.patterns_of(snapshot, run_id, due)) if repository else (),
        owners=await reuse_queries.owners_in(snapshot, run_id, due),
    )


def _takes_untrusted(source: Row) -> bool:
    """Return whether the earlier task result `source` was produced by an agent that is known to accept untrusted
    runs.
    """
    return source["info"] is not None and not codec.from_json(AgentInfo, source["info"]).refuses_untrusted


def _reason_to_be_fresh(run: Row, task: Task, *, is_test: bool) -> str:
    """Return why a task must run even if an earlier result matches, or "" if it may reuse one."""
    if run["retry_of"] is not None:
        return "a retry runs its tasks again"
    if run["is_scheduled"]:
        return "a scheduled run always runs its tasks"
    is_fresh = task.reuse is not None and task.reuse.is_fresh
    # `is_test` means that the task tests a deployment. Nobody can pass --fresh to a run that a push starts. In such a
    # run, `is_fresh` is set only by the planner, for a task that follows a deployment.
    if is_test or (is_fresh and run["is_pushed"]):
        return "it follows a deployment, which may have changed what it tests"
    return "the run was started with --fresh or `schedule run`" if is_fresh else ""
