"""The verb `debug`: a shell, or one command, beside a step that is held or runs."""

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
from pistage.cli.screen.holds import UNLESS_BACK, absent_agent
from pistage.core.holds import hint_without_hold
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.client import Client, Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

_NAMED_MAX: Final = 10
_AGENT_WAIT_S: Final = 60.0
_LOOK_EVERY_S: Final = 0.5


@click.command(
    "debug",
    help="""Open a shell beside a step that is held or runs, with its variables, user and directory; or run COMMAND
    there, and exit with its code. All processes that it starts end with it.

    TASK can be left out if only one task is held, or else runs. The run is marked for good: from then on it gets no
    bound secret and stores no cache.
    """,
)
@click.argument("what", metavar="RUN[/TASK]", shell_complete=completion.complete_run)
@click.argument("command", metavar="[-- COMMAND...]", nargs=-1)
@click.option("--step", metavar="STEP", help="Its number or name, if several are held or run.")
@click.option("--tty", "-t", "wants_terminal", is_flag=True, help="Give COMMAND a terminal, as a shell has.")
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
    from pistage.cli.screen.attachment import ShellAttachment

    async with connect(config) as connection:
        run, named = await references.find_task(connection.client, what)
        task = named or _only_task(run)
        title = f"{references.title_of(run)}/{task}"
        if connection.is_embedded and run["state"] == "running":  # this cluster has no agent
            hint = f"go on with it in another terminal: pistage watch {shlex.quote(references.title_of(run))}"
            raise PistageError(Code.UNAVAILABLE, f"the process that ran {title} has ended", hint=hint)
        await _wait_for_agent(connection.client, run, task)
        attachment = ShellAttachment(title, has_terminal=has_terminal)
        return attachment.run(connection.client, run["id"], task, command, step)


async def _wait_for_agent(client: Client, run: Run, task: str) -> None:
    """Wait until the agent of a task is connected. PistageError if the attempt ends first: no other is meant."""
    told: Any = (await client.fetch_why(run["id"], task=task))["tasks"][0]
    if not (absent := absent_agent(told)):
        return
    stdio.say(f"note: {absent}; waiting for it (Ctrl-C: do not wait)", fg="yellow")
    title, number = references.title_of(run), told["running"]["attempt"]
    deadline = time.monotonic() + _AGENT_WAIT_S
    while absent_agent(told):
        if time.monotonic() >= deadline:
            raise PistageError(Code.UNAVAILABLE, absent, hint=f"start it, or see what its log says: {UNLESS_BACK}")
        await client.pause(_LOOK_EVERY_S)
        told = (await client.fetch_why(run["id"], task=task))["tasks"][0]
        attempt: Any = next((one for one in told["attempts"] if one["number"] == number), {})
        if attempt.get("finished_at"):
            message = f"attempt {number} of {title}/{task} has ended: {attempt['reason'] or attempt['state']}"
            again = "the task is tried again from its first step; " if attempt["retried_at"] else ""
            raise PistageError(Code.UNAVAILABLE, message, hint=again + hint_without_hold(title, told["state"]))


def _only_task(run: Run) -> str:
    title = references.title_of(run)
    tasks: list[Any] = [task for task in run.get("tasks") or [] if task["state"] == "running" and task.get("attempts")]
    names = [task["name"] for task in tasks if task.get("holds")] or [task["name"] for task in tasks]
    if not names:
        hint = hint_without_hold(title, run["state"])
        raise PistageError(Code.CONFLICT, f"no task of {title} is held or runs", hint=hint)
    if len(names) > 1:
        message = f"several tasks of {title} are held or run: {', '.join(names[:_NAMED_MAX])}"
        raise PistageError(Code.USAGE, message, hint=f"name one: pistage debug {shlex.quote(f'{title}/{names[0]}')}")
    return str(names[0])
