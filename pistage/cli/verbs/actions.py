"""The verbs `action ls|put|accept|show|schema|rm`."""

from __future__ import annotations

import sys
from typing import Any

import click

from pistage.cli import completion, documents
from pistage.cli.arguments import options
from pistage.cli.connection import ask, connected
from pistage.cli.root import CommandGroup
from pistage.cli.screen import findings, stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_text

action_verb = CommandGroup(
    "action",
    aliases={"add": "put"},
    help="List, register, accept, show and remove actions: definitions that other definitions use with `dep`.",
)


@action_verb.command("ls", help="List actions. A registered action hides a predefined one of the same name.")
@stdio.format_option()
@connected(may_found=True)
async def list_actions(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "NAME": lambda action: str(action["name"]),
        "KIND": lambda action: "predefined" if action.get("is_predefined") else "registered",
        "VERSION": lambda action: str(action.get("version") or "-"),
        "UPDATED": stdio.age_of("updated_at"),
        "SHA256": lambda action: str(action.get("sha256", ""))[:12],
        "UNTRUSTED": lambda action: "yes" if action.get("allows_untrusted", action.get("is_predefined")) else "-",
        "ACCEPTED": lambda action: "yes" if action.get("is_accepted", True) else "no",
    }
    stdio.print_items((await client.fetch_actions())["items"], columns, fmt=fmt, name="name")


@action_verb.command(
    "put",
    help="""Register definitions as actions under their own names.

    An existing name gets a new version; existing runs keep the old one.
    """,
)
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option(
    "--untrusted/--no-untrusted",
    "allows_untrusted",
    default=None,
    help="Whether untrusted runs may use them; at first not.",
)
@stdio.format_option()
@options.client_options
def put_actions(
    *, files: tuple[str, ...], fmt: str, config: Config[ClientConfig], allows_untrusted: bool | None = None
) -> None:
    texts = [(*_named(read_text(file), file), file) for file in files]

    async def put(client: Client) -> list[dict[str, Any]]:
        put_items = []
        for name, text, file in texts:
            with documents.named(file):
                put_items.append(await client.put_action(name, text, allows_untrusted=allows_untrusted))
        return put_items

    for action in (put_items := ask(config, put, may_found=True)):
        for finding in action.get("warnings") or action.get("findings") or []:
            stdio.say(findings.line(finding, str(action.get("name"))), fg="yellow")
        if fmt == "table":
            stdio.say(f"{action['name']}: version {action['version']}")
        if not action.get("is_accepted", True):
            stdio.say("note: it gets no bound secret until an admin accepts it: pistage action accept", fg="yellow")
    if fmt != "table":
        stdio.print_items(put_items, {}, fmt=fmt, name="name")


@action_verb.command(
    "accept",
    help="""Accept the newest version of an action, so that it may have bound secrets. This is for admins.

    It prints the text and asks. What an admin registers is accepted already.
    """,
)
@click.argument("name", shell_complete=completion.complete_action)
@click.option("--sha256", metavar="HASH", help="Do not ask: accept the text with this SHA-256, if it is the newest.")
@options.client_options
def accept_action(*, name: str, sha256: str | None, config: Config[ClientConfig]) -> None:
    if sha256 is None:
        action = ask(config, lambda client: client.fetch_action(name), may_found=True)
        if action.get("is_accepted", True):
            stdio.say(f"{name}: is accepted already")
            return
        sha256 = _confirmed(action)
    ask(config, lambda client: client.accept_action(name, sha256), may_found=True)
    stdio.say(f"{name}: accepted")


@action_verb.command("show", help="Print the text of an action. -o json prints everything known about it.")
@click.argument("name", shell_complete=completion.complete_action)
@stdio.format_option()
@options.client_options
def show_action(*, name: str, fmt: str, config: Config[ClientConfig]) -> None:
    action = ask(config, lambda client: client.fetch_action(name), may_found=True)
    match fmt:
        case "table":
            text = str(action["text"])
            terminal.echo(terminal.clean(text), nl=not text.endswith("\n"))
        case "name":
            terminal.echo(action["name"])
        case _:
            stdio.print_value(action, fmt=fmt)


@action_verb.command(
    "schema",
    help="""Print the inputs of an action as JSON Schema.

    It is of the 2020-12 draft, and accepts any object if the action declares no inputs.
    """,
)
@click.argument("name", shell_complete=completion.complete_action)
@stdio.format_option("json", "yaml")
@connected(may_found=True)
async def show_schema(client: Client, *, name: str, fmt: str) -> None:
    stdio.print_value(await client.fetch_action_schema(name), fmt=fmt)


@action_verb.command("rm", help="Remove all versions of registered actions. Predefined actions and those in use stay.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=completion.complete_action)
@click.option(
    "--force", is_flag=True, help="Remove it even if schedules, webhooks, `after` definitions or other actions use it."
)
@stdio.result_option
@connected(may_found=True)
async def remove_actions(client: Client, *, names: tuple[str, ...], force: bool, fmt: str = "table") -> None:
    for name in names:
        stdio.say_removed(name, await client.delete_action(name, is_forced=force))
    stdio.print_result({"removed": list(names)}, fmt=fmt)


def _confirmed(action: dict[str, Any]) -> str:
    """The SHA-256 of an action, once the user has seen its text and agreed."""
    terminal.echo("".join(one if one.isprintable() or one in "\n\t" else ascii(one)[1:-1] for one in action["text"]))
    if not sys.stdin.isatty() or not terminal.confirms(f"Accept version {action['version']}?"):
        raise PistageError(Code.USAGE, "it is not accepted", hint=f"to accept this text: --sha256 {action['sha256']}")
    return str(action["sha256"])


def _named(text: str, file: str) -> tuple[str, str]:
    from pistage.core.definition import lint

    checked = lint(text, actions=None)
    if not checked.name:
        found = findings.plain(checked.findings)
        raise PistageError(
            Code.INVALID, f"{file} has no `name` to register it under", details={"findings": found, "file": file}
        )
    return str(checked.name), text
