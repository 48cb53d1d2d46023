"""Log search across many runs, for `pistage logs --grep` without a run."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from pistage.cli.connection import connect
from pistage.cli.screen import stdio
from pistage.cli.screen.log_lines import SearchResultPrinter, print_object
from pistage.client import Line, Searched, Unread
from pistage.client.logs import search_result_of

if TYPE_CHECKING:
    from pistage.cli.commands.runs.log_selection import LogOptions
    from pistage.client import Client
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config


async def search(config: Config[ClientConfig], wanted: LogOptions) -> None:
    """Search the logs of many runs, and print the matching lines, newest run first.

    If there are more results, print the `--cursor` option that fetches the next page.
    """
    printer = SearchResultPrinter(shown=wanted.shown, has_times=wanted.has_times)
    count = 0
    end = Searched(runs=0, next=None)
    async with connect(config) as connection:
        try:
            async with aclosing(_search_results(connection.client, wanted)) as values:
                async for value in values:
                    found = search_result_of(value)
                    if wanted.fmt == "json":
                        print_object(value)
                    elif isinstance(found, Line):
                        sys.stdout.writelines(printer.lines(found))
                    elif isinstance(found, Unread):
                        stdio.print_message(f"{found.title}: {found.text}", fg="yellow")
                    sys.stdout.flush()
                    if isinstance(found, Line):
                        count += 1
                    if isinstance(found, Searched):  # the closing summary of the search
                        end = found
        finally:
            sys.stdout.flush()
    if not count:
        stdio.print_message(f"no match in {end.runs} runs" if end.runs != 1 else "no match in 1 run")
    if end.next is not None:
        stdio.print_message(f"more results: --cursor {end.next}")


def _search_results(client: Client, wanted: LogOptions) -> AsyncGenerator[dict[str, Any]]:
    assert wanted.pattern is not None, "checked with the options"
    return client.search_output(
        wanted.pattern,
        limit=wanted.limit,
        cursor=wanted.cursor,
        name=wanted.name,
        state=wanted.state,
        stream=wanted.stream,
        since=wanted.since,
        until=wanted.until,
    )
