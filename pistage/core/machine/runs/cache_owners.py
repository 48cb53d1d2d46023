"""Whose caches an attempt uses: those of its pipeline, apart for each stranger, registered action and ref.

Anybody can give a definition the name of an action, so the name alone must not lead to files that run with its secrets.
Nor do the caches of code that no admin has accepted, or that nobody has approved, reach code that has more rights.
A run shares none if it has become or ceased to be an action, or was made while its repository was in doubt.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from pistage.core.commands import versions
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.unaccepted_actions import UNACCEPTED, reaching
from pistage.core.plans.secrets import secret_uses_of
from pistage.value import Frozen

#: How the `action` of an owner begins that is a digest.
APART: Final = "apart:"
_ACTION: Final = """
(SELECT sha256 FROM action WHERE action.project = run.project AND action.name = run.name AND text = run.source)
"""
#: The `identity` of a new `run`: the action that it is, if any.
IDENTITY_OF_ACTION: Final = f"""
IIF((SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'command_version') >= {versions.GUARDED_CODE_SINCE},
    {_ACTION}, NULL)
"""
#: What takes its place if the run's repository (?1) is in doubt.
IDENTITY_IN_DOUBT: Final = "(SELECT standing FROM repository WHERE id = ?1 AND standing != 'same')"
_OWNER: Final = f"""
SELECT run.project, run.name, run.is_untrusted, COALESCE(run.stranger, 'run ' || run.id), run.plan, {SPEC}, {_ACTION},
  (SELECT value FROM meta WHERE key = 'command_version'), run.repository_id, run.git_ref, {UNACCEPTED},
  (SELECT decided_by FROM approval
   WHERE approval.run_id = run.id AND approval.position = COALESCE(task.leg_of, task.position)),
  IIF(run.repository_id IS NULL AND EXISTS (
    SELECT 1 FROM task AS one WHERE one.run_id = run.id AND instr(one.spec, '"approval":{{')), run.source, NULL),
  IIF(run.identity IS {_ACTION}, NULL, run.id)
FROM task JOIN run ON run.id = task.run_id
"""
#: Selects the row for `cache_owner` by the id of an attempt.
OWNER_OF_ATTEMPT: Final = (
    f"{_OWNER} WHERE (task.run_id, task.position) = (SELECT run_id, position FROM attempt WHERE id = ?)"
)
#: The same by the id of a run and the position of a task.
OWNER_OF_TASK: Final = f"{_OWNER} WHERE task.run_id = ? AND task.position = ?"


class CacheOwner(Frozen):
    """Who stores a cache. `action` is the SHA-256 of the action that the run is, or of those that ask for secrets.

    Where an approval or an action that is not accepted sets the task apart, it is a digest of that, too.
    """

    project: str
    pipeline: str
    is_untrusted: bool = False
    stranger: str = ""
    action: str = ""
    repository_id: str = ""
    git_ref: str = ""


def cache_owner(row: Sequence[Any]) -> CacheOwner:
    """The owner in a row of `OWNER_OF_ATTEMPT`."""
    project, pipeline, is_untrusted, stranger, plan, spec, whole, version, repository_id, git_ref, *guards = row
    if int(version or versions.FIRST) < versions.STRANGERS_SINCE:  # every master must store the same rows
        return CacheOwner(project=project, pipeline=pipeline, is_untrusted=bool(is_untrusted))
    task = json.loads(spec)
    asking = {use.action for use in secret_uses_of(task, None)}
    texts = (pin["sha256"] for pin in json.loads(plan)["pins"] if pin["name"] in asking and not pin["is_predefined"])
    action = whole or " ".join(texts)
    if int(version) >= versions.GUARDED_CODE_SINCE and (apart := _apart_by(task, *guards)):
        action = APART + hashlib.sha256(json.dumps([action, apart]).encode()).hexdigest()
    return CacheOwner(
        project=project,
        pipeline=pipeline,
        is_untrusted=bool(is_untrusted),
        stranger=stranger if is_untrusted else "",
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
) -> dict[str, object]:
    """What another task must have in common with this one to share its caches.

    An editor can approve a task of their own, so the approver counts, and the secrets that the approval was for. The
    other tasks of a submitted run with an approval hand their files on to it, so they share only with the same text.
    """
    secrets = sorted({use.name for use in secret_uses_of(task, None) if ":" not in use.name})
    parts = {
        "unaccepted": reaching(unaccepted, task["name"]),
        "approved": approver and [approver, secrets],
        "source": gated_source,
        "run": doubted_run,
    }
    return {name: part for name, part in parts.items() if part}
