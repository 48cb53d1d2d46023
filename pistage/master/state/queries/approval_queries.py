"""Queries for pending approvals, the approvals of a run, and the rules on who may decide them.

- The "starters" of a run are the users who caused it. They may not approve it, unless the terms have `allows_self`.
  A retry inherits the starters of the run that it retries.
- An approval's "terms" say who may give it and which secrets it covers.
- A "demand" is a secret's or an environment's own list of approvers.
- If a starter is unknown, a single approver could be that starter, so two users may have to approve. `first_approver`
  is the first of them. A user is "cleared" if linked accounts prove that the user is not the unknown starter. A cleared
  user may approve alone, except in a strict project.
- A task's `reason` is the stored explanation of its state, as a code with fields.
- A "shortage" is a message that too few users can give the approval.

`@reads_details` makes a query work for a run whose history is compacted too.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from sqlite3 import Row
from typing import Final

from pistage.api_types.approvals import Approval
from pistage.core import codec
from pistage.core.approval_explanations import OpenApproval, RetriedRun, explain_approval
from pistage.core.approvals import ApprovalState, ApprovalTerms, approve_command
from pistage.core.debug_marks import mark_in
from pistage.core.machine.access.linked_accounts import WITH_OTHER_ACCOUNT, place_of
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
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.run_queries import CAPTION_COLUMNS
from pistage.master.state.timestamps import rfc3339
from pistage.value import replace
from pistage.wire import now_ms

# The columns of an approval row.
# - `unknown_starter` says why a starter is unknown, and is '' if all of them are known.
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
# Follows a chain of retries backwards from the run ?1, with one row for each link of the chain. If C retries B, and B
# retries A, the rows for C are "C retries B" and "B retries A". In the row "C retries B":
# - `id` and `title` are those of B, the retried run (`earlier`);
# - `earlier_owners` lists the starters that C inherited from B, and `created_at` is when C was created (`run`).
# A rollback gets no rows, because it inherits no starters. Only the last ten or so links are followed. In SQLite,
# CROSS JOIN is a plain join that fixes the order of the tables.
_RETRIED: Final = """
WITH RECURSIVE chain (id, depth) AS (
  SELECT ?1, 0 UNION ALL SELECT retry_of, depth + 1 FROM chain JOIN run USING (id) WHERE depth < 10)
SELECT earlier.id, earlier.name || '#' || earlier.number AS title, run.earlier_owners, run.created_at
FROM chain CROSS JOIN run USING (id) CROSS JOIN run AS earlier ON earlier.id = run.retry_of
WHERE run.earlier_owners IS NOT NULL AND NOT EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1 AND is_rollback)
ORDER BY depth
"""
# Selects those users of a JSON list who linked an account at or after the given time.
_LINKED_SINCE: Final = "SELECT user FROM linked_account WHERE user IN (SELECT value FROM json_each(?)) AND at >= ?"
_LINKED_LOGINS: Final = "SELECT login, user FROM linked_account WHERE user IN (SELECT value FROM json_each(?))"
_OVERDUE: Final = """
SELECT run_id, position FROM approval WHERE state = 'waiting' AND until <= ? ORDER BY until, run_id, position LIMIT ?
"""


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


async def overdue(snapshot: Snapshot, now: int, count: int) -> tuple[tuple[str, int], ...]:
    """Return the run id and position of tasks whose approval has timed out."""
    return tuple((run_id, position) for run_id, position in await snapshot.rows(_OVERDUE, (now, count)))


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


async def pool(snapshot: Snapshot, project: str, named: Iterable[str]) -> ApproverPool:
    """Return the users who have a role in a project or are `named`."""
    rows = await snapshot.rows(approver_pools.USERS, (project, json.dumps(list(named)), now_ms()))
    return ApproverPool(project=project, users=approver_pools.approvers_in(rows), has_people=await has_people(snapshot))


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
    for one in open_approvals.values():
        named.update(one.terms.by, *one.demands.values())
    users = await pool(snapshot, rows[0]["project"], named)
    for index, one in open_approvals.items():
        # The column `takes_two` is true only in a strict project, where nobody counts as cleared.
        always_takes_two = bool(rows[index]["takes_two"])
        cleared = frozenset[str]() if always_takes_two else await _cleared_users(snapshot, one, users)
        explanation = explain_approval(users, replace(one, cleared=cleared))
        views[index]["shortage"] = users.shortage_for(one.terms, one.demands, takes_two=always_takes_two)
        views[index]["explanation"] = {
            "who": explanation.who,
            "why": explanation.why,
            "remedies": [{"hint": remedy.hint, "remedy": remedy.as_json()} for remedy in explanation.remedies],
        }
    return views


async def _open_approval(snapshot: Snapshot, row: Row) -> OpenApproval:
    # The reason of a waiting task may have these fields: `approvals`, the number that it needs; `forge`, the URL of the
    # Git provider; and the parallel lists `logins` and `account_ids`, the starters' accounts that belong to no user.
    fields = Reason.load(row["reason"]).fields
    accounts = zip(fields.get("logins", ()), fields.get("account_ids", ()), strict=True)
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, row["terms"])
    return OpenApproval(
        terms=terms,
        retried=() if terms.is_of_fork else await _retried_runs(snapshot, row, terms),
        demands=await demands_of(snapshot, row),
        repository=row["of_repository"] or "",
        # Broader than the column: also true if two must approve, but a cleared user could do so alone.
        takes_two=bool(row["takes_two"]) or fields.get("approvals") == 2,
        first_approver=row["first_approver"],
        unknown_starter=displayed(row["unknown_starter"]),
        forge_url=fields.get("forge", ""),
        unlinked=tuple(ForgeAccount(login=login, id=account_id) for login, account_id in accounts),
    )


async def _retried_runs(snapshot: Snapshot, row: Row, terms: ApprovalTerms) -> tuple[RetriedRun, ...]:
    """Return the runs whose retries led to the run of an approval, latest first.

    They are used to suggest a remedy. If Ada may not approve only because she retried a run, Bob can retry that run
    again. Each run therefore comes with the users who might count as starters of such a new retry:

    - the starters that its last retry inherited;
    - the users who had a debug shell;
    - the starters who have linked a Git provider account since that retry.
    """
    debug_mark = mark_in(row["debugged"])
    debuggers = debug_mark.by if debug_mark else ()
    runs = []
    for one in await snapshot.rows(_RETRIED, (row["run_id"],)):
        linked = await snapshot.rows(_LINKED_SINCE, (json.dumps(terms.starters), one["created_at"]))
        starters = (*json.loads(one["earlier_owners"]), *debuggers, *(name for (name,) in linked))
        runs.append(RetriedRun(id=one["id"], title=one["title"], starters=starters))
    return tuple(runs)


async def users_by_login(snapshot: Snapshot, names: Iterable[str]) -> dict[str, str]:
    """Map the lowercase login of each account that is linked to one of these users to that user."""
    return {login: user for login, user in await snapshot.rows(_LINKED_LOGINS, (json.dumps(list(names)),)) if login}


async def _cleared_users(snapshot: Snapshot, asked: OpenApproval, users: ApproverPool) -> frozenset[str]:
    """Return the users who cannot own any of the unlinked Git provider accounts that caused an approval's run.

    A user is cleared of an account by having a different account linked at the same provider.
    """
    names = [one.name for one in users.users] if asked.unlinked else []
    for account in asked.unlinked:  # each account narrows `names` further
        provider_address = place_of(asked.forge_url)
        values = (provider_address, account.id, account.login.lower(), json.dumps(names))
        # `WITH_OTHER_ACCOUNT` selects those of `names` who have linked an account there, but not this one.
        names = [name for (name,) in await snapshot.rows(WITH_OTHER_ACCOUNT, values)]
    return frozenset(names)


async def shortages(snapshot: Snapshot, rows: Iterable[Row]) -> dict[tuple[str, int], str]:
    """Explain which of a project's pending approvals too few users can give, keyed by run id and task position."""
    pending = [row for row in rows if row["state"] == ApprovalState.WAITING]
    views = await approval_views(snapshot, pending)
    return {(row["run_id"], row["position"]): view["shortage"] for row, view in zip(pending, views, strict=True)}


async def named_approvers(snapshot: Snapshot, run_id: str) -> list[str]:
    """Return the entries of `approve.by` in the tasks of a run that have not started."""
    return [row[0] for row in await snapshot.rows(_NAMED_APPROVERS, (run_id,))]


async def guarded_environments(snapshot: Snapshot, project: str) -> set[str]:
    """Return the names of a project's environments that have approvers."""
    return {name for (name,) in await snapshot.rows(_ENVIRONMENTS_WITH_APPROVERS, (project,))}


async def has_people(snapshot: Snapshot) -> bool:
    """Return whether the cluster has a human user, as opposed to only service accounts."""
    return bool(await snapshot.value(HAS_PEOPLE))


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


def with_shortage(reason: str, approval: Approval | None) -> str:
    """Return a task's displayed `reason`, followed by the remedy if nobody can approve the task."""
    return "; ".join(filter(None, (reason, approval["shortage"] if approval else "")))
