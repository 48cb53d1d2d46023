"""The `retention ls|set|rm`, `rm`, `pin` and `unpin` commands, for the retention of finished runs and their logs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, references
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.parsed import ParsedParamType, parse_run_limit
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.retention import ALL_PIPELINES, RUNS_MAX
from pistage.errors import Code, PistageError
lazy from pistage.core.definition.document.units import bytes_of
lazy from pistage.core.values.durations import seconds_of

if TYPE_CHECKING:
    from pistage.api_types.runs import Retention

# What the option parsers return for the word `none`. They cannot return None, which means that an option was omitted.
_NO_LIMIT = -1
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "m"))


retention_verb = CommandGroup(
    "retention",
    help="""Set how long the logs of finished runs are kept, by age, size and number of runs.

    NAME is a pipeline, or '*' for all pipelines without their own policy. The default is 90 days. Pinned runs are
    always kept and do not count towards the limits.
    """,
)


@retention_verb.command("ls", help="List the default retention policy and the policies of individual pipelines.")
@stdio.format_option()
@connected()
async def list_retention(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "PIPELINE": lambda one: str(one["name"]),
        "AGE": lambda one: _age_text(one["age_s"]),
        "SIZE": lambda one: "-" if one["bytes_max"] is None else stdio.size(one["bytes_max"]),
        "RUNS": lambda one: "-" if one["runs_max"] is None else str(one["runs_max"]),
        "HISTORY": _history_text,
        "CONFIGURED": lambda one: "yes" if one["is_set"] else "-",
        "KEPT": lambda one: f"{_runs_text(one['runs'])}, {stdio.size(one['output_bytes'])}",
    }
    stdio.print_items(await client.fetch_retention(), columns, fmt=fmt, name="name")


def _parse_age(value: str) -> float:
    if value.lower() == "none":
        return _NO_LIMIT
    seconds = seconds_of(value.strip())
    if not seconds:
        raise ValueError(f"expected a duration such as 30d or 12h, or none; got {value!r}")
    return seconds


def _parse_history(value: str) -> float:
    """Parse the `--history` duration, which must have a unit.

    A user who writes `30` probably means days. Reading that as seconds would delete almost all runs.
    """
    is_bare_number = value.strip().replace(".", "", 1).isdigit()
    if is_bare_number:
        raise ValueError(f"expected a unit, as in {value.strip()}d; for a number of runs, use --history-runs")
    return _parse_age(value)


def _parse_size(value: str) -> int:
    if value.lower() == "none":
        return _NO_LIMIT
    size = bytes_of(value.strip())
    if size is None:
        raise ValueError(f"expected 6Mi or more, such as 500Mi or 10Gi, or none; got {value!r}")
    return size


def _parse_run_count(value: str) -> int:
    if value.lower() == "none":
        return _NO_LIMIT
    return parse_run_limit(value, RUNS_MAX)


@retention_verb.command(
    "set",
    help="""Set how long logs are kept. Settings that you omit keep their values.

    The runs themselves, with their tasks and events, are kept forever unless you set --history or --history-runs.
    """,
)
@click.argument("name")
@click.option(
    "--age",
    type=ParsedParamType(_parse_age),
    metavar="DURATION|none",
    help="Keep logs this long after a run finishes, such as 30d.",
)
@click.option(
    "--size", type=ParsedParamType(_parse_size), metavar="SIZE|none", help="Maximum size of the logs, such as 10Gi."
)
@click.option(
    "--runs", type=ParsedParamType(_parse_run_count), metavar="N|none", help="Keep the logs of the newest N runs."
)
@click.option(
    "--history",
    type=ParsedParamType(_parse_history),
    metavar="DURATION|none",
    help="Remove the runs themselves after this time.",
)
@click.option(
    "--history-runs", type=ParsedParamType(_parse_run_count), metavar="N|none", help="Keep at most this many runs."
)
@stdio.result_option
@options.client_options
def set_retention(*, name: str, config: Config[ClientConfig], fmt: str = "table", **bounds: float | None) -> None:
    if all(bound is None for bound in bounds.values()):
        raise click.UsageError("nothing to set: give --age, --size, --runs, --history or --history-runs")
    # The history limits are sent only if their options were given.
    history: dict[str, Any] = {}
    if bounds["history"] is not None:
        history["history_age_s"] = _as_request_value(bounds["history"])
    if bounds["history_runs"] is not None:
        history["history_runs_max"] = _as_request_value(bounds["history_runs"])

    async def put(client: Client) -> Retention:
        # The limits on logs must always be sent, so those that were not given are filled in from the current policy.
        listed = {one["name"]: one for one in await client.fetch_retention()}
        current = listed.get(name) or listed[ALL_PIPELINES]
        return await client.put_retention(
            name,
            age_s=_chosen(bounds["age"], current["age_s"]),
            bytes_max=_chosen(bounds["size"], current["bytes_max"]),
            runs_max=_chosen(bounds["runs"], current["runs_max"]),
            **history,
        )

    policy = call_cluster(config, put, may_found=True)  # creates the local cluster if it does not exist yet
    for finding in policy.get("warnings", ()):
        stdio.print_message(f"warning: {finding['message']} ({finding['hint']})", fg="yellow")
    stdio.print_message(f"{policy['name']}: {_describe(policy)}")
    stdio.print_result(policy, fmt=fmt)


@retention_verb.command(
    "rm",
    help="""Delete a pipeline's retention policy, so that the '*' policy applies. Deleting '*' restores the default of
    90 days.
    """,
)
@click.argument("name")
@stdio.result_option
@connected()
async def remove_retention(client: Client, *, name: str, fmt: str = "table") -> None:
    await client.delete_retention(name)
    stdio.print_message(
        f"{name}: kept for 90 days" if name == ALL_PIPELINES else f"{name}: uses the default policy '*'"
    )
    stdio.print_result({"removed": [name]}, fmt=fmt)


@click.command(
    "rm",
    help="""Delete finished runs with their logs and all other data.

    RUN is an ID or the full NAME#NUMBER. Pinned runs, and runs whose tasks a retry reuses, cannot be deleted. To delete
    old runs automatically, use `pistage retention set`.
    """,
)
@click.argument("runs", metavar="RUN…", nargs=-1, required=True, shell_complete=completion.complete_run)
@stdio.result_option
@connected()
async def rm_verb(client: Client, runs: tuple[str, ...], fmt: str = "table") -> None:
    removed = []
    refusals = []
    for run in runs:
        try:
            await client.remove_run(run)
        except PistageError as refusal:
            if refusal.code not in {Code.NOT_FOUND, Code.CONFLICT}:
                raise
            refusals.append(refusal)
        else:
            removed.append(run)
            stdio.print_message(f"{run}: removed")
    stdio.print_result({"removed": removed}, fmt=fmt)
    for one in refusals[:-1]:  # the last one is raised instead, which prints it and sets the exit code
        stdio.print_message(f"{one.message}; {one.hint}")
    if refusals:
        raise refusals[-1]


@click.command("pin", help="Keep the logs of a run regardless of retention.")
@click.argument("run", shell_complete=completion.complete_run)
@stdio.result_option
@connected()
async def pin_verb(client: Client, run: str, fmt: str = "table") -> None:
    pinned = await references.with_run(client.pin_run, run)
    stdio.print_message(f"{references.title_of(pinned)}: its logs are kept, regardless of retention")
    stdio.print_result(pinned, fmt=fmt)


@click.command("unpin", help="Apply retention to a pinned run again. Its logs may be deleted immediately.")
@click.argument("run", shell_complete=completion.complete_run)
@stdio.result_option
@connected()
async def unpin_verb(client: Client, run: str, fmt: str = "table") -> None:
    unpinned = await references.with_run(client.unpin_run, run)
    stdio.print_message(f"{references.title_of(unpinned)}: its logs are subject to retention again")
    stdio.print_result(unpinned, fmt=fmt)


def _chosen(value: Any, current: Any) -> Any:
    """Return the new value of a setting, given the value of its command-line option.

    An omitted option keeps the current value `current`, and `none` clears the setting.
    """
    if value is None:
        return current
    return _as_request_value(value)


def _as_request_value(value: Any) -> Any:
    """Convert the value of a given option for the API, in which None means "no limit"."""
    return None if value == _NO_LIMIT else value


def _history_text(one: Retention) -> str:
    """Format the limits on the runs themselves, such as "30d, 100 runs". Return "-" if there are none."""
    age_s = one.get("history_age_s")
    runs = one.get("history_runs_max")
    bounds = []
    if age_s is not None:
        bounds.append(_age_text(age_s))
    if runs is not None:
        bounds.append(_runs_text(runs))
    return ", ".join(bounds) or "-"


def _describe(policy: Retention) -> str:
    limits = [] if policy["age_s"] is None else [f"for {_age_text(policy['age_s'])}"]
    if policy["bytes_max"] is not None:
        limits.append(f"up to {stdio.size(policy['bytes_max'])}")
    if policy["runs_max"] is not None:
        limits.append(f"for the newest {_runs_text(policy['runs_max'])}")
    logs_text = f"logs are kept {', '.join(limits)}" if limits else "all logs are kept"
    history = _history_text(policy)
    has_history_limits = history != "-"
    return f"{logs_text}; runs are kept for {history}" if has_history_limits else logs_text


def _age_text(seconds: float | None) -> str:
    """Format an age in the way that `--age` accepts."""
    if seconds is None:
        return "-"
    for size, unit in _UNITS:
        if seconds >= size and seconds % size == 0:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:g}s"


def _runs_text(number: int) -> str:
    return f"{number:,} run{'' if number == 1 else 's'}"
