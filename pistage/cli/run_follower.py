"""Follows one run until it finishes, either showing its events and logs or waiting silently, and prints its result.

Worker threads read the run's events and logs, and poll for tasks that are waiting. They send what they find to the
command's main thread, which does all the printing. `workers.told_until(worker)` yields the updates of all workers until
that one has finished, and re-raises their errors.

A task is "unplaceable" if no existing agent can ever run it. Where waiting for a new agent is pointless or unwanted, a
poll ends the command with PistageError `unplaceable`.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, Self
lazy import shlex

from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.approvals import request_lines
from pistage.cli.screen.holds import command_lines
from pistage.cli.screen.log_lines import gap_marker
from pistage.cli.screen.plain import PlainScreen, print_waiting
from pistage.cli.screen.progress import RunProgress
from pistage.cli.screen.remote_runs import print_withheld
from pistage.cli.screen.task_tree import TaskTree
from pistage.client import Chunk, Event, Gap, Selection
from pistage.core.backoff import BackoffDelay
from pistage.errors import Code, PistageError
lazy from pistage.cli.screen.live import LiveScreen

if TYPE_CHECKING:
    from pistage.api_types.runs import Step, Task
    from pistage.cli.screen.script import ScriptScreen
    from pistage.client import Client, Run
    from pistage.client.workers import SendResult, Workers

#: After a run has finished, the live view waits this long for its last log lines.
_LAST_LINES_S: Final = 1.0
_LOOK_EVERY_S: Final = 1.5  # no event reports why a task is waiting, so it is polled
# How long a task must be unplaceable before that is reported, because an agent may be about to register.
_UNPLACEABLE_EXISTING_S: Final = 1.0
_LOOK_FIRST_S: Final = 0.25  # the first interval of the poll for unplaceable tasks, which backs off to _LOOK_EVERY_S
_AGENTS_LISTED_MAX: Final = 20
#: After the live view, this many log lines are printed for each of the first `_FAILED_LOGS_MAX` failed tasks.
_FAILED_LOG_LINES: Final = 50
_FAILED_LOGS_MAX: Final = 3
_NO_SERVER_HINT: Final = (
    "without a server only this machine runs tasks: see pistage doctor, or set --server; --runtime sandbox ignores "
    "images and tools, and with PISTAGE_OCI_BEST_EFFORT=true the runtime oci leaves out what it cannot provide"
)
EXIT_CODES: Final = {"succeeded": 0, "failed": 1, "lost": 1, "cancelled": 3}


class WaitingReason(NamedTuple):
    """The reason why a task is waiting for an agent or an environment."""

    task: str
    reason: str


class Screen(Protocol):
    """Displays the progress of a run. All methods are called in the command's main thread."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...
    def on_event(self, event: Event) -> None:
        """Show an event of the run."""

    def on_chunk(self, chunk: Chunk) -> None:
        """Show a chunk of a step's log."""

    def on_gap(self, gap: Gap) -> None:
        """Show that part of a log is missing."""

    def on_waiting(self, task: str, reason: str) -> None:
        """Show why a task is waiting. Called again when the reason changes."""

    def on_end(self, run: Run) -> None:
        """Finish the display. Called once the run has finished and all its events and logs have been shown."""


async def show_until_finished(
    workers: Workers,
    run: Run,
    *,
    is_plain: bool = False,
    is_alone: bool = False,
    screen: ScriptScreen | None = None,
    server_hint: str = "",
) -> Run:
    """Show the run's progress and logs until the run finishes, and return the finished run.

    `screen` replaces the default display. `is_alone` means that no more agents will join the cluster. In that case,
    raise PistageError `unplaceable` if no existing agent can ever run one of the run's tasks.
    """
    client = workers.client
    run_id = run["id"]
    events = workers.start(lambda client, send: _send_events(client, run_id, send))
    logs = workers.start(lambda client, send: _send_logs(client, run_id, send))
    # An embedded cluster has already printed its runtime at startup, except when it runs a script.
    progress = RunProgress(run, await client.fetch_plan(run_id), is_runtime_known=is_alone and screen is None)
    progress.server_hint = server_hint
    is_live = screen is None and not is_plain and is_terminal()
    display: Screen = _default_screen(progress, is_live=is_live) if screen is None else screen.follow(progress)
    with display as open_display:
        workers.start(lambda client, send: _poll_waiting(client, run_id, send, is_alone=is_alone))
        for update in workers.told_until(events):
            _show(update, open_display)
        # The run has finished, but the end of its logs may still be on the way.
        for update in workers.told_until(logs, timeout_s=_LAST_LINES_S if is_live else None):
            _show(update, open_display)
        finished_run = await client.fetch_run(run_id)
        open_display.on_end(finished_run)
    if is_live:
        await _print_failed_logs(client, finished_run)
    return finished_run


async def wait_until_finished(
    workers: Workers,
    run: Run,
    *,
    is_alone: bool = False,
    waits_for_agents: bool = False,
    timeout_s: float | None = None,
    server_hint: str = "",
) -> Run:
    """Wait until the run finishes without showing its logs, and return the finished run.

    Approval requests and paused steps are still reported. Raises TimeoutError after `timeout_s`. Set `is_alone` if the
    cluster's only agent runs in this process.

    If no existing agent can ever run a queued task, the outcome depends on `waits_for_agents`:

    - Without it, raise PistageError `unplaceable`.
    - With it, print why the task is waiting, and wait for a suitable agent to join. With `is_alone` none can join, so
      `unplaceable` is still raised.
    """
    events = workers.start(lambda client, send: _send_events(client, run["id"], send))
    if waits_for_agents:
        workers.start(lambda client, send: _poll_waiting(client, run["id"], send, is_alone=is_alone))
    else:
        workers.start(lambda client, send: _raise_once_unplaceable(client, run, is_alone=is_alone))
    for update in workers.told_until(events, timeout_s=timeout_s):
        if isinstance(update, Event):
            _print_if_user_is_needed(run, update, server_hint)
        elif isinstance(update, WaitingReason):
            print_waiting(update.task, update.reason)
    if not events.is_over:
        raise TimeoutError
    return await workers.client.fetch_run(run["id"])


async def report_pending_actions(client: Client, run: Run) -> None:
    """Print a message whenever the run needs a user, because a task awaits approval or a failed step is paused for
    debugging.

    Return when the run finishes.
    """
    async with aclosing(client.follow_events(run["id"])) as events:
        async for event in events:
            _print_if_user_is_needed(run, event)


def is_terminal() -> bool:
    """Return whether stdout and stderr are terminals that support the live view."""
    return sys.stdout.isatty() and sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def print_result(run: Run, *, server_hint: str = "") -> int:
    """Print the run's failures and suggest commands for more details. Return the run's exit code."""
    title = _title_of(run)
    if run["state"] != "succeeded":
        for line in _failure_lines(run):
            stdio.print_message(line, fg="red")
    warn_if_nothing_ran(run)
    stdio.print_message(
        f"details: pistage show {_shell_quoted(title)}, pistage logs {_shell_quoted(title)}{server_hint}"
    )
    print_withheld([run])
    return exit_code(run)


def warn_if_nothing_ran(run: Run) -> None:
    """Print a warning if the run has succeeded without running a step or reusing a result."""
    if run["state"] == "succeeded" and _ran_nothing(run):
        stdio.print_message("nothing ran: every step was skipped", fg="yellow")


def has_done_work(run: Run) -> bool:
    """Return whether a finished run has run a step or reused a result."""
    for task in run["tasks"]:
        steps = (step for attempt in task.get("attempts") or [] for step in attempt.get("steps") or [])
        is_reused = bool(task.get("kept_from")) and task["state"] == "succeeded"
        if is_reused or any(step["state"] != "skipped" for step in steps):
            return True
    return False


def exit_code(run: Run) -> int:
    """Return 0 if the run succeeded, 3 if it was cancelled, and 1 otherwise."""
    return EXIT_CODES.get(run["state"], 1)


def failed_step_in(task: Task) -> Step | None:
    """Return the step that made a task's last attempt fail, or None if there is no such step."""
    attempt = (task.get("attempts") or [{}])[-1]
    for step in attempt.get("steps") or []:
        # Masters before 0.6.0 send no `failed_step`. The first failed step then counts as the cause.
        is_cause = "failed_step" not in attempt or attempt["failed_step"] == step["id"]
        if step["state"] == "lost" or (step["state"] == "failed" and is_cause):
            return step
    return None


# --- workers ------------------------------------------------------------------------------------------------------


async def _send_events(client: Client, run_id: str, send: SendResult) -> None:
    async with aclosing(client.follow_events(run_id)) as events:
        async for event in events:
            send(event)


async def _send_logs(client: Client, run_id: str, send: SendResult) -> None:
    async with aclosing(client.follow_chunks(run_id, Selection(has_kept=False))) as chunks:
        async for chunk in chunks:
            send(chunk)


async def _poll_waiting(client: Client, run_id: str, send: SendResult, *, is_alone: bool) -> None:
    """Poll the run, and send each new reason for which one of its tasks is waiting.

    With `is_alone`, no other agent can join, so also raise PistageError once the run is stuck.
    """
    reported: dict[str, str] = {}  # the last reason for each task
    while True:
        await client.pause(_LOOK_EVERY_S)
        try:
            run = await client.fetch_run(run_id)
        except PistageError:
            continue  # this poll is best-effort; the event stream reports the run's outcome
        for task in run["tasks"]:
            reason = _waiting_reason(run, task)
            if reason and reported.get(task["name"]) != reason:
                reported[task["name"]] = reason
                send(WaitingReason(task["name"], reason))
        if is_alone:  # an embedded agent registers before the run is submitted
            _raise_if_stuck(run)


def _waiting_reason(run: Run, task: Task) -> str | None:
    if task["state"] == "queued":
        return task.get("waiting")
    # A pending task has a reason if it waits for an approval, for its environment, or because of its `wait` key.
    # Approval requests are left out here, because events report them.
    if task["state"] == "pending" and task["name"] not in run.get("awaits_approval", ()):
        return task["reason"]
    return None


def _raise_if_stuck(run: Run) -> None:
    """Raise PistageError if no agent can take a queued task, and no other task of the run is still running."""
    stuck = [task for task in run["tasks"] if _is_unplaceable(task) and _is_waiting_for_agent(task)]
    if not stuck or any(task["state"] == "running" for task in TaskTree(run["tasks"]).leaves()):
        return
    message = f"task {stuck[0]['name']!r} cannot be placed: {stuck[0]['waiting']}"
    raise PistageError(Code.UNPLACEABLE, message, hint=_NO_SERVER_HINT)


async def _raise_once_unplaceable(client: Client, run: Run, *, is_alone: bool) -> None:
    """Poll the run, and raise PistageError once queued tasks have had no suitable agent for a short while."""
    unplaceable_since: float | None = None  # None if the last poll found no such task
    backoff = BackoffDelay(_LOOK_FIRST_S, _LOOK_EVERY_S)
    while True:
        names = await _fetch_unplaceable_names(client, run["id"])
        if not names:
            unplaceable_since = None
            backoff.increase()
        elif unplaceable_since is None:
            unplaceable_since = time.monotonic()
            backoff.reset()
        elif time.monotonic() - unplaceable_since >= _UNPLACEABLE_EXISTING_S:
            raise await _unplaceable_error(client, run, names[0], is_alone=is_alone)
        await client.pause(backoff.delay_s)


async def _fetch_unplaceable_names(client: Client, run_id: str) -> list[str]:
    try:
        tasks = (await client.fetch_run(run_id))["tasks"]
    except PistageError:
        return []  # this poll is best-effort; the event stream reports the run's outcome
    return [task["name"] for task in tasks if task["state"] == "queued" and _is_unplaceable(task)]


async def _unplaceable_error(client: Client, run: Run, name: str, *, is_alone: bool) -> PistageError:
    title = _title_of(run)
    explanation: Any = (await client.fetch_why(run["id"], task=name))["tasks"][0]
    waiting = explanation.get("waiting") or {}
    agents = waiting.get("agents") or []
    reasons = [f"{agent['name']}: {', '.join(agent['reasons'])}" for agent in agents[:_AGENTS_LISTED_MAX]]
    if len(agents) > _AGENTS_LISTED_MAX:
        reasons.append("…")
    if is_alone:
        hint = _NO_SERVER_HINT
    else:
        hint = (
            f"{title} stays queued until a suitable agent registers: pistage why {_shell_quoted(title)} shows details, "
            f"pistage cancel {_shell_quoted(title)} cancels it"
        )
    return PistageError(
        Code.UNPLACEABLE,
        f"task {name!r} cannot be placed on any existing agent: {'; '.join(reasons) or 'no agent has registered'}",
        hint=hint,
    )


def _is_unplaceable(task: Task) -> bool:
    return not task.get("is_placeable", True)


def _is_waiting_for_agent(task: Task) -> bool:
    return task["state"] == "queued" and bool(task.get("waiting"))


# --- output while the run is in progress --------------------------------------------------------------------------


def _default_screen(progress: RunProgress, *, is_live: bool) -> Screen:
    if not is_live:
        return PlainScreen(progress, is_single=progress.is_single())
    return LiveScreen(progress)


def _show(update: object, screen: Screen) -> None:
    match update:
        case Event():
            screen.on_event(update)
        case Chunk():
            screen.on_chunk(update)
        case Gap():
            screen.on_gap(update)
        case WaitingReason():
            screen.on_waiting(update.task, update.reason)


def _print_if_user_is_needed(run: Run, event: Event, server_hint: str = "") -> None:
    """Notify the user of an `event` that needs their action: an approval request or a paused step.

    Print nothing if `run` shows that the approval is already decided or the pause has ended.
    """
    task = event.fields.get("task")
    if event.kind == "approval_asked" and not _is_approval_decided(run, event):
        for line in request_lines(event.fields):
            stdio.print_message(line, fg="yellow")
    elif event.kind == "step_held" and not _is_pause_over(run, event):
        stdio.print_message(terminal.one_line(f"task {task}: paused: {event.fields['reason']}"), fg="yellow")
        for line in command_lines(_title_of(run), str(task), server_hint):
            stdio.print_message(f"  {line}", fg="yellow")


def _is_approval_decided(run: Run, request: Event) -> bool:
    tasks = (task for task in _tasks_of(run) if task["name"] == request.fields["task"])
    return any((task.get("approval") or {}).get("decided_at") for task in tasks)


def _is_pause_over(run: Run, pause: Event) -> bool:
    """Return whether the pause of a failed step (a "hold" in the API) has ended, or its run is being cancelled."""
    if run.get("is_cancelling"):
        return True
    for task in _tasks_of(run):
        for attempt in task.get("attempts") or []:
            if attempt["id"] != pause.fields["attempt"]:
                continue
            for hold in attempt.get("holds") or []:
                if hold["number"] == pause.fields["number"] and hold["outcome"]:
                    return True
    return False


# --- the result ---------------------------------------------------------------------------------------------------


async def _print_failed_logs(client: Client, run: Run) -> None:
    """Print the last log lines of failed steps, because the live view has overwritten them."""
    for task in _failed_tasks(run)[:_FAILED_LOGS_MAX]:
        step = failed_step_in(task)
        if not step:
            continue
        selection = Selection(task=task["name"], step=step["id"])
        lines = client.follow_lines(run["id"], selection, tail=_FAILED_LOG_LINES, is_followed=False)
        texts = []
        async with aclosing(lines):
            async for line in lines:
                texts.append(gap_marker(line) if isinstance(line, Gap) else terminal.clean(line.text))
        if texts:
            stdio.print_message(f"last {len(texts)} lines of {_title_of(run)}/{task['name']}/{step['id']}:", bold=True)
            terminal.echo("\n".join(texts))


def _failure_lines(run: Run) -> list[str]:
    lines = []
    for task in _failed_tasks(run):
        failed = failed_step_in(task)
        step = f"/{failed['name']}" if failed else ""
        step_reason = failed.get("reason") if failed else ""
        reason = step_reason or task.get("reason") or task["state"]
        lines.append(f"{task['name']}{step}: {reason}")
    return lines


def _failed_tasks(run: Run) -> list[Task]:
    """Return the failed tasks. A task that calls another pipeline is left out if one of the called tasks has failed."""
    failed = [task for task in _tasks_of(run) if task["state"] in {"failed", "lost"}]
    callers = {task.get("called_by") for task in failed}
    return [task for task in failed if task["name"] not in callers]


def _ran_nothing(run: Run) -> bool:
    tasks = TaskTree(run.get("tasks") or []).leaves()
    return bool(tasks) and all(map(_is_skipped, tasks))


def _is_skipped(task: Task) -> bool:
    """Return whether a task was skipped, or succeeded by skipping all of its steps."""
    if task["state"] != "succeeded":
        return task["state"] == "skipped"
    steps: list[Step] = []
    for attempt in task.get("attempts") or []:
        steps += attempt.get("steps") or []
    return bool(steps) and all(step["state"] == "skipped" for step in steps)


def _title_of(run: Run) -> str:
    return f"{run['name']}#{run['number']}"


def _tasks_of(run: Run) -> list[Task]:
    return run.get("tasks") or []


def _shell_quoted(title: str) -> str:
    return shlex.quote(title)
