"""Computes the digests that identify a release: what its deploying task receives.

Two deployments have the same release if their digests are equal. The digest is computed like the key for reusing a
task's result, but without secrets. It covers the task's definition with the outputs that it reads, its artifacts and
its checked-out files.

A `DeploymentCase` has what the leader knows about a waiting deployment. `case.own` is that deployment, and
`case.stored` is its run's repository, or None if the run has none or it was removed. The "jobs" of a deployment are
the jobs of its matrix, or else just its task. Settings such as the approval and the checkout are read from the first.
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
    """Return the digest of everything that the jobs of a deployment receive, or None if that cannot be known.

    The digest has two parts, separated by a dot. The first covers the jobs' inputs with the commit id masked out. The
    second covers the exact inputs, the checked-out files and, where it is needed, the commit id.
    """
    async with replica.reader.snapshot() as snapshot:
        rows = await deployment_queries.jobs_of(snapshot, case)
        if not rows:
            return None
        plan: Plan = codec.from_json(Plan, (await reuse_queries.run(snapshot, case.run_id))["plan"])
        jobs = await asyncio.to_thread(list, map(resolved_task, rows))
        received = [await file_queries.files_at_start(snapshot, case.run_id, job) for job in jobs]
    if jobs[0].approval is not None and json.loads(jobs[0].approval.inputs):
        return None  # the approver will enter values, which are a part of the release and are not known yet
    commit = case.own.commit
    has_checkout = jobs[0].checkout is not None
    needs_commit = _is_identified_by_commit(
        jobs[0],
        unresolved=codec.from_json(Task, rows[0]["spec"]),
        has_files=any(received) or (has_checkout and case.stored is not None),
    )
    # A commit can identify the release, or supply its files, only if the commit's repository is known.
    checks_out_commit = has_checkout and bool(commit)
    needs_repository = needs_commit or checks_out_commit
    if needs_repository and case.stored is None:
        return None
    inputs = [
        TaskInputs(
            scope=(case.own.file,),
            task=replace(job, approval=None),
            matrix=texts_of(loads(row["matrix"] or "{}")),
            artifacts=await digests.of_artifacts(artifacts),
            dates=mentioned_dates(job, plan.scheduled),
        )
        for row, job, artifacts in zip(rows, jobs, received, strict=True)
    ]
    files_digest = ""
    if case.stored and has_checkout:
        [files_digest] = await digests.of_commit(case.stored, commit, [_ALL_FILES])
    own_commit = commit if needs_commit else ""
    masked = await asyncio.to_thread(_hashed, (_without_commit(one, commit) for one in inputs))
    exact = await asyncio.to_thread(_hashed, inputs, own_commit)
    no_inputs = ()  # only the two digests are combined
    exact_with_files = _hashed(no_inputs, exact, files_digest)
    return f"{masked}.{exact_with_files}"  # this form must stay, because Pistage 0.5.0 has stored releases in it


def _is_identified_by_commit(job: Task, *, unresolved: Task, has_files: bool) -> bool:
    """Return whether each commit is a release of its own, because the job's inputs do not show what it deploys.

    `unresolved` is the job before its runtime expressions were evaluated. `has_files` says that the deployment gets
    artifacts, or a checkout of a known repository.
    """
    has_inputs = _receives_outputs(unresolved) or has_files
    return not has_inputs or _has_hidden_inputs(job)


def _has_hidden_inputs(task: Task) -> bool:
    """Return whether a task can get contents in a way that the digest does not cover: from a mount or a variable."""
    has_volumes = any(one.mounts for one in task.containers)
    return has_volumes or _reads_run_variables(task)


def _reads_run_variables(task: Task) -> bool:
    """Return whether a step reads an environment variable that describes the run or its commit."""
    # `absent_variables` yields exactly these variables. They are "absent" from tasks with `reuse`.
    return any(name for step in task.steps() for name in absent_variables(step))


def _without_commit(inputs: TaskInputs, commit: str) -> TaskInputs:
    """Remove the commit id from a task's definition, as `paths` does when it compares two runs."""
    if not commit:
        return inputs
    # With the mark "1", the 7 digits in `app:1a2b3c4` become `app:171`. The default mark, NUL, is invalid in JSON.
    masked = mask_commit(codec.to_json(Task, inputs.task), commit, mark="1")
    return replace(inputs, task=codec.from_json(Task, masked))


def _receives_outputs(task: Task) -> bool:
    """Return whether the steps of an unresolved task get an output of another task, such as the digest of an image."""
    given = (one.text for one in task.late if one.kind in _GIVEN)
    return any(path[0] == NEEDS for text in given for path in paths_read_by(text))


def _hashed(inputs: Iterable[TaskInputs], *more: str) -> str:
    return hashlib.sha256(json.dumps([*(key_of(one).key for one in inputs), *more]).encode()).hexdigest()[:32]
