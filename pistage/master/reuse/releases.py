"""Computes the digests that identify a release: what its deploying task receives.

The digest is a reuse key without secrets. It covers the task's definition with the outputs that it reads, its
artifacts and its checked-out files.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from typing import Final

from pistage.core import codec
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind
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

_ALL: Final = ("**",)
_GIVEN: Final = frozenset({LateKind.ENV, LateKind.PARAMETER, LateKind.IMAGE})


async def contents_of(replica: Replica, digests: ContentDigests, case: DeploymentCase) -> tuple[str, str]:
    """Return the digest of a waiting deployment's release, and the same digest with only the files in its `paths`.

    If the contents cannot be known, the digests identify the run and its retries. Raises PistageError if the cause is
    temporary.
    """
    try:
        found = await _digests_of(replica, digests, case)
    except PistageError as problem:
        if problem.code not in {Code.NOT_FOUND, Code.TOO_LARGE, Code.CONFLICT}:
            raise
        found = None
    return found or (f"run {case.own.age}",) * 2


async def _digests_of(replica: Replica, digests: ContentDigests, case: DeploymentCase) -> tuple[str, str] | None:
    async with replica.reader.snapshot() as snapshot:
        rows = await deployment_queries.jobs_of(snapshot, case)
        head = (await reuse_queries.run(snapshot, case.run_id))["plan"]
        jobs = await asyncio.to_thread(list, map(resolved_task, rows))
        received = [await file_queries.files_at_start(snapshot, case.run_id, job) for job in jobs]
    if not jobs or (jobs[0].approval is not None and json.loads(jobs[0].approval.inputs)):
        return None  # the approver chooses some contents
    has_checkout = jobs[0].checkout is not None and case.stored is not None
    has_inputs = any(received) or has_checkout or _receives_outputs(codec.from_json(Task, rows[0]["spec"]))
    needs_commit = not has_inputs or any(map(_has_unknown_inputs, jobs))
    if case.stored is None and (needs_commit or (jobs[0].checkout is not None and case.own.commit)):
        return None
    keys = [case.own.commit] if needs_commit else []
    for row, job, stored in zip(rows, jobs, received, strict=True):
        artifacts = dict[str, str]()
        for one in stored:  # several artifacts may share one directory
            artifacts[one.directory] = artifacts.get(one.directory, "") + await digests.of_bundle(one.bundle)
        matrix = texts_of(loads(row["matrix"] or "{}"))
        inputs = TaskInputs(
            scope=(case.own.file,), task=replace(job, approval=None), matrix=matrix, artifacts=artifacts
        )
        keys.append((await asyncio.to_thread(key_of, inputs)).key)
    whole = watched = ""
    if has_checkout and case.stored is not None:
        paths = next((one.paths for one in codec.from_json(Plan, head).fingerprints if one.task == case.own.task), ())
        whole, watched = await digests.of_commit(case.stored, case.own.commit, [_ALL, paths or _ALL])
    return _hashed([*keys, whole]), _hashed([*keys, watched])


def _receives_outputs(task: Task) -> bool:
    """Return whether the steps of an unresolved task get an output of another task, such as the digest of an image."""
    given = (one.text for one in task.late if one.kind in _GIVEN)
    return any(path[0] == NEEDS for text in given for path in paths_read_by(text))


def _has_unknown_inputs(task: Task) -> bool:
    """Return whether a task reads a volume, or a variable of its run such as the commit id."""
    return any(one.mounts for one in task.containers) or any(any(absent_variables(step)) for step in task.steps())


def _hashed(parts: list[str]) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]
