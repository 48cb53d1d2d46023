"""The `watch` and `wait` commands, which follow a run until it finishes and exit with its result.

`references.with_run` resolves an abbreviated run name. `is_reading` tells it that the command is read-only, so that it
accepts a bare pipeline name and asks for no confirmation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from pistage.cli import completion, references, run_follower
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.process import signals
from pistage.cli.screen import stdio, terminal
from pistage.client.workers import Workers
from pistage.errors import Code, PistageError
lazy from pistage.cli.follow_options import FollowOptions
lazy from pistage.cli.foreground import follow_to_end

if TYPE_CHECKING:
    from pistage.client import Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config


@click.command(
    "watch",
    help="""Follow a run until it finishes, and exit with its result.

    RUN is NAME#NUMBER, an ID or a unique ID prefix. A pipeline name selects its newest run.
    """,
)
@click.argument("run", shell_complete=completion.complete_run)
@click.option("--plain", is_flag=True, help="Print plain lines instead of the live view.")
@stdio.result_option
@options.client_options
def watch_verb(run: str, plain: bool, config: Config[ClientConfig], fmt: str = "table") -> int:
    return signals.run(_watch(config, run, is_plain=plain, fmt=fmt))


async def _watch(config: Config[ClientConfig], name: str, *, is_plain: bool, fmt: str) -> int:
    async with connect(config, needs_agent=True) as connection:
        run = await references.with_run(connection.client.fetch_run, name, is_reading=True)
        ended = await follow_to_end(connection, run, FollowOptions(is_plain=is_plain).in_format(fmt))
        stdio.print_result(ended, fmt=fmt)  # prints the run as JSON or YAML, if that was requested
        return run_follower.print_result(ended)  # prints the run's failures, and returns the exit code


@click.command(
    "wait",
    help="""Wait for a run to finish, and exit with its result: 0 succeeded, 1 failed, 3 cancelled.

    Exits with 6 if no registered agent can run a task, and with 8 on timeout. In both cases the run continues.
    """,
)
@click.argument("run", shell_complete=completion.complete_run)
@options.duration_option("--timeout", "timeout_s", "Stop waiting after this time: 90s, 10m.")
@stdio.format_option("table", "json", "yaml", "name")
@options.client_options
def wait_verb(run: str, timeout_s: float | None, fmt: str, config: Config[ClientConfig]) -> int:
    ended = signals.run(_wait(config, run, timeout_s))
    match fmt:
        case "table":
            terminal.echo(f"{ended['name']}#{ended['number']} {ended['state']}")
        case "name":
            terminal.echo(ended["id"])
        case _:
            stdio.print_value(ended, fmt=fmt)
    return run_follower.exit_code(ended)


async def _wait(config: Config[ClientConfig], name: str, timeout_s: float | None) -> Run:
    async with connect(config, needs_agent=True) as connection:
        run = await references.with_run(connection.client.fetch_run, name, is_reading=True)
        try:
            with Workers(connection.client) as workers:  # threads for concurrent API calls
                # `is_alone` means that the cluster's only agent runs in this process.
                return await run_follower.wait_until_finished(
                    workers, run, is_alone=connection.is_embedded, timeout_s=timeout_s
                )
        except TimeoutError:
            raise PistageError(
                Code.TIMEOUT,
                f"{run['name']}#{run['number']} has not finished after {timeout_s:g} s",
                hint="the run continues; `pistage watch` follows it",
            ) from None
