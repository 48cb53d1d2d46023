"""The verbs `secret ls|set|rm|rotate-key`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.connection import ask, connected
from pistage.cli.root import CommandGroup
from pistage.cli.screen import stdio
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core import limits
from pistage.core.repositories.ref_rules import refs_text
from pistage.core.values.text import strip_invisible
from pistage.errors import Code, PistageError
from pistage.files import decoded, display_name, read_bytes

_STDIN: Final = Path("-")
_NO_TEXT: Final = (
    "a secret is a text in UTF-8. Keep any other file, such as a key store, in base64: "
    "`base64 FILE | pistage secret set NAME`, and `base64 -d` in the step"
)


secret_verb = CommandGroup(
    "secret",
    aliases={"add": "set"},
    help="Store encrypted secrets for steps. A definition names them in `secrets`; nobody can read them back.",
)


@secret_verb.command("ls", help="List secrets and who may use them, without their values.")
@stdio.format_option()
@connected()
async def list_secrets(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "SECRET": lambda one: str(one["name"]),
        "VERSION": lambda one: str(one["version"]),
        "SET": stdio.age_of("at"),
        "BY": lambda one: str(one["owner"]),
        "FOR": _users,
        "FROM": lambda one: str(one.get("source") or "the state"),
    }
    stdio.print_items(await all_items(client.fetch_secrets), columns, fmt=fmt, name="name")


def _users(secret: Any) -> str:
    """Who may use a secret, in words."""
    runs = f"action {' or '.join(secret['actions'])}" if secret["actions"] else "every run"
    if repositories := secret.get("repositories"):
        refs = refs_text(secret["branches"], secret["tags"])
        runs = f"{runs + ' in' if secret['actions'] else 'runs of'} {' or '.join(repositories)}{refs and f' ({refs})'}"
    agents = f" on {', '.join(secret['agents'])}" if secret["agents"] else ""
    approved = f", if approved by {' or '.join(secret['approved_by'])}" if secret.get("approved_by") else ""
    suspended = "".join(f"; suspended for {one['repository']}: {one['reason']}" for one in secret.get("suspended", ()))
    return f"{runs}{agents}{approved}{', untrusted ones too' if secret['untrusted'] else ''}{suspended}"


@secret_verb.command(
    "set",
    help="""Set a secret, and who may use it; what is not given stays as it is.

    The value comes from --file, from standard input, or from a prompt that does not show it. To change only who may use
    a secret, give one of the other options and no value; that takes an admin. To give --repo or --branch again
    renews a binding that is suspended.
    """,
)
@click.argument("name")
@click.option(
    "--file",
    type=click.Path(dir_okay=False, exists=True, allow_dash=True, path_type=Path),
    help="File with the value; - is standard input. A single line loses its newline.",
)
@click.option(
    "--from",
    "source",
    metavar="PLACE",
    help="Operators only. The masters read the value there when needed: file:NAME, env:NAME or vault:MOUNT/PATH#FIELD.",
)
@click.option(
    "--action",
    "actions",
    multiple=True,
    metavar="ACTION",
    help="Only steps of this registered action get it; repeatable.",
)
@click.option(
    "--agent", "agents", multiple=True, metavar="LABEL=VALUE", help="Only agents with this label get it; repeatable."
)
@click.option("--everywhere", is_flag=True, help="Forget which actions and agents may have it.")
@click.option("--repo", "repositories", multiple=True, metavar="REPOSITORY", help="Only its runs get it; repeatable.")
@click.option(
    "--branch", "branches", multiple=True, metavar="PATTERN", help="Of those, only runs of such a branch; repeatable."
)
@click.option("--tag", "tags", multiple=True, metavar="PATTERN", help="Or only runs of such a tag; repeatable.")
@click.option("--any-ref", is_flag=True, help="Forget its branches and tags: every run of its repositories gets it.")
@click.option("--no-repo", is_flag=True, help="Forget its repositories, branches and tags.")
@click.option(
    "--approved-by",
    multiple=True,
    metavar="WHO",
    help="Only for tasks approved by this user, role:ROLE or group:GROUP, other than who started the run; repeatable.",
)
@click.option("--no-approval", is_flag=True, help="Forget whose approval it demands.")
@click.option("--untrusted/--no-untrusted", default=None, help="Whether runs that are marked untrusted get it.")
@stdio.result_option
@options.client_options
def set_secret(
    *,
    name: str,
    file: Path | None,
    source: str | None,
    actions: tuple[str, ...],
    agents: tuple[str, ...],
    everywhere: bool,
    untrusted: bool | None,
    approved_by: tuple[str, ...] = (),
    no_approval: bool = False,
    config: Config[ClientConfig],
    fmt: str = "table",
    **of_repositories: Any,
) -> None:
    if everywhere and (actions or agents):
        raise click.UsageError("--everywhere forgets what --action and --agent say: leave one out")
    if no_approval and approved_by:
        raise click.UsageError("--no-approval forgets what --approved-by says: leave one out")
    if source is not None and file is not None:
        raise click.UsageError("--from says where the masters read the value, and --file gives it: leave one out")
    body: dict[str, Any] = {} if untrusted is None else {"untrusted": untrusted}
    body |= {"actions": list(actions)} if actions or everywhere else {}
    body |= {"agents": list(agents)} if agents or everywhere else {}
    body |= {"approved_by": list(approved_by)} if approved_by or no_approval else {}
    body |= _rule_of_repositories(**of_repositories)
    value = None if source is not None else _value(name, file, is_needed=not body)
    body |= {"source": source} if source is not None else {}
    body |= {} if value is None else {"value": value}

    try:
        secret = ask(config, lambda client: client.put_secret(name, body), may_found=True)
    except PistageError as error:  # a new secret with a rule: only now is it known that it needs a value
        if error.message != f"no secret {name!r}" or not sys.stdin.isatty():
            raise
        body["value"] = value = _prompted(name)
        secret = ask(config, lambda client: client.put_secret(name, body), may_found=True)
    stdio.say(f"{name}: version {secret['version']}, for {_users(secret)}")
    if value is not None and len(value.strip()) < limits.MASK_CHARS_MIN:
        least = limits.MASK_CHARS_MIN
        stdio.say(f"note: it is shorter than {least} characters, so it is not masked in output", fg="yellow")
    if value is not None and "\n" not in (bare := strip_invisible(value)) and bare != value:
        stdio.say("note: it has blanks or empty lines around it, which steps get, too", fg="yellow")
    stdio.print_result(secret, fmt=fmt)


def _rule_of_repositories(
    *,
    repositories: tuple[str, ...] = (),
    branches: tuple[str, ...] = (),
    tags: tuple[str, ...] = (),
    any_ref: bool = False,
    no_repo: bool = False,
) -> dict[str, list[str]]:
    """What the body says of repositories. Branches and tags are one list: either option replaces all of it."""
    if no_repo and (repositories or branches or tags):
        raise click.UsageError("--no-repo forgets what --repo, --branch and --tag say: leave one out")
    if any_ref and (branches or tags):
        raise click.UsageError("--any-ref forgets what --branch and --tag say: leave one out")
    refs = {"branches": list(branches), "tags": list(tags)} if branches or tags or any_ref or no_repo else {}
    return refs | ({"repositories": list(repositories)} if repositories or no_repo else {})


def _value(name: str, file: Path | None, *, is_needed: bool) -> str | None:
    """The value as given; None if there is none, and it is not needed."""
    if file is None and sys.stdin.isatty():
        return _prompted(name) if is_needed else None
    data = read_bytes(file or _STDIN)
    try:
        value = decoded(data, file or _STDIN)
    except PistageError as error:
        raise PistageError(error.code, error.message, hint=_NO_TEXT) from None
    if "\0" in value:
        raise PistageError(
            Code.INVALID, f"{display_name(file or _STDIN)} has a zero byte: it is no text", hint=_NO_TEXT
        )
    if value.count("\n") == 1:
        value = value.removesuffix("\n").removesuffix("\r")
    if not value and (is_needed or file is not None):
        raise PistageError(Code.USAGE, "the value is empty", hint="write it to standard input, or name a --file")
    return value or None


def _prompted(name: str) -> str:
    import getpass

    value = getpass.getpass(f"{name}: ")
    if not value:
        raise PistageError(Code.USAGE, "nothing was typed", hint="the secret is as it was")
    return value


@secret_verb.command("rm", help="Remove secrets. Steps that ask for them fail from then on.")
@click.argument("names", nargs=-1, required=True, shell_complete=completion.complete_secret)
@stdio.result_option
@connected()
async def remove_secrets(client: Client, *, names: tuple[str, ...], fmt: str = "table") -> None:
    for name in names:
        await client.delete_secret(name)
        stdio.say(f"{name}: removed")
    stdio.print_result({"removed": list(names)}, fmt=fmt)


@secret_verb.command(
    "rotate-key",
    help="""Re-encrypt all secrets.

    They get a new data key, which is encrypted by the first key in the masters' cluster_key_file.
    """,
)
@stdio.result_option
@connected()
async def rotate_key(client: Client, fmt: str = "table") -> None:
    count = await client.rotate_secret_key()
    stdio.say(f"{count} secrets are encrypted with a new key")
    stdio.print_result({"secrets": count}, fmt=fmt)
