"""Tracks a run's progress for display, and formats its states.

`RunProgress` is built from the run and its plan, and updated by the run's events. It has a `TaskProgress` for each
task, which has a `ProgressItem` for each step. The `format_*` functions turn states into phrases for every screen.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.approvals import request_lines
from pistage.cli.screen.holds import command_lines
from pistage.cli.screen.task_tree import TaskTree
from pistage.core import limits
from pistage.core.limits import NOT_YET
from pistage.core.plans.service_steps import service_step
from pistage.core.wording import displayed_in_cli

if TYPE_CHECKING:
    from pistage.client import Event, Run, Source, Task

TAIL_LINES: Final = 200
LABEL_CHARS_MAX: Final = 32
_CLEANING_NAMED_MAX: Final = 5
#: In a line of shell code: an escaped character, a complete quoted string or a comment.
_QUOTED: Final = re.compile(r"""\\.|'[^']*'|"(?:[^"\\]|\\.)*"|\s#.*""")
#: Finds a sign that a shell command continues on the next line: an open quote, a here-document, or a last word such as
#: `&&`. Remove the matches of `_QUOTED` from the line first.
_OPENS: Final = re.compile(r"""['"]|<<|(?:[\\({|]|&&|; *(?:do|then))$""")
#: Shown at the first retry of a task whose retry limit equals the default, even if its file sets that limit itself.
RETRIES: Final = "a failed task is retried once; set `retry: 0` to turn this off"
FINISHED_STATES: Final = frozenset({"succeeded", "failed", "cancelled", "lost", "skipped"})


class ProgressItem:
    """The displayed state of a run, task or step: its name, state and timestamps."""

    def __init__(self, name: str, state: str = "pending", *, started_at: datetime | None = None) -> None:
        self.name = name
        self.state = state
        self.reason = ""
        self.exit_code: int | None = None
        self.started_at = started_at
        self.finished_at: datetime | None = None
        # A run is idle while it only waits for approvals. Tasks and steps are never idle.
        self.idle_s = 0.0  # the total of the earlier idle periods
        self.idle_since: datetime | None = None  # the start of the current idle period, or None if it is not idle

    def elapsed(self, now: datetime) -> str:
        """Format the time from the start to the finish, or to `now` if unfinished. Return "" before the start.

        Time that a run spent only waiting for approval is excluded.
        """
        if self.started_at is None:
            return ""
        end = self.finished_at or self.idle_since or now
        return stdio.duration((end - self.started_at).total_seconds() - self.idle_s)


class Row:
    """A row in a task's panel: a step, or the heading of a parallel block or branch if `step` is None."""

    def __init__(self, depth: int, label: str, step: str | None = None) -> None:
        self.depth = depth
        self.label = label
        self.step = step


class TaskProgress(ProgressItem):
    """The displayed state of a task and the steps of its current attempt."""

    def __init__(
        self,
        name: str,
        *,
        needs: Sequence[str],
        rows: Sequence[Row],
        steps: dict[str, ProgressItem],
        retry_limits: Mapping[str, int],
    ) -> None:
        super().__init__(name)
        self.needs = needs
        self.rows = rows
        self.steps = steps
        self.retry_limits = retry_limits
        self.services: dict[str, str] = {}  # service names by the step ids of their logs
        self.attempts = 0
        self.is_reused = False  # an earlier result was reused, so the steps have no events
        self.is_waiting = False  # True while the attempt waits on its agent; `reason` then says for what
        self.asked: list[str] = []  # the lines of the approval request, while it is pending
        self.held: dict[str, str] = {}  # the message for each paused step, by step id
        self.legs: dict[str, TaskProgress] = {}  # the known tasks within a matrix or call, at any depth
        self.groups: tuple[TaskProgress, ...] = ()  # the matrix and the calls around the task, innermost first
        self.is_call = False
        self.is_probe = False  # it runs repeatedly until what it waits for has happened

    @property
    def leg_counts(self) -> dict[str, int]:
        """Return the number of matrix jobs in each state."""
        counts: dict[str, int] = {}
        for leg in self.legs.values():
            counts[leg.state] = counts.get(leg.state, 0) + 1
        return counts


class RunProgress:
    """Tracks the state of a run and its tasks for display. Pass each event to `apply` once, in order.

    `tasks` has the pipeline's own tasks. `every_task` also has the tasks within a "group". There are three kinds of
    groups:

    - A matrix has jobs ("legs"). A job's name is the name of the matrix, a colon and a suffix, such as `test:linux`.
    - A call runs another pipeline. That pipeline's tasks are the call's "members".
    - A call with a matrix has "items". Each item is one copy of the called pipeline.

    The plan lists neither jobs nor items, so they are added when the run or an event first names them.

    Set `is_runtime_known` if the CLI has already printed which runtime is in use. The agent's notes about the runtime
    are then hidden. Notes from the `oci` runtime are always shown, because they differ between tasks.
    """

    def __init__(self, run: Run, plan: Mapping[str, Any], *, is_runtime_known: bool = False) -> None:
        self._is_runtime_known = is_runtime_known
        self.server_hint = ""  # appended to suggested commands so that they find the run
        self.id = run["id"]
        self.title = f"{terminal.one_line(run['name'])}#{run['number']}"
        self.run = ProgressItem(self.title, state="queued", started_at=stdio.parse_time(run.get("created_at")))
        self.notes: list[str] = [with_project(terminal.one_line(note)) for note in run.get("notes") or []]
        self.every_task: dict[str, TaskProgress] = {}
        self._planned = TaskTree(plan["tasks"])
        self._matrices: dict[str, Mapping[str, Any]] = {}  # the plans of the tasks that have a matrix, by name
        self.tasks = {task["name"]: self._add(task, task["name"]) for task in self._planned.uncalled}
        self.add_tasks_of(run)
        self._idle_clock = _IdleClock(self.run)
        self.tail: deque[str] = deque(maxlen=TAIL_LINES)
        self._cleanup_s = _longest_cleanup_s(plan["tasks"])

    @property
    def is_over(self) -> bool:
        return self.run.state in FINISHED_STATES

    def add_tasks_of(self, run: Run) -> None:
        """Track what the plan does not list: the items, matrix jobs and kept results of `run`."""
        for task in run.get("tasks") or []:
            call = task.get("called_by") or ""
            if call in self._matrices:  # the members of a call with a matrix are its items
                self._add_item(task["name"], call)
            elif task.get("leg_of"):
                self.task(task["name"])  # the lookup adds the matrix job
            if task.get("kept_from") and (tracked := self.task(task["name"])) is not None:
                _copy_kept_steps(tracked, task)

    def apply(self, event: Event) -> None:
        """Update the progress from an event. Unknown kinds of event, from a newer master, are ignored."""
        fields = event.fields
        at = stdio.parse_time(fields.get("at")) or datetime.now(UTC)
        task = self.task(str(fields.get("task", "")))
        match event.kind:
            case "run_started":
                self.run.state = "running"
            case "run_finished":
                _finish(self.run, fields, at)
            case "run_cancelling":
                may_clean_up = self._cleanup_s and not fields.get("is_final")  # a final cancel stops the cleanup too
                cleanup_note = f"; steps that run `always` may clean up for up to {self._cleanup_s / 60:g} minutes"
                self.run.reason = f"being cancelled{cleanup_note if may_clean_up else ''}"
            case "item_made":
                self._add_item(fields["task"], fields["called_by"])
            case "step_held" | "hold_ended" if task is not None:
                _apply_hold(event, task)
            case _ if task is not None:
                self._apply_to_task(event, task, at)
                self._idle_clock.note_change(task, at)

    def _apply_to_task(self, event: Event, task: TaskProgress, at: datetime) -> None:
        fields = event.fields
        match event.kind:
            case "approval_asked":
                task.asked = request_lines(fields)
                task.reason = "waits for an approval" if task.asked else ""
            case "approval_approved":
                task.asked = []
                task.reason = ""
            case "task_waits":
                task.state = "pending"
                task.reason = terminal.one_line(str(fields["reason"]))
            case "task_queued":
                task.state = "queued"
                task.reason = ""
            case "task_reused":
                task.is_reused = True
                self._add_notes(fields.get("notes") or [])
            case "task_assigned":
                _begin_attempt(task, at)
                # Prefer the event's number to our own count, which is too low for a probe (a task that repeats until a
                # condition holds), because the events of its earlier attempts are deleted.
                task.attempts = fields.get("number", task.attempts)
            case "attempt_accepted" | "attempt_noted" | "attempt_waits":
                self._apply_to_attempt(event, task)
            case "step_started" | "step_finished":
                _apply_to_step(event, task, at)
            case "task_retried":
                task.state = "queued"
                task.reason = str(fields.get("reason") or "")
                if is_retried_by_default(task.retry_limits, fields.get("failure")):
                    self._add_notes([RETRIES])
            case "task_finished":
                task.asked = []
                _finish(task, fields, at)

    def _apply_to_attempt(self, event: Event, task: TaskProgress) -> None:
        fields = event.fields
        match event.kind:
            case "attempt_accepted":  # its notes are about the runtime
                is_already_shown = self._is_runtime_known and fields.get("runtime") != "oci"
                if not is_already_shown:
                    self._add_notes(fields.get("notes") or [])
            case "attempt_noted":
                self._add_notes(fields.get("notes") or [])
            case "attempt_waits":
                task.reason = format_waiting(str(fields["reason"])) if fields["reason"] else ""
                task.is_waiting = bool(fields["reason"])
                # An "unplaced" attempt waits for capacity on its agent.
                task.state = "queued" if fields.get("is_unplaced") else "running"

    def hold_lines(self, task: TaskProgress) -> list[str]:
        """Return lines that list a task's paused steps and the commands to debug or resume them, if there are any."""
        commands = command_lines(self.title, task.name, self.server_hint) if task.held else []
        return [*task.held.values(), *(f"  {line}" for line in commands)]

    def task(self, name: str) -> TaskProgress | None:
        """Return the task with this name, or None. A matrix job is created on first lookup."""
        if name in self.every_task:
            return self.every_task[name]
        # A job's name may have several colons. Its matrix is the longest prefix before a colon that names a matrix.
        prefixes = (name[: colon.start()] for colon in re.finditer(":", name))
        matrix = max((one for one in prefixes if one in self._matrices), key=len, default=None)
        if matrix is None or self.every_task[matrix].is_call:
            return None  # the items of a call are added by `_add_item` instead
        job_plan = {**self._matrices[matrix], "matrix": None}
        return self._add(job_plan, name, self.every_task[matrix])

    def _add_item(self, name: str, call: str) -> None:
        """Track a new item of `call`, which is a call with a matrix."""
        if name not in self.every_task:
            item_template = self._planned.members[call][0]  # the plan lists this one member in place of all items
            self._add(item_template, name, self.every_task[call])

    def _add(self, plan: Mapping[str, Any], name: str, group: TaskProgress | None = None) -> TaskProgress:
        """Track a planned task and its members under `name`. `group` is the matrix or call directly around the task.

        `name` differs from the name in `plan` for a matrix job, an item and the tasks within an item.
        """
        task = _new_task({**plan, "name": name, "needs": self._planned.needs_of(plan)})
        task.is_call = bool(plan.get("call"))
        self.every_task[name] = task
        if group is not None:
            _join_group(task, group)
        if plan.get("matrix"):  # its jobs or items are added when they appear
            self._matrices[name] = plan
            return task
        for member in self._planned.members.get(plan["name"], ()):
            # A member's name starts with the planned name of its call. Replace that prefix with `name`.
            member_name = name + member["name"].removeprefix(plan["name"])
            self._add(member, member_name, task)
        return task

    def label(self, chunk: Source) -> str:
        """Return the prefix for a step's log lines: `task/step`, plus the attempt number after the first attempt."""
        if not chunk.step:  # the entry is about the whole task
            return shortened(chunk.task)
        task = self.task(chunk.task)
        step = task.steps.get(chunk.step) if task else None
        services = task.services if task else {}
        name = step.name if step else services.get(chunk.step, chunk.step)
        attempt_suffix = f" (attempt {chunk.attempt})" if chunk.attempt > 1 else ""
        return f"{shortened(chunk.task)}/{shortened(name)}{attempt_suffix}"

    def is_single(self, task: str | None = None, step: str | None = None) -> bool:
        """Return whether all logs of the run, or of the given task or step, come from a single step.

        This is never true for a matrix or a call.
        """
        chosen = list(self.tasks.values()) if task is None else [self.every_task[task]]
        if any(one.is_call or one.name in self._matrices for one in chosen):
            return False
        return step is not None or sum(len(one.steps) for one in chosen) == 1

    def levels(self) -> list[list[TaskProgress]]:
        """Group the tasks by depth in the dependency graph. Tasks on the same level can run in parallel."""
        depth: dict[str, int] = {}
        for _ in self.tasks:  # a plan has no cycles, so this converges within one pass per task
            before = dict(depth)
            for name, task in self.tasks.items():
                depth[name] = 1 + max((depth.get(need, 0) for need in task.needs), default=0)
            if depth == before:
                break
        rows: dict[int, list[TaskProgress]] = {}
        for name, task in self.tasks.items():
            rows.setdefault(depth[name], []).append(task)
        return [rows[level] for level in sorted(rows)]

    def _add_notes(self, notes: Sequence[str]) -> None:
        lines = [terminal.one_line(str(note)) for note in notes]
        self.notes += [line for line in lines if line not in self.notes]


def shortened(name: str) -> str:
    """Truncate a name for use in a label. An unnamed step uses its script as its name, which can be long."""
    clean = terminal.one_line(name)
    return clean if len(clean) <= LABEL_CHARS_MAX else f"{clean[: LABEL_CHARS_MAX - 1]}…"


def format_state(state: str, elapsed: str, reason: str) -> str:
    """Format a state with its duration and reason, such as "failed after 1.2s: exit code 3"."""
    word = "for" if state == "running" else "after"
    after = f" {word} {elapsed}" if elapsed else ""
    return f"{state}{after}{': ' + with_project(displayed_in_cli(reason)) if reason else ''}"


def state_of_attempt(attempt: Mapping[str, Any]) -> str:
    """Return the state to display. Neither a returned attempt nor a probe's "not yet" is a failure.

    An attempt is "returned" if the agent gave it back before any step started. A probe is a task that repeats until a
    condition holds, and answers "not yet" until then.
    """
    if attempt.get("is_returned"):
        return "postponed" if attempt.get("failure") == "pull" else "moved"
    return "not yet" if attempt.get("is_not_yet") else str(attempt["state"])


def is_retried_by_default(retry_limits: Mapping[str, int] | None, failure: Any) -> bool:
    """Return whether a task uses the default number of retries for this kind of `failure`.

    `retry_limits` maps each kind of failure to the task's retry limit. Always return False unless `failure` is an
    ordinary failure or an out-of-memory kill.
    """
    return failure in {"failure", "oom"} and (retry_limits or {}).get(failure) == limits.RETRY_FAILURE_DEFAULT


def format_waiting(reason: str) -> str:
    """Format the reason why a task is waiting as a phrase that can follow the task's name."""
    clean = with_project(terminal.one_line(reason))
    return clean if clean.startswith(("waits ", "retries in ")) else f"waits: {clean}"


def format_background_wait(background_steps: Sequence[str]) -> str:
    """Describe which `async` steps a task is still waiting for."""
    names = ", ".join(shortened(name) for name in background_steps)
    return f"waits for {names}, which {'runs' if len(background_steps) == 1 else 'run'} in the background (`async`)"


def format_cleanup(run: Run, task: str | None = None, *, ending: str = "cancel --now stops the cleanup") -> str:
    """Describe which tasks of a cancelled run may still be cleaning up, and for how much longer.

    With `task`, consider only that task. Return "" if no cleanup time is left.
    """
    tasks = [one for one in run.get("tasks") or [] if one.get("cleanup_until")]
    if task is not None:
        tasks = [one for one in tasks if one["name"] == task]
    if cleanup_left_s(tasks) <= 0:
        return ""
    names = ", ".join(shortened(one["name"]) for one in tasks[:_CLEANING_NAMED_MAX])
    more = ", …" if len(tasks) > _CLEANING_NAMED_MAX else ""
    return f"; {names}{more} may clean up for {stdio.duration(cleanup_left_s(tasks))} ({ending})"


def cleanup_left_s(tasks: Sequence[Task]) -> float:
    """Return the seconds that cancelled tasks have left for cleanup, or 0 if none is cleaning up."""
    ends = [one["cleanup_until"] for one in tasks if one.get("cleanup_until")]
    # `elapsed_s` measures from `started_at` until now, so the result is negative for an end in the future.
    seconds_past_end = [stdio.elapsed_s({"started_at": end}) or 0.0 for end in ends]
    return max((-seconds for seconds in seconds_past_end), default=0.0)


class _IdleClock:
    """Stops the run's clock while the run only waits for approvals, as the masters do."""

    def __init__(self, run: ProgressItem) -> None:
        self._run = run
        self._active: set[str] = set()  # names of the tasks that are queued or running
        self._awaiting_approval: set[str] = set()

    def note_change(self, task: TaskProgress, at: datetime) -> None:
        self._active.discard(task.name)
        self._awaiting_approval.discard(task.name)
        if task.state in {"queued", "running"}:
            self._active.add(task.name)
        if task.asked:
            self._awaiting_approval.add(task.name)
        if self._run.idle_since is not None:
            self._run.idle_s += (at - self._run.idle_since).total_seconds()
        is_idle = self._awaiting_approval and not self._active
        self._run.idle_since = at if is_idle else None


def _join_group(task: TaskProgress, group: TaskProgress) -> None:
    """Make `task` a leg of `group`, and of every group around that.

    Only tasks that contain no others are legs. If a call contains the matrix `test`, the first job of `test` therefore
    replaces `test` among the call's legs.
    """
    task.groups = (group, *group.groups)
    for enclosing in task.groups:
        enclosing.legs.pop(group.name, None)
        enclosing.legs[task.name] = task


def _begin_attempt(task: TaskProgress, at: datetime) -> None:
    for group in task.groups:
        if group.started_at is None:
            group.state = "running"
            group.started_at = at
    task.attempts += 1
    task.state = "running"
    task.reason = ""
    task.started_at = at
    task.finished_at = None
    for step in task.steps.values():
        step.state = "pending"
        step.started_at = None
        step.finished_at = None
        step.exit_code = None
        step.reason = ""


def _finish(item: ProgressItem, fields: Mapping[str, Any], at: datetime) -> None:
    item.state = str(fields.get("state", ""))
    item.finished_at = at
    item.reason = terminal.one_line(str(fields.get("reason") or ""))
    item.exit_code = fields.get("exit_code")


def _apply_to_step(event: Event, task: TaskProgress, at: datetime) -> None:
    fields = event.fields
    match event.kind:
        case "step_started":
            step = _find_or_add_step(task, fields)
            step.state = "running"
            step.started_at = at
            step.finished_at = None
        case "step_finished":
            step = _find_or_add_step(task, fields)
            _finish(step, fields, at)
            if task.is_probe and step.state == "failed" and step.exit_code == NOT_YET:
                step.state = "not yet"


def _find_or_add_step(task: TaskProgress, fields: Mapping[str, Any]) -> ProgressItem:
    """Return the step that an event's `fields` name. Add it to `task` if it is not tracked yet."""
    step_id = str(fields["step"])
    return task.steps.setdefault(step_id, ProgressItem(str(fields.get("step_name") or step_id)))


def _apply_hold(event: Event, task: TaskProgress) -> None:
    """Apply `step_held`, which pauses a failed step for debugging, or `hold_ended`, which resumes it."""
    fields = event.fields
    step_id = str(event.fields["step"])
    step = task.steps.setdefault(step_id, ProgressItem(step_id))
    if event.kind == "step_held":
        step.state = "held"
        name = f"{shortened(task.name)}/{shortened(step.name)}"
        held = f"step {name}: paused for {stdio.duration(fields['hold_s'])}: {fields['reason']}"
        task.held[step_id] = terminal.one_line(held)
    elif task.held.pop(step_id, None) is not None:
        step.state = "running"


def _longest_cleanup_s(tasks: Sequence[Mapping[str, Any]]) -> float:
    """Return how long any of the planned tasks may clean up after a cancel, or 0 if none has anything to clean up."""
    with_cleanup = [task for task in tasks if _contains_cleanup(task["body"]) or _is_cleanup(task)]
    times_s: list[float] = [task.get("cleanup_s", limits.CLEANUP_S) for task in with_cleanup]
    return max(times_s, default=0.0)


def _is_cleanup(node: Mapping[str, Any]) -> bool:
    """Return whether a task or step counts as cleanup: it comes after others and has `when: always`, so it runs even
    after a cancel.
    """
    follows_others = bool(node.get("needs", True))  # a step has no `needs`, and is assumed to follow others
    return node.get("when") == "always" and follows_others


def _contains_cleanup(block: Mapping[str, Any]) -> bool:
    children = block.get("children") or ()
    return any(_is_cleanup(child) or _contains_cleanup(child) for child in children)


def _new_task(plan: Mapping[str, Any]) -> TaskProgress:
    rows = list(_rows(plan["body"], 0))
    steps = {row.step: ProgressItem(row.label) for row in rows if row.step is not None}
    retries = (plan.get("retry") or {}).get("limits") or {}
    needs = tuple(plan.get("needs") or ())
    task = TaskProgress(name=str(plan["name"]), needs=needs, rows=rows, steps=steps, retry_limits=retries)
    task.is_probe = bool((plan.get("wait") or {}).get("every_s"))
    task.services = {service_step(at): one["name"] for at, one in enumerate(plan.get("services") or ())}
    return task


def _copy_kept_steps(task: TaskProgress, record: Task) -> None:
    """Fill in the displayed step results of a task that a retried run does not run again.

    The new run has no events for those steps, so their results are copied from its API `record` into `task`.
    """
    last_attempt = (record.get("attempts") or [{}])[-1]
    for step in last_attempt.get("steps") or []:
        if (tracked := task.steps.get(step["id"])) is not None:
            tracked.state = step["state"]
            tracked.exit_code = step.get("exit_code")
            tracked.started_at = stdio.parse_time(step.get("started_at"))
            tracked.finished_at = stdio.parse_time(step.get("finished_at"))


def _rows(node: Mapping[str, Any], depth: int) -> Iterator[Row]:
    """Yield the rows for the children of a block. Only parallel blocks and their branches get a heading."""
    for child in node["children"]:
        if child["kind"] == "step":
            yield Row(depth, _step_name(child), child["id"])
        elif child["kind"] == "parallel":
            yield Row(depth, f"{terminal.one_line(child.get('name') or '')} ‖".strip())
            yield from _rows(child, depth + 1)
        elif node["kind"] == "parallel":  # the child is one of its branches
            yield Row(depth, terminal.one_line(child.get("name") or "branch"))
            yield from _rows(child, depth + 1)
        else:
            yield from _rows(child, depth)


def _step_name(step: Mapping[str, Any]) -> str:
    """Return a step's display name.

    An unnamed step is named after the first line of its script. If that line only opens a multi-line command, the
    step's number is more informative and is used instead.
    """
    name = step["name"]
    script = step.get("script") or ""
    is_first_line_of_script = script.lstrip().startswith(f"{name}\n")
    if is_first_line_of_script and _continues_on_next_line(name):
        return f"step {step['id']}"
    return terminal.one_line(name)


def _continues_on_next_line(shell_line: str) -> bool:
    without_quoted_parts = _QUOTED.sub("_", shell_line)
    return _OPENS.search(without_quoted_parts) is not None
