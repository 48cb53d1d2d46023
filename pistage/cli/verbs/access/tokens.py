"""The verbs `token create|ls|rm`."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import completion
from pistage.cli.arguments import moments, options
from pistage.cli.root import CommandGroup
from pistage.cli.screen import stdio
from pistage.cli.verbs.access.requests import ROLE_CHOICE, ask
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core import limits
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.access import NewToken

_DAY_S: Final = 24 * 3_600

token_verb = CommandGroup("token", aliases={"revoke": "rm"}, help="Make, list and revoke tokens of users.")


@token_verb.command(
    "create",
    help="""Make a token, and print it alone on standard output. It is never shown again.

    A token is for the project that --project names. Without that, an operator's is for the whole cluster; anybody
    else's is for the configured project, else for their only one, else for `default`. Everybody makes their own tokens,
    an operator anybody's, and an admin those of the project's service accounts. A token that is made with a token of
    the same user allows no more than that one, and expires no later.
    """,
)
@click.option("--user", metavar="NAME", shell_complete=completion.complete_user, help="Whose it is; yours by default.")
@click.option("--role", type=ROLE_CHOICE, help="The most that it allows; by default whatever its user may do.")
@options.duration_option("--expires", "age_s", "How long it is valid, such as 12h or 30d; 90d by default.")
@click.option("--name", default="", metavar="TEXT", help="What it is for; `pistage token ls` shows it.")
@click.option("--all-projects", "is_for_all", is_flag=True, help="For every project in which its user has a role.")
@stdio.result_option
@options.client_options
def create_token(
    *,
    user: str | None,
    role: str | None,
    age_s: float | None,
    name: str,
    is_for_all: bool,
    config: Config[ClientConfig],
    fmt: str = "table",
) -> None:
    if age_s is not None and not 1 <= age_s <= limits.TOKEN_S_MAX:
        raise PistageError(Code.USAGE, f"--expires: expected 1s to {limits.TOKEN_S_MAX // _DAY_S}d")
    project = config.settings.project if config.origins["project"] == "flag" else None
    if is_for_all and project is not None:
        raise PistageError(Code.USAGE, "--all-projects and --project exclude each other")
    made = ask(
        config,
        lambda client: client.create_token(
            user=user, project=project, is_for_all_projects=is_for_all, role=role, age_s=age_s, name=name
        ),
    )
    stdio.print_result(made, fmt=fmt, text=made["token"])
    _describe(made)


@token_verb.command(
    "ls",
    help="""List tokens, without their secrets.

    Everybody sees their own, an admin also those of service accounts for the project, an operator all.
    """,
)
@click.option("--user", metavar="NAME", shell_complete=completion.complete_user, help="Only those of this user.")
@stdio.format_option()
@options.client_options
def list_tokens(*, user: str | None, fmt: str, config: Config[ClientConfig]) -> None:
    columns: dict[str, stdio.Cell] = {
        "ID": lambda one: str(one["id"]),
        "USER": lambda one: str(one["user"] or "-"),
        "PROJECT": lambda one: str(one["project"] or "(all)"),
        "ROLE": lambda one: str(one["role"] or ("(the user's)" if one["user"] else "operator")),
        "BY": lambda one: str(one["owner"] or "-"),
        "EXPIRES": _expiry,
        "USED": stdio.age_of("used_at"),
        "NAME": lambda one: str(one["name"]),
    }
    stdio.print_items(ask(config, lambda client: all_items(partial(client.fetch_tokens, user=user))), columns, fmt=fmt)


@token_verb.command(
    "rm",
    help="""Revoke tokens by their ids.

    The id `cluster` retires the cluster's token: masters and agents go on with it, but commands, scripts and browsers
    are refused. Only an operator who is a user can do that. A new token in `token_file` is an operator's again.
    """,
)
@click.argument("token_ids", metavar="IDS", nargs=-1, required=True)
@click.option("--end-joins", "ends_joins", is_flag=True, help="With `cluster`: new agents need a join token, too.")
@stdio.result_option
@options.client_options
def revoke_tokens(
    *, token_ids: tuple[str, ...], config: Config[ClientConfig], ends_joins: bool = False, fmt: str = "table"
) -> None:
    async def revoke(client: Client) -> None:
        for token_id in token_ids:
            await client.revoke_token(token_id, ends_joins=ends_joins)
            stdio.say(f"{token_id}: revoked")

    ask(config, revoke)
    stdio.print_result({"removed": list(token_ids)}, fmt=fmt)


def _describe(made: NewToken) -> None:
    where = "all projects" if made["project"] is None else f"project {made['project']}"
    until = moments.second_of(made["expires_at"] or "")
    stdio.say(f"token {made['id']} of {made['user']}: {made['allows'] or 'no role'} in {where}, until {until}")
    if made.get("ends_with_groups"):
        stdio.say("it expires with a role from a group in a strict project; use a service account", fg="yellow")
    elif made["is_shortened"]:
        stdio.say("it expires with the token that made it; one from the console can last longer", fg="yellow")
    if made["allows"] is None:
        project = "" if made["project"] is None else f" --project {made['project']}"
        stdio.say(f"to give it one: pistage member add {made['user']} --role ROLE{project}", fg="yellow")


def _expiry(token: Any) -> str:
    if (at := stdio.parse_time(token["expires_at"])) is None:
        return "never"
    return "expired" if at <= datetime.now(UTC) else moments.second_of(token["expires_at"])
