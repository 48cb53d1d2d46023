"""The `ps`, `show`, `cancel` and `priority` commands, which list, inspect and control runs."""

from __future__ import annotations

import json
import math
import shlex
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options, timestamps
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import captions, commits, findings, holds, phases, stdio, terminal
from pistage.cli.screen.approvals import approval_lines, awaited_approvals
from pistage.cli.screen.artifacts_and_caches import lines_of_report, lines_of_split
from pistage.cli.screen.awaited_runs import awaited_run_lines
from pistage.cli.screen.problems import problem_lines
from pistage.cli.screen.progress import (
    FINISHED_STATES,
    RETRIES,
    format_background_wait,
    format_cleanup,
    format_state,
    format_waiting,
    is_retried_by_default,
    state_of_attempt,
)
from pistage.cli.screen.summaries import summary_lines
from pistage.cli.screen.task_tree import TaskTree
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.wording import actor_name
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.runs import NoticeOfRun, ShownUsage
    from pistage.client import Attempt, Run, Step, Task

#: A "call" is a task that calls another pipeline. `show` lists at most this many of the tasks within one, unless the
#: user selects the call by name.
_CALLED_SHOWN = 12
_OUTPUT_CHARS_MAX = 200
# The following widths are in terminal columns, and apply to a row of `ps`.
_STATE_TIMES_AND_REASON_WIDTH = 46  # reserved for the state, the times and the start of the reason
_NAME_WIDTH_MIN = 12
_REF_WIDTH_MAX = 20
_CAPTION_WIDTH_MIN = 25  # wide enough for the time of a scheduled run
_COMMIT_WIDTH_MAX = 28  # applies only if a reason follows the commit


@click.command(
    "ps",
    help="List runs, newest first. On a terminal, `-o wide` adds the queue, owner and ID, and does not shorten names.",
)
@click.option("--state", metavar="STATE", shell_complete=completion.complete_state, help="Only runs in this state.")
@click.option("--waiting", is_flag=True, help="Only runs that are waiting for approval or have a paused step.")
@click.option("--name", metavar="NAME", help="Only runs of this pipeline.")
@click.option("--queue", metavar="NAME", shell_complete=completion.complete_queue, help="Only runs of this queue.")
@click.option(
    "--repo",
    "repository",
    metavar="NAME",
    shell_complete=completion.complete_repository,
    help="Only runs of this repository.",
)
@click.option("--branch", metavar="NAME", help="Only runs of this branch.")
@click.option("--tag", metavar="NAME", help="Only runs of this tag.")
@click.option("--commit", metavar="PREFIX", help="Only runs of this commit (at least 4 hex digits).")
@click.option("--pull-request", type=click.IntRange(1), metavar="NUMBER", help="Only runs of this pull request.")
@click.option(
    "--event",
    type=click.Choice(["push", "tag", "pull_request", "pull_request_closed", "schedule", "manual", "local"]),
    help="Only runs of this event.",
)
@timestamps.timestamp_option(
    "--since", "since", "Only runs created since this time: a date, an age such as 7d, or RFC 3339."
)
@click.option("--limit", type=click.IntRange(1, 500), default=50, show_default=True, help="Maximum runs to list.")
@click.option("--cursor", metavar="CURSOR", help="Continue where the last page ended.")
@stdio.format_option("table", "wide", "json", "yaml", "name")
@options.client_options
def ps_verb(
    *,
    state: str | None,
    waiting: bool = False,
    name: str | None,
    queue: str | None,
    since: str | None = None,
    limit: int,
    cursor: str | None,
    fmt: str,
    config: Config[ClientConfig],
    **git: str | int | None,
) -> None:
    # `git` collects the remaining filters: `--repo`, `--branch`, `--tag`, `--commit`, `--pull-request` and `--event`.
    page = call_cluster(
        config,
        lambda client: client.fetch_runs(
            state=state, name=name, queue=queue, limit=limit, cursor=cursor, git=git, since=since, awaits_person=waiting
        ),
    )
    columns = _columns_of(page["items"], is_wide=fmt == "wide" or not sys.stdout.isatty())
    stdio.print_items(page["items"], columns, fmt="table" if fmt == "wide" else fmt)
    if page.get("next"):
        stdio.print_message(f"more runs: --cursor {page['next']}")


@click.command(
    "show",
    help="""Show the tasks, attempts and steps of a run, where its time went, its failed tests, coverage and summaries.

    RUN is NAME#NUMBER, an ID or a unique ID prefix. A pipeline name selects its newest run. With TASK, only that task
    is listed, with all tasks within it. Otherwise a large call lists only the tasks that need attention.
    """,
)
@click.argument("run", metavar="RUN[/TASK]", shell_complete=completion.complete_run)
@stdio.format_option()
@options.client_options
def show_verb(run: str, fmt: str, config: Config[ClientConfig]) -> None:
    async def show(client: Client) -> None:
        found, selected_task = await references.find_task(client, run, is_reading=True)
        reports = []
        if fmt == "table":
            try:
                reports = (await client.fetch_test_reports(found["id"]))["items"]
            except PistageError as error:
                if error.code is not Code.NOT_FOUND:  # the oldest masters have no test reports
                    raise
        _print_run(found, fmt, reports, selected_task)
        if fmt == "table" and not selected_task:
            await _print_annotations(client, found["id"])
            await _print_summaries(client, found["id"])

    call_cluster(config, show)


@click.command(
    "cancel",
    help="""Cancel a run or one of its tasks. Tasks that depend on a cancelled task are skipped.

    A task becomes `cancelled` once its processes have exited. Steps and tasks that run `always` then have up to five
    minutes to clean up. Only `--now` stops them.
    """,
)
@click.argument("what", metavar="RUN[/TASK]", shell_complete=completion.complete_run)
@click.option("--now", "is_now", is_flag=True, help="Skip the cleanup, or stop it if it has begun.")
@stdio.format_option()
@connected()
async def cancel_verb(client: Client, what: str, is_now: bool, fmt: str) -> None:
    run, task_name = await references.find_task(client, what)  # `task_name` is None if the whole run is cancelled
    cancelled = await client.cancel_run(run["id"], task=task_name, is_now=is_now)
    state = cancelled["state"]
    title = references.title_of(cancelled)
    if task_name is not None:
        state = next(one["state"] for one in cancelled["tasks"] if one["name"] == task_name)
        title = f"{title}/{task_name}"
    if state in FINISHED_STATES and state != "cancelled":
        stdio.print_message(f"{title} had already finished: {state}")
    else:
        progress = state if state in FINISHED_STATES else "being cancelled"
        stdio.print_message(f"{title} is {progress}{format_cleanup(cancelled, task_name)}")
    if fmt != "table":
        _print_run(cancelled, fmt)


@click.command(
    "priority",
    help="""Change the priority of an unfinished run: 0 to 1000, higher runs first.

    Only tasks that are not yet assigned to an agent are affected.
    """,
)
@click.argument("run", shell_complete=completion.complete_run)
@click.argument("priority", type=click.IntRange(0, 1000))
@stdio.result_option
@connected()
async def priority_verb(client: Client, run: str, priority: int, fmt: str = "table") -> None:
    old = await references.with_run(client.fetch_run, run)
    new = await client.set_run_priority(old["id"], priority)
    stdio.print_message(f"{references.title_of(new)}: priority {new['priority']}, was {old['priority']}")
    stdio.print_result(new, fmt=fmt)


def _columns_of(runs: Sequence[Any], *, is_wide: bool) -> dict[str, stdio.Cell]:
    """Return the table columns for `ps`. Unless `is_wide`, cells are truncated to the terminal's width."""

    def ref(run: Any) -> str:
        text = terminal.one_line(commits.ref_of(run.get("git")))
        return text if is_wide else terminal.truncate_to_width(text, _REF_WIDTH_MAX)

    def caption(run: Any) -> str:
        text = terminal.one_line(captions.caption_of(run)) or "-"
        return text if is_wide else terminal.truncate_to_width(text, max(_CAPTION_WIDTH_MIN, terminal.columns() // 4))

    has_commits = any(run.get("git") for run in runs)
    has_captions = any(map(captions.caption_of, runs))
    # The RUN column gets the width that the other columns leave. Two spaces separate the columns.
    others_width = _STATE_TIMES_AND_REASON_WIDTH
    if has_commits:
        others_width += max(terminal.width(ref(run)) for run in runs) + 2
    if has_captions:
        others_width += max(terminal.width(caption(run)) for run in runs) + 2
    columns: dict[str, stdio.Cell] = {
        "RUN": lambda run: _title_within(run, math.inf if is_wide else terminal.columns() - others_width),
        "STATE": stdio.state_of,
        "ELAPSED": stdio.elapsed_of,
        "CREATED": stdio.age_of("created_at"),
    }
    if is_wide:
        columns |= {
            "QUEUE": _queue_of,
            "OWNER": _owner_of,
            "ID": lambda run: str(run["id"]),
        }
    if has_captions:
        columns["TITLE"] = caption
    if not has_commits:
        return columns | {"REASON": _reason_of}
    if is_wide:
        return columns | {"REF": ref, "COMMIT": lambda run: commits.commit_of(run.get("git")), "REASON": _reason_of}
    return columns | {"REF": ref, "COMMIT: REASON": _commit_and_reason_of}


def _owner_of(run: Any) -> str:
    """Return the name to show in the OWNER column for a run.

    Normally this is the run's owner. For a run that a repository event triggered, return the login of the pusher or of
    the pull request's author instead. The owner of such a run is the user who added the repository, who did not start
    the run.
    """
    git = run.get("git")
    if git and (run.get("started_by") or {}).get("kind") == "repository":
        login = git["sender"] or (git["pull_request"] or {}).get("author")
        if login:
            return f"@{login}"
    return str(run.get("owner") or "-")


def _reason_of(run: Any) -> str:
    return str(run.get("reason") or holds.held_tasks(run) or awaited_approvals(run))


def _commit_and_reason_of(run: Any) -> str:
    commit = commits.commit_of(run["git"]) if run.get("git") else ""
    reason = _reason_of(run)
    if commit and reason:
        return f"{terminal.truncate_to_width(commit, _COMMIT_WIDTH_MAX)}: {reason}"
    return commit or reason


async def _print_annotations(client: Client, run_id: str) -> None:
    try:
        problems = await client.fetch_problems(run_id)
    except PistageError as error:
        if error.code is not Code.NOT_FOUND:  # older masters have no problems route
            raise
        return
    # Failed tests are already shown with their tasks.
    items = [one for one in problems["items"] if not one["test"]]
    if items:
        terminal.echo("  problems")
        for line in problem_lines({"items": items, "omitted": problems["omitted"]}):
            terminal.echo(f"    {line}")


async def _print_summaries(client: Client, run_id: str) -> None:
    cursor = None
    while True:
        try:
            page = await client.fetch_summaries(run_id, cursor=cursor)
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:  # older masters have no summaries
                raise
            return
        for line in summary_lines(page["items"]):
            terminal.echo(line)
        if (cursor := page.get("next")) is None:
            return


def _print_run(run: Run, fmt: str, reports: Sequence[Any] = (), selected_task: str | None = None) -> None:
    match fmt:
        case "table":
            for line in _run_lines(run, reports, selected_task):
                terminal.echo(line)
        case "name":
            terminal.echo(run["id"])
        case _:
            shown: dict[str, Any] = {**run}
            if selected_task:
                shown["tasks"] = [task for _indent, task in TaskTree(run["tasks"]).walk(selected_task)]
            stdio.print_value(shown, fmt=fmt)


def _run_lines(run: Run, reports: Sequence[Any] = (), selected_task: str | None = None) -> Iterator[str]:
    yield _line(f"{run['name']}#{run['number']}", run["state"], stdio.elapsed_of(run), run.get("reason") or "")
    if run.get("is_cancelling"):
        yield terminal.styled(f"  cancel   being cancelled{format_cleanup(run)}", fg="yellow")
    yield from captions.caption_lines(run)
    yield from commits.git_lines(run.get("git"))
    yield f"  id       {run['id']}"
    yield f"  owner    {terminal.one_line(run.get('owner') or '-')}"
    yield f"  created  {run.get('created_at')}"
    yield f"  started  {_started(run)}{', untrusted' if run.get('is_untrusted') else ''}"
    if run.get("idle_since"):
        yield f"  waiting  for an approval since {run['idle_since']}"
    if idle_s := run.get("idle_s"):
        yield f"  waited   {stdio.duration(idle_s)} for approvals, which is not part of the duration"
    if mark := run.get("debugged"):
        users = ", ".join(map(actor_name, mark["by"]))
        debugged = f"{users} opened a debug shell in {mark['run']}, first in task {mark['task']} at {mark['at']}"
        yield terminal.styled(f"  debugged {terminal.one_line(debugged)}", fg="yellow", bold=True)
    if run.get("queue"):
        yield f"  queue    {_queue_of(run)}"
    if group := run.get("concurrency"):
        yield f"  group    {terminal.one_line(group['group'])}, {group['limit']} at once"
    if logs := _output_of(run):
        yield f"  logs     {logs}"
    if tested := _tests_of(run):
        yield f"  tests    {tested}"
    yield from _reuse_lines(run)
    yield from (f"  {line}" for line in phases.critical_path_lines(run))
    for file, commit in run.get("called_commits", {}).items():
        yield f"  calls    {terminal.one_line(f'{file} (commit {commit})')}"
    for note in run.get("notes") or []:
        yield terminal.styled(f"  note     {with_project(terminal.one_line(note))}", fg="yellow", bold=True)
    yield from findings.warning_lines(run)
    if any(map(_was_retried_by_default, run.get("tasks") or [])):
        yield f"  note     {RETRIES}"
    yield from _tasks_with_reports(run, reports, selected_task)
    for notice in run.get("notices") or []:
        yield _notice_line(notice)


def _was_retried_by_default(task: Task) -> bool:
    attempts = task.get("attempts") or []
    # Every attempt except the last was followed by a retry. If the task is queued again, the last is being retried too.
    retried = attempts if task["state"] == "queued" else attempts[:-1]
    # `is_not_yet` marks a poll of `wait.every` whose condition was not met yet. Repeating that uses no retry.
    failures = (one.get("failure") for one in retried if not one.get("is_not_yet"))
    return any(is_retried_by_default(task.get("retry_limits"), failure) for failure in failures)


def _tasks_with_reports(run: Run, reports: Sequence[Any], selected_task: str | None) -> Iterator[str]:
    """Yield the lines of each listed task, followed by the summary of its test reports."""
    summaries = {one["task"]: one["summary"] for one in reports}  # test summaries of each task's last attempt
    # A task with a matrix or with `split` runs as several jobs, and each job's `leg_of` names that parent task. Group
    # the jobs' summaries by parent. Tasks that are not jobs end up under None, which is never looked up.
    summaries_by_matrix: dict[str | None, list[Any]] = {}
    for task in run.get("tasks") or []:
        summaries_by_matrix.setdefault(task.get("leg_of"), []).append(summaries.get(task["name"], {}))
    tree = TaskTree(run.get("tasks") or [])
    title = references.title_of(run)
    listed = tree.walk(selected_task) if selected_task else _overview(tree)
    for indent, task in listed:
        yield from (indent + line for line in _task_lines(task, tree.needs_of(task), title))
        is_top_level = not indent
        if task.get("call") and is_top_level:
            yield from _call_lines(task, tree, title, is_expanded=bool(selected_task))
        summary = summaries.get(task["name"], {})
        if "split" in summary:  # the tests of a job with `split` are shown with its parent task
            summary = {"coverage": summary.get("coverage")}
        job_summaries = summaries_by_matrix.get(task["name"], ())
        lines = (*lines_of_report(summary), *lines_of_split(job_summaries))
        yield from (f"{indent}    {terminal.one_line(line)}" for line in lines)


def _overview(tree: TaskTree) -> Iterator[tuple[str, Any]]:
    """Yield the tasks to list, each with its indentation.

    A small call is listed in full. Of a large call, only the first `_CALLED_SHOWN` tasks that need attention are
    listed.
    """
    for top in tree.uncalled:  # the tasks that are not within any call
        if not top.get("call"):
            yield "", top
            continue
        called = tree.leaves(top["name"])
        is_small_call = 0 < len(called) <= _CALLED_SHOWN
        if is_small_call:
            yield from tree.walk(top["name"])
            continue
        yield "", top
        yield from (("  ", one) for one in _needing_attention(called)[:_CALLED_SHOWN])


def _needing_attention(tasks: Sequence[Any]) -> list[Any]:
    """Return the tasks that need attention, the most urgent first."""
    failed = [one for one in tasks if one["state"] in {"failed", "lost"}]
    running = [one for one in tasks if one["state"] == "running"]
    pending = [one for one in tasks if one["state"] == "pending"]
    blocked = [one for one in pending if one["reason"] or one.get("approval")]
    queued = [one for one in tasks if one["state"] == "queued"]
    return [*failed, *running, *blocked, *queued]


def _call_lines(call: Task, tree: TaskTree, title: str, *, is_expanded: bool) -> Iterator[str]:
    counts = Counter(one["state"] for one in tree.leaves(call["name"]) if one is not call)
    states = ", ".join(f"{count} {state}" for state, count in counts.most_common())
    tasks = f"; tasks: {states}" if states else ""
    yield f"    calls {terminal.one_line(str(call['call']))}{tasks}"
    if not is_expanded and counts.total() > _CALLED_SHOWN:
        name = terminal.one_line(f"{title}/{call['name']}")
        yield with_project(f"    to list them all: pistage show {shlex.quote(name)}")


def _started(run: Run) -> str:
    """Describe what started the run, such as "by hand" or "by schedule night for 2026-11-22 02:30:00Z"."""
    by = run.get("started_by") or {}
    name = terminal.one_line(by.get("name") or "")
    match by.get("kind"):
        case "schedule":
            return f"by schedule {name} for {timestamps.format_timestamp(by['nominal'] or '')}"
        case "webhook":
            return f"by webhook {name}"
        case "repository":
            return f"by {terminal.one_line(commits.event_of(run.get('git'), name))}"
        case "run":
            return f"by the upstream run {name}"
        case "retry":
            return f"by a retry of {terminal.one_line(run['name'])}#{run.get('retry_of_number')}"
        case _:
            return f"by hand, as a backfill of schedule {name}" if by.get("nominal") else "by hand"


def _tests_of(run: Run) -> str:
    """Summarize the test results of all tasks, such as "120 passed, 1 failed". Return "" without test reports."""
    reports = _test_reports(run)
    if not reports:
        return ""
    passed = sum(tests["passed"] for _, tests in reports)
    failed = sum(tests["failed"] for _, tests in reports)
    skipped = sum(tests["skipped"] for _, tests in reports)
    summary = f"{passed} passed"
    if failed:
        summary += f", {failed} failed"
    if skipped:
        summary += f", {skipped} skipped"
    incomplete = [task for task, tests in reports if tests.get("is_incomplete")]
    if not incomplete:
        return summary
    # Some test reports could not be read completely, and the run's notes say why.
    read = f"{summary} in what was read" if passed or failed or skipped else "no test was read"
    warning = f"incomplete: {read}; see the notes"
    # When a run is retried, some tasks keep their results. `kept_from` then names the earlier run, which has the notes.
    if all(task.get("kept_from") for task in incomplete):
        warning += f" of the run {incomplete[0]['kept_from']}"
    return warning


def _test_reports(run: Run) -> list[tuple[Task, Any]]:
    """Return each task that has test results, with those results."""
    tasks = run.get("tasks") or []
    return [(task, task["tests"]) for task in tasks if task.get("tests")]


def _reuse_lines(run: Run) -> Iterator[str]:
    reuses = [task.get("reuse") for task in run.get("tasks") or []]
    hits = [reuse for reuse in reuses if reuse and reuse["is_hit"]]
    if hits:
        saved = stdio.duration(sum(hit["saved_s"] or 0 for hit in hits))
        yield f"  reused   {len(hits)} task{'' if len(hits) == 1 else 's'}, which saved {saved} of task time"


def _output_of(run: Run) -> str:
    """Describe the size of the run's logs, and whether they are pinned or deleted. Return "" if nothing is known."""
    if run.get("output_dropped_at"):
        return f"dropped {run['output_dropped_at']}: {terminal.one_line(run.get('output_dropped_reason') or '')}"
    size = run.get("output_bytes")
    parts = []
    if size is not None:
        parts.append(stdio.size(size))
    if run.get("is_pinned"):
        parts.append("pinned: kept regardless of retention")
    return ", ".join(parts)


def _queue_of(run: Any) -> str:
    """Format the run's queue, with the run's priority unless that is 0."""
    priority = f", priority {run['priority']}" if run.get("priority") else ""
    return f"{run.get('queue') or '-'}{priority}"


def _state_and_wait(task: Task) -> tuple[str, str]:
    """Return the state to show for a task, and what the task waits for, if anything."""
    if task.get("holds"):
        return "held", ""
    waiting = ""
    if task["state"] == "queued" and task.get("waiting"):
        waiting = format_waiting(task["waiting"])
    background_steps = task.get("background_steps")
    if background_steps and not waiting:
        waiting = format_background_wait(background_steps)
    return task["state"], waiting


def _task_lines(task: Task, after: Sequence[str], title: str) -> Iterator[str]:
    """Yield the lines of a task. `after` names the tasks that it needs, and `title` is its run's, such as `ci#42`."""
    needs = f" (after {', '.join(after)})" if after else ""
    state, waiting = _state_and_wait(task)
    reuse = task.get("reuse")
    saved_s = reuse["saved_s"] if reuse else None
    saved = f", saved {stdio.duration(saved_s)}" if saved_s else ""
    yield _line(f"  {task['name']}{needs}", state, "", (waiting or task.get("reason") or "") + saved)
    if reuse and not reuse["is_hit"]:
        # Anonymous visitors are not given the reason.
        yield f"    not reused: {terminal.one_line(reuse['reason'])}".removesuffix(": ")
    yield from (f"    {line}" for line in approval_lines(task.get("approval")))
    yield from (f"    {line}" for line in awaited_run_lines(task))
    yield from _attempt_lines(task.get("attempts") or [])
    yield from (f"    {line}" for line in phases.phase_lines(task))
    if task.get("holds"):
        yield from (f"    {line}" for line in holds.command_lines(title, task["name"]))
    if task.get("has_more_outputs"):
        yield "    outputs are too large to list here: see GET /api/v1/runs/ID?task=NAME"
    for name, value in (task.get("outputs") or {}).items():
        text = terminal.one_line(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))
        yield f"    output {name}  {text if len(text) <= _OUTPUT_CHARS_MAX else text[:_OUTPUT_CHARS_MAX] + '…'}"


def _attempt_lines(attempts: Sequence[Attempt]) -> Iterator[str]:
    """Yield the steps of each attempt. If there are several attempts, each has a heading above its steps."""
    has_headings = len(attempts) > 1
    step_indent = "      " if has_headings else "    "
    for attempt in attempts:
        if has_headings:
            heading = f"    attempt {attempt['number']} on {attempt.get('agent_name') or attempt.get('agent_id')}"
            yield _line(heading, state_of_attempt(attempt), stdio.elapsed_of(attempt), attempt.get("reason") or "")
        if not attempt.get("is_returned"):  # an agent returns a task only before any step has started
            yield from _step_lines(attempt, step_indent)


def _notice_line(notice: NoticeOfRun) -> str:
    to = terminal.one_line(str(notice["receiver"] or notice["url"]))
    state = str(notice["state"]).replace("_", " ")
    tries = notice["tries"]
    about = f"{state} after {tries} tr{'y' if tries == 1 else 'ies'}" if tries else state
    reason = f": {terminal.one_line(notice['reason'])}" if notice["reason"] else ""
    colour = {"delivered": "green", "given up": "red"}.get(state, "yellow")
    return f"  notify   {to}  {terminal.styled(about + reason, fg=colour)}"


def _step_lines(attempt: Attempt, indent: str) -> Iterator[str]:
    """Yield the lines of an attempt's images, steps and services."""
    pauses = attempt.get("holds") or []  # a "hold" is the pause of a failed step for debugging
    current_pauses = {pause["step"]: pause for pause in pauses if pause["outcome"] is None}  # by step id
    services: list[Step] = [{**one, "name": f"service {one['name']}"} for one in attempt.get("services") or []]
    for used in attempt.get("images") or []:
        if used["digest"]:
            yield f"{indent}image {terminal.one_line(used['name'])}  {terminal.one_line(used['digest'])}"
    for step in (*(attempt.get("steps") or []), *services):
        image = f" [{step['image']}]" if step.get("image") else ""
        if step["id"] in current_pauses:
            about = terminal.styled(holds.held_text(current_pauses[step["id"]]), fg=stdio.STATE_COLOURS["held"])
            yield f"{indent}{terminal.one_line(step['name'] + image)}  {about}"
            continue
        notes = [step.get("reason") or "", step.get("note") or ""]
        notes += holds.notes_of_step(pauses, step["id"])
        notes += _log_size_notes(step)
        if usage := step.get("usage"):
            notes.append(_usage_text(usage))
        about = ", ".join(note for note in notes if note)
        # A step that polls with `wait.every` fails while its condition is not met. That is not shown as a failure.
        is_unmet_poll = attempt.get("is_not_yet") and step["id"] == attempt["failed_step"]
        state = "not yet" if is_unmet_poll else step["state"]
        yield _line(f"{indent}{step['name']}{image}", state, stdio.elapsed_of(step), about)
        if usage and usage["hint"]:
            yield terminal.styled(f"{indent}  hint: {terminal.one_line(usage['hint'])}", fg="yellow")


def _log_size_notes(step: Step) -> Iterator[str]:
    printed = (step.get("stdout_bytes") or 0) + (step.get("stderr_bytes") or 0)
    missing = (step.get("stdout_missing") or 0) + (step.get("stderr_missing") or 0)
    if printed:
        yield f"{stdio.size(printed)} of logs"
    if missing:
        yield f"{stdio.size(missing)} of it not stored"


def _usage_text(usage: ShownUsage) -> str:
    """Format a step's resource usage, such as "1.50s of CPU (2 reserved), 210.0 MiB of memory (1.0 GiB reserved)"."""
    cpus = usage["cpus_reserved"]
    memory = usage["memory_reserved_bytes"]
    time = f"{stdio.duration(usage['cpu_s'])} of CPU" + (f" ({cpus:g} reserved)" if cpus else "")
    peak = f"{stdio.size(usage['memory_bytes'])} of memory" + (f" ({stdio.size(memory)} reserved)" if memory else "")
    return f"{time}, {peak}"


def _line(name: str, state: str, elapsed: str, reason: str) -> str:
    """Format the line of a run, task, attempt or step. Leading spaces of `name` are kept as the line's indentation."""
    indent = name[: len(name) - len(name.lstrip())]
    duration = elapsed.replace("-", "")  # "-" is the tables' placeholder for no duration
    about = format_state(state, duration, terminal.one_line(reason))
    return f"{indent}{terminal.one_line(name)}  {terminal.styled(about, fg=stdio.STATE_COLOURS.get(state))}"


def _title_within(run: Mapping[str, Any], room: float) -> str:
    """Format `name#number`, truncating the name so that the result takes at most `room` terminal columns."""
    number = f"#{run['number']}"
    return terminal.truncate_to_width(terminal.one_line(run["name"]), max(room - len(number), _NAME_WIDTH_MIN)) + number
