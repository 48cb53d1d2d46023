"""The `logs` command, which prints a run's logs as exact bytes, clean lines or JSON lines, or searches many runs.

`wanted` holds the command's options, and derives these values from them:

- `is_all`: no option filters the logs by time, line count or pattern.
- `counts_lines`: --tail, --limit or --grep is given, so the master must split the logs into lines. `of_lines` has the
  arguments for that request. Otherwise the master sends chunks, which are called pieces in their JSON form.
- `shown`: the function that removes control sequences from a line, as far as --ansi and --raw allow.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, references, run_follower
from pistage.cli.arguments import options
from pistage.cli.arguments.timestamps import timestamp_option
from pistage.cli.commands.runs import log_search
from pistage.cli.commands.runs.log_selection import LogOptions
from pistage.cli.connection import connect
from pistage.cli.process import signals
from pistage.cli.screen import log_gaps, stdio
from pistage.cli.screen.log_lines import Printer, print_object
from pistage.cli.screen.progress import FINISHED_STATES, RunProgress
from pistage.client import Client, Selection
from pistage.client.workers import Workers
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import PistageError

if TYPE_CHECKING:
    from pistage.client import Run


@click.command(
    "logs",
    help="""Print or search the logs of a run, task or step.

    RUN is NAME#NUMBER, an ID or a unique ID prefix. A pipeline name selects its newest run. A matrix task selects all
    its jobs. STEP can also be the name of a service. Without RUN, --grep searches all runs, newest first.

    A file or pipe receives the exact bytes, in order of arrival. On a terminal, and with --grep or --timestamps, the
    command prints lines without control sequences, each prefixed with its task and step if several steps are shown.
    """,
)
@click.argument("what", metavar="[RUN[/TASK[/STEP]]]", required=False, shell_complete=completion.complete_run)
@click.option("-f", "--follow", "is_followed", is_flag=True, help="Follow the logs until the run finishes.")
@timestamp_option("--since", "since", "Only logs since this time: RFC 3339, or an age such as 10m, 2h or 1d.")
@timestamp_option("--until", "until", "Only logs before this time.")
@click.option("-n", "--tail", type=click.IntRange(min=0), metavar="LINES", help="Start with the last LINES lines.")
@click.option("--limit", type=click.IntRange(min=1), metavar="LINES", help="At most LINES lines.")
@click.option("--grep", metavar="TEXT", help="Only lines that contain TEXT. Without RUN, search all runs.")
@click.option("-E", "--regex", "is_regex", is_flag=True, help="Treat TEXT as an RE2 regular expression.")
@click.option("-i", "--ignore-case", "ignores_case", is_flag=True, help="Ignore upper and lower case.")
@click.option("--stream", type=click.Choice(["stdout", "stderr"]), help="Only this stream.")
@click.option(
    "--order",
    type=click.Choice(["arrival", "time"]),
    help="Sort by arrival at the masters or by the agents' timestamps.",
)
@click.option("--timestamps", "has_times", is_flag=True, help="Print the time before each line.")
@click.option("--ansi", "has_colours", is_flag=True, help="Keep colours, but no other control sequences.")
@click.option("--raw", "is_raw", is_flag=True, help="Print bytes unchanged. This lets steps control your terminal.")
@click.option("--name", metavar="NAME", help="Without RUN: only runs of this pipeline.")
@click.option(
    "--state", metavar="STATE", shell_complete=completion.complete_state, help="Without RUN: only runs in this state."
)
@click.option("--cursor", metavar="CURSOR", help="Without RUN: continue where the last search ended.")
@stdio.format_option("text", "json")
@options.client_options
def logs_verb(*, what: str | None, config: Config[ClientConfig], **given: Any) -> None:
    wanted = LogOptions(**given)
    conflict = wanted.contradiction(has_run=what is not None)
    if conflict is not None:
        raise click.UsageError(conflict)
    signals.run(log_search.search(config, wanted) if what is None else _logs(config, what, wanted))


async def _logs(config: Config[ClientConfig], what: str, wanted: LogOptions) -> None:
    async with connect(config, needs_agent=wanted.is_followed) as connection:
        client = connection.client
        run, rest = await references.find_run(client, what, is_reading=True)
        progress = RunProgress(run, await client.fetch_plan(run["id"]))
        selection, is_single = _select(progress, rest, wanted)
        is_over = run["state"] in FINISHED_STATES
        awaits_new_lines = wanted.is_followed and not is_over
        if wanted.tail == 0 and not awaits_new_lines:  # `--tail 0` asks only for lines that are yet to come
            return
        if wanted.is_all and wanted.fmt == "text":
            for note in log_gaps.notes_of_steps(run, progress, selection):
                stdio.print_message(note)
        with Workers(client) as workers:
            if awaits_new_lines:  # meanwhile, tell the user if the run waits for an approval or is paused
                workers.start(lambda worker_client, _: run_follower.report_pending_actions(worker_client, run))
            await _print(client, run, progress, selection, wanted, is_single=is_single)


async def _print(
    client: Client, run: Run, progress: RunProgress, selection: Selection, wanted: LogOptions, *, is_single: bool
) -> None:
    try:
        if wanted.fmt == "json":
            await _print_json(client, progress, selection, wanted)
        elif wanted.grep is not None or _is_decorated(wanted):
            await _print_lines(client, progress, selection, wanted, is_single=is_single)
        else:
            count = await _print_bytes(client, progress, selection, wanted)
            latest_run = run if run["state"] in FINISHED_STATES else await client.fetch_run(run["id"])
            # The number of printed bytes can be compared with the run's records only if no filter has removed any.
            unfiltered_count = count if wanted.is_all else None
            for warning in log_gaps.gap_warnings(latest_run, progress, selection, unfiltered_count):
                stdio.print_message(warning, fg="yellow")
    finally:
        sys.stdout.flush()


def _is_decorated(wanted: LogOptions) -> bool:
    """Return whether text logs are printed as lines for people to read, instead of as exact bytes."""
    return wanted.has_times or (sys.stdout.isatty() and not wanted.is_raw)


async def _print_bytes(client: Client, progress: RunProgress, selection: Selection, wanted: LogOptions) -> int:
    """Copy the log bytes to stdout unprocessed, and return their number.

    Skipping all processing means that even 200 MB take no longer than their network transfer.
    """
    out = sys.stdout.buffer
    count = 0
    stream = client.output(progress.id).follow_bytes(
        selection, tail=wanted.tail, limit=wanted.limit, is_followed=wanted.is_followed
    )
    async with aclosing(stream) as pieces:
        async for data in pieces:
            out.write(data)
            out.flush()
            count += len(data)
    return count


async def _print_lines(
    client: Client, progress: RunProgress, selection: Selection, wanted: LogOptions, *, is_single: bool
) -> None:
    printer = Printer(
        progress,
        shown=wanted.shown,
        has_times=wanted.has_times,
        is_single=is_single,
        is_search=wanted.grep is not None,
        is_readable=sys.stdout.isatty() and not wanted.is_raw and wanted.grep is None,
    )
    source: AsyncGenerator[Any]
    if wanted.counts_lines:
        source = client.follow_lines(progress.id, selection, **wanted.of_lines)
    else:
        source = client.follow_chunks(progress.id, selection, is_followed=wanted.is_followed)
    looked_up: set[str] = set()
    async with aclosing(source) as items:
        async for item in items:
            # A task with `call` can add tasks while the run is going. Fetch the run again, once for each unknown task.
            is_of_unknown_task = item.step and progress.task(item.task) is None
            if is_of_unknown_task and item.task not in looked_up:
                looked_up.add(item.task)
                with suppress(PistageError):  # the run is needed only to show the names of steps
                    progress.add_tasks_of(await client.fetch_run(progress.id))
            sys.stdout.writelines(printer.lines(item))
            if wanted.is_followed:
                sys.stdout.flush()
    sys.stdout.writelines(printer.rest())


async def _print_json(client: Client, progress: RunProgress, selection: Selection, wanted: LogOptions) -> None:
    out = client.output(progress.id)
    if wanted.counts_lines:
        source = out.follow_lines(selection, **wanted.of_lines)
    else:
        source = out.follow_pieces(selection, is_followed=wanted.is_followed)
    async with aclosing(source) as values:
        async for value in values:
            print_object(value)
            if wanted.is_followed:
                sys.stdout.flush()


def _select(progress: RunProgress, rest: str, wanted: LogOptions) -> tuple[Selection, bool]:
    """Build the selection of logs to fetch from the command's options and `rest`, the TASK/STEP part of its argument.

    Return the selection, and whether it covers only a single step.
    """
    task, step = _task_and_step(progress, rest) if rest else (None, None)
    is_single = progress.is_single(task, step)
    # For human readers, logs from several agents are merged by timestamp. Logs that are followed, searched or copied
    # exactly stay in order of arrival.
    is_for_people = wanted.fmt == "text" and _is_decorated(wanted)
    is_streamed = wanted.is_followed or wanted.grep is not None
    is_merged = not is_single and is_for_people and not is_streamed
    selection = Selection(
        task=task,
        step=step,
        stream=wanted.stream,
        since=wanted.since,
        until=wanted.until,
        is_by_time=is_merged if wanted.order is None else wanted.order == "time",
    )
    return selection, is_single


def _task_and_step(progress: RunProgress, rest: str) -> tuple[str, str | None]:
    """Split TASK[/STEP] into a task name and a step id. Both may contain slashes, so the longest task name wins."""
    tasks = progress.every_task
    if rest in tasks:
        return rest, None
    task = max((name for name in tasks if rest.startswith(f"{name}/")), key=len, default=None)
    if task is None:
        raise references.unknown_name_error("task", rest, list(tasks))
    wanted = rest.removeprefix(f"{task}/")
    names = {step_id: step.name for step_id, step in tasks[task].steps.items()} | tasks[task].services
    for step_id, name in names.items():
        if wanted in {step_id, name}:
            return task, step_id
    raise references.unknown_name_error("step", wanted, [f"{step_id} ({name})" for step_id, name in names.items()])
