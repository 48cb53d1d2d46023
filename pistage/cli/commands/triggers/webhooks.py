"""The `webhook ls|add|show|rm` commands, which manage webhooks that start runs from signed HTTP requests."""

from __future__ import annotations

import json
import math
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, pipeline_files
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import findings, stdio
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.values.text import strip_invisible
from pistage.errors import Code, PistageError
from pistage.files import read_secret
lazy from pistage.core.values.parameters import value_of_flag
lazy from pistage.core.values.scalars import Boolean, Number

if TYPE_CHECKING:
    from pistage.client import Webhook


webhook_verb = CommandGroup(
    "webhook", help="Start runs from HTTP requests. Requests are signed with a secret, like GitHub's webhooks."
)


@webhook_verb.command("ls", help="List webhooks.")
@stdio.format_option()
@connected()
async def list_webhooks(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "WEBHOOK": lambda one: str(one["name"]),
        "RUNS": lambda one: str(one["action"] or one.get("definition") or "a pipeline"),
        "EVENTS": lambda one: ", ".join(one["events"]) or "any",
        "PATH": lambda one: str(one["path"]),
        "WHEN": lambda one: _conditions(one["when"]) or "always",
        "UNTRUSTED": lambda one: _conditions(one.get("untrusted", False)) or "none",
        "OWNER": lambda one: str(one.get("owner") or "-"),
    }
    stdio.print_items(await all_items(client.fetch_webhooks), columns, fmt=fmt, name="name")


def _conditions(rule: bool | dict[str, list[Any]]) -> str:
    """Format a rule that matches all payloads (True), none (False), or certain values, such as `ref="main"|"dev"`."""
    if isinstance(rule, bool):
        return "all" if rule else ""
    return ", ".join(f"{path}={'|'.join(map(json.dumps, values))}" for path, values in rule.items())


@webhook_verb.command(
    "show",
    help="Show a webhook's settings and the latest deliveries that started runs. The secret is not shown.",
)
@click.argument("name", shell_complete=completion.complete_webhook)
@stdio.format_option("yaml", "json")
@connected()
async def show_webhook(client: Client, *, name: str, fmt: str = "yaml") -> None:
    stdio.print_value(await client.fetch_webhook(name), fmt=fmt)


@webhook_verb.command(
    "add",
    help="""Add a webhook that runs a pipeline file, script or action.

    Updates a webhook of the same name. Options that you omit keep their values, and a repeatable option replaces its
    list. The secret stays too, unless the webhook stopped because its creator was removed.
    """,
)
@click.argument("name")
@click.argument("target", metavar="FILE|ACTION", shell_complete=completion.complete_definition)
@click.option(
    "--input",
    "mapped",
    multiple=True,
    metavar="NAME=EXPRESSION",
    help="Take an input from the payload: tag=release.tag_name, id='commits[0].id ?? \"none\"'.",
)
@click.option("--with", "pairs", multiple=True, metavar="NAME=VALUE", help="Parameter for every run; repeatable.")
@options.with_file_option("File with parameters for every run.")
@click.option(
    "--when",
    multiple=True,
    metavar="PATH=VALUE",
    help="Start a run only if the payload matches, such as ref=refs/heads/main. Repeat a path to accept several"
    " values.",
)
@click.option(
    "--untrusted",
    multiple=True,
    metavar="PATH=VALUE|all",
    help="Mark runs as untrusted if the payload matches or lacks the path, such as"
    " pull_request.head.repo.fork=true; or all runs.",
)
@click.option(
    "--event", "events", multiple=True, metavar="EVENT", help="Only for this GitHub event name, such as push."
)
@click.option(
    "--changes",
    multiple=True,
    metavar="PATTERN",
    help="Only for pushes that change a matching file, such as web/ or 'docs/**/*.md'; repeatable.",
)
@options.duration_option("--window", "window_s", "Ignore duplicate deliveries for this long. Default: 24h.")
@click.option(
    "--secret-file",
    type=click.Path(dir_okay=False, exists=True, path_type=Path),
    help="File with the secret; a trailing newline is ignored. Default: generate and print a secret.",
)
@options.unset_option(
    {
        "input": {"inputs": {}},
        "with": {"with": {}},
        "when": {"when": {}},
        "untrusted": {"untrusted": False},
        "event": {"events": []},
        "changes": {"changes": []},
        "window": {"window_s": None},
    }
)
@stdio.result_option
@options.client_options
def add_webhook(
    *,
    name: str,
    target: str,
    mapped: tuple[str, ...],
    pairs: tuple[str, ...],
    with_files: tuple[Path, ...],
    when: tuple[str, ...],
    untrusted: tuple[str, ...],
    events: tuple[str, ...],
    changes: tuple[str, ...],
    window_s: float | None,
    secret_file: Path | None,
    unset: dict[str, object],
    config: Config[ClientConfig],
    fmt: str = "table",
) -> None:
    body = pipeline_files.submission(target, parameters=pipeline_files.parameters(pairs, with_files), start_node=None)
    if with_files:  # a file without parameters replaces the stored ones too
        body.setdefault("with", {})
    if mapped:
        body["inputs"] = dict(_pair("--input", one) for one in mapped)
    if when:
        body["when"] = _wanted("--when", when)
    if events:
        body["events"] = [event.strip() for listed in events for event in listed.split(",")]
    if changes:
        body["changes"] = list(changes)
    if untrusted:
        body["untrusted"] = True if "all" in untrusted else _wanted("--untrusted", untrusted)
    if window_s is not None:
        body["window_s"] = window_s
    if secret_file is not None:
        body["secret"] = read_secret(secret_file)
    body = options.with_unset(body, unset)

    async def put(client: Client) -> tuple[Webhook, str | None]:
        # The client generates the secret, so that a lost response does not lose it.
        new_secret = None
        if secret_file is None and not await _keeps_secret(client, name):
            new_secret = body["secret"] = secrets.token_urlsafe(32)
        with pipeline_files.naming_file_in_errors(target):
            return await client.put_webhook(name, body), new_secret

    webhook, new_secret = call_cluster(config, put, lasting=f"{name} must accept requests at any time")
    for finding in webhook.get("warnings") or []:
        stdio.print_message(findings.line(finding, target), fg="yellow")
    which = f"the event {' or '.join(webhook['events'])}" if webhook["events"] else "any event"
    stdio.print_message(
        f"webhook {name}: POST {webhook['path']} for {which}, signed as X-Hub-Signature-256 or X-Pistage-Signature-256"
    )
    if not webhook["is_new"]:
        stdio.print_message(f"it updates the previous webhook {name}")
    if new_secret is not None:
        stdio.print_message("the secret, which is not shown again:")
    stdio.print_result({**webhook, "secret": new_secret}, fmt=fmt, text=new_secret)


@webhook_verb.command("rm", help="Delete a webhook and its secret. Existing runs are kept.")
@click.argument("name", shell_complete=completion.complete_webhook)
@stdio.result_option
@connected()
async def remove_webhook(client: Client, *, name: str, fmt: str = "table") -> None:
    await client.delete_webhook(name)
    stdio.print_message(f"{name}: removed")
    stdio.print_result({"removed": [name]}, fmt=fmt)


async def _keeps_secret(client: Client, name: str) -> bool:
    """Return whether the webhook `name` already has a secret that stays in use when the webhook is replaced.

    This is false if no such webhook exists, or if it has stopped, for example because its owner lost access.
    """
    try:
        return not (await client.fetch_webhook(name)).get("stopped")
    except PistageError as error:
        if error.code is Code.NOT_FOUND:
            return False
        raise


def _wanted(option: str, pairs: tuple[str, ...]) -> dict[str, list[Any]]:
    """Parse PATH=VALUE conditions into the accepted values for each path. Spaces around `=` are allowed."""
    wanted: dict[str, list[Any]] = {}
    for pair in pairs:
        path, value = _pair(option, pair)
        if value.startswith("="):  # with `==`, no payload would ever match
            raise PistageError(Code.USAGE, f"{option}: expected PATH=VALUE, got {pair!r}", hint="write a single '='")
        wanted.setdefault(path, []).extend(_values_matching(strip_invisible(value)))
    return wanted


def _values_matching(text: str) -> list[Any]:
    """Return the JSON values that satisfy the webhook condition PATH=VALUE, where `text` is VALUE.

    VALUE normally matches both a string and the typed value that `--with` would parse. For example, `1` matches `"1"`
    and `1`. The words `true`, `false` and `null` match only those JSON literals. A double-quoted VALUE matches only a
    string.
    """
    with suppress(ValueError):  # text with an unbalanced quote is not JSON, and is handled below
        if text.startswith('"') or text in {"true", "false", "null"}:
            return [json.loads(text)]
    match value_of_flag(text):
        case Boolean() | Number() as written if math.isfinite(written.value):
            return [written.value, text]
        case None:  # `text` is another way to write null
            return [None, text]
        case _:
            return [text]


def _pair(option: str, pair: str) -> tuple[str, str]:
    name, equals, value = pair.partition("=")
    if not equals or not name.strip():
        raise PistageError(Code.USAGE, f"{option}: expected NAME=VALUE, got {pair!r}")
    return name.strip(), value
