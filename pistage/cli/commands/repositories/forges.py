"""The `forge add|ls|rm` commands, which manage Git providers ("forges") and their credentials."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import stdio
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_certificates, read_secret, read_token_file

FILE: Final = click.Path(dir_okay=False, allow_dash=True, path_type=Path)

forge_verb = CommandGroup("forge", help="Connect a Git provider (forge): GitHub, GitLab, Gitea or Forgejo.")


@forge_verb.command("ls", help="List Git providers, without their credentials.")
@stdio.format_option()
@connected()
async def list_forges(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "FORGE": lambda one: str(one["name"]),
        "KIND": lambda one: str(one["kind"]),
        "URL": lambda one: str(one["url"]),
        "CREDENTIALS": _credentials,
        "REPOSITORIES": lambda one: str(one["repositories"]),
        "UPDATED": stdio.age_of("at"),
        "OWNER": lambda one: str(one["owner"]),
        "EXPIRES": _first_expiry,
    }
    forges = await all_items(client.fetch_forges)
    stdio.print_items(forges, columns, fmt=fmt, name="name")
    for forge in forges:
        for pattern in forge.get("followed", ()):  # such as `shop/*`, whose new repositories are added automatically
            stdio.print_message(f"following {forge['name']}/{pattern}")
    for forge in forges:
        for warning in forge.get("warnings", ()):
            stdio.print_message(warning, fg="yellow")


def _first_expiry(forge: Any) -> str:
    """Return the date on which the first of a provider's tokens expires, as YYYY-MM-DD, or "-"."""
    expiries = [forge.get("token_expires_at"), forge.get("clone_token_expires_at")]
    first = min(filter(None, expiries), default="-")
    return str(first)[:10]


def _credentials(forge: Any) -> str:
    own = f"App {forge['app_id']}" if forge["app_id"] else "token"
    return f"{own}, clone token" if forge["has_clone_token"] else own


@forge_verb.command(
    "add",
    help="""Add a Git provider after verifying its credentials. Run the command again to replace them, which also
    renews and tests the login and all webhooks. The clone token and the CA certificate stay if you omit them.

    URL is the provider's home page. The credentials are stored encrypted and never given to steps. For this command,
    --token-file is the provider's token; pass the Pistage token with --cluster-token-file.
    """,
)
@click.argument("name")
@click.option("--gitea", metavar="URL", help="URL of a Gitea or Forgejo server.")
@click.option(
    "--github",
    metavar="[URL]",
    is_flag=False,
    flag_value="https://github.com",
    help="GitHub, or the URL of a GitHub Enterprise Server.",
)
@click.option(
    "--gitlab",
    metavar="[URL]",
    is_flag=False,
    flag_value="https://gitlab.com",
    help="GitLab.com, or the URL of a self-managed GitLab.",
)
@click.option("--token-file", "forge_token_file", type=FILE, help="File with the provider's token (- for stdin).")
@click.option("--app-id", metavar="ID", help="ID of a GitHub App, instead of a token.")
@click.option("--app-key-file", type=FILE, help="File with the private key of the GitHub App.")
@click.option("--clone-token-file", type=FILE, help="File with a read-only token that agents use to clone.")
@click.option("--ca-file", type=FILE, help="File with the provider's CA certificate, in PEM.")
@click.option("--move", "is_move", is_flag=True, help="The same server has this new URL: keep its repositories.")
@options.unset_option({"clone-token-file": {"clone_token": ""}, "ca-file": {"authority": ""}})
@stdio.result_option
@partial(options.client_options, renamed={"token_file": "--cluster-token-file"})
def add_forge(
    *,
    name: str,
    gitea: str | None,
    github: str | None,
    gitlab: str | None,
    forge_token_file: Path | None,
    app_id: str | None,
    app_key_file: Path | None,
    clone_token_file: Path | None,
    unset: dict[str, object],
    ca_file: Path | None,
    config: Config[ClientConfig],
    is_move: bool = False,
    fmt: str = "table",
) -> None:
    given = [(kind, url) for kind, url in (("gitea", gitea), ("github", github), ("gitlab", gitlab)) if url is not None]
    if len(given) != 1:
        raise PistageError(Code.USAGE, "expected one of --gitea URL, --github [URL] and --gitlab [URL]")
    has_only_token = forge_token_file is not None and app_id is None and app_key_file is None
    has_only_app = forge_token_file is None and app_id is not None and app_key_file is not None
    if not (has_only_token or has_only_app):
        raise PistageError(Code.USAGE, "expected --token-file, or for a GitHub App --app-id and --app-key-file")
    kind, url = given[0]
    body: dict[str, Any] = {
        "kind": kind,
        "url": url,
        "token": read_token_file(forge_token_file) if forge_token_file else "",
        "app_id": app_id or "",
        "app_key": read_secret(app_key_file) if app_key_file else "",
    }
    if clone_token_file:
        body["clone_token"] = read_token_file(clone_token_file)
    if ca_file:
        body["authority"] = read_certificates(ca_file)
    body = options.with_unset(body, unset)
    if is_move:  # older masters reject the key
        body["move"] = True
    # With `lasting`, the call fails with that explanation if the cluster would end together with this command.
    added = call_cluster(
        config, lambda client: client.put_forge(name, body), lasting="a Git provider can start runs at any time"
    )
    for warning in added["warnings"]:
        stdio.print_message(warning, fg="yellow")
    stdio.print_message(
        f"Git provider {name}: {'added' if added['is_new'] else 'replaced'}; {url} accepted the credentials"
    )
    if added["is_new"]:
        stdio.print_message(f"add a repository: pistage repo add {name}/OWNER/REPOSITORY")
    stdio.print_result(added, fmt=fmt)


@forge_verb.command("rm", help="Delete a Git provider and its credentials. Remove its repositories first.")
@click.argument("name")
@stdio.result_option
@connected()
async def remove_forge(client: Client, *, name: str, fmt: str = "table") -> None:
    await client.delete_forge(name)
    stdio.print_message(f"{name}: removed")
    stdio.print_result({"removed": [name]}, fmt=fmt)
