"""The verbs `repo add|rm`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.connection import ask, connected
from pistage.cli.open_defaults import HOW_TO_CLOSE, fetch_risks
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.verbs.repositories.forges import FILE
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_secret, read_token_file

if TYPE_CHECKING:
    from pistage.api_types.forges import AddedHook, AddedRepository


@click.command(
    "add",
    help="""Add a repository, whose events run the files in its .pistage directory. Repeat it to mend or change it.

    FORGE/PATH is a repository of a forge, such as git/shop/prices: this makes its hook, tries a delivery, and lints
    the files. If no delivery arrives, it is polled. With --url it is a NAME for a repository of any Git server.

    To move a repository, add its new address under its old name. It keeps its runs, secrets, caches and schedules.
    """,
)
@click.argument("target", metavar="FORGE/PATH|NAME")
@click.option("--name", metavar="NAME", help="Call it so, not by its path at the forge.")
@click.option(
    "--forks",
    type=click.Choice(["approve", "run", "ignore"]),
    help="Runs of pull requests from forks wait for an approval (at first), run at once, or are not made.",
)
@click.option(
    "--untrusted-branch",
    "branches",
    multiple=True,
    metavar="PATTERN",
    help="Runs of such branches are untrusted; repeatable. Replaces the list; '' empties it.",
)
@click.option(
    "--untrusted-author",
    "authors",
    multiple=True,
    metavar="LOGIN",
    help="The same for what this account at the forge pushes or opens, and for pushes of unknown senders.",
)
@click.option("--move", "is_move", is_flag=True, help="Change its address although the former one still answers.")
@options.duration_option("--poll", "poll_s", "Make no hook, and look so often; 30s with --url.")
@click.option("--url", metavar="URL", help="The HTTP or HTTPS address of a repository without a forge.")
@click.option("--username", metavar="USER", help="With --url: the user of its login.")
@click.option("--password-file", type=FILE, help="With --url: file with the password or token; - is standard input.")
@click.option("--ca-file", type=FILE, help="With --url: file with the authority of its certificate, in PEM.")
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
    config: Config[ClientConfig],
    is_move: bool = False,
    branches: tuple[str, ...] = (),
    authors: tuple[str, ...] = (),
    fmt: str = "table",
) -> None:
    body: dict[str, Any] = {"forks": forks, "poll_s": poll_s} | ({"move": True} if is_move else {})
    marks = {"untrusted_branches": branches, "untrusted_authors": authors}
    body |= {key: list(filter(None, given)) for key, given in marks.items() if given}
    body |= {"username": username or "", "password": read_token_file(password_file) if password_file else ""}
    body |= {"authority": read_secret(ca_file) if ca_file else ""}
    if url is None:
        body["forge"], body["path"] = _forge_and_path(target)
    else:
        body["url"] = url
    called = name or body.get("path", target)

    async def put(client: Client) -> tuple[AddedRepository, list[str]]:
        return await client.put_repository(called, body), await fetch_risks(client)

    added, risks = ask(config, put, lasting="a repository starts runs at any time")
    stdio.say(f"repository {called}: {'added' if added['is_new'] else 'set anew'}, at {added['url']}")
    stdio.print_result(added, fmt=fmt)
    if former := added.get("moved_from"):
        stdio.say(f"it has moved from {former}, and keeps its runs, secrets, caches and schedules", fg="yellow")
    if added["hook"] is not None:
        _say_hook(added["hook"])
    if added["poll_s"] is not None:
        until = "" if added["hook"] is None else ", until this command is repeated and a delivery arrives"
        stdio.say(f"the masters look for changes every {added['poll_s']:g} s{until}")
    for warning in added["warnings"]:
        stdio.say(warning, fg="yellow")
    if added["problem"]:
        message = f"the repository is kept, but was not read: {added['problem']}"
        raise PistageError(Code.CONFLICT, message, hint="the masters go on trying")
    _say_files(added)
    if risks:
        stdio.say("the project is not strict, so this is open:", fg="yellow")
        for line in (*risks, HOW_TO_CLOSE):
            stdio.say(f"  {terminal.one_line(line)}")


def _forge_and_path(target: str) -> tuple[str, str]:
    forge, _, path = target.removesuffix("/").removesuffix(".git").partition("/")
    if not forge or "/" not in path or ":" in forge:
        hint = "pistage forge ls lists the forges; for any Git server: pistage repo add NAME --url URL"
        raise PistageError(Code.USAGE, "expected FORGE/OWNER/REPOSITORY, such as git/shop/prices", hint=hint)
    return forge, path


def _say_hook(hook: AddedHook) -> None:
    outcome = "a test delivery has arrived" if hook["has_arrived"] else hook["problem"]
    said = f"{'hook' if hook['is_made'] else 'no hook was made for'} {hook['url']}: {outcome}"
    stdio.say(said, fg=None if hook["has_arrived"] else "yellow")
    for hint in filter(None, hook["hint"].split("; ")):
        stdio.say(f"  {hint}")
    if not hook["is_public_url"]:
        if hook["has_arrived"]:
            stdio.say("  it calls this master alone; if you have several, set their public_url and repeat this")
        else:
            stdio.say("  for another URL set public_url of the masters (PISTAGE_PUBLIC_URL for `dev`), and repeat this")


def _say_files(added: AddedRepository) -> None:
    if added["branch"] is None:
        stdio.say("it is empty; push a file such as .pistage/ci.yaml, which `pistage init` writes")
        stdio.say("if it has branches, make one the default: `git symbolic-ref HEAD refs/heads/main` on its server")
    elif not added["files"]:
        stdio.say(f"{added['branch']} has no .pistage/*.yaml yet; `pistage init` in a working tree writes one")
    for file in added["files"]:
        for finding in file["findings"]:
            stdio.say(findings.line(finding, file["path"]), fg="red" if finding["severity"] == "error" else "yellow")
        if not findings.has_error(file["findings"]):
            stdio.say(f"{file['path']}: ok")
    if added["files"] and added["is_new"]:
        stdio.say("the next push starts runs")


@click.command("rm", help="Remove a repository and its hook, also if its forge does not answer; its runs stay.")
@click.argument("name", shell_complete=completion.complete_repository)
@stdio.result_option
@connected()
async def remove_repository(client: Client, *, name: str, fmt: str = "table") -> None:
    removed = await client.delete_repository(name)
    stdio.say(f"{name}: removed")
    for warning in removed["warnings"]:
        stdio.say(warning, fg="yellow")
    stdio.print_result({"removed": [name], "warnings": removed["warnings"]}, fmt=fmt)
