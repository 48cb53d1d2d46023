"""The `secret ls|set|rm|rotate-key` commands, which manage secrets and the restrictions of bound secrets."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final
lazy import getpass

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import findings, stdio
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core import limits
from pistage.core.repositories.ref_rules import refs_text
from pistage.core.values.text import strip_invisible
from pistage.core.wording import is_unknown_secret
from pistage.errors import Code, PistageError
from pistage.files import decoded, display_name, read_bytes

_STDIN: Final = Path("-")
_NO_TEXT: Final = (
    "a secret must be UTF-8 text. Encode a binary file, such as a key store, in base64: "
    "`base64 FILE | pistage secret set NAME`, and `base64 -d` in the step"
)


secret_verb = CommandGroup(
    "secret",
    aliases={"add": "set"},
    help="""Manage encrypted secrets. A pipeline lists the secrets that it needs under `secrets`. Values cannot be read
    back.
    """,
)


@secret_verb.command("ls", help="List secrets and their restrictions, without their values.")
@stdio.format_option()
@connected()
async def list_secrets(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "SECRET": lambda one: str(one["name"]),
        "VERSION": lambda one: str(one["version"]),
        "UPDATED": stdio.age_of("at"),
        "OWNER": lambda one: str(one["owner"]),
        "SCOPE": scope_text,
        "SOURCE": lambda one: str(one.get("source") or "built-in"),
    }
    stdio.print_items(await all_items(client.fetch_secrets), columns, fmt=fmt, name="name")


def scope_text(secret: Any) -> str:
    """Describe which runs and agents may use a secret.

    An example is "deployments to production, by runs of shop on os=linux, if approved by alice".
    """
    runs = _runs_text(secret)
    environments = secret.get("environments")
    if not environments:
        text = runs
    else:
        text = f"deployments to {' or '.join(environments)}"
        if secret.get("repositories") or secret["actions"]:
            text += f", by {runs}"
    if secret["agents"]:
        text += f" on {', '.join(secret['agents'])}"
    if secret.get("approved_by"):
        text += f", if approved by {' or '.join(secret['approved_by'])}"
    if secret["untrusted"]:
        text += ", untrusted ones too"
    for suspension in secret.get("suspended", ()):
        text += f"; suspended for {suspension['repository']}: {suspension['reason']}"
    return text


def _runs_text(secret: Any) -> str:
    """Describe a secret's actions and repositories, as in "every run", "runs of shop" or "action deploy in shop"."""
    runs = _runs_text_without_repositories(secret)
    repositories = secret.get("repositories")
    if not repositories:
        return runs
    subject = f"{runs} in" if secret["actions"] else "runs of"
    text = f"{subject} {' or '.join(repositories)}"
    refs = refs_text(secret["branches"], secret["tags"])
    return f"{text} ({refs})" if refs else text


def _runs_text_without_repositories(secret: Any) -> str:
    """Describe the runs that may use a secret, apart from its list of repositories."""
    actions = f"action {' or '.join(secret['actions'])}" if secret["actions"] else ""
    if secret.get("reach") == "no_repository":  # a strict project gives repositories only the secrets that name them
        prefix = f"{actions} in " if actions else ""
        return f"{prefix}runs without a repository (the project is strict)"
    return actions or "every run"


@secret_verb.command(
    "set",
    help="""Create or update a secret and its restrictions. Settings that you omit keep their values.

    The value is read from --file, from standard input or from a hidden prompt. To change only the restrictions, pass
    options without a value; this needs the admin role. Passing --repo or --branch again renews a suspended binding.

    Each repository or each environment can have its own value, with its own restrictions. --repo or --environment
    selects it, and the values of the others stay.
    """,
)
@click.argument("name")
@click.option("--new", "is_new", is_flag=True, help="Only add a value; fail instead of replacing one.")
@click.option(
    "--file",
    type=click.Path(dir_okay=False, exists=True, allow_dash=True, path_type=Path),
    help="Read the value from this file (- for stdin). A single line loses its trailing newline.",
)
@click.option(
    "--from",
    "source",
    metavar="PLACE",
    help="External source that the masters read on demand: file:NAME, env:NAME or vault:MOUNT/PATH#FIELD. Cluster"
    " administrators only.",
)
@click.option(
    "--environment",
    "environments",
    multiple=True,
    metavar="ENVIRONMENT",
    help="Restrict to deployments that meet this environment's rule; repeatable. Add --repo if several have the name.",
)
@click.option("--no-environment", is_flag=True, help="Remove the environment restriction.")
@click.option(
    "--action",
    "actions",
    multiple=True,
    metavar="ACTION",
    help="Restrict to steps of this registered action; repeatable.",
)
@click.option(
    "--agent", "agents", multiple=True, metavar="LABEL=VALUE", help="Restrict to agents with this label; repeatable."
)
@click.option("--everywhere", is_flag=True, help="Remove the action and agent restrictions.")
@click.option(
    "--repo", "repositories", multiple=True, metavar="REPOSITORY", help="Restrict to this repository; repeatable."
)
@click.option(
    "--branch",
    "branches",
    multiple=True,
    metavar="PATTERN",
    help="With --repo: restrict to matching branches; repeatable.",
)
@click.option(
    "--tag", "tags", multiple=True, metavar="PATTERN", help="With --repo: restrict to matching tags; repeatable."
)
@click.option("--any-ref", is_flag=True, help="Remove the branch and tag restrictions.")
@click.option("--no-repo", is_flag=True, help="Remove the repository, branch and tag restrictions.")
@click.option(
    "--approved-by",
    multiple=True,
    metavar="WHO",
    help="Require approval by this user, role:ROLE or group:GROUP; repeatable. The user who started the run does"
    " not count.",
)
@click.option("--no-approval", is_flag=True, help="Remove the approval requirement.")
@click.option("--untrusted/--no-untrusted", default=None, help="Allow or deny use by untrusted runs.")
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
    environments: tuple[str, ...] = (),
    no_environment: bool = False,
    is_new: bool = False,
    config: Config[ClientConfig],
    fmt: str = "table",
    **of_repositories: Any,  # the options from --repo to --no-repo
) -> None:
    if everywhere and (actions or agents):
        raise click.UsageError("--everywhere cannot be used with --action or --agent")
    if no_approval and approved_by:
        raise click.UsageError("--no-approval cannot be used with --approved-by")
    if no_environment and environments:
        raise click.UsageError("--no-environment cannot be used with --environment")
    if source is not None and file is not None:
        raise click.UsageError("--from cannot be used with --file")
    # A key that is missing from the body keeps its setting, and an empty list clears it.
    body: dict[str, Any] = {} if untrusted is None else {"untrusted": untrusted}
    for key, option_values, is_cleared in (
        ("actions", actions, everywhere),
        ("agents", agents, everywhere),
        ("approved_by", approved_by, no_approval),
        ("environments", environments, no_environment),
    ):
        if option_values or is_cleared:
            body[key] = list(option_values)
    body |= _repository_restrictions(**of_repositories)
    if source is not None:
        body["source"] = source
    elif (value := _new_value(config, name, file, body, is_new=is_new)) is not None:
        body["value"] = value

    try:
        secret = call_cluster(config, lambda client: client.put_secret(name, body, is_new=is_new), may_found=True)
    except PistageError as error:  # a new secret needs a value, but only the master knows whether it is new
        if not is_unknown_secret(error, name) or not sys.stdin.isatty():
            raise
        body["value"] = _prompt_for_value(name)
        secret = call_cluster(config, lambda client: client.put_secret(name, body), may_found=True)
    _print_outcome(name, secret, body.get("value"))
    stdio.print_result(secret, fmt=fmt)


def _repository_restrictions(
    *,
    repositories: tuple[str, ...] = (),
    branches: tuple[str, ...] = (),
    tags: tuple[str, ...] = (),
    any_ref: bool = False,
    no_repo: bool = False,
) -> dict[str, list[str]]:
    """Build the API fields that restrict a secret to certain repositories, branches and tags.

    The arguments are the command-line options. Giving `branches` or `tags` replaces both the existing branch list and
    the existing tag list. `any_ref` clears both lists. `no_repo` clears both lists and the list of repositories.
    """
    has_refs = bool(branches or tags)
    if no_repo and (repositories or has_refs):
        raise click.UsageError("--no-repo cannot be used with --repo, --branch or --tag")
    if any_ref and has_refs:
        raise click.UsageError("--any-ref cannot be used with --branch or --tag")
    rule = {}
    if has_refs or any_ref or no_repo:
        rule["branches"] = list(branches)
        rule["tags"] = list(tags)
    if repositories or no_repo:
        rule["repositories"] = list(repositories)
    return rule


def _new_value(
    config: Config[ClientConfig], name: str, file: Path | None, restrictions: dict[str, Any], *, is_new: bool
) -> str | None:
    """Get the value for `secret set` from a file, a pipe or a prompt. Return None if the secret keeps its value."""
    # Without any restriction to change, the command can only be meant to set a value.
    is_required = is_new or not restrictions
    if file is not None:
        return _require_value(_read_value(file))
    if not sys.stdin.isatty():
        piped = _read_value(_STDIN)
        return _require_value(piped) if is_required else piped or None
    if is_required:
        return _prompt_for_value(name)
    if _selects_value(config, name, restrictions):
        return _ask_hidden(f"{name} (empty to change only the restrictions)") or None
    return None


def _read_value(file: Path) -> str:
    """Read a secret's value from a file or stdin. Raise PistageError if it is not text."""
    data = read_bytes(file)
    try:
        value = decoded(data, file)
    except PistageError as error:
        raise PistageError(error.code, error.message, hint=_NO_TEXT) from None
    if "\0" in value:
        raise PistageError(Code.INVALID, f"{display_name(file)} contains a NUL byte, so it is not text", hint=_NO_TEXT)
    if value.count("\n") == 1:  # a single line loses its line ending, whereas a longer file stays as it is
        value = value.removesuffix("\n").removesuffix("\r")
    return value


def _require_value(value: str) -> str:
    if not value:
        raise PistageError(Code.USAGE, "the value is empty", hint="write it to standard input, or name a --file")
    return value


def _prompt_for_value(name: str) -> str:
    value = _ask_hidden(name)
    if not value:
        raise PistageError(Code.USAGE, "no value was entered", hint="the secret is unchanged")
    return value


def _ask_hidden(question: str) -> str:
    return getpass.getpass(f"{question}: ")


def _selects_value(config: Config[ClientConfig], name: str, body: dict[str, Any]) -> bool:
    """Return whether the options may select one of the secret's values, so that the user may want to replace it.

    A secret can have a value for each environment or for each repository. --environment or --repo then selects a value,
    whereas for other secrets these options only change the restrictions.
    """
    if not (body.get("environments") or body.get("repositories")):
        return False
    secrets = call_cluster(config, lambda client: all_items(client.fetch_secrets), may_found=True)
    values = [one for one in secrets if one["name"] == name]  # the list has an item for each value of a secret
    if any(one.get("environments") for one in values):
        return bool(body.get("environments"))
    return any(one.get("repositories") for one in values)


def _print_outcome(name: str, secret: Any, value: str | None) -> None:
    stdio.print_message(f"{name}: version {secret['version']}, for {scope_text(secret)}")
    if secret.get("reach") == "no_repository":
        note = f"note: no repository gets it until an admin runs `pistage secret set {name} --repo REPOSITORY`"
        stdio.print_message(note, fg="yellow")
    for finding in secret.get("warnings") or []:
        stdio.print_message(findings.line(finding, name), fg="yellow")
    if value is None:
        return
    if len(value.strip()) < limits.MASK_CHARS_MIN:
        least = limits.MASK_CHARS_MIN
        stdio.print_message(
            f"note: the value is shorter than {least} characters, so it is not masked in logs", fg="yellow"
        )
    bare = strip_invisible(value)
    if "\n" not in bare and bare != value:
        stdio.print_message("note: the value has leading or trailing whitespace, which steps receive too", fg="yellow")


@secret_verb.command(
    "rm",
    help="""Delete secrets. Steps that request a deleted secret fail.

    The values of all environments are deleted together. If repositories have their own values, --repo must select one.
    """,
)
@click.argument("names", nargs=-1, required=True, shell_complete=completion.complete_secret)
@click.option("--environment", metavar="ENVIRONMENT", help="Delete only the value of this environment.")
@click.option(
    "--repo",
    "repository",
    metavar="REPOSITORY",
    help="Delete only the value of this repository, or of its environment with --environment.",
)
@stdio.result_option
@connected()
async def remove_secrets(
    client: Client,
    *,
    names: tuple[str, ...],
    fmt: str = "table",
    environment: str | None = None,
    repository: str | None = None,
) -> None:
    owner = environment or repository
    for name in dict.fromkeys(names):  # `ls -o name` prints a name for each value
        await client.delete_secret(name, environment=environment, repository=repository)
        stdio.print_message(f"{name}: removed from {owner}" if owner else f"{name}: removed")
    stdio.print_result({"removed": list(names)}, fmt=fmt)


@secret_verb.command(
    "rotate-key",
    help="""Re-encrypt all secrets with a new data key.

    The data key is encrypted with the first key in the masters' cluster_key_file.
    """,
)
@stdio.result_option
@connected()
async def rotate_key(client: Client, fmt: str = "table") -> None:
    count = await client.rotate_secret_key()
    stdio.print_message(f"{count} secrets are encrypted with a new key")
    stdio.print_result({"secrets": count}, fmt=fmt)
