"""Shows a run's progress in the terminal until the run finishes.

Ctrl-C normally stops the display and leaves the run going. If the cluster runs inside this process (an embedded
cluster), Ctrl-C cancels the run.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import TYPE_CHECKING

from pistage.cli import run_follower
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.progress import cleanup_left_s, format_cleanup
from pistage.cli.screen.remote_runs import print_verdicts, print_withheld
from pistage.client.workers import Workers
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from threading import Event

    from pistage.cli.connection import Connection
    from pistage.cli.follow_options import FollowOptions
    from pistage.client import Client, Run

#: How long to wait for a cancelled run of an embedded cluster, in addition to its cleanup time. Covers the grace period
#: of its containers.
_CANCEL_S = 30.0
#: How often to check whether the process that owns the cluster has exited.
_ORPHANED_S = 0.25


async def follow_or_detach(
    connection: Connection, run: Run, follow: FollowOptions, *, prints_withheld: bool = True
) -> int:
    """Follow a run that was just submitted, or detach from it. Return the command's exit code.

    A remote run is a run of an uploaded working tree (`pistage run --remote`). After such a run, a line lists what the
    run has skipped. Pass `prints_withheld=False` if the caller prints that line itself.
    """
    title = f"{run['name']}#{run['number']}"
    if follow.is_detached:
        _report(run, follow, text=run["id"])
        stdio.print_message(f"to follow it: pistage watch {shlex.quote(title)}{follow.server_hint}")
        return 0
    stdio.print_message(f"run {title} {run['id']}")
    ended = await follow_to_end(connection, run, follow)
    if follow.is_quiet or follow.report is not None:
        _report(ended, follow, text=f"{title} {ended['state']}")
    git = ended.get("git") or {}
    if not git.get("remote"):
        return run_follower.print_result(ended, server_hint=follow.server_hint)
    await _print_remote_result(connection.client, ended)
    if prints_withheld:
        print_withheld([ended])
    return run_follower.exit_code(ended)


async def _print_remote_result(client: Client, run: Run) -> None:
    """Print the verdict of each task, and suggest commands for more details."""
    title = shlex.quote(f"{run['name']}#{run['number']}")
    has_failed_tests = any((task.get("tests") or {}).get("failed") for task in run["tasks"])
    print_verdicts(run, (await client.fetch_problems(run["id"]))["items"] if has_failed_tests else ())
    run_follower.warn_if_nothing_ran(run)
    stdio.print_message(f"details: pistage why {title}, pistage logs {title}")


def _report(run: Run, follow: FollowOptions, *, text: str) -> None:
    if follow.report is None:
        terminal.echo(text)
    else:
        follow.report(run)


async def follow_to_end(connection: Connection, run: Run, follow: FollowOptions) -> Run:
    """Follow a run until it finishes, and return the finished run.

    On Ctrl-C, cancel the run if the cluster is embedded. Otherwise print the command that follows it again.
    """
    title = f"{run['name']}#{run['number']}"
    try:
        with Workers(connection.client) as workers:
            if (orphaned := connection.orphaned) is not None:
                workers.start(lambda client, _: _end_orphaned(client, orphaned, title))
            if follow.is_quiet or follow.report is not None:
                return await run_follower.wait_until_finished(
                    workers,
                    run,
                    is_alone=connection.is_embedded,
                    waits_for_agents=not follow.is_quiet,
                    server_hint=follow.server_hint,
                )
            return await run_follower.show_until_finished(
                workers,
                run,
                is_plain=follow.is_plain,
                is_alone=connection.is_embedded,
                screen=follow.screen,
                server_hint=follow.server_hint,
            )
    except PistageError as error:
        if error.code is Code.UNPLACEABLE and connection.is_embedded:  # the cluster stops when this command exits
            await _cancel(connection.client, run)
        raise
    except KeyboardInterrupt:
        if connection.is_embedded:
            stdio.print_message(
                f"interrupted: cancelling {title}, because the embedded cluster stops (Ctrl-C again exits at once)"
            )
            await _cancel(connection.client, run)
        else:
            stdio.print_message(f"detached: the run continues; to follow it again: pistage watch '{title}'")
        raise


async def _end_orphaned(client: Client, orphaned: Event, title: str) -> None:
    """Wait until the other process that runs the local cluster has exited. Then raise an error to stop following."""
    while not orphaned.is_set():
        await client.pause(_ORPHANED_S)
    raise PistageError(
        Code.UNAVAILABLE,
        f"the pistage process that ran the cluster of {title} exited before the run finished",
        hint=f"to continue: pistage watch {shlex.quote(title)}",
    )


async def _cancel(client: Client, run: Run) -> None:
    """Cancel the run and wait until it has finished."""
    with suppress(PistageError, TimeoutError), Workers(client) as workers:
        cancelled = await client.cancel_run(run["id"])
        if going_on := format_cleanup(cancelled, ending="Ctrl-C again exits at once"):
            stdio.print_message(f"{cancelled['name']}#{cancelled['number']} is being cancelled{going_on}")
        patience_s = cleanup_left_s(cancelled.get("tasks") or []) + _CANCEL_S
        ended = await run_follower.wait_until_finished(workers, cancelled, timeout_s=patience_s)
        stdio.print_message(f"{ended['name']}#{ended['number']} is {ended['state']}")
