"""The `why` command, which explains why tasks failed, wait, or were retried, skipped or cancelled."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast
lazy import asyncio

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.connection import call_cluster
from pistage.cli.local.tree_paths import find_tree_root
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.approvals import explained_lines
from pistage.cli.screen.failures import failure_lines
from pistage.cli.screen.holds import absent_agent, agent_wait_text, command_lines, held_text
from pistage.cli.screen.problems import problem_lines
from pistage.cli.screen.progress import (
    RETRIES,
    format_background_wait,
    format_state,
    is_retried_by_default,
    shortened,
    state_of_attempt,
)
from pistage.cli.screen.stops import stop_subject, stop_text
from pistage.cli.screen.task_tree import TaskTree
from pistage.client import Client, Gap, Selection
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.log_excerpts import LOG_LINES, relevant_lines
from pistage.core.wording import actor_name
from pistage.errors import Code, PistageError
lazy from pistage.git.user_git import run_git_in_tree

if TYPE_CHECKING:
    from pistage.client import Why

_NO_OBSTACLE = "suitable, the task is waiting for its turn"
_RUNS_MAX: Final = 10  # runs of a commit that are explained
_LISTED_RUNS: Final = 500  # runs of a commit that are fetched to choose from
_LISTED_OWN_RUNS: Final = 100  # runs of the caller that are searched for remote runs
_GIT_TIMEOUT_S: Final = 60.0


@click.command(
    "why",
    help="""Explain why tasks failed, wait, or were retried, skipped, cancelled or not reused.

    For a failed task, prints the step, its problems and failed tests, how these tests do on the default branch, the
    relevant log lines, and the command that reproduces it. For a waiting task, prints the reason of each agent.

    Without TASK, explains all tasks that have not succeeded, and those with `reuse`. Without RUN, in a Git clone,
    explains the latest run of each pipeline for the current commit, including your own remote runs of the current
    branch; JSON and YAML output is then a list.
    """,
)
@click.argument("what", metavar="[RUN[/TASK]]", required=False, shell_complete=completion.complete_run)
@stdio.format_option("table", "json", "yaml")
@options.client_options
def why_verb(*, what: str | None, fmt: str, config: Config[ClientConfig]) -> None:
    if what is None:
        commit, branch = _current_head()
        runs = call_cluster(config, lambda client: _fetch_of_commit(client, commit, branch))
        is_of_task = False
    else:
        explanation, is_of_task = call_cluster(config, lambda client: _fetch(client, what))
        runs = [explanation]
    if fmt != "table":
        stdio.print_value(runs if what is None else runs[0], fmt=fmt)
        return
    for explanation in runs:
        for line in _lines(explanation, is_of_task=is_of_task):
            terminal.echo(line)


def _current_head() -> tuple[str, str]:
    """Return the working tree's commit, and its branch or ""."""
    words = ("rev-list", "-1", "--ignore-missing", "HEAD", "--")  # prints nothing if there is no commit yet
    top = find_tree_root(Path())
    commit = b"" if top is None else asyncio.run(run_git_in_tree(top, *words, timeout_s=_GIT_TIMEOUT_S)).strip()
    if top is None or not commit:
        hint = "name a run, as in pistage why 'CI#12'; pistage ps lists them"
        raise PistageError(Code.USAGE, "no RUN was given, and this is not a Git working tree with a commit", hint=hint)
    branch = asyncio.run(run_git_in_tree(top, "branch", "--show-current", timeout_s=_GIT_TIMEOUT_S))
    return commit.decode(), branch.decode(errors="replace").strip()


async def _fetch(client: Client, what: str) -> tuple[Why, bool]:
    """Return the explanation of `RUN[/TASK]`, and whether `what` names a task."""
    run, task = await references.find_task(client, what, is_reading=True)
    return await _fetch_with_logs(client, run["id"], task), task is not None


async def _fetch_of_commit(client: Client, commit: str, branch: str) -> list[Why]:
    """Explain the latest run of each pipeline and ref for a commit, failures first."""
    listed = (await client.fetch_runs(git={"commit": commit}, limit=_LISTED_RUNS))["items"]
    # The run for a closed pull request checks out the default branch's commit, but says nothing about that commit.
    runs = [run for run in listed if run["git"]["event"] != "pull_request_closed"]
    runs = _with_remote_runs(runs, await _fetch_remote_runs(client, commit, branch))
    if not runs:
        hint = "push it, or name a run; pistage ps lists them"
        raise PistageError(Code.NOT_FOUND, f"there is no run for the commit {commit[:7]}", hint=hint)
    # `runs` is newest first, so in reverse the newest run of each pipeline and ref overwrites the others.
    latest = {(run["name"], run["git"]["ref"]): run for run in reversed(runs)}.values()
    # Failed runs come first, and succeeded runs last.
    chosen = sorted(latest, key=lambda run: (run["state"] != "failed", run["state"] == "succeeded", run["name"]))
    if len(chosen) > _RUNS_MAX:
        stdio.print_message(f"note: showing {_RUNS_MAX} of {len(chosen)} runs; see pistage ps --commit {commit[:7]}")
    return [await _fetch_with_logs(client, run["id"], None) for run in chosen[:_RUNS_MAX]]


async def _fetch_remote_runs(client: Client, commit: str, branch: str) -> list[Any]:
    """Return the caller's runs from `pistage run --remote` with this commit and branch, newest first."""
    listed = (await client.fetch_runs(git={"mine": "true"}, limit=_LISTED_OWN_RUNS))["items"]
    remote_runs = [run for run in listed if (run.get("git") or {}).get("remote")]
    return [run for run in remote_runs if (run["git"]["commit"], run["git"]["branch"]) == (commit, branch)]


def _with_remote_runs(runs: list[Any], remote_runs: list[Any]) -> list[Any]:
    """Replace the runs of each pipeline file with its remote run, if that is newer than all of them."""
    oldest_first = sorted([*runs, *remote_runs], key=lambda run: run["id"])  # ids sort by creation time
    newest = {run["git"]["file"]: run for run in oldest_first}
    replacing = {file: run for file, run in newest.items() if run["git"].get("remote")}
    return [*replacing.values(), *(run for run in runs if run["git"]["file"] not in replacing)]


async def _fetch_with_logs(client: Client, run_id: str, task_name: str | None) -> Why:
    """Fetch a run's explanation, and add `log` and `log_error` to the `failure` of its tasks."""
    explanation = await client.fetch_why(run_id, task=task_name)
    for task in explanation["tasks"]:
        if failure := task.get("failure"):
            selection = Selection(task=task["name"], attempt=str(failure["attempt"]), step=failure["step"])
            cast("dict[str, Any]", failure).update(await _fetch_log(client, run_id, selection))
    return explanation


async def _fetch_log(client: Client, run_id: str, selection: Selection) -> dict[str, Any]:
    """Return the relevant lines of a step's log as `log`, and the reason why reading failed, if any, as `log_error`.

    Of a long line that arrives in pieces, only the first piece is kept.
    """
    lines: list[str] = []
    error = None
    is_continued = False
    try:
        async for line in client.follow_lines(run_id, selection, tail=LOG_LINES, is_followed=False):
            if isinstance(line, Gap):
                lines.append(f"[{line.text}]")
            elif not is_continued:
                lines.append(line.text)
            is_continued = not isinstance(line, Gap) and line.is_cut
    except PistageError as refusal:  # the rest of the explanation is useful without the log
        error = refusal.message
    return {"log": relevant_lines(map(terminal.clean, lines)), "log_error": error}


def _lines(explanation: Why, *, is_of_task: bool) -> Iterator[str]:
    """Yield the lines that explain one run. `is_of_task` is true if the user asked about a single task."""
    title = terminal.one_line(references.title_of(explanation))
    again = (
        f", a retry of {explanation['name']}#{explanation['retry_of_number']}"
        if explanation.get("retry_of_number")
        else ""
    )
    state = terminal.one_line(format_state(explanation["state"], "", explanation.get("reason") or ""))
    yield _coloured(f"{title}  {state}{again}", explanation)
    if stop := explanation.get("stop"):
        yield "  " + terminal.one_line(f"{stop_subject(stop)} {stop_text(stop)}")
        yield with_project(f"  {terminal.one_line(stop['hint'])}")
    yield from map(with_project, findings.warning_lines(explanation))
    yield from (f"  {line}" for line in problem_lines({"items": explanation.get("contradictions", [])}))
    tree = TaskTree(explanation["tasks"])
    for top in tree.uncalled:  # tasks that a `call` added are listed under their caller
        for indent, task in tree.walk(top["name"]):
            yield from (indent + line for line in _task_lines(task, title))
    yield from _closing_lines(explanation, title, is_of_task=is_of_task)


def _closing_lines(explanation: Why, title: str, *, is_of_task: bool) -> Iterator[str]:
    """Yield the notes below a run's tasks, such as how to see the tasks that were left out."""
    if any(map(_was_retried_by_default, explanation["tasks"])):
        yield f"  {RETRIES}"
    failed = [task for task in explanation["tasks"] if task["state"] == "failed" and task["attempts"]]
    detailed_count = sum("failure" in task for task in failed)
    # If no failed task has details, the master is too old to provide them, and naming a task would not help.
    if 0 < detailed_count < len(failed):
        yield with_project(f"  for the details of another failed task, name it: pistage why '{title}/TASK'")
    if explanation.get("more"):
        yield with_project(f"  … and {explanation['more']} more tasks; name one: pistage why '{title}/TASK'")
    has_nothing_to_explain = not explanation["tasks"] and not is_of_task
    if has_nothing_to_explain and explanation["state"] != "succeeded" and explanation.get("started_at"):
        yield "  all its tasks have succeeded"


def _was_retried_by_default(task: Any) -> bool:
    retried = (attempt for attempt in task["attempts"] if attempt.get("retried_at"))
    return any(is_retried_by_default(task.get("retry_limits"), attempt.get("failure")) for attempt in retried)


def _task_lines(task: Any, title: str) -> Iterator[str]:
    yield _coloured(f"  {terminal.one_line(task['name'])}  {terminal.one_line(_state(task))}", task)
    for line in (*explained_lines(task.get("approval")), *_holds(task, title), *_wait_reasons(task), *_history(task)):
        yield with_project(f"    {terminal.one_line(line)}")
    if "failure" in task:
        yield from (f"    {line}" for line in failure_lines(task["failure"]))


def _state(task: Any) -> str:
    running = task.get("running")
    waiting = task.get("waiting")
    if task["state"] == "pending" and not task.get("approval") and not task.get("reason"):
        needs = [f"{need['task']} ({need['state']})" for need in task["needs"] if need["state"] != "succeeded"]
        return f"pending: needs {', '.join(needs)}" if needs else format_state("pending", "", "")
    if "explanation" in (task.get("approval") or {}):
        return format_state(task["state"], "", "waits for an approval")
    if running:
        return _state_on_agent(task, running)
    if waiting:
        return _state_in_queue(waiting)
    if task["state"] == "queued":
        return "queued: the reason is not known yet; try again"
    return format_state(task["state"], "", task.get("reason") or "")


def _state_in_queue(waiting: Any) -> str:
    """Describe a task's wait for an agent, such as "queued for 5s, times out in 55s"."""
    seconds_left = _seconds_until(waiting["until"]) if waiting.get("until") else None
    gives_up = f", times out in {stdio.duration(seconds_left)}" if seconds_left is not None else ""
    waited_s = stdio.elapsed_s({"started_at": waiting["since"]}) or 0.0
    if waited_s < 0:  # during retry backoff, the wait starts in the future
        return "queued" + gives_up
    return f"queued for {stdio.duration(waited_s)}" + gives_up


def _seconds_until(timestamp: str) -> float | None:
    elapsed_s = stdio.elapsed_s({"started_at": timestamp})  # negative for a time in the future
    return None if elapsed_s is None else -elapsed_s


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


def _wait_reasons(task: Any) -> Iterator[str]:
    """Yield the reasons why a task is waiting: general reasons first, then those of each agent."""
    if absent := absent_agent(task):
        yield f"{absent}: {agent_wait_text(task)}"
    running = task.get("running") or {}
    steps = running.get("background_steps")
    if steps:
        yield format_background_wait(steps)
    waiting = task.get("waiting")
    if not waiting:
        return
    yield from waiting["holds"]  # the general reasons, as text; unrelated to `task["holds"]`, the paused steps
    if turn := waiting.get("turn"):
        behind = f", behind tasks of {turn['behind']}" if turn.get("behind") else ""
        yield f"queue position {turn['place']} of {turn['count']}{behind}"
    yield from _reasons_of_agents(waiting)
    yield from _closing_wait_lines(waiting)


def _reasons_of_agents(waiting: Any) -> Iterator[str]:
    """Yield why each agent has not taken the task. Agents with the same reasons share a line."""
    agents_by_reasons: dict[str, list[str]] = {}
    for agent in waiting["agents"]:
        name = f"{agent['name']} (own agent)" if agent.get("is_own") else agent["name"]
        agents_by_reasons.setdefault(", ".join(agent["reasons"]) or _NO_OBSTACLE, []).append(name)
    for reasons, agents in agents_by_reasons.items():
        yield f"{', '.join(agents)}: {reasons}"


def _closing_wait_lines(waiting: Any) -> Iterator[str]:
    """Yield the lines that follow the agents' reasons: why no other agent is available, and what the user can do."""
    # `agents` has only the agents that accept tasks of this project. `other_agents` says why the rest do not.
    if others := waiting.get("other_agents"):
        yield others
    elif not waiting["agents"]:
        if not waiting["holds"] and waiting.get("brief"):  # `brief` is the master's one-line summary of the wait
            yield waiting["brief"]
        else:
            yield "no agent has registered"
    if waiting["agents"]:
        if not waiting["is_placeable"]:
            yield "no existing agent can ever run this task"
        # Without agents, these hints are left out, because the first line has the same advice.
        yield from (one["hint"] for one in waiting.get("remedies", ()))


def _history(task: Any) -> Iterator[str]:
    """Yield lines about a task's past: why no result was reused, its finished attempts, and who cancelled it."""
    if reuse := task.get("reuse"):
        if reuse["is_hit"]:  # the attempts of a reused result belong to another run
            return
        yield f"not reused: {reuse['reason']}"
    for attempt in task["attempts"]:
        if attempt.get("finished_at"):
            where = attempt.get("agent_name") or attempt["agent_id"]
            elapsed = stdio.elapsed_of(attempt).replace("-", "")  # an attempt that never started has "-"
            state = state_of_attempt(attempt)
            about = format_state(state, elapsed, attempt.get("reason") or "")
            memory = attempt.get("memory_bytes_then")  # the memory that the next attempt got
            more = f"; retried with {stdio.size(memory)} of memory" if memory else ""
            yield f"attempt {attempt['number']} on {where}: {about}{more}"
    if cancelled := task.get("cancelled"):
        by = f" by {actor_name(cancelled['by'])}" if cancelled.get("by") else ""
        what = "the run" if cancelled["of"] == "run" else "it"
        age = stdio.age_of("at")(cancelled)
        because = "" if cancelled["reason"] == task.get("reason") else f": {cancelled['reason']}"
        yield f"{what} was cancelled{by} {age}{because}"


def _coloured(line: str, item: Any) -> str:
    return terminal.styled(with_project(line), fg=stdio.STATE_COLOURS.get(item["state"]))
