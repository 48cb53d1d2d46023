"""Creates runs, singly or in batches.

A submission takes three steps:

1. `draft_of` turns a plan into a `Draft`: the rows and events that all runs of that plan share.
2. `admit` applies the project's rules. To refuse a run, it replaces the plan with `plan.refused(reason)`, which has no
   tasks and is recorded as a failed run.
3. `make_runs` numbers the runs, inserts their rows, and hands their queued tasks to the scheduler.

A "stranger" is the external contributor who caused an untrusted run, such as the author of a fork's pull request. A
"remote" run executes a working tree that a user has uploaded with `pistage run --remote`.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.changes import TaskQueued, WaitingTask
from pistage.core.demand import demands_of
from pistage.core.machine import commit_statuses, deployments, meta, notices, task_results
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.outcome import ReleaseRun, Transaction
from pistage.core.machine.repository_runs import ref_of, repository_id_of
from pistage.core.machine.runs import calls, cancellation, empty_runs, states, untrusted, uploaded_trees
from pistage.core.machine.runs import concurrency as groups
from pistage.core.machine.runs.cache_owners import IDENTITY_IN_DOUBT, IDENTITY_OF_ACTION
from pistage.core.machine.runs.dependencies import Transition, run_state
from pistage.core.machine.runs.due_afters import mark_due_afters
from pistage.core.machine.runs.initial_states import InitialStates, initial_states_of, without_templates
from pistage.core.machine.runs.initiators import note_manual_start, note_schedule
from pistage.core.machine.runs.new_task_rows import INSERT_TASK, queue_timeout_ms, task_row
from pistage.core.machine.runs.queued_tasks import announce, expiry
from pistage.core.machine.schedule_history import schedule_results
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import Starter, State, Trigger, check_transition
from pistage.core.plans.captions import Caption
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Concurrency, Plan, Task
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.reasons import ReasonCode
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field, replace

_FORGOTTEN_AT_ONCE = 16  # expired idempotency keys to delete with each new request

_RUN_COLUMNS = """
id project name number owner started_by schedule_id nominal state reason priority queue concurrency concurrency_limit
notes is_pinned output_dropped_reason created_at finished_at output_bytes is_untrusted stranger repository git_event
git_file git_ref git_commit pull_request plan source timezone caption is_backfill
""".split()  # noqa: SIM905 - one line per column would fill a page
_RUN_COLUMNS.append("known_by")
# A run's `identity` is the SHA-256 of the registered action that it runs, or NULL. It guards against cache poisoning,
# because it shows whether the run really executes that action's text.
# The inner SELECT names the parameters as the columns of a row `run`, so that `IDENTITY_OF_ACTION` can read them.
_INSERT_RUN = f"""
INSERT INTO run ({", ".join(_RUN_COLUMNS)}, identity)
SELECT *, {IDENTITY_OF_ACTION} FROM (SELECT {", ".join(f"? AS {name}" for name in _RUN_COLUMNS)}) AS run
"""
# Links the run ?3 to the repository ?1, and stores in ?2 whether the run needs approval.
# The subquery `IDENTITY_IN_DOUBT` reads the repository ?1 too. It is normally NULL, so the run keeps its `identity`. If
# the Git provider has not confirmed that ?1 is still the repository that was added, it is a word such as 'unconfirmed'.
# That matches no action, so the run shares no caches.
_MARK_RUN = f"""
UPDATE run SET repository_id = ?1, needs_approval = ?2, identity = COALESCE({IDENTITY_IN_DOUBT}, identity) WHERE id = ?3
"""
# Updates `identity` in the same way for the remote run ?2, without linking the run to the repository ?1.
_MARK_REMOTE_RUN = f"UPDATE run SET identity = COALESCE({IDENTITY_IN_DOUBT}, identity) WHERE id = ?2"
# Raises a pipeline's counter of runs by :count. A new counter starts at :counted_from. That is normally 0, but a
# restore from a backup raises it, so that no number is issued twice.
_TAKE_NUMBERS = """
INSERT INTO pipeline (project, name, last_number) VALUES (:project, :name, :counted_from + :count)
ON CONFLICT (project, name) DO UPDATE SET last_number = last_number + :count
RETURNING last_number, short_name
"""
# Gives two pipelines the same counter of runs (see `take_numbers`).
#   ?1  the new value of both counters
#   ?2  the project
#   ?3  the full name of a working tree's pipeline, such as `TREE/CI`
#   ?4  its short name, such as `CI`. The IIF stores the short name only in the row of ?3.
_SHARE_NUMBERS = """
UPDATE pipeline SET last_number = ?1, short_name = IIF(name = ?3, ?4, short_name)
WHERE project = ?2 AND name IN (?3, ?4)
"""
_FORGET_REQUESTS = """
DELETE FROM request WHERE key IN (SELECT key FROM request WHERE at < ? ORDER BY at, key LIMIT ?)
"""
_REMEMBER_REQUEST = """
INSERT INTO request (key, sha256, at, runs) VALUES (?, ?, ?, ?)
ON CONFLICT (key) DO UPDATE SET sha256 = excluded.sha256, at = excluded.at, runs = excluded.runs
"""


class Origin(Frozen):
    """What a batch of new runs has in common apart from the plan: the project, owner, pipeline file and trigger."""

    project: str
    owner: str
    known_by: tuple[str, ...] = ()  # the creators of the API token that the owner used
    source: str  # the text of the pipeline file
    trigger: Trigger = field(default_factory=Trigger)  # its `nominal` is the scheduled time, if there is one
    schedule_id: str | None = None
    timezone: str | None = None  # the schedule's time zone, if the trigger has a scheduled time
    is_untrusted: bool = False
    stranger: str | None = None  # the external contributor behind an untrusted run, if known
    needs_approval: bool = False  # the run is from a fork, and the first task of its plan represents the approval
    repository_id: str | None = None  # if None, `make_runs` derives it from the Git context

    @property
    def group_space(self) -> str:
        """Return the namespace that keeps these runs' concurrency groups apart from those of other projects,
        repositories and external contributors.
        """
        return untrusted.group_namespace(self.project, self.stranger, self.repository_id)

    @property
    def has_text_of_stranger(self) -> bool:
        """Return whether an external contributor may have written the pipeline file of these runs.

        That is possible only for untrusted runs, and never for those of a webhook or `after` trigger, whose file comes
        from the project itself.
        """
        return self.is_untrusted and self.trigger.kind not in {Starter.WEBHOOK, Starter.RUN}

    def priority_of(self, plan: Plan) -> int:
        """Return the priority of a new run: that of its plan, or 0 if an external contributor caused the run."""
        return plan.priority if self.stranger is None else 0


class _QueuedTask(Frozen, kw_only=False):
    """The details that the scheduler needs about a task that can be queued as soon as its run is created."""

    position: int
    name: str
    demand: str
    gang: str | None
    timeout_ms: int | None


class Draft(Frozen, kw_only=False):
    """The database rows and events that all new runs of one plan share, computed once."""

    plan: Plan
    concurrency: Concurrency | None  # the plan's concurrency group, or an override
    head: str  # JSON of the plan without its tasks
    state: State
    tasks: tuple[tuple[State, tuple[object, ...]], ...]  # each task's state and row, without run id and times
    events: tuple[tuple[str, str], ...]  # kinds and fields of the events after run_submitted
    queued: tuple[_QueuedTask, ...]
    has_due_tasks: bool  # a task is ready, but waits for the leader to evaluate it
    notes: tuple[str, ...] = ()  # shown to users
    reason: str = ""  # why the run fails as soon as it is created

    @property
    def name(self) -> str:
        return self.plan.name

    def for_time(self, time: ScheduledTime | None) -> Draft:
        """Return a copy of this draft, with `time` as the scheduled time that its runs represent.

        The pipeline's tasks are not expanded again, so they must not depend on that time. If `time` is None, the
        draft is returned unchanged.
        """
        if time is None:
            return self
        plan = replace(self.plan, scheduled=time)
        return replace(self, plan=plan, head=codec.to_json(Plan, plan.head))


class _NumberedRun(Frozen, kw_only=False):
    """A run that is about to be inserted."""

    id: str
    number: int
    draft: Draft


def submit(tx: Transaction, command: c.SubmitRun) -> dict[str, object]:
    """Create a run. A repeated request returns the original result and creates no second run."""
    run = c.NewRun(run_id=command.run_id, plan=0)  # `plan` is an index into the batch's plans
    ids_and_numbers, is_new = _make_unless_repeated(tx, command, plans=(command.plan,), runs=(run,))
    run_id, number = ids_and_numbers[0]
    if command.schedule and is_new:
        note_schedule(tx, run_id, command.schedule)
    if command.repository_id and is_new:  # only a manual run of a commit names its repository
        note_manual_start(tx, run_id)
    if (remote := command.plan.remote) is not None and is_new:
        tx.db.execute(_MARK_REMOTE_RUN, (remote.repository_id, run_id))
        uploaded_trees.store(tx, command, remote)
    return {"run_id": run_id, "number": number, "is_new": is_new}


def submit_many(tx: Transaction, command: c.SubmitRuns) -> dict[str, object]:
    """Create all runs of a batch. A repeated request returns the original result and creates no further runs."""
    ids_and_numbers, is_new = _make_unless_repeated(tx, command, command.plans, command.runs)
    return {"items": [{"id": run_id, "number": number} for run_id, number in ids_and_numbers], "is_new": is_new}


def _make_unless_repeated(
    tx: Transaction, command: c.SubmitRun | c.SubmitRuns, plans: Sequence[Plan], runs: Sequence[c.NewRun]
) -> tuple[list[tuple[str, int]], bool]:
    """Create the runs unless the request is a repeat. Return their ids and numbers, and whether they are new."""
    earlier_result = load_idempotent_result(tx, command)
    if earlier_result is not None:
        return earlier_result, False
    # Only a manual run of a commit names the repository that it was read from. For all other runs, this is "".
    read_from = command.repository_id if isinstance(command, c.SubmitRun) else ""
    if read_from and read_from != repository_id_of(tx.db, command.project, plans[0].git):
        raise PistageError(Code.CONFLICT, "the repository was removed just now", hint="see pistage repo ls")
    drafts = [draft_of(tx, plan) for plan in plans]
    origin = Origin(project=command.project, owner=command.owner, known_by=command.known_by, source=command.source)
    if isinstance(command, c.SubmitRun):
        origin = _checked_origin(tx, command, origin)
    ids_and_numbers = make_runs(tx, origin, [(run.run_id, drafts[run.plan]) for run in runs])
    store_idempotent_result(tx, command, ids_and_numbers)
    return ids_and_numbers, True


def _checked_origin(tx: Transaction, command: c.SubmitRun, origin: Origin) -> Origin:
    """Return `origin` with the details that batches lack: whether the run is untrusted, and its scheduled time.

    Raise PistageError if the run's uploaded working tree or its scheduled time is refused.
    """
    if command.is_untrusted:
        origin = replace(origin, is_untrusted=True)
    remote = command.plan.remote
    if remote is not None:
        uploaded_trees.refuse_if_repository_removed(tx, command.project, remote)
        uploaded_trees.refuse_if_name_taken(tx, command.project, remote)
        origin = replace(origin, is_untrusted=True, stranger=untrusted.remote_contributor(tx.db, command.owner, remote))
    time = command.plan.scheduled
    if time is not None and time.nominal is not None:
        schedule_results.refuse_if_running(tx, time)
        origin = replace(origin, trigger=Trigger(name=command.schedule, nominal=time.nominal), timezone=time.timezone)
    return origin


def load_idempotent_result(
    tx: Transaction, command: c.SubmitRun | c.SubmitRuns | c.RetryRun
) -> list[tuple[str, int]] | None:
    """Return the id and number of each run that an earlier request with the same idempotency key created.

    Return None if there was no such request, or the command has no key.
    """
    if command.request_key is None:
        return None
    # Keys expire according to the Raft log's clock, never a local clock (Raft dissertation, §6.3).
    kept_since = command.at - limits.IDEMPOTENCY_KEPT_MS
    tx.db.execute(_FORGET_REQUESTS, (kept_since, _FORGOTTEN_AT_ONCE))
    row = tx.db.execute(
        "SELECT sha256, runs FROM request WHERE key = ? AND at >= ?", (command.request_key, kept_since)
    ).fetchone()
    if row is None:
        return None
    sha256, runs = row
    if sha256 != command.request_sha256:
        raise PistageError(
            Code.CONFLICT,
            "this Idempotency-Key came before with another body",
            hint="use a new key for a new submission",
        )
    return [(run_id, number) for run_id, number in json.loads(runs)]


def make_runs(tx: Transaction, origin: Origin, runs: Sequence[tuple[str, Draft]]) -> list[tuple[str, int]]:
    """Create a run for each `(run id, prepared run)` pair, and return the ids and run numbers.

    The prepared runs must come from `draft_of` in the same transaction. Raise PistageError `conflict` if a concurrency
    group is full.
    """
    if runs and origin.repository_id is None:  # runs of commits are never batched, so the first run is representative
        _, first_draft = runs[0]
        origin = replace(origin, repository_id=repository_id_of(tx.db, origin.project, first_draft.plan.git))
    origin, runs = admit(tx, origin, runs)
    new_runs = _assign_numbers(tx, origin.project, runs)
    _insert_runs(tx, origin, new_runs)
    for run in new_runs:
        _publish_run(tx, origin, run.id, run.number, run.draft)
    if new_runs:
        # With `overflow: cancel-old`, new runs cancel older ones of the same Git ref. The reason names the newest run.
        newest = new_runs[-1]
        title = f"{newest.draft.name}#{newest.number}"
        ref = ref_of(newest.draft.plan, origin.repository_id)
        groups.cancel_excess(tx, origin.group_space, [run.draft.concurrency for run in new_runs], title, ref)
    return [(run.id, run.number) for run in new_runs]


def _insert_runs(tx: Transaction, origin: Origin, runs: Sequence[_NumberedRun]) -> None:
    run_rows = [_run_row(origin, tx.at, run.id, run.number, run.draft) for run in runs]
    task_rows = [row for run in runs for row in _task_rows(tx.at, run.id, run.draft)]
    tx.db.executemany(_INSERT_RUN, run_rows)
    if origin.repository_id is not None:
        needs_approval = origin.needs_approval or None  # the column holds 1 or NULL
        tx.db.executemany(_MARK_RUN, [(origin.repository_id, needs_approval, run.id) for run in runs])
    tx.db.executemany(INSERT_TASK, task_rows)


def _publish_run(tx: Transaction, origin: Origin, run_id: str, number: int, draft: Draft) -> None:
    """Hand the queued tasks of a run that was just inserted to the scheduler, and record the run and its events."""
    for task in draft.queued:
        if draft.plan.tasks[task.position].concurrency is None:
            tx.changes.append(TaskQueued(_waiting_task_of(origin, tx.at, run_id, draft, task)))
        else:  # the draft lacks the task's slot in its concurrency group, which `announce` reads from the database
            announce(tx, run_id, task.position)
    tasks_with_rows = draft.plan.tasks[: len(draft.tasks)]  # see `without_templates`; template tasks come last
    calls.link(tx, run_id, enumerate(tasks_with_rows))  # ties the tasks of each called pipeline to their call
    tx.record(run_id, "run_submitted", name=draft.name, number=number, owner=origin.owner)
    for kind, fields in draft.events:
        tx.record_text(run_id, kind, fields)
    commit_statuses.claim(tx, origin.project, run_id, draft.plan.git)  # this run now decides the commit's status
    task_results.note_run(tx, run_id, draft.plan)
    schedule_results.note_run(tx, run_id, draft.plan)
    deployments.note_run(tx, run_id, draft.plan)
    tx.has_due_tasks = tx.has_due_tasks or draft.has_due_tasks
    if draft.state.is_terminal:  # the plan was refused, or all its tasks are skipped
        tx.effects.append(ReleaseRun(run_id=run_id, agent_ids=()))
        schedule_results.run_ended(tx, run_id, draft.state, mark_due_afters(tx, run_id))
        notices.run_ended(tx, run_id)
    elif draft.plan.fingerprints:  # the pipeline uses `paths` to skip tasks whose files are unchanged
        # Suppose that `deploy` is skipped as unchanged, but a later task `smoke` still runs. It then tests what an
        # earlier run has deployed, the "kept" deployment. If that has been replaced already, `smoke` is cancelled. The
        # reason names no environment or run when the replacement preceded this run.
        stale_tests = deployments.tie_tests_to_kept(tx, run_id, draft.plan)
        if stale_tests:
            cancellation.cancel_unstarted(tx, stale_tests, ReasonCode.TEST_SUPERSEDED.of(environment=None, run=None))
            states.settle(tx, run_id)


def admit(
    tx: Transaction, origin: Origin, runs: Sequence[tuple[str, Draft]]
) -> tuple[Origin, Sequence[tuple[str, Draft]]]:
    """Apply the project's current rules to new runs or to a retry, and return their origin and the runs to create.

    An untrusted run is attributed to its external contributor, and may not use private files. If that contributor may
    have written the pipeline file, `_confined` restricts the run further. Raise PistageError `conflict` if a
    concurrency group is full.
    """
    if runs and origin.is_untrusted:  # untrusted runs are never batched
        only_run_id, _ = runs[0]
        stranger = untrusted.contributor_key(tx, is_untrusted=True, known=origin.stranger, run_id=only_run_id)
        origin = replace(origin, stranger=stranger)
        runs = [(run_id, _without_private_files(tx, draft)) for run_id, draft in runs]
    if origin.has_text_of_stranger:
        runs = [(run_id, _confined(tx, origin, draft)) for run_id, draft in runs]
    groups.refuse_if_full(tx, origin.group_space, [draft.concurrency for _, draft in runs])
    return origin, runs


def _without_private_files(tx: Transaction, draft: Draft) -> Draft:
    if not draft.plan.has_private_files:
        return draft
    return draft_of(tx, draft.plan.refused("an untrusted run cannot call a private repository"))


def _confined(tx: Transaction, origin: Origin, draft: Draft) -> Draft:
    """Restrict an untrusted run to the queues, notification channels and actions that allow such runs."""
    plan, notes = untrusted.confined(tx.db, origin.project, draft.plan)
    is_from_repository = origin.repository_id is not None or plan.remote is not None
    # An action is "closed" if untrusted runs may not use it. The submitted text is passed along because a file that is
    # itself a registered action belongs to the project, and may use any action.
    submitted = None if is_from_repository else origin.source
    if action := untrusted.closed_action(tx.db, origin.project, plan, submitted):
        plan = plan.refused(f"an untrusted run may not use the action {stable_repr(action)}")
    return draft if plan == draft.plan else replace(draft_of(tx, plan), notes=notes)


def store_idempotent_result(
    tx: Transaction, command: c.SubmitRun | c.SubmitRuns | c.RetryRun, answer: Sequence[tuple[str, int]]
) -> None:
    """Store a request's result under its idempotency key. Does nothing if the request has no key."""
    if command.request_key is not None:
        row = (command.request_key, command.request_sha256, command.at, codec.canonical_json(answer))
        tx.db.execute(_REMEMBER_REQUEST, row)


def take_numbers(tx: Transaction, project: str, name: str, count: int, *, tree: str = "") -> int:
    """Reserve `count` consecutive run numbers for the pipeline `name`, and return the last number.

    Runs of a local working tree have pipeline names such as `TREE/CI`, and `tree` is then the prefix `TREE`. All
    pipelines whose names differ only in that prefix share one counter, so that `CI#3` identifies exactly one run.
    """
    parameters = {"project": project, "name": name, "count": count, "counted_from": meta.counted_from(tx.db)}
    last, short_name = tx.db.execute(_TAKE_NUMBERS, parameters).fetchone()
    # `short_name` is `CI` for the pipeline `TREE/CI`. It is stored, so that it is also known without `tree`.
    if tree:
        short_name = name.removeprefix(f"{tree}/")
    if short_name:  # take numbers from both counters, and set both to the higher result
        last_of_short_name, _ = tx.db.execute(_TAKE_NUMBERS, parameters | {"name": short_name}).fetchone()
        last = max(last, last_of_short_name)
        tx.db.execute(_SHARE_NUMBERS, (last, project, name, short_name))
    return int(last)


def _assign_numbers(tx: Transaction, project: str, runs: Sequence[tuple[str, Draft]]) -> list[_NumberedRun]:
    """Assign each run the next number of its pipeline, and return the runs with their numbers."""
    next_number: dict[str, int] = {}
    trees = {draft.name: draft.plan.git.tree for _, draft in runs if draft.plan.git is not None}
    for name, count in Counter(draft.name for _, draft in runs).items():
        last_number = take_numbers(tx, project, name, count, tree=trees.get(name, ""))
        next_number[name] = last_number - count + 1
    numbered = []
    for run_id, draft in runs:
        numbered.append(_NumberedRun(run_id, next_number[draft.name], draft))
        next_number[draft.name] += 1
    return numbered


def _run_row(origin: Origin, at: int, run_id: str, number: int, draft: Draft) -> tuple[object, ...]:
    """Return a new run's values for `_RUN_COLUMNS`, in that order."""
    plan = draft.plan
    trigger = origin.trigger
    finished_at, output_bytes = (at, 0) if draft.state.is_terminal else (None, None)
    notes = codec.canonical_json(draft.notes) if draft.notes else "[]"
    return (
        run_id,
        origin.project,
        plan.name,
        number,
        origin.owner,
        codec.to_json(Trigger, trigger),  # started_by
        origin.schedule_id,
        trigger.nominal,
        draft.state,
        draft.reason,
        origin.priority_of(plan),
        plan.queue,
        groups.stored_group(origin.group_space, draft.concurrency),  # concurrency
        _limit_of(draft.concurrency),  # concurrency_limit
        notes,
        0,  # is_pinned
        "",  # output_dropped_reason
        at,  # created_at
        finished_at,
        output_bytes,
        1 if origin.is_untrusted else None,  # is_untrusted
        origin.stranger,
        *_git_columns(plan.git),
        draft.head,  # plan
        origin.source,
        origin.timezone,
        None if plan.caption is None else codec.to_json(Caption, plan.caption),  # caption
        plan.is_backfill,
        known_by_column(origin.known_by),
    )


def _task_rows(at: int, run_id: str, draft: Draft) -> Iterator[tuple[object, ...]]:
    for state, row in draft.tasks:
        ready_at = at if state is State.QUEUED else 0  # 0 until the task is queued
        finished_at = at if state.is_terminal else None
        yield (run_id, ready_at, finished_at, *row)


def _git_columns(git: GitFacts | None) -> tuple[object, ...]:
    """Return the columns repository, git_event, git_file, git_ref, git_commit and pull_request."""
    if git is None:
        return (None,) * 6
    if git.remote is not None:  # no search for a branch or a commit finds a remote run
        return git.repository, git.event, git.file, None, "", None
    number = None if git.pull_request is None else git.pull_request.number
    return git.repository, git.event, git.file, git.ref, git.commit, number


def _waiting_task_of(origin: Origin, at: int, run_id: str, draft: Draft, task: _QueuedTask) -> WaitingTask:
    plan = draft.plan
    return WaitingTask(
        run_id=run_id,
        position=task.position,
        name=task.name,
        queue=plan.queue,
        owner=origin.owner,
        priority=origin.priority_of(plan),
        created_at=at,
        ready_at=at,
        demand=task.demand,
        expires_at=expiry(at, task.timeout_ms),
        gang=task.gang,
        is_untrusted=origin.is_untrusted,
        is_backfill=plan.is_backfill,
        project=origin.project,
        group=groups.stored_group(origin.group_space, draft.concurrency),
        group_limit=_limit_of(draft.concurrency),
    )


def _limit_of(concurrency: Concurrency | None) -> int:
    return 0 if concurrency is None else concurrency.limit


def draft_of(tx: Transaction, plan: Plan) -> Draft:
    """Precompute the database rows and events of a run of `plan`, including the initial state of each task.

    Any number of runs can be created from the result, but only in the same transaction.
    """
    stored_plan = without_templates(plan)  # only the tasks that get rows
    initial = initial_states_of(tx, stored_plan)
    state, reason = _first_run_state(tx, stored_plan, initial)
    task_reasons = {name: stored_reason(tx, change.reason) for name, change in initial.transitions.items()}
    events = [_event_of(change, task_reasons[name]) for name, change in initial.transitions.items()]
    demands = demands_of(plan)  # what each task requires of an agent, by position
    if state is not State.QUEUED:
        check_transition("a new run", State.QUEUED, state)
        events.append(("run_finished", {"state": state, "reason": reason}))
    head = codec.to_json(Plan, plan.head)
    rows = []
    for position, task in enumerate(stored_plan.tasks):
        transition = initial.transitions.get(task.name)
        task_reason = task_reasons.get(task.name, "")
        rows.append(
            task_row(position, task, transition, demands[position], task_reason, is_due=task.name in initial.due)
        )
    return Draft(
        plan=plan,
        concurrency=plan.concurrency,
        head=head,
        state=state,
        tasks=tuple(rows),
        events=tuple((kind, codec.canonical_json(fields)) for kind, fields in events),
        queued=tuple(_queued_tasks(stored_plan, initial, demands)),
        has_due_tasks=bool(initial.due),
        reason=reason,
    )


def _first_run_state(tx: Transaction, plan: Plan, initial: InitialStates) -> tuple[State, str]:
    """Return the state in which a new run starts, and the stored reason for that state."""
    if plan.refusal:
        return State.FAILED, stored_reason(tx, ReasonCode.REFUSED.of(message=plan.refusal))
    state = run_state(State.QUEUED, initial.states.values())
    if state is State.SUCCEEDED and plan.must_run_steps:  # all of its tasks are skipped
        why_nothing_runs = empty_runs.describe((skip.name, skip.reason) for skip in initial.transitions.values())
        return State.FAILED, stored_reason(tx, why_nothing_runs)
    return state, stored_reason(tx, "")


def _queued_tasks(plan: Plan, initial: InitialStates, demands: Sequence[str]) -> Iterator[_QueuedTask]:
    for change in initial.transitions.values():
        if change.to is State.QUEUED:
            task = plan.tasks[change.position]
            yield _QueuedTask(change.position, change.name, demands[change.position], task.gang, queue_timeout_ms(task))


def _event_of(transition: Transition, reason: str) -> tuple[str, dict[str, object]]:
    if transition.to is State.QUEUED:
        return "task_queued", {"task": transition.name}
    return "task_finished", {"task": transition.name, "state": transition.to, "reason": reason}


def add_tasks(tx: Transaction, run_id: str, first: int, tasks: Sequence[tuple[Task, str]]) -> None:
    """Add the tasks of a called pipeline to a run, each with its demand on an agent, from the position `first` on."""
    for position, (task, demand) in enumerate(tasks, first):
        skip = None if task.skip_reason is None else Transition(position, task.name, State.SKIPPED)
        reason = stored_reason(tx, ReasonCode.SKIPPED.of(message=task.skip_reason) if skip else "")
        _, row = task_row(position, task, skip, demand, reason, is_due=False)
        finished_at = None if skip is None else tx.at
        ready_at = 0  # until the task is queued
        tx.db.execute(INSERT_TASK, (run_id, ready_at, finished_at, *row))
    calls.link(tx, run_id, enumerate((task for task, _ in tasks), first))
