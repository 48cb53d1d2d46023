"""Offboarding for `user rm` and `member rm`: list what depends on a user, confirm, and optionally transfer it."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.commands.access.requests import call_with_accounts
from pistage.cli.screen import stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.access import UserDependent


def offboarding_command(
    fetch_dependents: Callable[[Client, str], Awaitable[Sequence[UserDependent]]],
) -> options.Decorator:
    """Return a decorator that turns `async def remove(client, name, heir)` into a command for removing users.

    For each user, the command lists the objects that depend on that user, such as triggers and tokens, and then calls
    `remove`. `heir` is the new owner given by `--transfer-to`. `remove` must return the objects that were transferred.
    """

    def decorate(remove: Callable[..., Awaitable[Sequence[UserDependent]]]) -> Callable[..., Any]:
        @click.option(
            "--transfer-to",
            "heir",
            metavar="USER",
            shell_complete=completion.complete_user,
            help="Transfer triggers and service account tokens to this user, and print their new secrets.",
        )
        @click.option("--dry-run", "is_dry_run", is_flag=True, help="Only list what would stop.")
        @click.option("--yes", "-y", "is_sure", is_flag=True, help="Do not ask for confirmation.")
        @stdio.result_option
        @options.client_options
        @functools.wraps(remove)
        def verb(
            *, names: tuple[str, ...], heir: str | None, fmt: str, config: Config[ClientConfig], **flags: bool
        ) -> None:
            is_dry_run = flags["is_dry_run"]
            is_sure = flags["is_sure"]
            result: dict[str, list[Any]] = {"removed": [], "dependents": [], "transferred": []}

            async def remove_all(client: Client) -> None:
                for name in names:
                    fetching = fetch_dependents(client, name)  # `_announce` awaits this, and handles its errors
                    result["dependents"] += await _announce(
                        name, fetching, heir, is_dry_run=is_dry_run, is_sure=is_sure
                    )
                    if not is_dry_run:
                        transferred = await remove(client, name, heir)
                        result["removed"].append(name)
                        result["transferred"] += transferred
                        print_renewed(transferred, fmt=fmt)

            try:
                call_with_accounts(config, remove_all)
            finally:  # print even after an error, because new secrets cannot be fetched again
                stdio.print_result(result, fmt=fmt)

        return verb

    return decorate


async def _announce(
    name: str, fetching: Awaitable[Sequence[UserDependent]], heir: str | None, *, is_dry_run: bool, is_sure: bool
) -> Sequence[UserDependent]:
    """Before a user is removed, print and return what depends on that user, such as triggers and tokens.

    Raise PistageError if the administrator is asked to confirm the removal and declines.
    """
    try:
        dependents = await fetching
    except PistageError as error:
        # Older masters cannot list dependents, so a plain removal goes on without the list. If the error instead means
        # that the name is wrong, the removal itself reports that.
        is_plain_removal = not is_dry_run and heir is None
        if error.code is Code.NOT_FOUND and is_plain_removal:
            return []
        raise
    for one in dependents:
        fate = f"goes to {heir}" if heir and one["is_transferable"] else "will stop"
        stdio.print_message(f"{name}: {_described(one)} {fate}", fg="yellow")
    if heir is None and any(one["is_transferable"] for one in dependents):
        stdio.print_message("--transfer-to USER transfers triggers and the tokens of service accounts")
    if is_dry_run:
        stdio.print_message(f"{name}: not removed{'' if dependents else '; nothing would stop'}")
        if heir is not None:
            stdio.print_message(f"a dry run does not check that {heir} exists and has the required roles")
        return dependents
    must_confirm = bool(dependents) and not is_sure
    if must_confirm and terminal.is_interactive() and not terminal.confirms(f"Remove {name}?"):
        raise PistageError(Code.CONFLICT, f"{name} was not removed")
    return dependents


def print_renewed(transferred: Sequence[UserDependent], *, fmt: str = "table") -> None:
    """Print the newly generated secrets of objects that were transferred from a removed user to a new owner.

    Afterwards, raise PistageError if any object could not be given a new secret.
    """
    for one in transferred:
        if "secret" in one and fmt == "table":
            stdio.print_message(f"{_described(one)} has a new secret, which is not shown again:")
            terminal.echo(terminal.one_line(f"{one['kind']} {one['project'] or '-'} {one['name']} {one['secret']}"))
    failed = [f"{_described(one)}: {one['problem']}" for one in transferred if "problem" in one]
    if failed:
        raise PistageError(Code.CONFLICT, f"no new secret for {'; '.join(failed)}", hint="set each of them up again")


def _described(one: UserDependent) -> str:
    place = f" in {one['project']}" if one["project"] else ""
    return f"the {one['kind'].replace('_', ' ')} {one['name']}{place}" + (f" ({one['url']})" if "url" in one else "")
