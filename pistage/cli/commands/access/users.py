"""The `user add|invite|ls|set|rename|link|unlink|rm` commands, which manage users and service accounts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import completion
from pistage.cli.arguments import options, timestamps
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.commands.access.offboarding import offboarding_command
from pistage.cli.commands.access.requests import call_with_accounts
from pistage.cli.screen import stdio, terminal
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.access import check_user_name
from pistage.errors import Code, PistageError
from pistage.files import read_text

if TYPE_CHECKING:
    from pistage.api_types.access import UserDependent
    from pistage.api_types.cluster import LoginLink

_NEEDS_SERVER: Final = "an invitation needs a running server"
_FORGE: Final = click.option(
    "--forge", default="", metavar="URL", help="URL of the Git provider, from `pistage forge ls`."
)
_ID: Final = click.option("--id", "account_id", default="", metavar="ID", help="Account ID at the Git provider.")
_LOGIN: Final = click.option("--login", default="", metavar="LOGIN", help="Login name of the account.")
_SSO: Final = click.option("--sso", "subject", default="", metavar="SUBJECT", help="Single sign-on (OIDC) subject.")

user_verb = CommandGroup("user", help="Manage users and service accounts. For cluster administrators.")


@user_verb.command(
    "add",
    help="""Add a user and print an invitation link, or add a service account.

    The link works once, is valid for 7 days, and lets the user set a password. A new user has no role: grant one with
    `pistage member add`. The name must not be in use.
    """,
)
@click.argument("name")
@click.option("--operator", "is_operator", is_flag=True, help="Make the user a cluster administrator.")
@click.option("--service", "is_service", is_flag=True, help="Create a service account, which has tokens but no login.")
@click.option("--sso", "subject", metavar="SUBJECT", help="Create a single sign-on user with this OIDC subject.")
@click.option(
    "--password-file", metavar="FILE", help="Read a password from this file (- for stdin) instead of inviting."
)
@stdio.result_option
@options.client_options
def add_user(
    *,
    name: str,
    is_operator: bool,
    is_service: bool,
    subject: str | None,
    password_file: str | None,
    config: Config[ClientConfig],
    fmt: str = "table",
) -> None:
    check_user_name(name)
    if is_service and password_file is not None:
        raise PistageError(
            Code.USAGE, "a service account has no password", hint="`pistage token create` creates a token"
        )
    if subject is not None and (is_service or password_file is not None):
        raise PistageError(Code.USAGE, "--sso cannot be used with --service or --password-file")
    password = None if password_file is None else read_text(password_file).removesuffix("\n").removesuffix("\r")
    is_invited = password is None and subject is None and not is_service

    async def add(client: Client) -> None:
        user = await client.add_user(
            name, is_service=is_service, is_operator=is_operator, password=password, subject=subject
        )
        if is_operator:
            role = " as a cluster administrator"
        else:
            role = f"; to give a role: pistage member add {name} --role ROLE"
        stdio.print_message(f"{name}: added{role}")
        link = await client.invite_user(name) if is_invited else None
        url = None if link is None else _explain_link(name, link)
        stdio.print_result({**user, "invitation": link}, fmt=fmt, text=url)

    call_with_accounts(config, add, lasting=_NEEDS_SERVER if is_invited else "")


@user_verb.command(
    "invite",
    help="""Print a new invitation link for a local user, for example to reset a password.

    The link replaces any earlier invitation. The old password works until the user sets a new one.
    """,
)
@click.argument("name", shell_complete=completion.complete_user)
@stdio.result_option
@options.client_options
def invite_user(*, name: str, config: Config[ClientConfig], fmt: str = "table") -> None:
    link = call_with_accounts(config, lambda client: client.invite_user(name), lasting=_NEEDS_SERVER)
    stdio.print_result(link, fmt=fmt, text=_explain_link(name, link))


@user_verb.command("ls", help="List users with their roles and linked accounts.")
@stdio.format_option()
@options.client_options
def list_users(*, fmt: str, config: Config[ClientConfig]) -> None:
    columns: dict[str, stdio.Cell] = {
        "USER": lambda one: str(one["name"]),
        "KIND": _kind,
        "ADDED": stdio.age_of("at"),
        "CREATOR": lambda one: str(one["owner"]),
        "ROLES": _roles,
        "ACCOUNTS": _accounts,
    }
    stdio.print_items(
        call_with_accounts(config, lambda client: all_items(client.fetch_users)), columns, fmt=fmt, name="name"
    )


@user_verb.command("set", help="Grant or revoke a user's cluster administrator rights.")
@click.argument("name", shell_complete=completion.complete_user)
@click.option(
    "--operator/--no-operator", "is_operator", default=None, help="Whether the user is a cluster administrator."
)
@stdio.result_option
@options.client_options
def set_user(*, name: str, is_operator: bool | None, config: Config[ClientConfig], fmt: str = "table") -> None:
    if is_operator is None:
        raise PistageError(Code.USAGE, "nothing to set", hint="give --operator or --no-operator")
    user = call_with_accounts(config, lambda client: client.set_operator(name, is_operator=is_operator))
    stdio.print_message(f"{name}: {_roles(user)}")
    stdio.print_result(user, fmt=fmt)


@user_verb.command(
    "rename",
    help="""Rename a user.

    The user keeps their roles, tokens, sessions, triggers and approvals. Finished runs and the audit log keep the old
    name. The old name still refers to this user in `approve`, and cannot be given to another user.
    """,
)
@click.argument("name", shell_complete=completion.complete_user)
@click.argument("new_name")
@stdio.result_option
@options.client_options
def rename_user(*, name: str, new_name: str, config: Config[ClientConfig], fmt: str = "table") -> None:
    check_user_name(new_name)
    user = call_with_accounts(config, lambda client: client.rename_user(name, new_name))
    stdio.print_message(f"{name}: renamed to {new_name}")
    stdio.print_result(user, fmt=fmt)


@user_verb.command(
    "link",
    help="""Link a Git provider account or a single sign-on (SSO) account to a user.

    Runs from the account's pushes, merges and pull requests then count as started by the user, who cannot approve them.
    A link by --id survives a change of the login name. With --sso, the user logs in with that subject, which replaces
    any earlier subject.
    """,
)
@click.argument("name", shell_complete=completion.complete_user)
@_FORGE
@_ID
@_LOGIN
@_SSO
@stdio.result_option
@options.client_options
def link_account(*, name: str, config: Config[ClientConfig], fmt: str = "table", **account: str) -> None:
    user = call_with_accounts(config, lambda client: client.link_account(name, **account))
    stdio.print_message(f"{name}: {_accounts(user)}")
    stdio.print_result(user, fmt=fmt)


@user_verb.command(
    "unlink",
    help="""Unlink matching accounts from a user. With --forge alone, unlink all accounts at that Git provider.

    Unlinking the SSO account ends the user's sessions and removes the roles that came from groups.
    """,
)
@click.argument("name", shell_complete=completion.complete_user)
@_FORGE
@_ID
@_LOGIN
@_SSO
@stdio.result_option
@options.client_options
def unlink_account(*, name: str, config: Config[ClientConfig], fmt: str = "table", **account: str) -> None:
    user = call_with_accounts(config, lambda client: client.unlink_account(name, **account))
    stdio.print_message(f"{name}: {_accounts(user) or 'no linked account'}")
    stdio.print_result(user, fmt=fmt)


@user_verb.command(
    "rm",
    help="""Delete users with their roles, tokens and sessions.

    First lists what will stop working, and asks for confirmation on a terminal: the users' repositories, triggers,
    notification channels, unfinished runs and invitations, and the tokens that they created for others. Finished runs
    are kept.
    """,
)
@click.argument("names", nargs=-1, required=True, shell_complete=completion.complete_user)
@offboarding_command(Client.fetch_user_dependents)
async def remove_users(client: Client, name: str, heir: str | None) -> Sequence[UserDependent]:
    transferred: Sequence[UserDependent] = []
    if heir is None:
        await client.remove_user(name)
    else:  # the transfer also removes the user
        transferred = await client.transfer_user(name, heir)
    stdio.print_message(f"{name}: removed")
    return transferred


def _explain_link(name: str, link: LoginLink) -> str:
    """Print how to use an invitation link, and return its URL."""
    if link["expires_at"] is None:
        stdio.print_message("this cluster has no token, so no login is required")
    else:
        stdio.print_message(
            f"send this link only to {name}; it works once, until {timestamps.format_timestamp(link['expires_at'])}"
        )
    return terminal.one_line(link["url"])


def _kind(user: Any) -> str:
    return "local, no password" if user["kind"] == "local" and not user["has_password"] else str(user["kind"])


def _roles(user: Any) -> str:
    roles = []
    if user["is_operator"]:
        roles.append("operator from a group" if user["is_operator_by_group"] else "operator")
    roles += [f"{role} of {project}" for project, role in user["roles"].items()]
    return ", ".join(roles) or "no role"


def _accounts(user: Any) -> str:
    accounts = user.get("accounts", ())  # older masters omit this field
    return terminal.one_line(", ".join(map(_account, accounts)))


def _account(account: Any) -> str:
    """Format a linked account, such as "ada #42 at https://github.com". Empty parts are left out."""
    account_id = f"#{account['account_id']}" if account["account_id"] else ""
    words = (*account["logins"], account_id, "at", account["provider"])
    return " ".join(filter(None, words))
