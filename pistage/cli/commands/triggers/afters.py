"""The `after ls|rm` commands, which manage downstream pipelines that run after other pipelines."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

import click

from pistage.cli import completion
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.timestamps import format_timestamp
from pistage.cli.connection import connected
from pistage.cli.screen import stdio, terminal
from pistage.client import Client, all_items
from pistage.core.repositories.ref_rules import refs_text

after_verb = CommandGroup(
    "after",
    help="""Manage pipelines that run after other pipelines. To register one, pass a file with `after` to `pistage run`.
    """,
)


@after_verb.command(
    "ls",
    help="List the pipelines that run after other pipelines, with their latest results.",
)
@stdio.format_option()
@connected()
async def list_afters(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "PIPELINE": lambda one: str(one["name"]),
        "AFTER": _describe_rules,
        "OWNER": lambda one: str(one.get("owner") or "-"),
        "LAST": lambda one: _describe_latest(one["latest"][0]) if one["latest"] else "-",
    }
    stdio.print_items(await all_items(client.fetch_afters), columns, fmt=fmt, name="name")


@after_verb.command("rm", help="Stop running a pipeline after other pipelines. Existing runs are kept.")
@click.argument("name", shell_complete=completion.complete_after)
@stdio.result_option
@connected()
async def remove_after(client: Client, *, name: str, fmt: str = "table") -> None:
    await client.delete_after(name)
    stdio.print_message(f"{name}: no longer runs after other runs")
    stdio.print_result({"removed": [name]}, fmt=fmt)


def print_registered(after: Mapping[str, Any] | None, target: str, *, again: str = "", fmt: str = "table") -> None:
    """Print a confirmation that a pipeline is registered to run after other pipelines.

    `after` is the registered trigger. If it is None, print nothing.

    The message also suggests the command line `again` for running the pipeline immediately. The default is `pistage run
    --now TARGET`, where `target` is the user's pipeline argument. There is no default for the target "-" (stdin).
    """
    if after is None:
        return
    stdio.print_message(f"{after['name']}: runs after {_describe_rules(after)}")
    if fmt == "table":
        terminal.echo(after["name"])
    if again or target != "-":
        command = again or f"pistage run --now {shlex.quote(target)}"
        stdio.print_message(f"nothing ran; to run it now: {command}")


def _describe_rules(trigger: Any) -> str:
    """Describe what a pipeline runs after, as in "build succeeded, lint failed"."""
    return ", ".join(f"{rule['pipeline']} {rule['state']}{_refs(rule)}" for rule in trigger["after"])


def _refs(rule: Any) -> str:
    refs = refs_text(rule.get("branches", ()), rule.get("tags", ()))
    return f" on {refs}" if refs else ""


def _describe_latest(latest: Any) -> str:
    """Describe the last time that a trigger fired: the run that it started, or else why it started none."""
    run = latest["run"]
    if run is not None:
        result = f"{run['name']}#{run['number']} {run['state']}"
    elif latest["reason"]:
        result = f"{latest['outcome']}: {latest['reason']}"
    else:
        result = str(latest["outcome"])
    return f"{format_timestamp(latest['at'])} {result}"
