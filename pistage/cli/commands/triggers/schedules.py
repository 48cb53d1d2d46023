"""The `schedule ls|show|add|rm|pause|resume|run|next|history` commands, which manage cron schedules."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, pipeline_files
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.timestamps import format_timestamp
from pistage.cli.commands.triggers.backfills import backfill_verb, progress_of
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.trigger_changes import print_changes
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.values.json_writer import to_request
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
lazy from pistage.core.cron import CronError, cron_step_warnings, next_after, parse_cron, zone_named

if TYPE_CHECKING:
    from pistage.client import Schedule

_CRON_FIELD_COUNTS = range(5, 8)  # valid field counts of a cron expression
# A gap is a period in which a schedule was due, but for which it has no successful run.
_GAPS_SHOWN = 10
_ALL_GAPS = 1_000_000  # a limit so high that the server returns all gaps
_NO_TIME = ": no future date matches"
_LABEL_WIDTH = 10  # of the labels in `schedule show`


cron_verb = CommandGroup(
    "schedule",
    help="""Run pipelines and actions on a cron schedule.

    If a pipeline file has a `schedule` or `crontab` key, register it with `pistage run FILE`. For anything else, use
    `pistage schedule add`.
    """,
)


cron_verb.add_command(backfill_verb)


@cron_verb.command("ls", help="List schedules with their parameters, next run and latest result.")
@stdio.format_option()
@connected()
async def list_schedules(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "SCHEDULE": lambda one: str(one["name"]),
        "CRON": lambda one: str(one["cron"]),
        "TIMEZONE": lambda one: str(one["timezone"]),
        "RUNS": _runs_cell,
        "WITH": _parameters_cell,
        "OWNER": lambda one: str(one.get("owner") or "-"),
        "NEXT": _next_cell,
        "LAST": lambda one: "-" if one["last"] is None else _last_cell(one["last"]),
    }
    stdio.print_items(await all_items(client.fetch_schedules), columns, fmt=fmt, name="name")


@cron_verb.command("show", help="Show a schedule: its settings, parameters, next and latest run, and backfill.")
@click.argument("name", shell_complete=completion.complete_schedule)
@stdio.result_option
@connected()
async def show_schedule(client: Client, *, name: str, fmt: str = "table") -> None:
    gaps_max = None if fmt == "table" else _ALL_GAPS  # None asks for the server's default
    one: Any = await client.fetch_schedule(name, gaps=gaps_max)
    facts = {
        "schedule": one["name"],
        "runs": _runs_cell(one),
        "cron": f"{one['cron']} in {one['timezone']}",
        "with": json.dumps(one["with"], ensure_ascii=False) if one["with"] else "-",
        "overlap": one["overlap"],
        "catch-up": one["catch_up"]["mode"],
        "owner": one["owner"],
        "next": format_timestamp(one["next"][0]) if one["next"] else f"never{_why_not(one)}",
        "last": "-" if one["last"] is None else _last_cell(one["last"]),
        "backfill": f"by {one['backfill']['owner']}, {progress_of(one['backfill'])}" if one.get("backfill") else "-",
        "gaps": _gaps_cell(one.get("gaps", [])),
    }
    stdio.print_result(one, fmt=fmt, text="\n".join(f"{label:<{_LABEL_WIDTH}}{text}" for label, text in facts.items()))
    if fmt == "table":
        _suggest_backfills(one)


@cron_verb.command(
    "add",
    help="""Run a pipeline file, script or action on a schedule.

    Updates a schedule of the same name. Options that you omit keep their values.
    """,
)
@click.argument("name")
@click.argument("target", metavar="FILE|ACTION", shell_complete=completion.complete_definition)
@click.option("--cron", required=True, metavar="EXPRESSION", help="Five fields, six with seconds, Quartz or a macro.")
@click.option("--timezone", metavar="ZONE", help="Time zone, such as Europe/Berlin. Default: UTC.")
@click.option(
    "--overlap",
    type=click.Choice(["skip", "queue", "cancel-old"]),
    help="What to do if the previous run is unfinished. Default: skip, or queue with --catch-up all.",
)
@click.option("--catch-up", type=click.Choice(["none", "last", "all"]), help="Which missed runs to start later.")
@click.option(
    "--jitter", metavar="DURATION", help="Delay runs by up to this duration. The delay differs between schedules."
)
@click.option("--run-name", metavar="NAME", help="Name for the runs of a script. Default: its file name.")
@click.option("--once", is_flag=True, help="Pause the schedule after its first run.")
@click.option("--paused", is_flag=True, help="Create the schedule paused.")
@options.submission_options
@options.unset_option(
    {
        "timezone": {"timezone": None},
        "overlap": {"overlap": None},
        "catch-up": {"catch_up": None},
        "jitter": {"jitter": None},
        "once": {"once": None},
        "with": {"with": None},
        "from": {"start_node": None},
    }
)
@stdio.result_option
@options.client_options
def add_schedule(
    *,
    name: str,
    target: str,
    pairs: tuple[str, ...],
    with_files: tuple[Path, ...],
    start_node: str | None,
    once: bool,
    paused: bool,
    unset: dict[str, object],
    config: Config[ClientConfig],
    fmt: str = "table",
    run_name: str | None = None,
    **said: str | None,
) -> None:
    body = pipeline_files.submission(target, parameters={}, start_node=start_node, script_name=run_name)
    parameters = pipeline_files.parameters(pairs, with_files)
    # `said` has the remaining options, such as `cron` and `timezone`, under the names of their API fields.
    schedule: dict[str, Any] = {key: value for key, value in said.items() if value is not None}
    if paused:
        schedule["enabled"] = False
    if once:
        schedule["once"] = True
    if pairs or with_files:
        schedule["with"] = to_request(parameters)
    if "start_node" in unset:  # the only one of these keys that stands beside `schedule`
        body = options.with_unset(body, {"start_node": unset.pop("start_node")})
    schedule = options.with_unset(schedule, unset)

    async def put(client: Client) -> Schedule:
        with pipeline_files.naming_file_in_errors(target):
            return await client.put_schedule(name, body | {"schedule": schedule})

    # A schedule needs a cluster that outlives this command. `lasting` is the explanation in the error if there is none.
    registered = call_cluster(config, put, lasting=f"{name} runs on a schedule")
    for finding in registered.get("warnings") or []:
        stdio.print_message(findings.line(finding, target), fg="yellow")
    print_changes(registered.get("changes"))
    print_registered([registered], fmt=fmt)
    stdio.print_result(registered, fmt=fmt)


def print_registered(schedules: Sequence[Schedule], target: str = "-", *, again: str = "", fmt: str = "table") -> None:
    """Print newly registered schedules with their next run times.

    Also suggest a command that runs the pipeline immediately. It is the first of these that applies:

    - `again`, if it is given.
    - `pistage run --now TARGET`, where `target` is the user's pipeline argument, unless that is "-" (stdin).
    - `pistage schedule run NAME`, for the first schedule.
    """
    for one in schedules:
        upcoming = one["next"]
        next_run = f"next {format_timestamp(upcoming[0])}" if upcoming else "will not run" + _why_not(one)
        stdio.print_message(f"schedule {one['name']}: {one['cron']} in {one['timezone']}, {next_run}")
        if fmt == "table":
            terminal.echo(one["name"])
    if schedules:
        name = schedules[0]["name"]
        verb = f"run --now {shlex.quote(target)}" if target != "-" else f"schedule run {shlex.quote(name)}"
        command = again or f"pistage {verb}"
        stdio.print_message(f"nothing ran; to run it now: {command}")


@cron_verb.command("rm", help="Delete a schedule. Existing runs are kept.")
@click.argument("name", shell_complete=completion.complete_schedule)
@stdio.result_option
@connected()
async def remove_schedule(client: Client, *, name: str, fmt: str = "table") -> None:
    await client.delete_schedule(name)
    stdio.print_message(f"{name}: removed")
    stdio.print_result({"removed": [name]}, fmt=fmt)


@cron_verb.command("pause", help="Pause a schedule until it is resumed.")
@click.argument("name", shell_complete=completion.complete_schedule)
@stdio.result_option
@connected()
async def pause_schedule(client: Client, *, name: str, fmt: str = "table") -> None:
    schedule = await client.enable_schedule(name, is_enabled=False)
    stdio.print_message(f"{name}: paused")
    if (backfill := schedule.get("backfill")) and backfill["state"] == "running":
        stdio.print_message(
            f"its backfill continues; to cancel it: pistage schedule backfill {shlex.quote(name)} --cancel"
        )
    stdio.print_result(schedule, fmt=fmt)


@cron_verb.command("resume", help="Resume a schedule. Runs that were missed during the pause are not started.")
@click.argument("name", shell_complete=completion.complete_schedule)
@stdio.result_option
@connected()
async def resume_schedule(client: Client, *, name: str, fmt: str = "table") -> None:
    schedule = await client.enable_schedule(name, is_enabled=True)
    upcoming = schedule["next"]
    stdio.print_message(f"{name}: next {format_timestamp(upcoming[0]) if upcoming else 'never'}")
    _suggest_backfills(schedule)
    stdio.print_result(schedule, fmt=fmt)


@cron_verb.command(
    "run", help="Start a run of a schedule now, even if the schedule is paused, and print the run's name."
)
@click.argument("name", shell_complete=completion.complete_schedule)
@click.option("--at", metavar="DATE|TIME", help="Run for a past date or time. Default time zone: the schedule's.")
@click.option("--with", "pairs", multiple=True, metavar="NAME=VALUE", help="Set a parameter of this run; repeatable.")
@stdio.result_option
@connected()
async def run_schedule(
    client: Client, *, name: str, at: str | None = None, pairs: tuple[str, ...] = (), fmt: str = "table"
) -> None:
    parameters = to_request(pipeline_files.parameters(pairs, ())) if pairs else None
    run = await client.run_schedule(name, at=at, parameters=parameters)
    if pairs:
        for finding in run.get("warnings") or []:
            stdio.print_message(findings.line(finding, name), fg="yellow")
    started = f"{run['name']}#{run['number']}"
    stdio.print_result(run, fmt=fmt, text=started)
    stdio.print_message(f"to follow it: pistage logs -f {shlex.quote(started)}")


@cron_verb.command(
    "next",
    help="""Show the next run times of a schedule or cron expression, in its time zone and in UTC.

    A cron expression has 5 to 7 fields or starts with @, and needs no server.
    """,
)
@click.argument("subject", metavar="NAME|EXPRESSION")
@click.option("--timezone", metavar="ZONE", default="UTC", help="Time zone of an expression.")
@click.option("-n", "count", type=click.IntRange(1, 100), default=10, help="Number of times to show. Default: 10.")
@stdio.result_option
@options.client_options
def next_times(*, subject: str, timezone: str, count: int, config: Config[ClientConfig], fmt: str = "table") -> None:
    is_expression = subject.startswith("@") or "*" in subject or len(subject.split()) in _CRON_FIELD_COUNTS
    if is_expression:
        times = _times_of(subject, timezone, count)
        zone = timezone
        why = _NO_TIME
    else:
        schedule = call_cluster(config, lambda client: client.fetch_schedule(subject, count=count))
        times = [_parsed(text) for text in schedule["next"]]
        zone = schedule["timezone"]
        why = _why_not(schedule)
    if not times:
        stdio.print_message(f"{subject} will not run{why}")
    elif fmt == "table":
        stdio.print_table([zone, "UTC"], [[_local(at, zone), at.strftime("%Y-%m-%d %H:%M:%S UTC")] for at in times])
    stdio.print_result({"timezone": zone, "next": [at.strftime("%Y-%m-%dT%H:%M:%SZ") for at in times]}, fmt=fmt)


def _times_of(expression: str, timezone: str, count: int) -> list[datetime]:
    try:
        cron = parse_cron(expression)
        zone = zone_named(timezone)
    except CronError as error:
        raise PistageError(Code.USAGE, error.message, hint=error.hint) from None
    for warning in cron_step_warnings(cron):
        stdio.print_message(f"{warning.message} ({warning.hint})", fg="yellow")
    times: list[datetime] = []
    at = next_after(cron, zone, int(datetime.now(UTC).timestamp() * 1000))
    while at is not None and len(times) < count:
        times.append(datetime.fromtimestamp(at / 1000, UTC))
        at = next_after(cron, zone, at)
    return times


@cron_verb.command("history", help="Show past scheduled runs and their results, newest first.")
@click.argument("name", shell_complete=completion.complete_schedule)
@click.option("-n", "count", type=click.IntRange(1, 500), default=20, help="Number of entries. Default: 20.")
@stdio.format_option()
@connected()
async def show_history(client: Client, *, name: str, count: int, fmt: str) -> None:
    # One entry can stand for several scheduled times. Its field `count` says how many, `nominal` is the first of these
    # times, and `until` is the last.
    columns: dict[str, stdio.Cell] = {
        "TIME": lambda one: format_timestamp(one["nominal"]),
        "UNTIL": lambda one: "-" if one["until"] == one["nominal"] else format_timestamp(one["until"]),
        "COUNT": lambda one: "many" if one["count"] is None else str(one["count"]),
        "OUTCOME": lambda one: str(one["outcome"]),
        "RUN": lambda one: "-" if one["run"] is None else _describe_run(one["run"]),
        "REASON": lambda one: str(one["reason"]) or "-",
    }
    stdio.print_items((await client.fetch_fires(name, limit=count))["items"], columns, fmt=fmt, name="nominal")


def _suggest_backfills(schedule: Schedule) -> None:
    """Print `pistage schedule backfill` commands that make up for a schedule's missed or failed runs.

    Only recent occurrences are covered. The schedule does not repeat those runs by itself.
    """
    recent = schedule.get("gaps", [])[-_GAPS_SHOWN:]
    missing = [gap for gap in recent if gap["state"] == "missing"]
    failed = [gap for gap in recent if gap["state"] != "missing"]
    for only, gaps in (("missing", missing), ("failed", failed)):
        if gaps:
            dates = _date_options(gaps)
            command = f"pistage schedule backfill {shlex.quote(schedule['name'])} {dates} --only {only}"
            stdio.print_message(f"to run the {only} times: {command}")


def _date_options(gaps: Sequence[Any]) -> str:
    """Return the options for a backfill that covers all `gaps`, such as "--from 2026-03-01 --to 2026-03-04".

    A gap's `date` is the date of its first scheduled time, and its `at` is the timestamp at which it ends.
    """
    last_gap = gaps[-1]
    end_day = last_gap["at"][: len("YYYY-MM-DD")]
    return f"--from {gaps[0]['date']} --to {max(last_gap['date'], end_day)}"


def _gaps_cell(gaps: list[dict[str, str]]) -> str:
    """List the latest gaps, one on each line. A gap lasts from the timestamp `previous` to the timestamp `at`."""
    lines = [f"{gap['previous']} to {gap['at']} {gap['state']} (from date {gap['date']})" for gap in gaps]
    if len(lines) > _GAPS_SHOWN:
        lines = ["there are earlier gaps; --json lists all", *lines[-_GAPS_SHOWN:]]
    indent = " " * _LABEL_WIDTH
    return f"\n{indent}".join(lines) or "-"


def _runs_cell(schedule: dict[str, Any]) -> str:
    """Describe what a schedule runs: a repository's file, an action or a pipeline."""
    if schedule.get("file"):
        return f"{schedule['file']} of {schedule['repository']}"
    return str(schedule["action"] or schedule["definition"] or "a pipeline")


def _parameters_cell(schedule: dict[str, Any]) -> str:
    """Format a schedule's parameters. They never include a secret's value, because a schedule stores only its name."""
    texts = {
        name: value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        for name, value in schedule.get("with", {}).items()
    }
    return shortened(" ".join(f"{name}={shortened(text, 40)}" for name, text in texts.items()), 100) or "-"


def _next_cell(one: Any) -> str:
    if one.get("stopped"):
        return "stopped"
    if one["next"]:
        return format_timestamp(one["next"][0])
    return f"never{_why_not(one)}" if one["is_enabled"] else "paused"


def _why_not(one: Any) -> str:
    """Return why a schedule has no next run, as a suffix that starts with ": "."""
    if one.get("stopped"):
        return f": {one['stopped']}"
    if one["is_enabled"]:
        return _NO_TIME
    return f": {one['paused_reason'] or 'it is paused'}"


def _last_cell(fire: Any) -> str:
    """Describe the last time that a schedule was due: the run that it started, or else the outcome."""
    run = fire["run"]
    return f"{format_timestamp(fire['nominal'])} {fire['outcome'] if run is None else _describe_run(run)}"


def _describe_run(run: Any) -> str:
    return f"{run['name']}#{run['number']} {run['state']}"


def _parsed(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone(UTC)


def _local(at: datetime, zone: str) -> str:
    return at.astimezone(zone_named(zone)).strftime("%a %Y-%m-%d %H:%M:%S %z")
