"""The `repo ls|show` commands, which show the status of repositories, their refs and their recent events.

A "head" is a branch, tag or pull request with its latest commit. A repository's own `head` is the branch whose status
is shown, normally the default branch. A "delivery" is an event that the repository has received. A "stop" explains why
a repository starts no more runs. Its `stops_at` is the time at which that will happen, or None if it already has.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import click

from pistage.cli import completion, references
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.connection import connected
from pistage.cli.screen import commits, stdio, terminal
from pistage.cli.screen.stops import stop_text
from pistage.client import Client, all_items
from pistage.core.repositories.ref_rules import refs_text

#: The tables of heads in `repo show`, each with the API's name for that kind of head.
_KINDS: Final = {"branches": "branch", "pull_requests": "pull_request", "tags": "tag"}
_NAME_PREFIXES: Final = {"tag": "tag ", "pull_request": "#"}  # by the kind of ref; a branch has none
_TITLE_WIDTH_MAX: Final = 40


class _Unposted(NamedTuple):
    """A commit status or a pull request comment that the Git provider has not accepted."""

    label: str  # "status" or "comment"
    text: str
    is_given_up: bool


@click.command("ls", help="List repositories with the status of their default branches.")
@stdio.format_option()
@connected()
async def list_repositories(client: Client, *, fmt: str) -> None:
    found = await all_items(client.fetch_repositories)
    columns: dict[str, stdio.Cell] = {
        "REPOSITORY": lambda one: str(one["name"]),
        "BRANCH": lambda one: str(one["default_branch"] or "-"),
        "STATE": lambda one: _state_of(one["head"]),
        "COMMIT": lambda one: _short_commit(one["head"]) if one["head"] else "-",
        "EVENTS": _events_of,
        "PROBLEM": lambda one: _problem_of(one) or next((unposted.text for unposted in _unposted(one)), ""),
    }
    stdio.print_items(found, columns, fmt=fmt, name="name")
    if not found and fmt == "table":
        stdio.print_message("there is no repository yet: see pistage repo add --help")


@click.command(
    "show",
    help="""Show a repository's branches, pull requests, tags and events.

    Each row has the newest run of each pipeline file. An event that started no run shows the reason.
    """,
)
@click.argument("name", shell_complete=completion.complete_repository)
@click.option("--branch", metavar="NAME", help="Show the status and badge of this branch, not of the default branch.")
@click.option("--limit", type=click.IntRange(1, 500), default=10, show_default=True, help="Maximum rows per table.")
@stdio.format_option("table", "json", "yaml")
@connected()
async def show_repository(client: Client, *, name: str, branch: str | None, limit: int, fmt: str) -> None:
    repository = await client.fetch_repository(name, branch=branch)
    pages = {key: await client.fetch_heads(name, kind=kind, limit=limit) for key, kind in _KINDS.items()}
    pages["deliveries"] = await client.fetch_repository_deliveries(name, limit=limit)
    if fmt != "table":
        stdio.print_value({**repository} | {key: page["items"] for key, page in pages.items()}, fmt=fmt)
        return
    for line in _described(repository, client.server):
        terminal.echo(with_project(line))
    for key, page in pages.items():
        if page["items"]:
            terminal.echo()
            stdio.print_items(page["items"], _COLUMNS[key], fmt="table")
        if page["next"]:
            stdio.print_message(f"there are more {key.replace('_', ' ')}: raise --limit")


def _described(repository: Mapping[str, Any], server: str) -> Iterator[str]:
    """Yield the lines that `repo show` prints above its tables: first the problems, then the state and settings."""
    yield terminal.one_line(repository["name"])
    yield from _problem_lines(repository)
    yield from _setting_lines(repository, server)


def _problem_lines(repository: Mapping[str, Any]) -> Iterator[str]:
    line = terminal.one_line  # sanitizes text from the server, and collapses all whitespace
    if problem := _problem_of(repository):
        yield terminal.styled(f"  problem  {line(problem)}", fg="red")
    yield from (terminal.styled(f"  warning  {line(one)}", fg="yellow") for one in repository.get("warnings", ()))
    stop = repository.get("stop")
    if stop and stop["stops_at"]:  # it will stop at that time
        text = f"it {stop_text(stop)}; {stop['hint']}"
        yield terminal.styled(f"  warning  {line(text)}", fg="yellow")
    for label, text, is_given_up in _unposted(repository):
        yield terminal.styled(f"  {label:<9}{line(text)}", fg="red" if is_given_up else "yellow")
    for branch in repository.get("suspended_branches", ()):
        text = f"{branch['branch'] or 'the repository'} is suspended: {branch['reason']}"
        yield terminal.styled(f"  renew    {line(text)} (see pistage repo renew --help)", fg="red")
    suspended_secrets = repository.get("suspended", ())
    for one in suspended_secrets:
        text = f"{one['secret']} is suspended: {one['reason']}"
        yield terminal.styled(f"  secret   {line(text)}", fg="red")


def _setting_lines(repository: Mapping[str, Any], server: str) -> Iterator[str]:
    line = terminal.one_line
    if head := repository["head"]:
        state = terminal.styled(_state_of(head), fg=stdio.STATE_COLOURS.get(head["state"]))
        yield f"  branch   {line(head['name'])}  {state}  {line(_runs_of(head))}".rstrip()
        badge_url = head["badge"].get("url") or server + head["badge"]["path"]
        yield f"  badge    {line(badge_url)}"
    yield f"  url      {line(repository['url'])}"
    yield f"  events   {line(_events_of(repository))}"
    if repository["forge"]:
        yield f"  forks    {line(repository['forks'])}"
    for kind, key in (("branches", "untrusted_branches"), ("authors", "untrusted_authors")):
        if marked := repository.get(key):
            yield f"  untrusted {kind}: {line(', '.join(marked))}"
    if writable := repository.get("token_write"):
        refs = refs_text(repository.get("token_branches", ()), repository.get("token_tags", ()))
        on_refs = f" on {line(refs)}" if refs else ""
        yield f"  provider tokens may write: {line(', '.join(writable))}{on_refs}"
    yield from (f"  {text}" for key, text in _FLAGS.items() if repository.get(key))
    yield f"  owner    {line(repository['owner'])}"


def _problem_of(repository: Any) -> str:
    """Describe a repository's most serious problem, or return "" if it has none."""
    stop = repository.get("stop")
    if stop and stop["stops_at"] is None:  # it has stopped already
        return f"stopped: {stop['message']}; {stop['hint']}"
    if repository.get("stopped"):  # from an older master
        return f"stopped: {repository['stopped']}"
    if repository["problem"]:
        return str(repository["problem"])
    return "" if repository["was_read"] else "not read yet"


def _unposted(repository: Any) -> Iterator[_Unposted]:
    """Yield the repository's commit statuses and comments that the Git provider has not accepted."""

    def described(label: str, subject: str, item: Any) -> _Unposted:
        outcome = "could not be posted" if item["is_given_up"] else "is not posted yet"
        return _Unposted(label, f"{subject} {_short_commit(item)} {outcome}: {item['problem']}", item["is_given_up"])

    for status in repository.get("unposted", ()):
        yield described("status", f"{status['context']} of", status)
    for comment in repository.get("unposted_comments", ()):
        yield described("comment", f"the comment on PR {comment['pull_request']} for", comment)


def _events_of(repository: Any) -> str:
    """Describe how the masters learn of a repository's changes: from its Git provider, by polling, or both."""
    sources = []
    if repository["forge"]:
        sources.append(f"forge {repository['forge']}")
    if repository["poll_s"]:
        sources.append(f"polled every {repository['poll_s']:g}s")
    return ", ".join(sources) or "-"


def _state_of(head: Any) -> str:
    if not head:
        return "-"
    # `summary` is the state in human-readable form, or says why there is none, as in "see pull request #7".
    return str(head.get("summary") or head["state"] or "no runs")


def _short_commit(one: Any) -> str:
    return str(one["commit"][: commits.COMMIT_CHARS] or "-")


def _runs_of(one: Any) -> str:
    """Format the runs that a branch, tag, pull request or webhook delivery started, each with its state.

    A run for a commit other than the current one also shows its commit id.
    """
    texts = []
    for run in one["runs"]:
        state = "waits for an approval" if run["awaits_approval"] else stdio.state_of(run)
        is_for_other_commit = run["git"] and run["git"]["commit"] != one["commit"]
        at_commit = f" at {_short_commit(run['git'])}" if is_for_other_commit else ""
        texts.append(f"{references.title_of(run)} {state}{at_commit}")
    return ", ".join(texts)


def _outcome_of(delivery: Any) -> str:
    return "; ".join(filter(None, (_runs_of(delivery), delivery["reason"]))) or "-"


def _title_of(one: Any) -> str:
    """Format the name of a ref, or the number and title of a pull request, for a table row."""
    if about := one.get("pull_request"):
        fork = " (fork)" if about["is_fork"] else ""
        return terminal.truncate_to_width(
            terminal.one_line(f"#{about['number']}{fork} {about['title']}"), _TITLE_WIDTH_MAX
        )
    return _NAME_PREFIXES.get(one["kind"], "") + str(one["name"] or "-")


_REF_COLUMNS: Final[dict[str, stdio.Cell]] = {
    "STATE": _state_of,
    "COMMIT": _short_commit,
    "UPDATED": stdio.age_of("moved_at"),
    "RUNS": _runs_of,
}
#: The line that `repo show` prints for each Boolean setting that is on.
_FLAGS = {
    "reuse_merged": "the default branch reuses results of merged pull requests",
    "comments": "pull requests get a comment with their results",
    "waive_second_approval": "an unknown starter needs no second approval, unless the project is strict",
}
_COLUMNS: Final[dict[str, dict[str, stdio.Cell]]] = {
    "branches": {"BRANCH": _title_of, **_REF_COLUMNS},
    "pull_requests": {"PULL REQUEST": _title_of, **_REF_COLUMNS},
    "tags": {"TAG": lambda head: str(head["name"]), **_REF_COLUMNS},
    "deliveries": {
        "EVENT": stdio.age_of("at"),
        "CAUSE": lambda one: str(one["cause"]),
        "REF": _title_of,
        "COMMIT": _short_commit,
        "RUNS": _outcome_of,
    },
}
