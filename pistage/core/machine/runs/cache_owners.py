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
from typing import Any, Final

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
# Selects the row that `cache_owner` unpacks. Its three lines of columns are:
# 1. The project, the pipeline's name, whether the run is untrusted, the contributor or the run's key, and the plan.
# 2. The task's definition as JSON, the run's action, the command version, the repository's id, and the ref.
# 3. The "guards", which are the arguments `unaccepted`, `approver`, `gated_source` and `doubted_run` of `_apart_by`.
#
# The "home" pipeline and repository are the run's own or, for a remote run, those of the repository that was cloned.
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


def cache_owner(row: Sequence[Any]) -> CacheOwner:
    """Determine which caches a task may use, from a row of the query `OWNER_OF_ATTEMPT` or `OWNER_OF_TASK`.

    The result separates caches by project, pipeline, external contributor, registered action and ref.
    """
    project, pipeline, is_untrusted, stranger_or_run, plan = row[:5]
    spec, run_action, version, repository_id, git_ref, *guards = row[5:]
    # While the cluster still has older masters, follow their simpler rule, because all must store the same rows.
    if int(version or versions.FIRST) < versions.CONTRIBUTOR_ISOLATION_SINCE:
        return CacheOwner(project=project, pipeline=pipeline, is_untrusted=bool(is_untrusted))
    task = json.loads(spec)
    # Without `late_values`, the secrets of all steps count, even if a condition skips the step during the run.
    actions_with_secrets = {use.action for use in secret_uses_of(task, late_values=None)}
    # A "pin" records the name and the SHA-256 of an action that the plan uses.
    pins = (pin for pin in json.loads(plan)["pins"] if pin["name"] in actions_with_secrets)
    action = run_action or " ".join(pin["sha256"] for pin in pins if not pin["is_predefined"])
    if int(version) >= versions.GUARDED_CODE_SINCE:
        apart = _apart_by(task, *guards, run_key=stranger_or_run)
        if apart:
            action = APART + hashlib.sha256(json.dumps([action, apart]).encode()).hexdigest()
    return CacheOwner(
        project=project,
        pipeline=pipeline,
        is_untrusted=bool(is_untrusted),
        stranger=stranger_or_run if is_untrusted else "",
        action=action,
        repository_id=repository_id or "",
        git_ref=git_ref if repository_id else "",
    )


def _apart_by(
    task: Mapping[str, Any],
    unaccepted: str | None = None,
    approver: str | None = None,
    gated_source: str | None = None,
    doubted_run: str | None = None,
    *,
    run_key: str,
) -> dict[str, object]:
    """Return the extra parts of a task's cache identity that protect privileged tasks from cache poisoning.

    Two tasks of a pipeline share caches only if all these parts are equal:

    - "unaccepted": the actions that influence the task although no admin has accepted them.
    - "approved": the approver and the secrets of an approved task. An editor can approve their own task, and must not
      share caches with a task that someone else has approved.
    - "pushes": `run_key`, if an approved task pushes an image. The login for the push is checked only after earlier
      steps have stored their caches, so such a task must not share them. `run_key` is unique to the run, unless the run
      has an external contributor, whom it then names.
    - "source": the pipeline file of a run that has an approval and no repository. Every task of that run can pass files
      to the approved task, so they all share caches only with runs of an identical file.
    - "run": the run's id, if the run shares no caches at all.
    """
    names = {stored_name_of(use.name) for use in secret_uses_of(task, late_values=None)}
    secrets = sorted(name for name in names if ":" not in name)  # a colon marks Pistage's internal secrets
    # A part that does not apply is None or empty, and is left out of the result.
    parts = {
        "unaccepted": influencing_actions(unaccepted, task["name"]),
        "approved": approver and [approver, secrets],
        "pushes": run_key if approver and _may_push(task["body"]) else None,
        "source": gated_source,
        "run": doubted_run,
    }
    return {name: part for name, part in parts.items() if part}


def _may_push(node: Mapping[str, Any]) -> bool:
    """Return whether a step may push in `node`, the JSON of a step or group of steps."""
    if node.get("build") is not None:
        return bool(codec.from_plain(Build, node["build"]).may_push)
    return node.get("publish") is not None or any(map(_may_push, node.get("children") or ()))
