"""The `whoami` command, which shows the current user and their roles."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from pistage.cli.arguments import options, timestamps
from pistage.cli.commands.access.requests import call_with_accounts
from pistage.cli.screen import stdio, terminal
from pistage.config.client import ClientConfig
from pistage.config.layers import Config

if TYPE_CHECKING:
    from pistage.api_types.cluster import BrowserSession


@click.command("whoami", help="Show the current user, their roles, and when the token expires.")
@stdio.format_option()
@options.client_options
def whoami_verb(*, fmt: str, config: Config[ClientConfig]) -> None:
    session = call_with_accounts(config, lambda client: client.fetch_session())
    if fmt not in {"table", "name"}:
        stdio.print_value(session, fmt=fmt)
        return
    terminal.echo(terminal.one_line(session["owner"]))
    if fmt == "table":
        for what, text in _facts(session, config.settings.project):
            terminal.echo(f"  {what:<8} {terminal.one_line(text)}")


def roles_of(session: BrowserSession) -> str:
    """Summarize the caller's roles in one line. On masters without user accounts, every caller is an administrator."""
    if session.get("is_operator", True):
        return "operator"
    roles = [f"{one['role']} of {one['name']}" for one in session["projects"] if one["role"]]
    return ", ".join(roles) or "no role"


def _facts(session: BrowserSession, chosen: str | None) -> Iterator[tuple[str, str]]:
    yield "roles", roles_of(session)
    yield "project", chosen or session.get("project") or "default"
    if credential := session.get("credential"):
        yield "by", credential
    if session["expires_at"]:
        yield "expires", timestamps.format_timestamp(session["expires_at"])
