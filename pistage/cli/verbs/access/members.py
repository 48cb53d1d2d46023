"""The verbs `member add|ls|rm`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.root import CommandGroup
from pistage.cli.screen import stdio
from pistage.cli.verbs.access.departures import for_each_leaver
from pistage.cli.verbs.access.requests import ROLE_CHOICE, ask
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config

if TYPE_CHECKING:
    from pistage.api_types.access import UserDependent

member_verb = CommandGroup("member", help="Give, list and take away roles in a project.")


@member_verb.command(
    "add",
    help="""Give a user a role in the project, or change their role.

    A viewer reads. A runner also runs registered actions, cancels and retries. An editor also runs any definition, and
    sets up actions, triggers and secrets. An admin also manages members.
    """,
)
@click.argument("name", shell_complete=completion.complete_user)
@click.option("--role", type=ROLE_CHOICE, required=True, help="What they may do.")
@stdio.result_option
@options.client_options
def add_member(*, name: str, role: str, config: Config[ClientConfig], fmt: str = "table") -> None:
    member = ask(config, lambda client: client.put_member(name, role))
    stdio.say(f"{name}: {member['role']} of {member['project']}")
    if member["is_operator"]:
        stdio.say(f"{name} is an operator, and may do everything whatever the role", fg="yellow")
    stdio.print_result(member, fmt=fmt)


@member_verb.command("ls", help="List the members of the project. Operators need not be members.")
@stdio.format_option()
@options.client_options
def list_members(*, fmt: str, config: Config[ClientConfig]) -> None:
    columns: dict[str, stdio.Cell] = {
        "MEMBER": lambda one: str(one["name"]),
        "KIND": lambda one: str(one["kind"]),
        "ROLE": lambda one: f"{one['role']}{', by a group' * one['is_by_group']}{', operator' * one['is_operator']}",
    }
    stdio.print_items(ask(config, lambda client: all_items(client.fetch_members)), columns, fmt=fmt, name="name")


@member_verb.command(
    "rm",
    help="""Take away the roles of users in the project.

    First lists what stops with a role, as `user rm` does. A role that comes from a group of single sign-on ends only
    with the membership in that group.
    """,
)
@click.argument("names", nargs=-1, required=True, shell_complete=completion.complete_member)
@for_each_leaver(Client.fetch_member_dependents)
async def remove_members(client: Client, name: str, heir: str | None) -> Sequence[UserDependent]:
    if heir is not None:
        transferred = await client.transfer_member(name, heir)
        stdio.say(f"{name}: the role that was given by hand is removed")
        return transferred
    if left := await client.remove_member(name):
        stdio.say(f"{name}: still {left['role']}, by a group of single sign-on", fg="yellow")
    else:
        stdio.say(f"{name}: removed from the project")
    return []
