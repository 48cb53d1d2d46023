"""The `resume` command, which reruns a step that is paused on failure (held), or lets it fail."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.process import signals
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.holds import AGENT_RECONNECT_NOTE, absent_agent
from pistage.core.holds import hint_without_hold
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.client import Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config


@click.command(
    "resume",
    help="""Rerun the failed step of a paused task in the same container, and continue the run.

    A task is paused when a step fails in a run that was started with --hold. If the step fails again,
    the task is paused again. TASK is optional if only one task is paused.

    In a run of a working tree, the step first gets the files that you have edited, added or removed since.
    """,
)
@click.argument("what", metavar="RUN[/TASK]", shell_complete=completion.complete_run)
@click.option("--step", metavar="STEP", help="Only this step, by number or name, if several are paused.")
@click.option("--fail", "is_failed", is_flag=True, help="Let the step fail now instead of rerunning it.")
@stdio.format_option("table", "json", "yaml")
@options.client_options
def resume_verb(*, what: str, step: str | None, is_failed: bool, fmt: str, config: Config[ClientConfig]) -> None:
    run = signals.run(_resume(config, what, step, is_failed=is_failed))
    if fmt != "table":
        stdio.print_value(run, fmt=fmt)


async def _resume(config: Config[ClientConfig], what: str, step: str | None, *, is_failed: bool) -> Run:
    async with connect(config) as connection:
        run, named = await references.find_task(connection.client, what)
        task = named or _only_held(run)
        title = references.title_of(run)
        step_id = None if step is None else _id_of(run, task, step)
        diagnosis = await connection.client.fetch_why(run["id"], task=task)
        absent = absent_agent(diagnosis["tasks"][0])  # "the agent NAME is not connected", or "" if it is connected
        run = await connection.client.resume_task(run["id"], task, step=step_id, is_failed=is_failed)
        how = "no agent is running here; to continue" if connection.is_embedded else "to follow it"
        done = "will fail" if is_failed else "is resumed"
        stdio.print_message(terminal.one_line(f"{title}/{task} {done}; {how}: pistage watch {shlex.quote(title)}"))
        if not is_failed:
            _warn_if_check_cannot_pass(run, title)
        if absent and not connection.is_embedded:
            stdio.print_message(f"note: {absent}, so nothing happens yet; {AGENT_RECONNECT_NOTE}", fg="yellow")
        return run


def _warn_if_check_cannot_pass(run: Run, title: str) -> None:
    """Warn that a debugged run cannot pass its check, which is the commit status shown by the Git provider."""
    has_check = (run.get("git") or {}).get("repository")  # only the runs of a repository have a check
    if run.get("debugged") and has_check:
        clean = f"to get a passing check, push the fix, or run: pistage retry {shlex.quote(title)}"
        stdio.print_message(
            terminal.one_line(f"note: the run was debugged in a shell, so its check cannot turn green; {clean}"),
            fg="yellow",
        )


def _only_held(run: Run) -> str:
    """Return the name of the run's only paused task. Raise PistageError if there is none, or more than one."""
    title = references.title_of(run)
    names = run.get("held") or []
    if not names:
        raise PistageError(Code.CONFLICT, f"no task of {title} is paused", hint=hint_without_hold(title, run["state"]))
    if len(names) > 1:
        message = f"several tasks of {title} are paused: {', '.join(names)}"
        raise PistageError(Code.USAGE, message, hint=f"name one: pistage resume {shlex.quote(f'{title}/{names[0]}')}")
    return names[0]


def _id_of(run: Run, task: str, step: str) -> str:
    """Return the id of the step with this id or name. If several steps have the name, prefer a paused one."""
    shown = next(one for one in run["tasks"] if one["name"] == task)
    held = {hold["step"] for hold in shown.get("holds") or []}
    with_id = [one["id"] for one in shown["steps"] if one["id"] == step]
    with_name = [one["id"] for one in shown["steps"] if one["name"] == step]
    found = with_id or with_name
    if not found:
        raise references.unknown_name_error("step", step, (f"{one['id']} ({one['name']})" for one in shown["steps"]))
    return next((one for one in found if one in held), found[0])
