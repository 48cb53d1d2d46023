"""The `audit` command, which lists and filters the audit log."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, Final

import click

from pistage.cli.arguments import options
from pistage.cli.arguments.timestamps import format_timestamp, timestamp_option
from pistage.cli.connection import call_cluster
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core import limits

_ROWS_DEFAULT: Final = 50
_COLUMNS: Final[dict[str, stdio.Cell]] = {
    "TIME": lambda row: format_timestamp(row["at"]),
    "USER": lambda row: row["user"] or "-",
    "ADDRESS": lambda row: row["address"] or "-",
    "PROJECT": lambda row: row["project"] or "-",
    "ACTION": lambda row: row["action"],
    "OUTCOME": lambda row: f"{row['outcome']} {row['count']} times" if row["count"] > 1 else row["outcome"],
    "DETAILS": lambda row: " ".join([row["target"], *_details_of(row)]),
}


@click.command(
    "audit",
    help="""Show the audit log, newest first: changes, logins, denied requests and uses of secrets.

    Cluster administrators see all entries. Project admins see the entries of their project.
    """,
)
@timestamp_option("--since", "since", "Only entries since this time: 2026-01-31T09:30:00Z, or an age such as 7d.")
@timestamp_option("--until", "until", "Only entries before this time.")
@click.option("--user", metavar="NAME", help="Only entries of this user, agent:NAME or webhook:NAME.")
@click.option("--action", metavar="ACTION", help="Only this action, such as login or secrets.give.")
@click.option("--outcome", type=click.Choice(["done", "refused", "failed"]), help="Only this outcome.")
@click.option(
    "--limit", type=click.IntRange(min=1), help=f"Maximum rows. Default: {_ROWS_DEFAULT}, or all with --since."
)
@stdio.format_option("table", "json", "yaml")
@options.client_options
def audit_verb(*, limit: int | None, fmt: str, config: Config[ClientConfig], **wanted: str | None) -> None:
    rows_max = limit or (math.inf if wanted["since"] else _ROWS_DEFAULT)
    rows, has_more = call_cluster(config, lambda client: _fetch(client, wanted, rows_max))
    if fmt == "table":
        stdio.print_table(list(_COLUMNS), [line for row in rows for line in _lines_of(row)])
    else:
        stdio.print_value(rows, fmt=fmt)
    if has_more:
        stdio.print_message(f"these are the newest {len(rows)} rows; --since or --limit shows more")


def _details_of(row: Any) -> list[str]:
    """Return an entry's details as `key=value`, without the old and new values that `changes` shows on extra lines."""
    hidden = ("before.", "after.") if row.get("changes") else ()  # older masters send no `changes`
    return [f"{key}={value}" for key, value in row["details"].items() if not key.startswith(hidden)]


def _lines_of(row: Any) -> Iterator[list[str]]:
    """Yield the cells of an entry, and then a line for each changed field."""
    yield [cell(row) for cell in _COLUMNS.values()]
    for one in row.get("changes", ()):
        change = f"  {one['field']}: {one['before'] or '(not set)'} -> {one['after'] or '(not set)'}"
        blank_cells = [""] * (len(_COLUMNS) - 1)
        yield [*blank_cells, change]  # in the last column, DETAILS


async def _fetch(client: Client, filters: dict[str, str | None], rows_max: float) -> tuple[list[Any], bool]:
    """Fetch up to `rows_max` audit log entries. Return them, and whether there are more."""
    rows: list[Any] = []
    cursor = None
    while True:
        limit = int(min(rows_max - len(rows), limits.PAGE_MAX))
        page = await client.fetch_audit(**filters, limit=limit, cursor=cursor)
        rows += page["items"]
        cursor = page["next"]
        if cursor is None or len(rows) >= rows_max:
            return rows, cursor is not None
