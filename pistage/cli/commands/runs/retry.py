"""The `retry` command, which reruns a finished run and follows the new run."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.follow_options import add_follow_options, hold_option, require_detachable
from pistage.cli.process import signals
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.task_tree import TaskTree
from pistage.errors import TRANSIENT_CODES, Code, PistageError
lazy from pistage.cli.foreground import follow_or_detach

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pistage.api_types.common import Finding
    from pistage.cli.follow_options import FollowOptions
    from pistage.client import Client, Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

_NAMED_MAX = 5
_WHY_AGAIN = (
    "volumes, networks, deleted artifacts and replaced deployments are recreated for the tasks that use them, "
    "and a wait whose runs have been replaced is repeated with its dependents"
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
@click.option("--yes", "-y", "is_sure", is_flag=True, help="Do not ask about further tasks or newer actions.")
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
    is_sure: bool = False,
    follow: FollowOptions,
    config: Config[ClientConfig],
    fmt: str = "table",
) -> int:
    if is_failed_only and start is not None:
        raise click.UsageError(
            "--failed and --from cannot be used together; --from also retries tasks that did not succeed"
        )
    follow = follow.in_format(fmt)
    return signals.run(
        _retry(config, run, follow, is_failed_only=is_failed_only, start=start, hold_s=hold_s or 0, is_sure=is_sure)
    )


async def _retry(
    config: Config[ClientConfig],
    name: str,
    follow: FollowOptions,
    *,
    is_failed_only: bool,
    start: str | None,
    hold_s: int,
    is_sure: bool,
) -> int:
    async with connect(config, needs_agent=True, runtime=follow.runtime) as connection:
        require_detachable(connection, follow)
        old = await references.with_run(connection.client.fetch_run, name)
        previewed = await _preview(connection.client, old, is_failed_only=is_failed_only, start=start)
        for line in previewed:
            stdio.print_message(line)
        must_ask = bool(previewed) and not is_sure and terminal.is_interactive()
        if must_ask and not terminal.confirms("Continue?"):
            raise PistageError(Code.USAGE, "nothing was retried", hint="confirm with --yes")
        run = await connection.client.retry_run(old["id"], is_failed_only=is_failed_only, start=start, hold_s=hold_s)
        for line in _warning_lines(run.get("warnings") or [], old):
            if line not in previewed:  # something changed while the user was asked
                stdio.print_message(line)
        stdio.print_message(f"{references.title_of(run)} retries {references.title_of(old)}{_kept(run)}")
        return await follow_or_detach(connection, run, follow)


def _kept(run: Run) -> str:
    """Return a suffix such as ": 3 of 5 tasks are kept" for the tasks that are not rerun, or "" if all are."""
    tasks = TaskTree(run.get("tasks") or []).leaves()
    count = sum(task.get("kept_from") is not None for task in tasks)
    return f": {count} of {len(tasks)} tasks are kept" if count else ""


async def _preview(client: Client, run: Run, *, is_failed_only: bool, start: str | None) -> list[str]:
    """Return the lines that a user must confirm before a retry."""
    try:
        preview = await client.fetch_retry_preview(run["id"], is_failed_only=is_failed_only, start=start)
    except PistageError as error:
        if error.code in TRANSIENT_CODES:
            raise
        return []  # an older master has no preview, and the retry itself reports any other refusal
    lines = _warning_lines(preview.get("warnings") or [], run)
    if names := preview["also_repeated"]:
        more = len(names) - _NAMED_MAX
        again = ", ".join(map(repr, names[:_NAMED_MAX])) + (f" and {more} more" if more > 0 else "")
        lines.append(f"{again} had succeeded and will run again: {_WHY_AGAIN}")
    return lines


def _warning_lines(warnings: Sequence[Finding], run: Run) -> list[str]:
    return [findings.line(warning, references.title_of(run)) for warning in warnings]
