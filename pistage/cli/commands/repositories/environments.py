"""The `environment ls|show|set|rollback|rm` commands, for deployment environments, their rules and rollbacks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from pistage.cli import references
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.connection import connect, connected
from pistage.cli.follow_options import add_follow_options, require_detachable
from pistage.cli.process import signals
from pistage.cli.screen import stdio, terminal
from pistage.client import Client, all_items
from pistage.core.repositories.environments import EnvironmentRule

if TYPE_CHECKING:
    from pistage.cli.follow_options import FollowOptions
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

environment_verb = CommandGroup(
    "environment",
    help="""Show what is deployed, restrict who may deploy, and roll back. An environment is created by the first task
    that names it in `deploys`.
    """,
)


@environment_verb.command("ls", help="List environments with their current deployments.")
@stdio.format_option()
@connected()
async def list_environments(client: Client, *, fmt: str) -> None:
    def of_current(cell: stdio.Cell) -> stdio.Cell:
        return lambda one: cell(one["current"]) if one["current"] else "-"

    columns: dict[str, stdio.Cell] = {
        "ENVIRONMENT": lambda one: str(one["name"]),
        **{heading: of_current(cell) for heading, cell in _columns().items()},
        "WAITING": lambda one: str(one["waiting"]),
    }
    stdio.print_items(await all_items(client.fetch_environments), columns, fmt=fmt, name="name")


@environment_verb.command("show", help="Show an environment: its rule, its current deployment and its history.")
@click.argument("name")
@stdio.result_option
@connected()
async def show_environment(client: Client, *, name: str, fmt: str) -> None:
    shown = await client.fetch_environment(name)
    if fmt != "table":
        stdio.print_value(shown, fmt=fmt)
        return
    terminal.echo(terminal.one_line(f"{name}: {_rule_text(shown['rule'])}"))
    for label, one in (("current", shown["current"]), ("a rollback deploys", shown["rollback_to"])):
        about = f"{_run_of(one)}, {one['state']}, commit {_commit_of(one)}" if one else "nothing"
        terminal.echo(terminal.one_line(f"{label}: {about}"))
    terminal.echo("")
    stdio.print_items(shown["history"], _columns() | {"REASON": lambda one: with_project(one["reason"])}, fmt=fmt)


def _columns() -> dict[str, stdio.Cell]:
    return {
        "RUN": _run_of,
        "STATE": lambda one: str(one["state"]),
        "COMMIT": _commit_of,
        "REF": lambda one: str(one["ref"] or "-").removeprefix("refs/heads/").removeprefix("refs/"),
        "STARTED BY": lambda one: str(one["started_by"]),
        "APPROVED BY": lambda one: str(one["approved_by"] or "-"),
        "STARTED": stdio.age_of("begun_at"),
    }


def _run_of(deployment: Any) -> str:
    return f"{deployment['name']}#{deployment['number']}{' (rollback)' if deployment['is_rollback'] else ''}"


def _commit_of(deployment: Any) -> str:
    return str(deployment["commit"] or "-")[:7]


def _rule_text(rule: Any) -> str:
    if rule is None:
        return "no rule; once a default branch has deployed here, only that branch and its tags may deploy"
    return f"only {EnvironmentRule(**rule).text} may deploy"


@environment_verb.command(
    "set", help="Restrict which repositories, branches and tags may deploy. This replaces the whole rule."
)
@click.argument("name")
@click.option("--repo", "repositories", multiple=True, metavar="NAME", help="A repository that may deploy; repeatable.")
@click.option("--branch", "branches", multiple=True, metavar="PATTERN", help="Only these branches; repeatable.")
@click.option("--tag", "tags", multiple=True, metavar="PATTERN", help="Only these tags; repeatable.")
@click.option("--no-rule", "is_cleared", is_flag=True, help="Remove the rule.")
@stdio.result_option
@connected()
async def set_environment(client: Client, *, name: str, is_cleared: bool, fmt: str, **rule: tuple[str, ...]) -> None:
    if is_cleared == any(rule.values()):
        raise click.UsageError("give either --repo, with any --branch and --tag, or --no-rule")
    shown = await client.put_environment(name, **rule)
    stdio.print_message(terminal.one_line(f"{name}: {_rule_text(shown['rule'])}"))
    stdio.print_result(shown, fmt=fmt)


@environment_verb.command(
    "rollback",
    help="""Deploy the previous successful deployment again, with the artifacts of its run, and follow the new run.

    A second rollback goes further back. Approvals and the rules of secrets apply. Exit codes: 0 succeeded, 1 failed,
    3 cancelled.
    """,
)
@click.argument("name")
@click.option("--to", metavar="RUN", help="Deploy this run instead of the previous success.")
@add_follow_options
@stdio.result_option
@options.client_options
def roll_back(*, name: str, to: str | None, follow: FollowOptions, config: Config[ClientConfig], fmt: str) -> int:
    return signals.run(_roll_back(config, name, to, follow.in_format(fmt)))


async def _roll_back(config: Config[ClientConfig], name: str, to: str | None, follow: FollowOptions) -> int:
    async with connect(config, needs_agent=True, runtime=follow.runtime) as connection:
        require_detachable(connection, follow)
        client = connection.client
        target = None if to is None else await references.with_run(client.fetch_run, to)
        run = await client.roll_back(name, to=None if target is None else target["id"])
        target = target or await client.fetch_run(str(run["retry_of"]))
        stdio.print_message(
            terminal.one_line(f"{references.title_of(run)} rolls {name} back to {references.title_of(target)}")
        )
        from pistage.cli.foreground import follow_or_detach

        return await follow_or_detach(connection, run, follow)


@environment_verb.command(
    "rm", help="Delete an environment with its rule and history. The next deployment there counts as the first."
)
@click.argument("name")
@stdio.result_option
@connected()
async def remove_environment(client: Client, *, name: str, fmt: str) -> None:
    await client.delete_environment(name)
    stdio.print_message(terminal.one_line(f"{name}: removed"))
    stdio.print_result({"removed": [name]}, fmt=fmt)
