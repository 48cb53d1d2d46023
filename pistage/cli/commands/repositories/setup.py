"""The `repo add|renew|rm` commands, which connect a Git repository, end its suspensions, and remove it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.commands.repositories.forges import FILE
from pistage.cli.commands.repositories.patterns import add_matching
from pistage.cli.connection import call_cluster, connected
from pistage.cli.permissive_defaults import HOW_TO_CLOSE, fetch_risks
from pistage.cli.screen import findings, stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_certificates, read_token_file

if TYPE_CHECKING:
    from pistage.api_types.forges import AddedHook, AddedRepository

_TOKEN_REFS = "Limit --token-write to matching {}; repeatable. Replaces the list; '' clears it."
# Tells the user why `repo add` needs a running cluster, instead of a temporary one inside this process.
_LASTING = "a repository can start runs at any time"


@click.command(
    "add",
    help="""Add a repository, so that its events run the pipeline files in its .pistage directory. Run the command again
    to repair the webhook or change settings.

    FORGE/PATH names a repository at a Git provider, such as git/shop/prices. Pistage creates the webhook, sends a test
    delivery and lints the files. If no delivery arrives, Pistage polls the repository. For any other Git server, pass a
    NAME and --url. A pattern such as 'git/shop/*' adds or updates all matching repositories of one owner.

    To move a repository, add its new URL under its old name. The repository keeps its runs, secrets, caches and
    schedules.
    """,
)
@click.argument("target", metavar="FORGE/PATH|NAME")
@click.option("--name", metavar="NAME", help="Name in Pistage. Default: the path at the Git provider.")
@click.option(
    "--forks",
    type=click.Choice(["approve", "run", "ignore"]),
    help="How to handle pull requests from forks. Default for a new repository: approve (wait for approval).",
)
@click.option(
    "--untrusted-branch",
    "branches",
    multiple=True,
    metavar="PATTERN",
    help="Mark runs of matching branches as untrusted; repeatable. Replaces the list; '' clears it.",
)
@click.option(
    "--untrusted-author",
    "authors",
    multiple=True,
    metavar="LOGIN",
    help="Mark pushes and pull requests of this account, and pushes of unknown senders, as untrusted; repeatable.",
)
@click.option(
    "--token-write",
    multiple=True,
    metavar="PERMISSION",
    help="Let provider tokens of a GitHub App write, such as contents; repeatable. Replaces the list; '' clears it.",
)
@click.option("--token-branch", multiple=True, metavar="PATTERN", help=_TOKEN_REFS.format("branches"))
@click.option("--token-tag", multiple=True, metavar="PATTERN", help=_TOKEN_REFS.format("tags"))
@click.option(
    "--reuse-merged/--no-reuse-merged",
    default=None,
    help="Let the default branch accept the results of merged pull requests for tasks that only give a verdict.",
)
@click.option(
    "--comments/--no-comments",
    default=None,
    help="Keep one comment with failed tests, problems and summaries on each pull request, visible to all its readers.",
)
@click.option(
    "--waive-second-approval/--no-waive-second-approval",
    default=None,
    help="Accept one approver even if it is unknown who started a run. No effect in a strict project.",
)
@click.option("--follow", "follows", is_flag=True, help="With a pattern: also add new repositories as they appear.")
@click.option("--move", "is_move", is_flag=True, help="Change the URL even though the old URL still works.")
@options.duration_option(
    "--poll", "poll_s", "Poll at this interval instead of creating a webhook. Default with --url: 30s."
)
@click.option("--url", metavar="URL", help="HTTP or HTTPS URL of a repository on any Git server.")
@click.option("--username", metavar="USER", help="With --url: user name.")
@click.option("--password-file", type=FILE, help="With --url: file with the password or token (- for stdin).")
@click.option("--ca-file", type=FILE, help="With --url: file with the server's CA certificate, in PEM.")
@options.unset_option(
    {"poll": {"poll_s": None}, "password-file": {"username": "", "password": ""}, "ca-file": {"authority": ""}}
)
@stdio.result_option
@options.client_options
def add_repository(
    *,
    target: str,
    name: str | None,
    forks: str | None,
    poll_s: float | None,
    url: str | None,
    username: str | None,
    password_file: Path | None,
    ca_file: Path | None,
    unset: dict[str, object],
    config: Config[ClientConfig],
    is_move: bool = False,
    follows: bool = False,
    branches: tuple[str, ...] = (),
    authors: tuple[str, ...] = (),
    token_write: tuple[str, ...] = (),
    token_branch: tuple[str, ...] = (),
    token_tag: tuple[str, ...] = (),
    reuse_merged: bool | None = None,
    waive_second_approval: bool | None = None,
    comments: bool | None = None,
    fmt: str = "table",
) -> None:
    settings = {
        "forks": forks,
        "poll_s": poll_s,
        "username": username,
        "password": read_token_file(password_file) if password_file else None,
        "authority": read_certificates(ca_file) if ca_file else None,
    }
    body = options.with_unset({key: value for key, value in settings.items() if value is not None}, unset)
    if is_move:
        body["move"] = True
    body |= _changed_lists(
        untrusted_branches=branches,
        untrusted_authors=authors,
        token_write=token_write,
        token_branches=token_branch,
        token_tags=token_tag,
    )
    flags = {"reuse_merged": reuse_merged, "comments": comments, "waive_second_approval": waive_second_approval}
    body |= {key: flag for key, flag in flags.items() if flag is not None}
    if url is None:
        body["forge"], body["path"] = _forge_and_path(target)
    else:
        body["url"] = url
    if "*" in target or follows:
        _require_pattern(target, has_single_repository_option=bool(url or name or is_move))
        call_cluster(config, lambda client: add_matching(client, body, follows=follows, fmt=fmt), lasting=_LASTING)
    else:
        repository = name or body.get("path", target)  # with --url there is no path, and `target` is the name
        _add_one(config, repository, body, fmt)


def _changed_lists(**values_by_key: tuple[str, ...]) -> dict[str, list[str]]:
    """Return the request's fields for the repeatable options.

    An omitted option sends no field, so the stored list is kept. The value '' sends an empty list, which clears it.
    """
    return {key: list(filter(None, values)) for key, values in values_by_key.items() if values}


def _require_pattern(target: str, *, has_single_repository_option: bool) -> None:
    if "*" not in target or has_single_repository_option:
        raise PistageError(Code.USAGE, "expected a pattern such as 'git/shop/*', without --url, --name and --move")


def _add_one(config: Config[ClientConfig], repository: str, body: dict[str, Any], fmt: str) -> None:
    async def put(client: Client) -> tuple[AddedRepository, list[str]]:
        return await client.put_repository(repository, body), await fetch_risks(client)

    added, risks = call_cluster(config, put, lasting=_LASTING)
    stdio.print_message(f"repository {repository}: {'added' if added['is_new'] else 'updated'}, at {added['url']}")
    stdio.print_result(added, fmt=fmt)
    _say_added(added, risks)


def _say_added(added: AddedRepository, risks: list[str]) -> None:
    if former := added.get("moved_from"):
        stdio.print_message(
            f"it has moved from {former}, and keeps its runs, secrets, caches and schedules", fg="yellow"
        )
    if added["hook"] is not None:
        _say_hook(added["hook"])
    if added["poll_s"] is not None:
        until = "" if added["hook"] is None else ", until a delivery arrives"
        stdio.print_message(f"the masters poll for changes every {added['poll_s']:g} s{until}")
    for warning in added["warnings"]:
        stdio.print_message(warning, fg="yellow")
    if added["problem"]:
        message = f"the repository was saved, but could not be read: {added['problem']}"
        raise PistageError(Code.CONFLICT, message, hint="the masters keep retrying")
    _say_files(added)
    if risks:
        stdio.print_message("the project is not strict, so these permissive defaults apply:", fg="yellow")
        for line in (*risks, HOW_TO_CLOSE):
            stdio.print_message(f"  {terminal.one_line(line)}")


def _forge_and_path(target: str) -> tuple[str, str]:
    forge, _, path = target.removesuffix("/").removesuffix(".git").partition("/")
    if not forge or "/" not in path or ":" in forge:
        hint = "pistage forge ls lists the Git providers; for any Git server: pistage repo add NAME --url URL"
        raise PistageError(Code.USAGE, "expected FORGE/OWNER/REPOSITORY, such as git/shop/prices", hint=hint)
    return forge, path


def _say_hook(hook: AddedHook) -> None:
    outcome = "a test delivery has arrived" if hook["has_arrived"] else hook["problem"]
    subject = "webhook" if hook["is_made"] else "no webhook was created for"
    stdio.print_message(f"{subject} {hook['url']}: {outcome}", fg=None if hook["has_arrived"] else "yellow")
    for hint in filter(None, hook["hint"].split("; ")):
        stdio.print_message(f"  {hint}")
    if not hook["is_public_url"]:
        if hook["has_arrived"]:
            stdio.print_message(
                "  the webhook calls only this master; with several masters, set public_url and run this again"
            )
        else:
            stdio.print_message("  to change the URL, set public_url (PISTAGE_PUBLIC_URL for `dev`) and run this again")


def _say_files(added: AddedRepository) -> None:
    if added["branch"] is None:
        stdio.print_message(
            "the repository is empty; push a file such as .pistage/ci.yaml, which `pistage init` writes"
        )
        stdio.print_message(
            "if it has branches, make one the default: `git symbolic-ref HEAD refs/heads/main` on its server"
        )
    elif not added["files"]:
        stdio.print_message(
            f"{added['branch']} has no .pistage/*.yaml yet; `pistage init` in a working tree writes one"
        )
    for file in added["files"]:
        for finding in file["findings"]:
            stdio.print_message(
                findings.line(finding, file["path"]), fg="red" if finding["severity"] == "error" else "yellow"
            )
        if not findings.has_error(file["findings"]):
            stdio.print_message(f"{file['path']}: ok")
    if added["files"] and added["is_new"]:
        stdio.print_message("the next push starts runs")


@click.command(
    "renew",
    help="""Give a suspended branch its secrets, environments and identity tokens again.

    A branch is suspended if it was deleted or lost its protection. Check first who can push to it, and review its
    latest commit.
    """,
)
@click.argument("name", shell_complete=completion.complete_repository)
@click.option(
    "--branch", default="", metavar="BRANCH", help="The branch. Omit it if the whole repository is suspended."
)
@stdio.result_option
@connected()
async def renew_branch(client: Client, *, name: str, branch: str, fmt: str = "table") -> None:
    await client.renew_branch(name, branch)
    renewed = f"renewed branch {branch}" if branch else "renewed"
    stdio.print_message(terminal.one_line(f"{name}: {renewed}"))
    stdio.print_result({"repository": name, "branch": branch}, fmt=fmt)


@click.command(
    "rm", help="Remove a repository and its webhook, even if the Git provider is unreachable. Existing runs are kept."
)
@click.argument("name", shell_complete=completion.complete_repository)
@stdio.result_option
@connected()
async def remove_repository(client: Client, *, name: str, fmt: str = "table") -> None:
    removed = await client.delete_repository(name)
    stdio.print_message(f"{name}: removed")
    for warning in removed["warnings"]:
        stdio.print_message(warning, fg="yellow")
    stdio.print_result({"removed": [name], "warnings": removed["warnings"]}, fmt=fmt)
