"""Output helpers for commands: data goes to stdout as a table, JSON, YAML or names, and messages go to stderr."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import click
lazy import yaml

from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.screen import terminal
from pistage.cli.screen.stops import stop_text
from pistage.core.values.sizes import size_text

Item = Mapping[str, Any]
Cell = Callable[[Any], str]
# If less width than this remains, the last column is not truncated, because too little would be left. The terminal may
# wrap it instead.
_LAST_WIDTH_MIN: Final = 10
FORMATS: Final = ("table", "json", "yaml", "name")

STATE_COLOURS: Final = {
    "succeeded": "green",
    "failed": "red",
    "lost": "red",
    "cancelled": "yellow",
    "running": "cyan",
    "held": "yellow",
    "waiting": "yellow",
    "queued": "blue",
    "pending": "bright_black",
    "skipped": "bright_black",
}


def format_option(*formats: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds `-o` and `--json`, passed as `fmt`. The first of `formats` is the default."""
    chosen = formats or FORMATS
    output = click.option("-o", "--output", "fmt", type=click.Choice(chosen), default=chosen[0], help="Output format.")
    shorthand = click.option("--json", "is_json", is_flag=True, help="Same as -o json.")

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def resolved(*args: Any, fmt: str, is_json: bool, **kwargs: Any) -> Any:
            source = click.get_current_context().get_parameter_source("fmt")
            if is_json and fmt != "json" and source is click.core.ParameterSource.COMMANDLINE:
                raise click.UsageError(f"--json and -o {fmt} cannot be used together")
            return function(*args, fmt="json" if is_json else fmt, **kwargs)

        return output(shorthand(resolved))

    return decorate


def result_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `-o` and `--json` to a command that prints one value; see `print_result`."""
    return format_option("table", "json", "yaml")(function)


def print_result(value: Any, *, fmt: str, text: str | None = None) -> None:
    """Print a command's result in the output format `fmt`.

    For JSON or YAML, print the data `value`. For the default format, print the human-readable `text`, if given.
    """
    if fmt != "table":
        print_value(value, fmt=fmt)
    elif text is not None:
        terminal.echo(text)


def print_items(items: Sequence[Item], columns: Mapping[str, Cell], *, fmt: str, name: str = "id") -> None:
    """Print a list of API objects in the output format `fmt`, such as a table or JSON.

    `columns` maps each table heading to a function that formats a cell. `name` is the field that `-o name` prints.

    An object such as a schedule or a webhook can stop working, for example when its creator is removed. If it has
    stopped or will stop, its `stop` field has an explanation. That is printed below the table, because it suggests a
    command that a cell would truncate.
    """
    match fmt:
        case "table":
            rows = [[cell(item) for cell in columns.values()] for item in items]
            print_table(list(columns), rows)
            for item in items:
                _print_stop(item, name)
        case "name":
            for item in items:
                terminal.echo(terminal.one_line(str(item[name])))
        case _:
            print_value(list(items), fmt=fmt)


def print_value(value: Any, *, fmt: str) -> None:
    """Print one value as JSON or YAML."""
    if fmt == "yaml":
        terminal.echo(yaml.safe_dump(value, sort_keys=False, allow_unicode=True, width=110), nl=False)
    else:
        terminal.echo(json.dumps(value, indent=2, ensure_ascii=False, default=str))


def print_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table with aligned columns. On a terminal, the last column is truncated to the remaining width."""
    cleaned = [[terminal.one_line(cell) for cell in row] for row in rows]
    widths = [max(map(terminal.width, column)) for column in zip(headings, *cleaned, strict=True)]
    room = terminal.columns() - sum(width + 2 for width in widths[:-1])
    for row in [list(headings), *cleaned]:
        padded = [cell + " " * (width - terminal.width(cell)) for cell, width in zip(row, widths, strict=True)]
        last = terminal.truncate_to_width(row[-1], room) if room >= _LAST_WIDTH_MIN else row[-1]
        terminal.echo("  ".join(_coloured(cell) for cell in [*padded[:-1], last]).rstrip())


def state_of(item: Any) -> str:
    """Format a run's state for display.

    A run that waits for a user is shown as "waiting", and a debugged run gets the suffix "(debugged)".
    """
    if item.get("is_undeployed"):
        state = "not deployed"
    elif item.get("awaits_person"):
        state = "waiting"
    else:
        state = item.get("state", "")
    return f"{state}{' (debugged)' if item.get('debugged') else ''}"


def age_of(key: str) -> Cell:
    """Return a table cell function that formats the timestamp under `key` as an age, such as "4m07s ago"."""

    def cell(item: Any) -> str:
        at = parse_time(item.get(key))
        return f"{duration((datetime.now(UTC) - at).total_seconds())} ago" if at else "-"

    return cell


def elapsed_of(item: Any) -> str:
    """Format the duration of a run, attempt or step, up to now if it is unfinished."""
    seconds = elapsed_s(item)
    return duration(seconds) if seconds is not None else "-"


def elapsed_s(item: Any) -> float | None:
    """Return the seconds from `started_at` to `finished_at` or now, or None before the start.

    Time that a run spent waiting for approvals is excluded. `idle_s` is the total of its earlier waits, and
    `idle_since` is the start of the current wait, if there is one.
    """
    started = parse_time(item.get("started_at"))
    finished = parse_time(item.get("finished_at"))
    end = finished or parse_time(item.get("idle_since")) or datetime.now(UTC)
    return (end - started).total_seconds() - float(item.get("idle_s") or 0) if started else None


def parse_time(text: Any) -> datetime | None:
    """Parse an RFC 3339 timestamp from the API. Return None for null."""
    return datetime.fromisoformat(text) if isinstance(text, str) and text else None


def duration(seconds: float) -> str:
    """Format seconds for display: 0.24s, 12.3s, 4m07s, 2h05m, 3d04h."""
    seconds = max(0.0, seconds)
    # The thresholds allow for rounding: 59.96 must become 1m00s, and not 60.0s.
    if seconds < 9.95:
        return f"{seconds:.2f}s"
    if seconds < 59.95:
        return f"{seconds:.1f}s"
    minutes, whole = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{whole:02}s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m" if hours < 48 else f"{hours // 24}d{hours % 24:02}h"


size = size_text


def print_message(message: str, **style: Any) -> None:
    """Print a message to stderr, so that stdout holds only data."""
    terminal.echo(terminal.styled(with_project(terminal.clean(message)), **style), err=True)


def print_removed(name: str, users: Sequence[Mapping[str, Any]]) -> None:
    """Print that the action or notification channel `name` was removed.

    Also print a warning for each object in `users`, which lists the objects that depended on the removed one.
    """
    print_message(f"{name}: removed")
    for user in users:
        print_message(f"it was used by {user['kind']} {user['name']}", fg="yellow")


def _print_stop(item: Item, name: str) -> None:
    if stop := item.get("stop"):
        text = f"{stop_text(stop)}; {stop['hint']}"
    elif item.get("stopped"):  # from an older master
        text = f"has stopped: {item['stopped']}"
    else:
        return
    line = terminal.one_line(with_project(f"{item[name]} {text}"))
    terminal.echo(terminal.styled(line, fg="red" if item.get("stopped") else "yellow"))


def _coloured(cell: str) -> str:
    colour = STATE_COLOURS.get(cell.strip())
    return terminal.styled(cell, fg=colour) if colour and sys.stdout.isatty() else cell
