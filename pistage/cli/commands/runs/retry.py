"""The `retry` command, which reruns a finished run and follows the new run."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.follow_options import add_follow_options, hold_option, require_detachable
from pistage.cli.process import signals
from pistage.cli.screen import stdio

if TYPE_CHECKING:
    from pistage.cli.follow_options import FollowOptions
    from pistage.client import Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

_NAMED_MAX = 5
_WHY_AGAIN = (
    "volumes, networks and deleted artifacts are recreated for the tasks that use them, "
    "and the dependents of a rerun task also run again"
)


@click.command(
    "retry",
    help="""Rerun a finished run as a new run with the same plan, and follow it until it finishes.

    Tasks that are not rerun keep their attempts and logs. Exit codes: 0 succeeded, 1 failed, 3 cancelled.
    """,
)
@click.argument("run", shell_complete=completion.complete_run)
@click.option("--failed", "is_failed_only", is_flag=True, help="Rerun only unsuccessful tasks and their dependents.")
@click.option("--from", "start", metavar="TASK", help="Rerun this task, its dependents and all unsuccessful tasks.")
@hold_option
@add_follow_options
@stdio.result_option
@options.client_options
def retry_verb(
    *,
    run: str,
    is_failed_only: bool,
    start: str | None,
    hold_s: int | None = None,
    follow: FollowOptions,
    config: Config[ClientConfig],
    fmt: str = "table",
) -> int:
    if is_failed_only and start is not None:
        raise click.UsageError(
            "--failed and --from cannot be used together; --from also retries tasks that did not succeed"
        )
    return signals.run(
        _retry(config, run, follow.in_format(fmt), is_failed_only=is_failed_only, start=start, hold_s=hold_s or 0)
    )


async def _retry(
    config: Config[ClientConfig],
    name: str,
    follow: FollowOptions,
    *,
    is_failed_only: bool,
    start: str | None,
    hold_s: int,
) -> int:
    async with connect(config, needs_agent=True, runtime=follow.runtime) as connection:
        require_detachable(connection, follow)
        old = await references.with_run(connection.client.fetch_run, name)
        run = await connection.client.retry_run(old["id"], is_failed_only=is_failed_only, start=start, hold_s=hold_s)
        stdio.print_message(f"{references.title_of(run)} retries {references.title_of(old)}{_kept(run)}")
        if is_failed_only and (again := _done_again(old, run)):
            stdio.print_message(f"{again} had succeeded and will run again: {_WHY_AGAIN}")
        from pistage.cli.foreground import follow_or_detach

        return await follow_or_detach(connection, run, follow)


def _kept(run: Run) -> str:
    matrices = {task.get("leg_of") for task in run.get("tasks") or []}  # count the matrix jobs, not their parent task
    tasks = [task for task in run.get("tasks") or [] if task["name"] not in matrices]
    count = sum(task.get("kept_from") is not None for task in tasks)
    return f": {count} of {len(tasks)} tasks are kept" if count else ""


def _done_again(old: Run, run: Run) -> str:
    """Format the names of the tasks that succeeded in `old` but run again in its retry `run`."""
    kept = {task["name"] for task in run.get("tasks") or [] if task.get("kept_from") is not None}
    names = [task["name"] for task in old.get("tasks") or [] if task["state"] == "succeeded"]
    matrices = {task.get("leg_of") for task in old.get("tasks") or []}  # list the matrix jobs, not their parent task
    again = [repr(name) for name in names if name not in kept and name not in matrices]
    return ", ".join(again[:_NAMED_MAX]) + (", …" if len(again) > _NAMED_MAX else "")
