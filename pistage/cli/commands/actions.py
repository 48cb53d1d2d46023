"""The `action ls|put|accept|show|schema|rm` commands, which manage registered actions."""

from __future__ import annotations

import shlex
import sys
from typing import Any

import click

from pistage.cli import completion, pipeline_files
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.wildcards import expand_wildcards
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import findings, stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_text
lazy from pistage.core.definition import lint_pipeline
lazy from pistage.importers.diagnostics import check_import

action_verb = CommandGroup(
    "action",
    aliases={"add": "put"},
    help="Manage actions: reusable pipelines that other pipelines call with `dep`.",
)


@action_verb.command("ls", help="List actions. A registered action overrides a predefined action of the same name.")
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
    help="""Register pipeline files as actions, each under its `name`.

    Registering an existing name creates a new version. Existing runs keep the old version.
    """,
)
@click.argument("files", nargs=-1, required=True, metavar="FILE...", callback=expand_wildcards)
@click.option(
    "--untrusted/--no-untrusted",
    "allows_untrusted",
    default=None,
    help="Allow or deny use by untrusted runs. Default for a new action: deny.",
)
@stdio.format_option()
@options.client_options
def put_actions(
    *, files: tuple[str, ...], fmt: str, config: Config[ClientConfig], allows_untrusted: bool | None = None
) -> None:
    sources = []  # all files are read and checked before the first one is registered
    for file in files:
        text = read_text(file)
        name = _declared_name(text, file)
        sources.append((name, text, file))

    async def put(client: Client) -> list[dict[str, Any]]:
        put_items = []
        for name, text, file in sources:
            with pipeline_files.naming_file_in_errors(file):
                put_items.append(await client.put_action(name, text, allows_untrusted=allows_untrusted))
        return put_items

    put_items = call_cluster(config, put, may_found=True)
    for action in put_items:
        _print_registered(action, fmt)
    if fmt != "table":
        stdio.print_items(put_items, {}, fmt=fmt, name="name")


@action_verb.command(
    "accept",
    help="""Accept the newest version of an action, so that it can use the secrets bound to it. Needs the admin role.

    Prints the action and asks for confirmation. Versions that an admin registers are accepted automatically.
    """,
)
@click.argument("name", shell_complete=completion.complete_action)
@click.option("--sha256", metavar="HASH", help="Accept without asking if the newest version has this SHA-256.")
@options.client_options
def accept_action(*, name: str, sha256: str | None, config: Config[ClientConfig]) -> None:
    if sha256 is None:
        action = call_cluster(config, lambda client: client.fetch_action(name), may_found=True)
        if action.get("is_accepted", True):
            stdio.print_message(f"{name}: already accepted")
            return
        sha256 = _confirmed(action)
    call_cluster(config, lambda client: client.accept_action(name, sha256), may_found=True)
    stdio.print_message(f"{name}: accepted")


@action_verb.command("show", help="Print the source of an action. With --json, also print its metadata.")
@click.argument("name", shell_complete=completion.complete_action)
@stdio.format_option()
@options.client_options
def show_action(*, name: str, fmt: str, config: Config[ClientConfig]) -> None:
    action = call_cluster(config, lambda client: client.fetch_action(name), may_found=True)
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
    help="""Print the inputs of an action as a JSON Schema (draft 2020-12).

    If the action declares no inputs, the schema accepts any object.
    """,
)
@click.argument("name", shell_complete=completion.complete_action)
@stdio.format_option("json", "yaml")
@connected(may_found=True)
async def show_schema(client: Client, *, name: str, fmt: str) -> None:
    stdio.print_value(await client.fetch_action_schema(name), fmt=fmt)


@action_verb.command("rm", help="Delete all versions of registered actions. Actions that are in use need --force.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=completion.complete_action)
@click.option(
    "--force", is_flag=True, help="Delete even if schedules, webhooks, `after` rules or other actions use the action."
)
@stdio.result_option
@connected(may_found=True)
async def remove_actions(client: Client, *, names: tuple[str, ...], force: bool, fmt: str = "table") -> None:
    for name in names:
        stdio.print_removed(name, await client.delete_action(name, is_forced=force))
    stdio.print_result({"removed": list(names)}, fmt=fmt)


def _print_registered(action: dict[str, Any], fmt: str) -> None:
    """Print the warnings and the new version of an action that was just registered."""
    for finding in action.get("warnings") or action.get("findings") or []:
        stdio.print_message(findings.line(finding, str(action.get("name"))), fg="yellow")
    if fmt == "table":
        stdio.print_message(f"{action['name']}: version {action['version']}")
    if not action.get("is_accepted", True):
        accept = f"pistage action accept {shlex.quote(action['name'])}"
        stdio.print_message(f"note: this version gets no bound secret until an admin accepts it: {accept}", fg="yellow")


def _confirmed(action: dict[str, Any]) -> str:
    """Print an action's source and ask the user to accept it. Return its SHA-256, or raise PistageError if declined."""
    terminal.echo("".join(map(_visible, action["text"])))
    if not sys.stdin.isatty() or not terminal.confirms(f"Accept version {action['version']}?"):
        raise PistageError(
            Code.USAGE, "the action was not accepted", hint=f"to accept this version: --sha256 {action['sha256']}"
        )
    return str(action["sha256"])


def _visible(char: str) -> str:
    """Escape a control character, which could hide a part of the source."""
    return char if char.isprintable() or char in "\n\t" else ascii(char)[1:-1]  # without the quotes


def _declared_name(text: str, file: str) -> str:
    """Return the `name` in the pipeline `text`, which was read from `file`. Raise PistageError if there is none."""
    checked = lint_pipeline(text, actions=None, check_import=check_import)
    if not checked.name:
        found = findings.plain(checked.findings)
        raise PistageError(
            Code.INVALID, f"{file} has no `name` to register it under", details={"findings": found, "file": file}
        )
    return str(checked.name)
