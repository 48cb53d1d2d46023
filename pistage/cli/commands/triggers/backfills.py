"""The `schedule backfill` command, which runs a schedule for a range of past dates."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.connection import call_cluster
from pistage.cli.screen import stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.limits import BACKFILL_PARALLEL_MAX
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.triggers import Backfill

_POLL_S: Final = 1.0


@click.command(
    "backfill",
    help="""Run a schedule for a range of past dates, oldest first, and follow the progress.

    Dates are in the schedule's time zone, and both are included. Without dates, follow the latest backfill. The
    backfill continues if you interrupt this command. The exit code is 1 unless all its runs succeeded, including
    their downstream runs.
    """,
)
@click.argument("name", shell_complete=completion.complete_schedule)
@click.option("--from", "first", metavar="DATE", help="The first date, such as 2026-03-01.")
@click.option("--to", "last", metavar="DATE", help="The last date.")
@click.option(
    "--only",
    type=click.Choice(["missing", "failed"]),
    help="Only scheduled times that have no run, or whose run failed.",
)
@click.option("--parallel", type=click.IntRange(1, BACKFILL_PARALLEL_MAX), help="Maximum concurrent runs. Default: 1.")
@click.option("--stop-on-failure", is_flag=True, help="Start no more runs after one has failed.")
@click.option("--resume", is_flag=True, help="Continue the latest backfill, starting with its failed times.")
@click.option("--dry-run", is_flag=True, help="Print the scheduled times without starting runs.")
@click.option("--detach", "-d", is_flag=True, help="Do not follow the progress.")
@click.option("--cancel", is_flag=True, help="Cancel the backfill and its unfinished runs.")
@stdio.result_option
@options.client_options
def backfill_verb(
    *,
    name: str,
    first: str | None,
    last: str | None,
    detach: bool,
    cancel: bool,
    config: Config[ClientConfig],
    fmt: str = "table",
    **more: Any,
) -> None:
    # `more` has the options `only`, `parallel`, `stop_on_failure`, `resume` and `dry_run`, which are also API fields.
    # The body has only the options that were given. It is empty if the user just follows or cancels a backfill.
    body = {key: value for key, value in {"from": first, "to": last, **more}.items() if value}
    has_times = more["resume"] or (first and last)
    if body and (cancel or not has_times):
        raise PistageError(Code.USAGE, "a backfill needs --from and --to, or --resume; --cancel takes no other option")
    is_followed = not (detach or cancel or more["dry_run"])

    async def begin(client: Client) -> Backfill:
        if cancel:
            return await client.cancel_backfill(name)
        if more["resume"]:
            latest = await _latest(client, name)
            body.update({"from": first or latest["from"], "to": last or latest["to"]})
            body.setdefault("parallel", latest["parallel"])
        backfill = await client.start_backfill(name, body) if body else await _latest(client, name)
        return await _follow(client, name, backfill) if is_followed else backfill

    backfill = call_cluster(config, begin, lasting="a backfill runs on the server")
    stdio.print_result(backfill, fmt=fmt)
    if more["dry_run"]:
        _print_dry_run(name, backfill, fmt)
        return
    stdio.print_message(f"{name}: backfill {progress_of(backfill)}")
    if is_followed and (backfill["failed"] or backfill["state"] != "finished"):
        goal = "run the failed times again" if backfill["state"] == "finished" else "continue"
        stdio.print_message(f"to {goal}: pistage schedule backfill {shlex.quote(name)} --resume")
        raise click.exceptions.Exit(1)


def progress_of(one: Backfill) -> str:
    """Summarize the progress of a backfill in one line."""
    counts = f"{one['succeeded']} of {one['total']} succeeded, {one['failed']} failed, {len(one['running'])} running"
    last = f", last started for {one['last']}" if one["last"] and one["state"] != "finished" else ""
    reason = f": {one['reason']}" if one["reason"] else ""
    return f"{one['from']} to {one['to']} {one['state']} ({counts}{last}){reason}"


def _print_dry_run(name: str, backfill: Backfill, fmt: str) -> None:
    if fmt == "table":
        for at in backfill["times"]:
            terminal.echo(at)
    stdio.print_message(f"{name}: times to run: {backfill['total']}; nothing was started")


async def _latest(client: Client, name: str) -> Backfill:
    """Fetch the latest backfill of the schedule `name`."""
    backfill = (await client.fetch_schedule(name, count=1, gaps=0)).get("backfill")
    if backfill is None:
        raise PistageError(Code.NOT_FOUND, f"{name} has had no backfill", hint="start one with --from and --to")
    return backfill


async def _follow(client: Client, name: str, backfill: Backfill) -> Backfill:
    """Print each change of a backfill's progress until it and its runs have finished, and return its final state."""
    last_printed = ""
    followed_id = backfill["id"]
    # `running` lists the unfinished runs. There may still be some after the backfill has stopped starting new runs.
    while backfill["state"] == "running" or backfill["running"]:
        progress = progress_of(backfill)
        if progress != last_printed:
            stdio.print_message(f"{name}: backfill {progress}")
            last_printed = progress
        await client.pause(_POLL_S)
        backfill = await _latest(client, name)
        if backfill["id"] != followed_id:
            raise PistageError(
                Code.CONFLICT, "the backfill has finished, and another one has started", hint="see pistage ps"
            )
    return backfill
