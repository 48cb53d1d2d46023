"""Determines which tasks share caches, to prevent cache poisoning.

Caches belong to a pipeline, and are separate for each external contributor, registered action and ref. The pipeline's
name alone is not enough: any user can give a pipeline the name of an action, and could then plant files that are used
with the action's secrets. Likewise, caches written by unapproved code, or by actions that no admin has accepted, never
reach more privileged code.

A run shares no caches at all in two cases:

- The run's pipeline file has become a registered action, or has ceased to be one, since the run was created.
- When the run was created, the Git provider had not confirmed the identity of the run's repository.

One comparison detects both. A new run stores the SHA-256 of its registered action, or NULL, in `run.identity`. If its
repository is in doubt, it stores the repository's `standing` instead, a word that equals no SHA-256. The run shares
caches only while `run.identity` equals what `_ACTION` currently selects.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.machine.environment_approvers import APPROVERS
from pistage.core.machine.repository_runs import home_pipeline_sql, home_repository_sql
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.unaccepted_actions import UNACCEPTED, influencing_actions
from pistage.core.plans.builds import Build
from pistage.core.plans.secrets import secret_uses_of, stored_name_of
from pistage.value import Frozen

#: The prefix of a `CacheOwner.action` that is a digest of further isolation criteria.
APART: Final = "apart:"
# The SHA-256 of the registered action whose name and text are those of the run, or NULL.
_ACTION: Final = """
(SELECT sha256 FROM action WHERE action.project = run.project AND action.name = run.name AND text = run.source)
"""
#: SQL expression for the `identity` of a new `run`: the SHA-256 of the registered action that it runs, if any.
IDENTITY_OF_ACTION: Final = f"""
IIF((SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'command_version') >= {versions.GUARDED_CODE_SINCE},
    {_ACTION}, NULL)
"""
#: SQL expression that replaces a run's `identity` if the identity of its repository (?1) is in doubt. It is NULL for
#: the standing 'same', which means that there is no doubt.
IDENTITY_IN_DOUBT: Final = "(SELECT standing FROM repository WHERE id = ?1 AND standing != 'same')"
# The external contributor who caused the run. A run without one gets a key that is unique to that run.
_STRANGER_OR_RUN: Final = "COALESCE(run.stranger, 'run ' || run.id)"
_COMMAND_VERSION: Final = "(SELECT value FROM meta WHERE key = 'command_version')"
# The user who decided the approval of the task or, for a matrix job, of its matrix.
_APPROVER: Final = """(SELECT decided_by FROM approval
   WHERE approval.run_id = run.id AND approval.position = COALESCE(task.leg_of, task.position))"""
# The pipeline file, if the run has no repository and any of its tasks or deployments needs an approval. Otherwise NULL.
# - The first SELECT finds a task whose JSON has an `approval` object.
# - The second finds a deployment whose environment has approvers. `APPROVERS` is their JSON list.
_GATED_SOURCE: Final = f"""IIF({home_repository_sql()} IS NULL AND EXISTS (
    SELECT 1 FROM task AS one WHERE one.run_id = run.id AND instr(one.spec, '"approval":{{')
    UNION ALL SELECT 1 FROM deployment WHERE deployment.run_id = run.id AND {APPROVERS} != '[]'), run.source, NULL)"""
# The run's id if the run shares no caches at all, and otherwise NULL.
_DOUBTED_RUN: Final = f"IIF(run.identity IS {_ACTION}, NULL, run.id)"
# Selects an `_OwnerRow`. The "home" pipeline and repository are the run's own or, for a remote run, those of the
# repository that was cloned.
_OWNER: Final = f"""
SELECT run.project, {home_pipeline_sql()}, run.is_untrusted, {_STRANGER_OR_RUN}, run.plan,
  {SPEC}, {_ACTION}, {_COMMAND_VERSION}, {home_repository_sql()}, COALESCE(run.git_ref, ''),
  {UNACCEPTED}, {_APPROVER}, {_GATED_SOURCE}, {_DOUBTED_RUN}
FROM task JOIN run ON run.id = task.run_id
"""
#: Selects the row for `cache_owner`, given an attempt id.
OWNER_OF_ATTEMPT: Final = (
    f"{_OWNER} WHERE (task.run_id, task.position) = (SELECT run_id, position FROM attempt WHERE id = ?)"
)
#: Selects the row for `cache_owner`, given a run id and a task position.
OWNER_OF_TASK: Final = f"{_OWNER} WHERE task.run_id = ? AND task.position = ?"


class CacheOwner(Frozen):
    """Identifies the set of caches that a task writes to. Tasks share caches if all these fields are equal.

    A task can also read some other caches: an untrusted run reads those of trusted runs, and a run of any ref reads
    those of the default branch. A remote run has the pipeline and the id of its repository, but no ref.

    `action` keeps the caches of registered actions (reusable pipelines) apart. If the run executes an action, the field
    is that action's SHA-256. Otherwise the field holds the hashes of the called actions that request secrets, except
    the predefined ones. A task's approval, and any dependence on an action that no admin has accepted, are hashed into
    the field too.

    `stranger` is the external contributor behind an untrusted run, or a key of that run alone if there is none.
    """

    project: str
    pipeline: str
    is_untrusted: bool = False
    stranger: str = ""
    action: str = ""
    repository_id: str = ""
    git_ref: str = ""


class _OwnerRow(NamedTuple):
    """A row of the query `_OWNER`."""

    project: str
    pipeline: str
    is_untrusted: int | None
    stranger_or_run: str
    plan: str  # JSON
    spec: str  # the task, as JSON
    run_action: str | None  # the SHA-256 of the registered action that the run executes
    command_version: str | None
    repository_id: str | None
    git_ref: str
    # The remaining columns are for `_isolation_criteria`.
    unaccepted: str | None = None
    approver: str | None = None
    gated_source: str | None = None
    doubted_run: str | None = None


def cache_owner(row: Sequence[Any]) -> CacheOwner:
    """Determine which caches a task may use, from a row of the query `OWNER_OF_ATTEMPT` or `OWNER_OF_TASK`.

    The result separates caches by project, pipeline, external contributor, registered action and ref.
    """
    columns = _OwnerRow(*row)
    is_untrusted = columns.is_untrusted
    version = int(columns.command_version or versions.FIRST)
    # While the cluster still has older masters, follow their simpler rule, because all must store the same rows.
    if version < versions.CONTRIBUTOR_ISOLATION_SINCE:
        return CacheOwner(project=columns.project, pipeline=columns.pipeline, is_untrusted=bool(is_untrusted))
    spec = columns.spec
    task = json.loads(spec)
    action = columns.run_action or _called_actions_with_secrets(task, columns.plan)
    if version >= versions.GUARDED_CODE_SINCE:
        criteria = _isolation_criteria(task, columns)
        if criteria:
            action = APART + hashlib.sha256(json.dumps([action, criteria]).encode()).hexdigest()
    return CacheOwner(
        project=columns.project,
        pipeline=columns.pipeline,
        is_untrusted=bool(is_untrusted),
        stranger=columns.stranger_or_run if is_untrusted else "",
        action=action,
        repository_id=columns.repository_id or "",
        git_ref=columns.git_ref if columns.repository_id else "",
    )


def _called_actions_with_secrets(task: Mapping[str, Any], plan_json: str) -> str:
    """Return the SHA-256 of each action that requests a secret in `task`, except predefined ones, joined by spaces."""
    # Without `late_values`, the secrets of all steps count, even if a condition skips the step during the run.
    names = {use.action for use in secret_uses_of(task, late_values=None)}
    pins = json.loads(plan_json)["pins"]  # the name and the SHA-256 of each action that the plan uses
    return " ".join(pin["sha256"] for pin in pins if pin["name"] in names and not pin["is_predefined"])


def _isolation_criteria(task: Mapping[str, Any], columns: _OwnerRow) -> dict[str, object]:
    """Return the extra parts of a task's cache identity that protect privileged tasks from cache poisoning.

    Two tasks of a pipeline share caches only if all these parts are equal:

    - "unaccepted": the actions that influence the task although no admin has accepted them.
    - "approved": the approver and the secrets of an approved task. An editor can approve their own task, and must not
      share caches with a task that someone else has approved.
    - "pushes": the run or its external contributor, if an approved task pushes an image. The login for the push is
      checked only after earlier steps have stored their caches, so such a task must not share them.
    - "source": the pipeline file of a run that has an approval and no repository. Every task of that run can pass files
      to the approved task, so they all share caches only with runs of an identical file.
    - "run": the run's id, if the run shares no caches at all.
    """
    unaccepted = columns.unaccepted
    approver = columns.approver
    gated_source = columns.gated_source
    doubted_run = columns.doubted_run
    names = {stored_name_of(use.name) for use in secret_uses_of(task, late_values=None)}
    secrets = sorted(name for name in names if ":" not in name)  # a colon marks Pistage's internal secrets
    # A part that does not apply is None or empty, and is left out of the result.
    parts = {
        "unaccepted": influencing_actions(unaccepted, task["name"]),
        "approved": approver and [approver, secrets],
        "pushes": columns.stranger_or_run if approver and _may_push(task["body"]) else None,
        "source": gated_source,
        "run": doubted_run,
    }
    return {name: part for name, part in parts.items() if part}


def _may_push(node: Mapping[str, Any]) -> bool:
    """Return whether a step may push in `node`, the JSON of a step or group of steps."""
    if node.get("build") is not None:
        return bool(codec.from_plain(Build, node["build"]).may_push)
    return node.get("publish") is not None or any(map(_may_push, node.get("children") or ()))
