"""Computes the digest that identifies a release, which is everything that a deploying task receives.

Two deployments have the same release if their digests are equal. The digest is computed like the key for reusing a
task's result, but without secrets. It covers the task's definition with the outputs that it reads, its artifacts and
its checked-out files. For example, two commits are the same release if the task gets only an artifact, which is equal
for both. If the task gets nothing that shows what it deploys, each commit is a release of its own.

A `DeploymentCase` has what the leader knows about a waiting deployment, which is `case.own`. The "jobs" of a deployment
are the jobs of its matrix, or else just its task. Settings such as the approval and checkout are read from the first.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Iterable
from typing import Final

from pistage.core import codec
from pistage.core.definition.planner.path_filters import mask_commit
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.field_versions import without_rules
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.reuse.dates import mentioned_dates
from pistage.core.reuse.keys import TaskInputs, key_of
from pistage.core.reuse.obstacles import absent_variables
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.inputs import resolved_task
from pistage.master.state.queries import file_queries, reuse_queries
from pistage.master.state.queries.repositories import deployment_queries
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase
from pistage.value import replace

_ALL_FILES: Final = ("**",)
# The kinds of runtime expression whose values are given to a task's steps.
_GIVEN: Final = frozenset({LateKind.ENV, LateKind.PARAMETER, LateKind.IMAGE})


async def contents_of(replica: Replica, digests: ContentDigests, case: DeploymentCase) -> tuple[str, str]:
    """Return the digest of a waiting deployment's release, twice. The pair only keeps this function's signature stable.

    If the contents cannot be known, the digest identifies the run and its retries. Raises PistageError if the cause is
    temporary.
    """
    try:
        found = await _digest_of(replica, digests, case)
    except PistageError as problem:
        if problem.code not in {Code.NOT_FOUND, Code.TOO_LARGE, Code.CONFLICT}:
            raise
        found = None
    # `age` is a number that orders deployments by creation. A retry has the age of its original run.
    digest = found or f"run {case.own.age}"
    return digest, digest


async def _digest_of(replica: Replica, digests: ContentDigests, case: DeploymentCase) -> str | None:
    """Return the digest of everything that the jobs of a deployment receive, or None if that cannot be known."""
    async with replica.reader.snapshot() as snapshot:
        rows = await deployment_queries.jobs_of(snapshot, case)
        if not rows:
            return None
        plan: Plan = codec.from_json(Plan, (await reuse_queries.run(snapshot, case.run_id))["plan"])
        jobs = await asyncio.to_thread(list, map(resolved_task, rows))
        artifacts_by_job = [await file_queries.files_at_start(snapshot, case.run_id, job) for job in jobs]
    if jobs[0].approval is not None and json.loads(jobs[0].approval.inputs):
        return None  # the approver will enter values, which are a part of the release and are not known yet

    commit = case.own.commit
    repository = case.stored  # None if the run has no repository, or it was removed
    has_checkout = jobs[0].checkout is not None
    unresolved_job = codec.from_json(Task, rows[0]["spec"])
    has_inputs = _receives_outputs(unresolved_job) or any(artifacts_by_job) or (has_checkout and repository is not None)
    is_identified_by_commit = not has_inputs or _has_hidden_inputs(jobs[0])
    depends_on_commit = is_identified_by_commit or (has_checkout and bool(commit))
    if depends_on_commit and repository is None:
        return None  # a commit can identify the release, or supply its files, only if its repository is known

    inputs = [
        TaskInputs(
            scope=(case.own.file,),
            task=without_rules(replace(job, approval=None)),  # an upgrade must not make it another release
            matrix=texts_of(loads(row["matrix"] or "{}")),
            artifacts=await digests.of_artifacts(artifacts),
            dates=mentioned_dates(job, plan.scheduled),
        )
        for row, job, artifacts in zip(rows, jobs, artifacts_by_job, strict=True)
    ]
    files_digest = ""
    if repository and has_checkout:
        [files_digest] = await digests.of_commit(repository, commit, [_ALL_FILES])
    return await _combine(inputs, files_digest, commit, includes_commit=is_identified_by_commit)


async def _combine(inputs: list[TaskInputs], files_digest: str, commit: str, *, includes_commit: bool) -> str:
    """Return a digest of the form MASKED.EXACT. The form must stay, because Pistage 0.5.0 has stored releases in it.

    MASKED covers the jobs' inputs with the commit id masked out. EXACT covers the inputs as they are, the checked-out
    files and, with `includes_commit`, the commit id.
    """
    masked = await asyncio.to_thread(_hash_inputs, (_without_commit(job, commit) for job in inputs))
    of_inputs = await asyncio.to_thread(_hash_inputs, inputs, commit if includes_commit else "")
    exact = _hash_texts([of_inputs, files_digest])
    return f"{masked}.{exact}"


def _has_hidden_inputs(task: Task) -> bool:
    """Return whether a task can get contents in a way that the digest does not cover: from a mount or a variable."""
    if any(container.mounts for container in task.containers):
        return True
    # `absent_variables` yields the variables about the run or its commit that a step reads.
    return any(name for step in task.steps() for name in absent_variables(step))


def _without_commit(inputs: TaskInputs, commit: str) -> TaskInputs:
    """Remove the commit id from a task's definition, as `paths` does when it compares two runs."""
    if not commit:
        return inputs
    # With the mark "1", the 7 digits in `app:1a2b3c4` become `app:171`. The default mark, NUL, is invalid in JSON.
    masked = mask_commit(codec.to_json(Task, inputs.task), commit, mark="1")
    return replace(inputs, task=codec.from_json(Task, masked))


def _receives_outputs(task: Task) -> bool:
    """Return whether a task's steps get an output of another task, such as the digest of an image.

    `task` must be unresolved: its runtime expressions (`late`) have not yet been replaced by their values.
    """
    expressions = (one.text for one in task.late if one.kind in _GIVEN)
    return any(path[0] == NEEDS for text in expressions for path in paths_read_by(text))


def _hash_inputs(inputs: Iterable[TaskInputs], *more: str) -> str:
    return _hash_texts([*(key_of(job).key for job in inputs), *more])


def _hash_texts(texts: list[str]) -> str:
    return hashlib.sha256(json.dumps(texts).encode()).hexdigest()[:32]
