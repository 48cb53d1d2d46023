"""The `notification ls|add|rm|test` commands, which manage notification channels ("receivers" in identifiers)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import findings, stdio
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_secret, read_text

_EVENTS = ("succeeded", "failed", "cancelled", "lost", "always", "approval", "fixed", "missed")
_FORMATS = ("json", "slack", "teams", "discord", "mattermost")


notice_verb = CommandGroup(
    "notification",
    help="""Send notifications about runs. A notification channel is a URL that receives a POST request, which can be
    signed and is retried if delivery fails.

    `pistage show RUN` shows the delivery status of a run's notifications.
    """,
)


@notice_verb.command("ls", help="List notification channels and their events.")
@stdio.format_option()
@connected()
async def list_receivers(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "CHANNEL": lambda one: str(one["name"]),
        "URL": lambda one: str(one["url"]),
        "ON": lambda one: ",".join(one["on"]),
        "PIPELINES": _pipelines_cell,
        "SIGNED": lambda one: "yes" if one["has_secret"] else "-",
        "OWNER": lambda one: str(one.get("owner") or "-"),
        "UNTRUSTED": lambda one: "yes" if one.get("allows_untrusted") else "-",
        "FORMAT": _format_of,
    }
    stdio.print_items(await client.fetch_receivers(), columns, fmt=fmt, name="name")


@notice_verb.command(
    "add",
    help="""Add a notification channel that posts to URL, or update the channel of that name.

    Options that you omit keep their values, and a repeatable option replaces its list.
    """,
)
@click.argument("name")
@click.argument("url")
@click.option(
    "--on",
    multiple=True,
    type=click.Choice(_EVENTS),
    help="""Event to send; repeatable. Default: failed and lost. `approval`: a task needs approval. `fixed`: a run
    succeeded after a failure. `missed`: a scheduled time did not run.""",
)
@click.option(
    "--pipeline",
    "pipelines",
    multiple=True,
    metavar="NAME",
    help="Only for this pipeline; repeatable. Default: all pipelines.",
)
@click.option("--when-named", is_flag=True, help="Only for pipelines that list the channel under `notify`.")
@click.option(
    "--format", "chat", type=click.Choice(_FORMATS), help="Message format. Default: detected from the URL, else json."
)
@click.option(
    "--body-file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path), help="Request body template."
)
@click.option(
    "--header",
    "headers",
    multiple=True,
    metavar="NAME:VALUE",
    help="HTTP header to send; its value is never shown again.",
)
@click.option(
    "--secret-file",
    type=click.Path(dir_okay=False, allow_dash=True, path_type=Path),
    help="File with the signing key.",
)
@click.option(
    "--untrusted",
    "allows_untrusted",
    is_flag=True,
    help="Let untrusted runs use the channel in `notify`, with their own body.",
)
@options.unset_option(
    {
        "on": {"on": None},
        "pipeline": {"pipelines": None},
        "when-named": {"pipelines": None},
        "format": {"format": None},
        "body-file": {"body": ""},
        "header": {"headers": {}},
        "secret-file": {"secret": ""},
        "untrusted": {"allows_untrusted": False},
    }
)
@stdio.result_option
@options.client_options
def add_receiver(
    *,
    name: str,
    url: str,
    on: tuple[str, ...],
    pipelines: tuple[str, ...],
    when_named: bool,
    body_file: Path | None,
    headers: tuple[str, ...],
    secret_file: Path | None,
    unset: dict[str, object],
    config: Config[ClientConfig],
    allows_untrusted: bool = False,
    chat: str | None = None,
    fmt: str = "table",
) -> None:
    if when_named and pipelines:
        raise click.UsageError("--when-named and --pipeline cannot be used together")
    request: dict[str, Any] = {"url": url}
    if headers:
        request["headers"] = dict(map(_header, headers))
    if allows_untrusted:
        request["allows_untrusted"] = True
    if chat:
        request["format"] = chat
    if on:
        request["on"] = list(on)
    if pipelines or when_named:
        request["pipelines"] = list(pipelines)  # an empty list selects only the pipelines that name the channel
    if body_file is not None:
        request["body"] = read_text(body_file, code=Code.USAGE)
    if secret_file is not None:
        request["secret"] = read_secret(secret_file)
    request = options.with_unset(request, unset)
    answer = call_cluster(config, lambda client: client.put_receiver(name, request), may_found=True)
    for finding in answer.get("warnings") or []:
        stdio.print_message(findings.line(finding, name), fg="yellow")
    events = ", ".join(answer["on"])
    if "format" in answer:
        events += f" (format: {_format_of(answer)})"
    stdio.print_message(
        f"{name}: {answer['url']} is notified of {events}; to test it: pistage notification test {name}"
    )
    stdio.print_result(answer, fmt=fmt)


@notice_verb.command("rm", help="Delete a notification channel and its undelivered notifications.")
@click.argument("name", shell_complete=completion.complete_receiver)
@click.option("--force", is_flag=True, help="Delete even if pipelines list the channel under `notify`.")
@stdio.result_option
@connected()
async def remove_receiver(client: Client, *, name: str, force: bool, fmt: str = "table") -> None:
    stdio.print_removed(name, await client.delete_receiver(name, is_forced=force))
    stdio.print_result({"removed": [name]}, fmt=fmt)


@notice_verb.command(
    "test",
    help="Send one test notification about a sample run. Exits with 1 if the delivery fails.",
)
@click.argument("name", shell_complete=completion.complete_receiver)
@stdio.result_option
@connected()
async def test_receiver(client: Client, *, name: str, fmt: str = "table") -> int:
    answer = await client.test_receiver(name)
    stdio.print_result(answer, fmt=fmt)
    if not answer["is_delivered"]:
        stdio.print_message(f"{name}: not delivered: {answer['reason']}", fg="red")
        return 1
    stdio.print_message(f"{name}: delivered, HTTP status {answer['status']}")
    return 0


def _header(text: str) -> tuple[str, str]:
    name, colon, value = text.partition(":")
    if not colon:
        raise PistageError(Code.USAGE, f"--header: expected NAME:VALUE, got {text[:20]!r}")
    return name.strip(), value.strip()


def _format_of(one: Any) -> str:
    return "template" if one["body"] else str(one.get("format", "json"))


def _pipelines_cell(one: Any) -> str:
    if one["pipelines"] is None:
        return "all"
    return ", ".join(one["pipelines"]) or "only with notify"
