"""The `login` and `logout` commands, which obtain and save a personal API token, or revoke it."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit
lazy import getpass
lazy import webbrowser

import click

from pistage.cli.arguments import options
from pistage.cli.commands.open import has_display
from pistage.cli.connection import client_of, why_logins_are_ignored
from pistage.cli.process import signals
from pistage.cli.screen import stdio, terminal
from pistage.config.addresses import is_loopback
from pistage.config.client import ClientConfig
from pistage.config.layers import Config, read_authority
from pistage.config.saved_tokens import SavedLogin, login_for, origin_of_login, read_logins, write_logins
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.files import read_text

if TYPE_CHECKING:
    from pathlib import Path

    from pistage.api_types.logins import TerminalToken
    from pistage.client import Client

#: An invitation link, such as `https://ci.example.org/login#CODE`. Anything from a slash after the code is ignored.
_LINK: Final = re.compile(r"(?P<server>https?://[^#\s]+)/login#(?P<code>[\w-]+)(/\S*)?")


@click.command(
    "login",
    help="""Log in to a cluster and save a personal token for later commands.

    Prints a code that you confirm in a browser. To log in without a browser, pass --user and enter your password, or
    pass the LINK of an invitation and choose a password. The password can also be read from standard input.

    The token is valid for all your projects, unless --project names one.
    """,
)
@click.argument("link", required=False)
@click.option("-u", "--user", metavar="NAME", help="Log in with the password of this user.")
@click.option("--browser/--no-browser", "has_browser", default=None, help="Start a browser, or only print the URL.")
@options.client_options
def login_verb(*, link: str | None, user: str | None, has_browser: bool | None, config: Config[ClientConfig]) -> None:
    if link is not None and user is not None:
        raise click.UsageError("--user cannot be used with an invitation link")
    file = options.logins_file()
    invitation: str | None = None
    if link is None:
        servers = _servers_in(config)
    else:
        servers, invitation = _parse_invitation(link, config)
    authorities = _trusted_authorities(servers, config, file)
    # Only `--project` restricts the token. A default project from a file or a variable does not.
    project = config.settings.project if config.origins["project"] == "flag" else None
    write_logins(file, read_logins(file))  # Check that the file is writable before a single-use invitation is spent.

    async def ask() -> TerminalToken:
        async with client_of(servers, None, authorities) as client:
            await _require_login_support(client)
            if invitation is None and user is None:
                return await _log_in_by_code(client, project, has_browser=has_browser)
            _warn_if_in_clear(servers)
            # Without `--user`, this is an invitation, for which the user chooses a password.
            password = _new_password() if user is None else _password(f"Password of {terminal.one_line(user)}: ")
            return await client.log_in(password, user=user, invitation=invitation, project=project)

    token = signals.run(ask())
    login = SavedLogin(servers, authorities, token["user"], token["id"], token["token"])
    # A saved login is replaced if all of its servers are among those of the new login.
    replaced = [one for one in read_logins(file) if set(one.servers) <= set(servers)]
    write_logins(file, [login, *(one for one in read_logins(file) if one not in replaced)])
    _print_login_summary(login, token)
    for one in replaced:
        try:
            signals.run(_revoke(one._replace(tls_ca=authorities)))
        except PistageError as error:
            stdio.print_message(f"note: {error}", fg="yellow")


@click.command("logout", help="Revoke and delete the token that `pistage login` saved for a cluster.")
@options.client_options
def logout_verb(*, config: Config[ClientConfig]) -> None:
    file = options.logins_file()
    servers = config.settings.server
    logins = read_logins(file)
    if (login := login_for(servers, logins)) is None:
        stdio.print_message(f"you are not logged in to {', '.join(servers)}" if servers else "you are not logged in")
        return
    write_logins(file, [one for one in logins if one is not login])
    signals.run(_revoke(login._replace(tls_ca=read_authority(config.settings))))
    stdio.print_message(f"{login.user} is logged out of {', '.join(login.servers)}")
    # Without a configured server, commands use the newest saved login. In that case, say which login is used next.
    if config.origins["server"] != origin_of_login(file):
        return
    remaining = read_logins(file)
    if remaining:
        stdio.print_message(f"note: commands go to {', '.join(remaining[0].servers)} now, where you are also logged in")


def _servers_in(config: Config[ClientConfig]) -> list[str]:
    if not config.settings.server:
        hint = "`pistage login --server URL`; `pistage dev` and a local run need no login"
        raise PistageError(Code.USAGE, "no server is configured", hint=hint)
    return [server.rstrip("/") for server in config.settings.server]


def _trusted_authorities(servers: Sequence[str], config: Config[ClientConfig], file: Path) -> str:
    """Return the CA certificates to trust for a login to `servers`, or "" if there are none.

    The setting `tls_ca` counts only if the user has configured it. It may also have been filled in from the saved
    logins in `file`, and could then belong to another cluster. Without a configured value, the certificates of a
    previous login to the same servers are reused.
    """
    previous_login = login_for(servers, read_logins(file))
    # `config.origins` tells where each setting came from.
    is_ca_configured = config.origins["tls_ca"] not in {"default", origin_of_login(file)}
    if is_ca_configured:
        return read_authority(config.settings)
    return previous_login.tls_ca if previous_login else ""


def _parse_invitation(link: str, config: Config[ClientConfig]) -> tuple[list[str], str]:
    """Parse a user's invitation link, and return the URLs of the masters to contact and the link's code.

    The link lets the user set a password. By default, the server in the link is contacted. The configured masters are
    used instead if they include that server, or if they were given with `--server`.
    """
    if (found := _LINK.fullmatch(link.strip())) is None:
        raise PistageError(
            Code.USAGE,
            "expected an invitation link, such as https://ci.example.org/login#CODE",
            hint="quote the link; use --server for a server and --user for a user",
        )
    configured = [server.rstrip("/") for server in config.settings.server]
    has_server_flag = bool(configured) and config.origins["server"] == "flag"
    if found["server"] in configured or has_server_flag:
        return configured, found["code"]
    return [found["server"]], found["code"]


async def _require_login_support(client: Client) -> None:
    try:
        offered = await client.fetch_login_options()
    except PistageError as error:
        if error.code not in {Code.UNAUTHENTICATED, Code.NOT_FOUND}:
            raise
        hint = "upgrade its masters; until then set token_file to the cluster token"
        raise PistageError(Code.NOT_FOUND, f"{client.server} does not support user accounts", hint=hint) from None
    if not offered["needs_login"]:
        raise PistageError(
            Code.USAGE, f"{client.server} does not require a login", hint="pass --server to other commands"
        )
    if not (offered["takes_passwords"] or offered["sso"]):
        hint = "add a user with the cluster token: `pistage user add NAME`"
        raise PistageError(Code.CONFLICT, f"{client.server} has no user who can log in", hint=hint)


async def _log_in_by_code(client: Client, project: str | None, *, has_browser: bool | None) -> TerminalToken:
    """Show a code, and poll until the user has confirmed it in a browser. `has_browser` is None to auto-detect."""
    device_login = await client.begin_device_login(project)
    url = terminal.one_line(device_login.get("url") or client.server + device_login["path"])
    stdio.print_message(f"your code is {device_login['code']}", bold=True)
    stdio.print_message(f"confirm it within {device_login['expires_in_s'] // 60} minutes at {url}")
    if has_browser or (has_browser is None and has_display(os.environ, sys.platform)):
        if not webbrowser.open(url):
            stdio.print_message("could not start a browser: open the URL yourself")
    while (token := await client.fetch_device_token(device_login["secret"])) is None:
        await client.pause(device_login["interval_s"])
    return token


def _warn_if_in_clear(servers: Sequence[str]) -> None:
    urls = [urlsplit(server) for server in servers]
    unencrypted = (url for url in urls if url.scheme == "http")
    if any(not is_loopback(url.hostname or "") for url in unencrypted):
        stdio.print_message("note: without https://, the password crosses the network unencrypted", fg="yellow")


def _new_password() -> str:
    password = _password(f"New password, at least {limits.PASSWORD_CHARS_MIN} characters: ")
    if sys.stdin.isatty() and _password("Repeat the password: ") != password:
        raise PistageError(Code.USAGE, "the two passwords differ", hint="try again; the invitation is still valid")
    return password


def _password(prompt: str) -> str:
    if sys.stdin.isatty():
        try:
            password = getpass.getpass(prompt)
        except EOFError:
            password = ""
    else:
        password = read_text("-").removesuffix("\n").removesuffix("\r")
    if not password or "\n" in password:
        raise PistageError(
            Code.USAGE, "expected a password on a single line", hint="type it, or write it to standard input"
        )
    return password


def _print_login_summary(login: SavedLogin, token: TerminalToken) -> None:
    """Confirm the login, and warn if commands without options would not use it."""
    scope = f"project {token['project']}" if token["project"] else "all your projects"
    expires_at = token["expires_at"]
    until = f", until {expires_at[:10]}" if expires_at else ""
    stdio.print_message(f"logged in to {', '.join(login.servers)} as {login.user}, for {scope}{until}")
    default_config = options.load_client(None, {})  # what a command without `--config` or other options would use
    default_servers = default_config.settings.server
    is_default_cluster = bool(default_servers) and login_for(default_servers, [login]) is not None
    if not is_default_cluster:
        reason = why_logins_are_ignored(default_config) or "commands are configured for another cluster"
        stdio.print_message(f"note: {reason}; add --server {login.servers[0]}", fg="yellow")
    elif default_config.settings.token != login.token:
        key = "token" if default_config.settings.token else "token_file"
        stdio.print_message(f"note: commands use another token, from {default_config.origins[key]}", fg="yellow")


async def _revoke(login: SavedLogin) -> None:
    """Revoke the token of a saved login, unless it is already invalid. Raise PistageError if it remains valid."""
    try:
        async with client_of(login.servers, login.token, login.tls_ca) as client:
            await client.revoke_token(login.token_id)
    except PistageError as error:
        if error.code is not Code.UNAUTHENTICATED:
            message = f"the token {login.token_id} was deleted locally, but not revoked: {error.message}"
            raise PistageError(error.code, message, hint=f"`pistage token rm {login.token_id}` revokes it") from None
