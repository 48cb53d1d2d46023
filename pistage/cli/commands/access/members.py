"""The `member add|ls|rm|take-over` commands, which manage the roles of users in a project."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.commands.access.offboarding import offboarding_command
from pistage.cli.commands.access.requests import ROLE_CHOICE, call_with_accounts
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.stops import stop_subject, stop_text
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.remedies import RemedyCode, takeover_warning

if TYPE_CHECKING:
    from pistage.api_types.access import UserDependent

member_verb = CommandGroup("member", help="Manage the members of a project and their roles.")


@member_verb.command(
    "add",
    help="""Give a user a role in the project, or change their role.

    The viewer role can read. The runner role can also run registered actions, and cancel and retry runs. The editor
    role can also run any pipeline, and manage actions, triggers and secrets. The admin role can also manage members.
    """,
)
@click.argument("name", shell_complete=completion.complete_user)
@click.option("--role", type=ROLE_CHOICE, required=True, help="The user's role in the project.")
@stdio.result_option
@options.client_options
def add_member(*, name: str, role: str, config: Config[ClientConfig], fmt: str = "table") -> None:
    member = call_with_accounts(config, lambda client: client.put_member(name, role))
    stdio.print_message(f"{name}: {member['role']} of {member['project']}")
    if member["is_operator"]:
        stdio.print_message(
            f"{name} is a cluster administrator and has all permissions regardless of the role", fg="yellow"
        )
    stdio.print_result(member, fmt=fmt)


@member_verb.command(
    "ls", help="List the members of the project. Cluster administrators have access without being members."
)
@stdio.format_option()
@options.client_options
def list_members(*, fmt: str, config: Config[ClientConfig]) -> None:
    columns: dict[str, stdio.Cell] = {
        "MEMBER": lambda one: str(one["name"]),
        "KIND": lambda one: str(one["kind"]),
        "ROLE": _role_of,
    }
    stdio.print_items(
        call_with_accounts(config, lambda client: all_items(client.fetch_members)), columns, fmt=fmt, name="name"
    )


def _role_of(member: Any) -> str:
    role = str(member["role"])
    if member["is_by_group"]:
        role += ", from a group"
    if member["is_operator"]:
        role += ", operator"
    return role


@member_verb.command(
    "rm",
    help="""Remove users from the project.

    First lists what will stop working, as `user rm` does. A role that comes from a single sign-on (SSO) group remains
    until the user leaves that group.
    """,
)
@click.argument("names", nargs=-1, required=True, shell_complete=completion.complete_member)
@offboarding_command(Client.fetch_member_dependents)
async def remove_members(client: Client, name: str, heir: str | None) -> Sequence[UserDependent]:
    if heir is not None:
        transferred = await client.transfer_member(name, heir)
        stdio.print_message(f"{name}: the directly assigned role is removed")
        return transferred
    if left := await client.remove_member(name):  # the membership that is left, if any
        stdio.print_message(f"{name}: still {left['role']}, through an SSO group", fg="yellow")
    else:
        stdio.print_message(f"{name}: removed from the project")
    return []


@member_verb.command(
    "take-over",
    help="""Become the owner of a repository or trigger, so that it depends on your role.

    This resumes what has stopped because its owner lost their role. Review its pipeline first. Whoever can push to a
    repository gets the project's secrets, and that may include its former owner. A webhook gets a new secret, which is
    printed once. Needs the admin role.
    """,
)
@click.argument("kind", type=click.Choice(["repository", "schedule", "after", "webhook"]))
@click.argument("name")
@click.option("--yes", "-y", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@stdio.result_option
@options.client_options
def take_over(*, kind: str, name: str, config: Config[ClientConfig], is_sure: bool = False, fmt: str = "table") -> None:
    if kind == "repository":
        _warn_if_outside(name, config, is_sure=is_sure)
    taken = call_with_accounts(config, lambda client: client.take_over(kind, name))
    stdio.print_message(f"{stop_subject(taken)} is owned by {taken['owner']}")
    if stop := taken["stop"]:
        stdio.print_message(f"it {stop_text(stop)}", fg="yellow")
    if "secret" in taken:
        stdio.print_message("it has a new secret, which is not shown again:")
    secret = terminal.one_line(taken["secret"]) if "secret" in taken else None
    stdio.print_result(taken, fmt=fmt, text=secret)


def _warn_if_outside(name: str, config: Config[ClientConfig], *, is_sure: bool) -> None:
    """Warn before the takeover of a repository that may be controlled by someone outside the cluster.

    A repository's `stop` says why it has stopped or will stop, and what the remedy is. The remedy
    `TAKE_OVER_OR_REMOVE` means that the repository is not known to belong to an organization whose members can log in.
    Raise PistageError if the user is then asked to confirm and declines.
    """
    stop = call_with_accounts(config, lambda client: client.fetch_repository(name)).get("stop")
    if not stop or stop["remedy"]["code"] != RemedyCode.TAKE_OVER_OR_REMOVE:
        return
    warning = f"no organization that can log in is known to control {name}: {takeover_warning(stop['user'])}"
    stdio.print_message(warning, fg="yellow")
    if not is_sure and terminal.is_interactive() and not terminal.confirms(f"Take over {name}?"):
        hint = f"`pistage repo rm {shlex.quote(name)}` removes it"
        raise PistageError(Code.CONFLICT, f"{name} was not taken over", hint=hint)
