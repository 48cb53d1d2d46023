"""The `queue ls|set|rm` commands, which manage the priority, concurrency limit and placement of queues."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.parsed import ParsedParamType, parse_run_limit
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core import limits

if TYPE_CHECKING:
    from pistage.client import Queue

_DEFAULTS: Queue = {"priority": 0, "limit": None, "placing": "spread"}
_NO_LIMIT = 0  # represents `--limit none`, since None means that the option was omitted


queue_verb = CommandGroup(
    "queue",
    aliases={"add": "set"},
    help="List and configure queues. A run waits in the queue that its pipeline names in `queue`, or in `default`.",
)


@queue_verb.command("ls", help="List queues that are configured or have runs.")
@stdio.format_option()
@connected()
async def list_queues(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "QUEUE": lambda queue: str(queue["name"]),
        "PRIORITY": lambda queue: str(queue["priority"]),
        "LIMIT": lambda queue: "-" if queue["limit"] is None else str(queue["limit"]),
        "PLACEMENT": lambda queue: str(queue["placing"]),
        "RUNNING": lambda queue: str(queue["running"]),
        "WAITING": lambda queue: str(queue["waiting"]),
        "CONFIGURED": lambda queue: "yes" if queue["is_set"] else "-",
        "UNTRUSTED": lambda queue: "yes" if queue.get("allows_untrusted", True) else "-",
    }
    stdio.print_items(await client.fetch_queues(), columns, fmt=fmt, name="name")


def _limit(value: str) -> int:
    """Parse a queue's concurrency limit. `none` is returned as `_NO_LIMIT`."""
    if value.lower() == "none":
        return _NO_LIMIT
    return parse_run_limit(value, limits.CONCURRENCY_MAX)


@queue_verb.command("set", help="Configure a queue. Settings that you omit keep their values.")
@click.argument("name", shell_complete=completion.complete_queue)
@click.option("--priority", type=click.IntRange(0, 1000), help="Added to the priority of the queue's runs.")
@click.option(
    "--limit",
    type=ParsedParamType(_limit),
    metavar="RUNS|none",
    help="Maximum concurrent runs per project, or none for no limit.",
)
@click.option(
    "--placing", type=click.Choice(["spread", "pack"]), help="Prefer the emptiest agent (spread) or the fullest (pack)."
)
@click.option(
    "--untrusted/--no-untrusted",
    "allows_untrusted",
    default=None,
    help="Allow or deny use by untrusted runs. Default for a new queue: deny.",
)
@stdio.result_option
@options.client_options
def set_queue(
    *,
    name: str,
    priority: int | None,
    limit: int | None,
    placing: str | None,
    config: Config[ClientConfig],
    allows_untrusted: bool | None = None,
    fmt: str = "table",
) -> None:
    if all(value is None for value in (priority, limit, placing, allows_untrusted)):
        raise click.UsageError("nothing to set: give --priority, --limit, --placing or --untrusted")

    async def put(client: Client) -> Queue:
        current = next((one for one in await client.fetch_queues() if one["name"] == name), _DEFAULTS)
        new_limit = current["limit"] if limit is None else limit
        if limit == _NO_LIMIT:
            new_limit = None
        return await client.put_queue(
            name,
            priority=current["priority"] if priority is None else priority,
            limit=new_limit,
            placing=current["placing"] if placing is None else placing,
            allows_untrusted=allows_untrusted,
        )

    queue = call_cluster(config, put, may_found=True)  # may create a local cluster in an unused data directory
    if queue["limit"] is None:
        most = "any number of runs"
    else:
        most = "1 run at once" if queue["limit"] == 1 else f"{queue['limit']} runs at once"
    stdio.print_message(f"{queue['name']}: priority {queue['priority']}, {most}, placing {queue['placing']}")
    stdio.print_result(queue, fmt=fmt)


@queue_verb.command("rm", help="Reset a queue to its defaults. Its runs are kept.")
@click.argument("name", shell_complete=completion.complete_queue)
@stdio.result_option
@connected()
async def remove_queue(client: Client, *, name: str, fmt: str = "table") -> None:
    await client.delete_queue(name)
    stdio.print_message(f"{name}: reset to the defaults")
    stdio.print_result({"removed": [name]}, fmt=fmt)
