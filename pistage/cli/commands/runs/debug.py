"""The `debug` command, which opens a debug shell, or runs one command, in a paused or running step."""

from __future__ import annotations

import os
import shlex
import time
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.process import signals
from pistage.cli.screen import stdio
from pistage.cli.screen.holds import AGENT_RECONNECT_NOTE, absent_agent
from pistage.cli.screen.task_tree import TaskTree
from pistage.core.holds import hint_without_hold
from pistage.errors import Code, PistageError
lazy from pistage.cli.screen.shell_terminal import ShellAttachment

if TYPE_CHECKING:
    from pistage.client import Client, Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

_NAMED_MAX: Final = 10  # task names in an error message
_AGENT_WAIT_S: Final = 60.0
_LOOK_EVERY_S: Final = 0.5


@click.command(
    "debug",
    help="""Open a shell in a running step, or in a step that is paused on failure. With COMMAND, run that
    command and exit with its code.

    The shell has the step's environment, user and working directory. Processes that it starts are stopped when it
    exits. TASK is optional if only one task is paused, or if none is paused and only one is running.

    The run is permanently marked as debugged: it gets no more bound secrets and saves no caches.
    """,
)
@click.argument("what", metavar="RUN[/TASK]", shell_complete=completion.complete_run)
@click.argument("command", metavar="[-- COMMAND...]", nargs=-1)
@click.option("--step", metavar="STEP", help="Step number or name, if several are paused or running.")
@click.option("--tty", "-t", "wants_terminal", is_flag=True, help="Allocate a terminal for COMMAND.")
@options.client_options
def debug_verb(
    *, what: str, command: tuple[str, ...], step: str | None, wants_terminal: bool, config: Config[ClientConfig]
) -> int:
    is_at_terminal = os.isatty(0) and os.isatty(1)
    if wants_terminal and not is_at_terminal:
        raise click.UsageError("--tty needs a terminal as standard input and output")
    has_terminal = is_at_terminal and (wants_terminal or not command)
    return signals.run(_debug(config, what, command, step, has_terminal=has_terminal))


async def _debug(
    config: Config[ClientConfig], what: str, command: tuple[str, ...], step: str | None, *, has_terminal: bool
) -> int:
    async with connect(config) as connection:
        run, named = await references.find_task(connection.client, what)
        task = _task_to_debug(run, named)
        title = f"{references.title_of(run)}/{task}"
        # "Embedded" means that this command has started a local master in its own process. That master has no agent,
        # so nothing is executing the run's steps.
        if connection.is_embedded and run["state"] == "running":
            hint = f"continue the run in another terminal: pistage watch {shlex.quote(references.title_of(run))}"
            raise PistageError(Code.UNAVAILABLE, f"the process that ran {title} has ended", hint=hint)
        await _wait_for_agent(connection.client, run, task)
        attachment = ShellAttachment(title, has_terminal=has_terminal)
        return attachment.run(connection.client, run["id"], task, command, step)


async def _wait_for_agent(client: Client, run: Run, task: str) -> None:
    """Wait until the agent that runs a task is connected.

    Raises PistageError on timeout, or if the attempt finishes first: the user wanted that attempt, not a retry.
    """
    explanation: Any = (await client.fetch_why(run["id"], task=task))["tasks"][0]
    absent = absent_agent(explanation)
    if not absent:
        return
    stdio.print_message(f"note: {absent}; waiting for it (Ctrl-C: do not wait)", fg="yellow")
    title = references.title_of(run)
    number = explanation["running"]["attempt"]
    deadline = time.monotonic() + _AGENT_WAIT_S
    while absent_agent(explanation):
        if time.monotonic() >= deadline:
            raise PistageError(
                Code.UNAVAILABLE, absent, hint=f"start the agent, or check its log: {AGENT_RECONNECT_NOTE}"
            )
        await client.pause(_LOOK_EVERY_S)
        explanation = (await client.fetch_why(run["id"], task=task))["tasks"][0]
        attempt: Any = next((one for one in explanation["attempts"] if one["number"] == number), {})
        if attempt.get("finished_at"):
            message = f"attempt {number} of {title}/{task} has ended: {attempt['reason'] or attempt['state']}"
            again = "the task is retried from its first step; " if attempt["retried_at"] else ""
            raise PistageError(Code.UNAVAILABLE, message, hint=again + hint_without_hold(title, explanation["state"]))


def _task_to_debug(run: Run, named: str | None) -> str:
    """Return the task that the user has named. If the user has named a whole run or group, choose a task in it."""
    if named is None:
        return _only_task(run)
    is_group = named in TaskTree(run["tasks"]).members  # a matrix, or a call of another pipeline
    return _only_task(run, named) if is_group else named


def _only_task(run: Run, group: str | None = None) -> str:
    """Return the only paused task, or else the only running one, in the run or in its matrix or call `group`."""
    title = references.title_of(run)
    within = TaskTree(run.get("tasks") or []).leaves(group)
    running = [task for task in within if task["state"] == "running" and task.get("attempts")]
    paused = [task for task in running if task.get("holds")]
    names = [task["name"] for task in paused or running]
    if not names:
        hint = hint_without_hold(title, run["state"])
        raise PistageError(
            Code.CONFLICT, f"no task of {title}{f'/{group}' if group else ''} is paused or running", hint=hint
        )
    if len(names) > 1:
        message = f"several tasks of {title} are paused or running: {', '.join(names[:_NAMED_MAX])}"
        raise PistageError(Code.USAGE, message, hint=f"name one: pistage debug {shlex.quote(f'{title}/{names[0]}')}")
    return str(names[0])
