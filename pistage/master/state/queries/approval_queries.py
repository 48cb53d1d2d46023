"""Queries for pending approvals, the approvals of a run, and the rules on who may decide them.

An approval's terms say who may give it and which secrets it covers. A secret or an environment can add a demand: its
own list of approvers. A shortage is a message that too few users satisfy all of these.

The starters of a run, the users who caused it, may not approve it unless the terms have `allows_self`. If a starter is
unknown, a single approver could be that starter, so two users may have to approve. `run_starters` has the queries about
who might be a starter.

`@reads_details` makes a query work for a run whose history is compacted too.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from sqlite3 import Row
from typing import Final

from pistage.api_types.approvals import Approval
from pistage.core import codec
from pistage.core.approval_explanations import OpenApproval, explain_approval
from pistage.core.approvals import ApprovalState, ApprovalTerms, approve_command
from pistage.core.machine.environment_approvers import ENVIRONMENT_DEMAND
from pistage.core.machine.runs import approver_pools, secret_versions
from pistage.core.machine.runs.approval_requests import HAS_PEOPLE, RULES, demands_in, environment_demand_in
from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.core.machine.strictness import strict_sql
from pistage.core.missing_approvers import ApproverPool
from pistage.core.plans import approvals
from pistage.core.plans.plan import Task
from pistage.core.reasons import Reason
from pistage.core.repositories.pushes import Causes, ForgeAccount
from pistage.core.wording import displayed
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_starters
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.run_queries import CAPTION_COLUMNS
from pistage.master.state.timestamps import rfc3339
from pistage.value import replace
from pistage.wire import now_ms

# The columns of an approval row.
# - `unknown_starter` says why a starter is unknown, and is '' if all of them are known.
# - `first_approver` is the user who has already approved, if two must.
# - `run.debugged` records who opened a debug shell in the run, or is NULL.
# - `takes_two`, the whole last line, is true if a starter is unknown and the project is strict (`strict_sql`).
_COLUMNS: Final = f"""
approval.run_id, approval.position, approval.project, approval.task, approval.state, approval.asked_at, approval.until,
approval.decided_at, approval.decided_by, approval.comment, approval.message, approval.terms, approval.inputs,
approval.unknown_starter, approval.first_approver, task.reason, run.name, run.number, run.owner, run.debugged,
run.repository AS of_repository,
approval.unknown_starter != '' AND {strict_sql("approval.project")} AS takes_two
"""
_WITH_TASK: Final = """
approval JOIN run ON run.id = approval.run_id
JOIN task ON task.run_id = approval.run_id AND task.position = approval.position
"""
# SQL expression: whether a deployment is waiting for an admin to confirm it, because its order relative to other
# deployments is unknown. This confirmation is separate from the approval in the task's plan, and has no inputs.
_IS_CONFIRMING: Final = "deployment.state IS 'confirming'"
_DEPLOYMENT: Final = "LEFT JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = task.position"
# Selects a task's definition, whether its deployment is confirming, and the state of its approval (NULL without one).
_PLANNED: Final = f"""
SELECT spec, {_IS_CONFIRMING}, approval.state FROM task {_DEPLOYMENT}
LEFT JOIN approval ON approval.run_id = task.run_id AND approval.position = task.position
WHERE task.run_id = ? AND name = ? AND leg_of IS NULL
"""
# Selects a page of a project's waiting approvals. `declared` is the JSON of the inputs that the approver can set.
# `CAPTION_COLUMNS` adds the run's title, parameters and scheduled time, for display.
# The parameters are the project, the run id and position to start after, the last run id to include, and the page size.
_WAITING: Final = f"""
SELECT {_COLUMNS}, {CAPTION_COLUMNS}, deployment.environment,
  CASE WHEN json_valid(task.spec) AND NOT {_IS_CONFIRMING} THEN json_extract(task.spec, '$.approval.inputs') END
  AS declared
FROM {_WITH_TASK} {_DEPLOYMENT}
WHERE approval.state = 'waiting' AND approval.project = ? AND (approval.run_id, approval.position) > (?, ?)
AND approval.run_id <= ? ORDER BY approval.run_id, approval.position LIMIT ?
"""
_ONE: Final = f"SELECT {_COLUMNS} FROM {_WITH_TASK} WHERE approval.run_id = ? AND approval.position = ?"
# If a retry has kept a task's result from an earlier run, the task shows the approval that was given in that run.
# `ORIGINAL_TASK` is the run id and position of that earlier task, or else of the task itself.
_OF_RUN: Final = f"""
SELECT {_COLUMNS} FROM task
JOIN approval ON (approval.run_id, approval.position) = {ORIGINAL_TASK}
JOIN run ON run.id = approval.run_id WHERE task.run_id = ?
"""
# Selects who approved a task, and on which terms.
# For a matrix job, `leg_of` is the position of its matrix, which holds the approval.
_GIVEN: Final = """
SELECT approval.approver, approval.terms FROM task
JOIN approval ON approval.run_id = task.run_id AND approval.position = COALESCE(task.leg_of, task.position)
WHERE task.run_id = ? AND task.name = ? AND approval.state = 'approved'
"""
# Selects who pushed the commit of a run whose task waits for approval. It finds no row if the approval is the one that
# a commit from a fork needs before it may run.
_CAUSES: Final = """
SELECT causes, repository_id FROM run JOIN approval ON approval.run_id = run.id
WHERE run.id = ? AND task = ? AND approval.state = 'waiting' AND NOT json_extract(terms, '$.is_of_fork')
"""
# Lists the `by` entries of pending tasks.
# - A `spec` that is not JSON is replaced by an empty object, because `json_each` would fail.
# - The test of `late_state` only saves parsing. That column is set for every task that needs an action of the leader
#   before it starts, which includes the tasks with an approval.
_NAMED_APPROVERS: Final = """
SELECT DISTINCT entry.value
FROM task, json_each(IIF(json_valid(task.spec), task.spec, '{}'), '$.approval.by') AS entry
WHERE task.run_id = ? AND task.state = 'pending' AND task.late_state IS NOT NULL
"""
_ENVIRONMENTS_WITH_APPROVERS: Final = (
    "SELECT name FROM environment WHERE project = ? AND json_array_length(rule, '$.approved_by')"
)
_LINKED_LOGINS: Final = "SELECT login, user FROM linked_account WHERE user IN (SELECT value FROM json_each(?))"
_OVERDUE: Final = """
SELECT run_id, position FROM approval WHERE state = 'waiting' AND until <= ? ORDER BY until, run_id, position LIMIT ?
"""

# --- looking approvals up ---


async def waiting(
    snapshot: Snapshot, project: str, after: tuple[str, int], count: int, *, run_id: str | None = None
) -> list[Row]:
    """Return a page of the pending approvals of a project or of one run, oldest run first."""
    # The query takes a range of (run id, position). With `run_id`, the range is narrowed to that run.
    before_first_task = -1  # positions start at 0
    start_after = after if run_id is None else max(after, (run_id, before_first_task))
    last_run_id = run_id or "~"  # "~" sorts after every id
    return await snapshot.rows(_WAITING, (project, *start_after, last_run_id, count))


@reads_details
async def approval(snapshot: Snapshot, run_id: str, position: int) -> Row | None:
    """Return a task's approval, or None if it has not been requested."""
    return await snapshot.row(_ONE, (run_id, position))


@reads_details
async def of_run(snapshot: Snapshot, run_id: str) -> dict[int, Row]:
    """Return the approvals that were requested in a run, keyed by task position."""
    return {row["position"]: row for row in await snapshot.rows(_OF_RUN, (run_id,))}


async def overdue(snapshot: Snapshot, now: int, count: int) -> tuple[tuple[str, int], ...]:
    """Return the run id and position of tasks whose approval has timed out."""
    return tuple((run_id, position) for run_id, position in await snapshot.rows(_OVERDUE, (now, count)))


@reads_details
async def planned_task(snapshot: Snapshot, run_id: str, name: str) -> Task | None:
    """Load the task `name` from a run's plan, including the settings of the task's pending approval.

    Return None if the plan has no such task, as for a single job of a matrix.
    """
    row = await snapshot.row(_PLANNED, (run_id, name))
    if row is None:
        return None
    spec, is_confirming, approval_state = row
    task: Task = codec.from_json(Task, spec)
    # If the environment asked for the approval, rather than the plan, the approval has the default settings.
    is_of_environment = is_confirming or (approval_state is not None and task.approval is None)
    return replace(task, approval=approvals.Approval()) if is_of_environment else task


async def given_to(snapshot: Snapshot, run_id: str, task: str) -> Row | None:
    """Return the manual approval that was granted to a task, or None if the task was not approved.

    The row has the approving user (`approver`) and what the approval covers (`terms`). A matrix job uses the approval
    of the whole matrix.
    """
    return await snapshot.row(_GIVEN, (run_id, task))


async def causes_of_waiting(snapshot: Snapshot, run_id: str, task: str) -> Causes | None:
    """Return the Git pushes and accounts that caused a run, as input for an approval decision.

    Return None if the task is not waiting for approval, or if its approval is that of a fork's commit.
    """
    if (row := await snapshot.row(_CAUSES, (run_id, task))) is None:
        return None
    causes: Causes = codec.from_json(Causes, row["causes"] or "{}")
    return replace(causes, repository_id=causes.repository_id or row["repository_id"] or "")


async def change_since_request(snapshot: Snapshot, run_id: str, task: str) -> str:
    """Describe the secrets that have changed since a task's approval was requested, or return "" if none have."""
    return secret_versions.change_in(await snapshot.rows(secret_versions.CHANGED, (run_id, task)))


# --- who may approve ---


async def named_approvers(snapshot: Snapshot, run_id: str) -> list[str]:
    """Return the entries of `approve.by` in the tasks of a run that have not started."""
    return [row[0] for row in await snapshot.rows(_NAMED_APPROVERS, (run_id,))]


async def demands(
    snapshot: Snapshot, project: str, secrets: Iterable[str], task_id: tuple[str, int] = ("", 0)
) -> dict[str, tuple[str, ...]]:
    """Return who must give approval before a task may use each of the `secrets`, keyed by secret name.

    Secrets that need no approval are omitted. `task_id` is the task's run id and position. A secret can have a value
    for each environment or repository, and the task determines which one applies. The default matches no task, so the
    secret's first value applies.
    """
    # `RULES` selects each secret's name and the access rule that applies to the task.
    return demands_in(await snapshot.rows(RULES, (project, json.dumps(sorted(secrets)), *task_id)))


async def demands_of(snapshot: Snapshot, row: Row) -> dict[str, tuple[str, ...]]:
    """Return whose approval the secrets and the environment of a task require, given the task's approval."""
    task_id = (row["run_id"], row["position"])
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, row["terms"])
    of_secrets = await demands(snapshot, row["project"], terms.secrets, task_id)
    # `ENVIRONMENT_DEMAND` selects the environment that the task deploys to, and its approvers.
    return of_secrets | environment_demand_in(await snapshot.rows(ENVIRONMENT_DEMAND, task_id))


async def guarded_environments(snapshot: Snapshot, project: str) -> set[str]:
    """Return the names of a project's environments that have approvers."""
    return {name for (name,) in await snapshot.rows(_ENVIRONMENTS_WITH_APPROVERS, (project,))}


async def pool(snapshot: Snapshot, project: str, named: Iterable[str]) -> ApproverPool:
    """Return the users who have a role in a project or are `named`."""
    rows = await snapshot.rows(approver_pools.USERS, (project, json.dumps(list(named)), now_ms()))
    return ApproverPool(project=project, users=approver_pools.approvers_in(rows), has_people=await has_people(snapshot))


async def has_people(snapshot: Snapshot) -> bool:
    """Return whether the cluster has a human user, as opposed to only service accounts."""
    return bool(await snapshot.value(HAS_PEOPLE))


async def users_by_login(snapshot: Snapshot, names: Iterable[str]) -> dict[str, str]:
    """Map the lowercase login of each account that is linked to one of these users to that user."""
    return {login: user for login, user in await snapshot.rows(_LINKED_LOGINS, (json.dumps(list(names)),)) if login}


# --- approvals as the API shows them ---


def approval_view(row: Row, shortage: str = "") -> Approval:
    """Convert an approval row to its JSON form. Only `approval_views` computes the shortage and the explanation."""
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, row["terms"])
    return {
        "task": row["task"],
        "state": row["state"],
        "message": row["message"],
        "decided_by": row["decided_by"],
        "comment": row["comment"],
        "unknown_starter": displayed(row["unknown_starter"]),
        "shortage": shortage,
        "first_approver": row["first_approver"],
        "asked_at": rfc3339(row["asked_at"]),
        "until": rfc3339(row["until"]),
        "decided_at": rfc3339(row["decided_at"]),
        "by": list(terms.by),
        "allows_self": terms.allows_self,
        "secrets": list(terms.secrets),
        "inputs": json.loads(row["inputs"]),
        "command": approve_command(row["project"], row["name"], row["number"], row["task"]),
    }


async def approval_views(snapshot: Snapshot, rows: Sequence[Row]) -> list[Approval]:
    """Convert approvals of one project to their JSON form. Those that wait also say who can give them.

    That part is not stored, because it changes with users, roles and rules.
    """
    open_approvals = {
        index: await _open_approval(snapshot, row)
        for index, row in enumerate(rows)
        if row["state"] == ApprovalState.WAITING
    }
    views = [approval_view(row) for row in rows]
    if not open_approvals:
        return views
    named: set[str] = set()
    for open_approval in open_approvals.values():
        named.update(open_approval.terms.by, *open_approval.demands.values())
    users = await pool(snapshot, rows[0]["project"], named)
    for index, open_approval in open_approvals.items():
        await _add_explanation(
            snapshot, views[index], open_approval, users, always_takes_two=bool(rows[index]["takes_two"])
        )
    return views


async def shortages(snapshot: Snapshot, rows: Iterable[Row]) -> dict[tuple[str, int], str]:
    """Explain which of a project's pending approvals too few users can give, keyed by run id and task position."""
    pending = [row for row in rows if row["state"] == ApprovalState.WAITING]
    views = await approval_views(snapshot, pending)
    return {(row["run_id"], row["position"]): view["shortage"] for row, view in zip(pending, views, strict=True)}


def with_shortage(reason: str, approval: Approval | None) -> str:
    """Return a task's displayed `reason`, followed by the remedy if nobody can approve the task."""
    return "; ".join(filter(None, (reason, approval["shortage"] if approval else "")))


async def _open_approval(snapshot: Snapshot, row: Row) -> OpenApproval:
    """Load what is needed to explain who can give a waiting approval.

    Some of it comes from the task's `reason`, the stored explanation of its state, which may have these fields:

    - `approvals`: how many users must approve.
    - `forge`: the URL of the Git provider.
    - `logins` and `account_ids`: parallel lists of the starters' accounts that belong to no user.
    """
    fields = Reason.load(row["reason"]).fields
    accounts = zip(fields.get("logins", ()), fields.get("account_ids", ()), strict=True)
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, row["terms"])
    return OpenApproval(
        terms=terms,
        retried=() if terms.is_of_fork else await run_starters.retried_runs(snapshot, row, terms),
        demands=await demands_of(snapshot, row),
        repository=row["of_repository"] or "",
        # Broader than the column: also true if two must approve, but a cleared user could do so alone.
        takes_two=bool(row["takes_two"]) or fields.get("approvals") == 2,
        first_approver=row["first_approver"],
        unknown_starter=displayed(row["unknown_starter"]),
        forge_url=fields.get("forge", ""),
        unlinked=tuple(ForgeAccount(login=login, id=account_id) for login, account_id in accounts),
    )


async def _add_explanation(
    snapshot: Snapshot, view: Approval, open_approval: OpenApproval, users: ApproverPool, *, always_takes_two: bool
) -> None:
    """Add to the `view` of a waiting approval who can give it, and whether too few users can.

    If a starter is unknown, a user who is cleared of being that starter may approve alone. A strict project allows no
    such exception (`always_takes_two`).
    """
    cleared = frozenset[str]() if always_takes_two else await run_starters.cleared_users(snapshot, open_approval, users)
    explanation = explain_approval(users, replace(open_approval, cleared=cleared))
    view["shortage"] = users.shortage_for(open_approval.terms, open_approval.demands, takes_two=always_takes_two)
    view["explanation"] = {
        "who": explanation.who,
        "why": explanation.why,
        "remedies": [{"hint": remedy.hint, "remedy": remedy.as_json()} for remedy in explanation.remedies],
    }
