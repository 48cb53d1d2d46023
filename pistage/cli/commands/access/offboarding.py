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
            *,
            names: tuple[str, ...],
            heir: str | None,
            fmt: str,
            config: Config[ClientConfig],
            is_dry_run: bool,
            is_sure: bool,
        ) -> None:
            removal = _Removal(fetch_dependents, remove, heir=heir, fmt=fmt, is_dry_run=is_dry_run, is_sure=is_sure)
            try:
                call_with_accounts(config, lambda client: removal.remove_all(client, names))
            finally:  # print even after an error, because new secrets cannot be fetched again
                stdio.print_result(removal.result, fmt=fmt)

        return verb

    return decorate


def print_renewed(transferred: Sequence[UserDependent], *, fmt: str = "table") -> None:
    """Print the newly generated secrets of objects that were transferred from a removed user to a new owner.

    Afterwards, raise PistageError if any object could not be given a new secret.
    """
    for dependent in transferred:
        if "secret" in dependent and fmt == "table":
            stdio.print_message(f"{_describe(dependent)} has a new secret, which is not shown again:")
            terminal.echo(
                terminal.one_line(
                    f"{dependent['kind']} {dependent['project'] or '-'} {dependent['name']} {dependent['secret']}"
                )
            )
    failed = [f"{_describe(dependent)}: {dependent['problem']}" for dependent in transferred if "problem" in dependent]
    if failed:
        raise PistageError(Code.CONFLICT, f"no new secret for {'; '.join(failed)}", hint="set each of them up again")


class _Removal:
    """One execution of the command. `result` collects what it prints as JSON or YAML."""

    def __init__(
        self,
        fetch_dependents: Callable[[Client, str], Awaitable[Sequence[UserDependent]]],
        remove: Callable[..., Awaitable[Sequence[UserDependent]]],
        *,
        heir: str | None,
        fmt: str,
        is_dry_run: bool,
        is_sure: bool,
    ) -> None:
        self._fetch_dependents = fetch_dependents
        self._remove = remove
        self._heir = heir
        self._fmt = fmt
        self._is_dry_run = is_dry_run
        self._is_sure = is_sure
        self.result: dict[str, list[Any]] = {"removed": [], "dependents": [], "transferred": []}

    async def remove_all(self, client: Client, names: Sequence[str]) -> None:
        """List the dependents of each user, and remove the user unless this is a dry run."""
        for name in names:
            dependents = await self._dependents_of(client, name)
            self._print_dependents(name, dependents)
            if self._is_dry_run:
                self._print_dry_run_note(name, dependents)
                self.result["dependents"] += dependents
                continue
            self._confirm(name, dependents)
            self.result["dependents"] += dependents
            transferred = await self._remove(client, name, self._heir)
            self.result["removed"].append(name)
            self.result["transferred"] += transferred
            print_renewed(transferred, fmt=self._fmt)

    async def _dependents_of(self, client: Client, name: str) -> Sequence[UserDependent]:
        try:
            return await self._fetch_dependents(client, name)
        except PistageError as error:
            # Older masters cannot list dependents, so a plain removal goes on without the list. If the error instead
            # means that the name is wrong, the removal itself reports that.
            is_plain_removal = not self._is_dry_run and self._heir is None
            if error.code is Code.NOT_FOUND and is_plain_removal:
                return []
            raise

    def _print_dependents(self, name: str, dependents: Sequence[UserDependent]) -> None:
        for dependent in dependents:
            fate = f"goes to {self._heir}" if self._heir and dependent["is_transferable"] else "will stop"
            stdio.print_message(f"{name}: {_describe(dependent)} {fate}", fg="yellow")
        if self._heir is None and any(dependent["is_transferable"] for dependent in dependents):
            stdio.print_message("--transfer-to USER transfers triggers and the tokens of service accounts")

    def _print_dry_run_note(self, name: str, dependents: Sequence[UserDependent]) -> None:
        stdio.print_message(f"{name}: not removed{'' if dependents else '; nothing would stop'}")
        if self._heir is not None:
            stdio.print_message(f"a dry run does not check that {self._heir} exists and has the required roles")

    def _confirm(self, name: str, dependents: Sequence[UserDependent]) -> None:
        """On a terminal, ask before removing a user who has dependents. Raise PistageError if the answer is no."""
        must_confirm = bool(dependents) and not self._is_sure
        if must_confirm and terminal.is_interactive() and not terminal.confirms(f"Remove {name}?"):
            raise PistageError(Code.CONFLICT, f"{name} was not removed")


def _describe(dependent: UserDependent) -> str:
    place = f" in {dependent['project']}" if dependent["project"] else ""
    return f"the {dependent['kind'].replace('_', ' ')} {dependent['name']}{place}" + (
        f" ({dependent['url']})" if "url" in dependent else ""
    )
