"""The `token create|ls|rm` commands, which manage API tokens and retire the cluster token."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import completion
from pistage.cli.arguments import options, timestamps
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.commands.access.requests import ROLE_CHOICE, call_with_accounts
from pistage.cli.screen import stdio
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.converters import labels_in
from pistage.config.layers import Config
from pistage.core import limits
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.access import NewToken

_DAY_S: Final = 24 * 3_600

token_verb = CommandGroup("token", aliases={"revoke": "rm"}, help="Create, list and revoke API tokens.")


@token_verb.command(
    "create",
    help="""Create an API token and print it to standard output. The token is shown only once.

    The token is limited to the project given by --project. Without that option, a cluster administrator's token covers
    the whole cluster. Any other user's token covers the configured project, else the user's only project, else
    `default`.

    Users can create their own tokens, project admins those of the project's service accounts, and cluster
    administrators those of any user. A token that is created with another token of the same user cannot exceed that
    token's permissions or lifetime.

    A token with --scope serves only Prometheus or an autoscaler, and does not expire unless --expires is given. Its
    user must be a cluster administrator, preferably a service account.
    """,
)
@click.option(
    "--user", metavar="NAME", shell_complete=completion.complete_user, help="Owner of the token. Default: you."
)
@click.option("--role", type=ROLE_CHOICE, help="Highest role that the token grants. Default: the user's role.")
@options.duration_option("--expires", "age_s", "Lifetime, such as 12h or 30d. Default: 90d.")
@click.option("--name", default="", metavar="TEXT", help="Description, shown by `pistage token ls`.")
@click.option("--all-projects", "is_for_all", is_flag=True, help="Cover every project in which the user has a role.")
@click.option("--scope", type=click.Choice(["metrics", "autoscaler"]), help="The only purpose of the token.")
@click.option(
    "--label", "labels", multiple=True, metavar="LABEL=VALUE", help="Label of the autoscaler's agents; repeatable."
)
@click.option(
    "--assign",
    "assigned",
    multiple=True,
    metavar="PROJECT",
    shell_complete=completion.complete_project,
    help="Project that the autoscaler's agents are dedicated to; repeatable.",
)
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
    scope: str | None = None,
    labels: Sequence[str] = (),
    assigned: Sequence[str] = (),
    fmt: str = "table",
) -> None:
    if age_s is not None and not 1 <= age_s <= limits.TOKEN_S_MAX:
        raise PistageError(Code.USAGE, f"--expires: expected 1s to {limits.TOKEN_S_MAX // _DAY_S}d")
    # Only an explicit --project is sent as the token's limit. Otherwise the master chooses, as the help describes.
    has_project_option = config.origins["project"] == "flag"
    project = config.settings.project if has_project_option else None
    if is_for_all and project is not None:
        raise PistageError(Code.USAGE, "--all-projects and --project cannot be used together")
    made = call_with_accounts(
        config,
        lambda client: client.create_token(
            user=user,
            project=project,
            is_for_all_projects=is_for_all,
            role=role,
            age_s=age_s,
            name=name,
            scope=scope,
            agent_labels=labels_in(labels),
            agent_projects=assigned,
        ),
    )
    stdio.print_result(made, fmt=fmt, text=made["token"])
    _describe(made)


@token_verb.command(
    "ls",
    help="""List tokens, without their secrets.

    Users see their own tokens, project admins also those of the project's service accounts, and cluster administrators
    all tokens.
    """,
)
@click.option("--user", metavar="NAME", shell_complete=completion.complete_user, help="Only this user's tokens.")
@stdio.format_option()
@options.client_options
def list_tokens(*, user: str | None, fmt: str, config: Config[ClientConfig]) -> None:
    columns: dict[str, stdio.Cell] = {
        "ID": lambda one: str(one["id"]),
        "USER": lambda one: str(one["user"] or "-"),
        "PROJECT": lambda one: str(one["project"] or ",".join(one.get("agent_projects", ())) or "(all)"),
        "ROLE": _access,
        "CREATOR": lambda one: str(one["owner"] or "-"),
        "EXPIRES": _expiry,
        "USED": stdio.age_of("used_at"),
        "NAME": lambda one: str(one["name"]),
    }
    stdio.print_items(
        call_with_accounts(config, lambda client: all_items(partial(client.fetch_tokens, user=user))), columns, fmt=fmt
    )


@token_verb.command(
    "rm",
    help="""Revoke tokens by ID.

    The ID `cluster` retires the cluster token: masters and agents keep using it, but commands, scripts and browsers
    cannot. This needs a user who is a cluster administrator. A new token in `token_file` has administrator rights
    again.
    """,
)
@click.argument("token_ids", metavar="IDS", nargs=-1, required=True)
@click.option(
    "--end-joins", "ends_joins", is_flag=True, help="With `cluster`: also require a join token for new agents."
)
@stdio.result_option
@options.client_options
def revoke_tokens(
    *, token_ids: tuple[str, ...], config: Config[ClientConfig], ends_joins: bool = False, fmt: str = "table"
) -> None:
    async def revoke(client: Client) -> None:
        for token_id in token_ids:
            await client.revoke_token(token_id, ends_joins=ends_joins)
            stdio.print_message(f"{token_id}: revoked")

    call_with_accounts(config, revoke)
    stdio.print_result({"removed": list(token_ids)}, fmt=fmt)


def _describe(made: NewToken) -> None:
    """Print what a new token grants and when it expires. `made["allows"]` is its effective role, if it has any."""
    where = "all projects" if made["project"] is None else f"project {made['project']}"
    allows = _access(made) if "scope" in made else f"{made['allows'] or 'no role'} in {where}"
    until = timestamps.format_timestamp(made["expires_at"]) if made["expires_at"] else "it is revoked"
    stdio.print_message(f"token {made['id']} of {made['user']}: {allows}, until {until}")
    if made.get("ends_with_groups"):
        stdio.print_message(
            "in a strict project, the token expires with the user's SSO group role; use a service account", fg="yellow"
        )
    elif made["is_shortened"]:
        stdio.print_message(
            "the token expires with the token that created it; use the console for a longer lifetime", fg="yellow"
        )
    if made["allows"] is None:
        project = "" if made["project"] is None else f" --project {made['project']}"
        stdio.print_message(f"to grant a role: pistage member add {made['user']} --role ROLE{project}", fg="yellow")


def _access(token: Any) -> str:
    """Describe what a token grants: its scope, its own role, or its user's role. The cluster token has no user."""
    if "scope" in token:
        return " ".join([f"{token['scope']} only", *(f"{key}={value}" for key, value in token["agent_labels"].items())])
    if token["role"]:
        return str(token["role"])
    return "(the user's)" if token["user"] else "operator"


def _expiry(token: Any) -> str:
    if (at := stdio.parse_time(token["expires_at"])) is None:
        return "never"
    return "expired" if at <= datetime.now(UTC) else timestamps.format_timestamp(token["expires_at"])
