"""The `registry login|ls|logout` commands, which manage credentials for container registries.

`login` passes `may_found` to `call_cluster`, which may then create ("found") a local cluster if there is none yet.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final
lazy import getpass

import click

from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.commands.secrets import scope_text
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import findings, stdio
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.plans.registries import check_registry_username, registry_host
from pistage.core.plans.secrets import PUSH_LOGIN
from pistage.errors import Code, PistageError
from pistage.files import read_text

_UNKNOWN_USER: Final = "?"


registry_verb = CommandGroup(
    "registry",
    aliases={"add": "login", "rm": "logout"},
    help="""Manage credentials for container registries. They are stored encrypted, and agents use them to pull the
    images of all steps. Builds push only with credentials that were stored with --push.
    """,
)


@registry_verb.command("ls", help="List registries with stored credentials, without the passwords.")
@stdio.format_option()
@connected()
async def list_registries(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "REGISTRY": lambda one: str(one["name"]),
        "USER": lambda one: str(one["username"] or _UNKNOWN_USER),
        "UPDATED": stdio.age_of("at"),
        "OWNER": lambda one: str(one["owner"]),
        "SOURCE": lambda one: str(one.get("source") or "built-in"),
        "SCOPE": _pull_scope,
    }
    stdio.print_items(await all_items(client.fetch_registries), columns, fmt=fmt, name="name")
    if fmt != "table":
        return
    for secret in await all_items(client.fetch_secrets):
        if secret["name"].startswith(PUSH_LOGIN):
            stdio.print_message(_push_login_line(secret))


def _push_login_line(secret: Any) -> str:
    return f"{secret['name'].removeprefix(PUSH_LOGIN)}: builds push with a stored login, for {scope_text(secret)}"


def _pull_scope(login: Any) -> str:
    return "every run, untrusted ones too" if login["untrusted"] else "every run"


def _restriction(flag: str, key: str, metavar: str, what: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(flag, key, multiple=True, metavar=metavar, help=f"With --push: restrict to {what}; repeatable.")


@registry_verb.command(
    "login",
    help="""Store or replace the credentials for a registry. The credentials are not verified.

    HOST is the first part of an image name, such as ghcr.io or registry.example.org:5000. Docker Hub is docker.io. The
    password is read from standard input or from a hidden prompt.

    With --push, the credentials are only for `build` and `publish`, and never for untrusted runs. They are stored
    as the secret push:HOST. Restrictions that you omit keep their values; `pistage secret set` can remove them.
    """,
)
@click.argument("host")
@click.option("-u", "--username", metavar="USER", help="User name. Default: prompt for it.")
@click.option(
    "--from",
    "source",
    metavar="SOURCE",
    help="External source of the password, which the masters read on demand: file:NAME, env:NAME,"
    " vault:MOUNT/PATH#FIELD, or helper:NAME for a Docker credential helper. Cluster administrators only.",
)
@click.option(
    "--untrusted/--no-untrusted",
    default=None,
    help="Allow or deny use by untrusted runs.",
)
@click.option("--push", is_flag=True, help="Store the credentials for pushes instead of pulls.")
@click.option("--new", "is_new", is_flag=True, help="With --push: only add a login; fail instead of replacing one.")
@_restriction("--repo", "repositories", "REPOSITORY", "this repository")
@_restriction("--branch", "branches", "PATTERN", "matching branches of --repo")
@_restriction("--tag", "tags", "PATTERN", "matching Git tags of --repo")
@_restriction("--environment", "environments", "ENVIRONMENT", "deployments that meet this environment's rule")
@_restriction("--approved-by", "approved_by", "WHO", "tasks that this user, role:ROLE or group:GROUP has approved")
@_restriction("--agent", "agents", "LABEL=VALUE", "agents with this label")
@stdio.result_option
@options.client_options
def log_in(
    *,
    host: str,
    username: str | None,
    untrusted: bool | None,
    config: Config[ClientConfig],
    fmt: str = "table",
    push: bool = False,
    source: str | None = None,
    is_new: bool = False,
    **restrictions: tuple[str, ...],
) -> None:
    host = registry_host(host)
    rule = {key: list(values) for key, values in restrictions.items() if values}  # such as {"branches": ["main"]}
    if push and untrusted:
        raise click.UsageError("--untrusted cannot be used with --push")
    if is_new and not push:
        raise click.UsageError("--new needs --push; a registry has only one login for pulls")
    if rule and not push:
        raise click.UsageError("restrictions such as --repo need --push; every trusted run may pull")
    username = _username_to_store(username, host, source)
    password = "" if source else _password(username, host)  # with --from, the masters read the password on demand
    if push:
        _store_push_login(config, host, username, password, source=source, rule=rule, is_new=is_new, fmt=fmt)
    else:
        _store_pull_login(config, host, username, password, source=source, untrusted=untrusted, fmt=fmt)


def _store_push_login(
    config: Config[ClientConfig],
    host: str,
    username: str,
    password: str,
    *,
    source: str | None,
    rule: dict[str, list[str]],
    is_new: bool,
    fmt: str,
) -> None:
    """Store a login for pushes as the secret `push:HOST`, and print the result. `rule` restricts who may use it."""
    external = {"source": source} if source else {}
    sent = {**rule, **external, "value": f"{username}:{password}"}
    secret = call_cluster(
        config, lambda client: client.put_secret(PUSH_LOGIN + host, sent, is_new=is_new), may_found=True
    )
    stdio.print_message(f"{_push_login_line(secret)}; pulls use the login that is stored without --push")
    for finding in secret.get("warnings") or []:
        stdio.print_message(findings.line(finding, host), fg="yellow")
    stdio.print_result(secret, fmt=fmt)


def _store_pull_login(
    config: Config[ClientConfig],
    host: str,
    username: str,
    password: str,
    *,
    source: str | None,
    untrusted: bool | None,
    fmt: str,
) -> None:
    """Store the login with which agents pull images from `host`, and print the result."""
    credential = {"source": source} if source else {"password": password}
    body: dict[str, Any] = {"username": username, **credential}
    if untrusted is not None:
        body["untrusted"] = untrusted
    login = call_cluster(config, lambda client: client.put_registry(host, body), may_found=True)
    user = login["username"] or username or f"the user of {source}"
    stdio.print_message(f"{login['name']}: images are pulled as {user}, for {_pull_scope(login)}")
    stdio.print_result(login, fmt=fmt)


def _username_to_store(given: str | None, host: str, source: str | None) -> str:
    """Return the user name from -u or from a prompt, or "" if a Docker credential helper supplies the name."""
    if given is None and source and source.startswith("helper:"):
        return ""
    username = _asked_username(host) if given is None else given
    check_registry_username(username)
    return username


def _asked_username(host: str) -> str:
    if not sys.stdin.isatty():
        raise PistageError(
            Code.USAGE, "the user name is missing", hint="pass it with -u; standard input is read as the password"
        )
    sys.stderr.write(f"User at {host}: ")
    sys.stderr.flush()
    return sys.stdin.readline().strip()


def _password(username: str, host: str) -> str:
    if sys.stdin.isatty():
        password = getpass.getpass(f"Password of {username} at {host}: ")
    else:
        password = read_text("-")
        # Strip the newline of a single line only: some registries accept a multi-line JSON key as the password.
        if password.count("\n") == 1:
            password = password.removesuffix("\n").removesuffix("\r")
    if not password.strip():
        raise PistageError(Code.USAGE, "the password is empty", hint="type it, or write it to standard input")
    return password


@registry_verb.command(
    "logout", help="Delete the credentials for registries. Agents keep the images that they have pulled."
)
@click.argument("hosts", nargs=-1, required=True)
@click.option("--push", is_flag=True, help="Delete the credentials for pushes instead of pulls.")
@click.option("--repo", "repository", metavar="REPOSITORY", help="With --push: only those of this repository.")
@stdio.result_option
@options.client_options
def log_out(
    *,
    hosts: tuple[str, ...],
    config: Config[ClientConfig],
    fmt: str = "table",
    push: bool = False,
    repository: str | None = None,
) -> None:
    if repository is not None and not push:
        raise click.UsageError("--repo needs --push")
    registries = [registry_host(host) for host in hosts]

    async def remove(client: Client) -> None:
        for registry in registries:
            if push:
                await client.delete_secret(PUSH_LOGIN + registry, repository=repository)
            else:
                await client.delete_registry(registry)
            stdio.print_message(f"{registry}: credentials removed")

    call_cluster(config, remove)
    stdio.print_result({"removed": registries}, fmt=fmt)
