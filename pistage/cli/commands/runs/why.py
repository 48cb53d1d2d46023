"""The `why` command, which explains why tasks are waiting, or why they were retried, skipped or cancelled."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.connection import call_cluster
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.approvals import approval_lines
from pistage.cli.screen.holds import AGENT_RECONNECT_NOTE, absent_agent, command_lines, held_text
from pistage.cli.screen.progress import RETRIES, format_background_wait, format_state, is_retried_by_default, shortened
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.wording import actor_name

if TYPE_CHECKING:
    from pistage.client import Why

_NO_OBSTACLE = "suitable, the task is waiting for its turn"


@click.command(
    "why",
    help="""Explain why tasks are waiting, agent by agent, or why they were retried, skipped, cancelled or not reused.

    Without TASK, explains all tasks that have not succeeded, and those with `reuse`.
    """,
)
@click.argument("what", metavar="RUN[/TASK]", shell_complete=completion.complete_run)
@stdio.format_option("table", "json", "yaml")
@options.client_options
def why_verb(*, what: str, fmt: str, config: Config[ClientConfig]) -> None:
    told, is_of_task = call_cluster(config, lambda client: _fetch(client, what))
    if fmt != "table":
        stdio.print_value(told, fmt=fmt)
        return
    for line in _lines(told, is_of_task=is_of_task):
        terminal.echo(with_project(line))


async def _fetch(client: Client, what: str) -> tuple[Why, bool]:
    run, task = await references.find_task(client, what, is_reading=True)
    return await client.fetch_why(run["id"], task=task), task is not None


def _lines(told: Why, *, is_of_task: bool) -> Iterator[str]:
    title = terminal.one_line(references.title_of(told))
    again = f", a retry of {told['name']}#{told['retry_of_number']}" if told.get("retry_of_number") else ""
    yield _coloured(
        f"{title}  {terminal.one_line(format_state(told['state'], '', told.get('reason') or ''))}{again}", told
    )
    yield from findings.warning_lines(told)
    for task in told["tasks"]:
        yield from _task_lines(task, title)
    if any(
        attempt.get("retried_at") and is_retried_by_default(task.get("retry_limits"), attempt.get("failure"))
        for task in told["tasks"]
        for attempt in task["attempts"]
    ):
        yield f"  {RETRIES}"
    if told.get("more"):
        yield f"  … and {told['more']} more tasks; name one: pistage why '{title}/TASK'"
    if not told["tasks"] and not is_of_task and told["state"] != "succeeded" and told.get("started_at"):
        yield "  all its tasks have succeeded"


def _task_lines(task: Any, title: str) -> Iterator[str]:
    yield _coloured(f"  {terminal.one_line(task['name'])}  {terminal.one_line(_state(task))}", task)
    for line in (*approval_lines(task.get("approval")), *_holds(task, title), *_ways(task), *_history(task)):
        yield f"    {terminal.one_line(line)}"


def _state(task: Any) -> str:
    running, waiting = task.get("running"), task.get("waiting")
    if task["state"] == "pending" and not task.get("approval") and not task.get("reason"):
        needs = [f"{need['task']} ({need['state']})" for need in task["needs"] if need["state"] != "succeeded"]
        return f"pending: needs {', '.join(needs)}" if needs else format_state("pending", "", "")
    if running:
        return _state_on_agent(task, running)
    if waiting:
        left = stdio.elapsed_s({"started_at": waiting["until"]}) if waiting.get("until") else None
        gives_up = f", times out in {stdio.duration(-left)}" if left is not None else ""
        since_s = stdio.elapsed_s({"started_at": waiting["since"]}) or 0.0  # negative during retry backoff
        return (f"queued for {stdio.duration(since_s)}" if since_s >= 0 else "queued") + gives_up
    if task["state"] == "queued":
        return "queued: the reason is not known yet; try again"
    return format_state(task["state"], "", task.get("reason") or "")


def _state_on_agent(task: Any, running: Any) -> str:
    where = f"{running['agent_name'] or running['agent_id']}, attempt {running['attempt']}"
    since = stdio.elapsed_of({"started_at": running["since"]})
    if task.get("holds"):
        return f"paused on {where}, where it keeps its reservation"
    if task.get("reason"):
        return f"waits on {where}, for {since}: {task['reason']}"
    return f"running on {where}, for {since}" if running["is_accepted"] else f"assigned to {where}, {since} ago"


def _holds(task: Any, title: str) -> Iterator[str]:
    if holds := task.get("holds"):
        yield from (f"step {hold['step']} ({shortened(hold['step_name'])}) is {held_text(hold)}" for hold in holds)
        yield from command_lines(title, task["name"])


def _ways(task: Any) -> Iterator[str]:
    """Yield the reasons why a task is waiting: general reasons first, then those of each agent.

    Agents with the same reasons share a line.
    """
    if absent := absent_agent(task):
        yield f"{absent}: {AGENT_RECONNECT_NOTE}"
    if steps := (task.get("running") or {}).get("background_steps"):
        yield format_background_wait(steps)
    waiting = task.get("waiting")
    if not waiting:
        return
    yield from waiting["holds"]
    if turn := waiting.get("turn"):
        behind = f", behind tasks of {turn['behind']}" if turn.get("behind") else ""
        yield f"queue position {turn['place']} of {turn['count']}{behind}"
    alike: dict[str, list[str]] = {}
    for agent in waiting["agents"]:
        name = f"{agent['name']} (own agent)" if agent.get("is_own") else agent["name"]
        alike.setdefault(", ".join(agent["reasons"]) or _NO_OBSTACLE, []).append(name)
    for reasons, agents in alike.items():
        yield f"{', '.join(agents)}: {reasons}"
    if others := waiting.get("other_agents"):
        yield others
    elif not waiting["agents"]:
        yield (not waiting["holds"] and waiting.get("brief")) or "no agent has registered"
    if waiting["agents"] and not waiting["is_placeable"]:
        yield "no existing agent can ever run this task"


def _history(task: Any) -> Iterator[str]:
    """Yield lines about a task's past: why no result was reused, its finished attempts, and who cancelled it."""
    if reuse := task.get("reuse"):
        if reuse["is_hit"]:  # the attempts of a reused result belong to another run
            return
        yield f"not reused: {reuse['reason']}"
    for attempt in task["attempts"]:
        if attempt.get("finished_at"):
            where = attempt.get("agent_name") or attempt["agent_id"]
            elapsed = stdio.elapsed_of(attempt).replace("-", "")
            state = "moved" if attempt.get("is_returned") else attempt["state"]
            about = format_state(state, elapsed, attempt.get("reason") or "")
            memory = attempt.get("memory_bytes_then")
            more = f"; retried with {stdio.size(memory)} of memory" if memory else ""
            yield f"attempt {attempt['number']} on {where}: {about}{more}"
    if cancelled := task.get("cancelled"):
        by = f" by {actor_name(cancelled['by'])}" if cancelled.get("by") else ""
        what = "the run" if cancelled["of"] == "run" else "it"
        age = stdio.age_of("at")(cancelled)
        because = "" if cancelled["reason"] == task.get("reason") else f": {cancelled['reason']}"
        yield f"{what} was cancelled{by} {age}{because}"


def _coloured(line: str, item: Any) -> str:
    return terminal.styled(line, fg=stdio.STATE_COLOURS.get(item["state"]))
