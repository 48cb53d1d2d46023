"""The `approve` command, which lists pending approvals, and approves or rejects a task."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, pipeline_files, references
from pistage.cli.arguments import options
from pistage.cli.connection import call_cluster, connect
from pistage.cli.process import signals
from pistage.cli.screen import approvals, captions, commits, stdio, terminal
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.client import Run

_WITH_CHANGES_MAX = 10  # list the commits of at most this many deployments; each costs the leader a `git log`


@click.command(
    "approve",
    help="""Approve or reject a task that needs manual approval. Without RUN, list the pending approvals, and
    the commits that the newest pending deployments would add.

    TASK is optional if only one task of the run is waiting. A rejected task is cancelled.
    """,
)
@click.argument("what", metavar="[RUN[/TASK]]", required=False, shell_complete=completion.complete_run)
@click.option("--reject", "is_rejected", is_flag=True, help="Reject the task.")
@click.option("--with", "pairs", multiple=True, metavar="NAME=VALUE", help="An input of the approval; repeatable.")
@click.option("--comment", default="", metavar="TEXT", help="Comment to store with the run.")
@stdio.format_option("table", "json", "yaml")
@options.client_options
def approve_verb(
    *, what: str | None, is_rejected: bool, pairs: tuple[str, ...], comment: str, fmt: str, config: Config[ClientConfig]
) -> None:
    if what is None:
        if is_rejected or pairs or comment:
            raise click.UsageError("name a RUN/TASK; `pistage approve` alone lists the pending approvals")
        call_cluster(config, lambda client: _list_waiting(client, fmt))
        return
    if is_rejected and pairs:
        raise click.UsageError("--reject cannot be used with --with; give a reason with --comment")
    run = signals.run(_decide(config, what, pipeline_files.parse_pairs(pairs), comment, is_rejected=is_rejected))
    if fmt != "table":
        stdio.print_value(run, fmt=fmt)


async def _list_waiting(client: Client, fmt: str) -> None:
    items: list[Any] = await all_items(client.fetch_approvals)
    _print_waiting(items, fmt)
    if fmt != "table":
        return
    deployments = [one for one in items if one.get("environment")]
    for one in deployments[-_WITH_CHANGES_MAX:]:
        terminal.echo("")
        terminal.echo(terminal.one_line(f"{one['name']}#{one['number']}/{one['task']} deploys to {one['environment']}"))
        try:
            lines = list(approvals.change_lines(await client.fetch_changes(one["run_id"], one["task"])))
        except PistageError as error:
            lines = [f"cannot list the commits: {error.message}"]
        for line in lines:
            terminal.echo(f"  {terminal.one_line(line)}")


def _print_waiting(items: list[Any], fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "TASK": lambda one: f"{one['name']}#{one['number']}/{one['task']}",
        "REQUESTED": stdio.age_of("asked_at"),
        "OWNER": _owner_of,
        "APPROVERS": _approvers_of,
        "CAN APPROVE": lambda one: "yes" if one["may_approve"] else "no",
        "INPUTS": lambda one: ", ".join((one["schema"] or {}).get("properties", ())) or "-",
    }
    if any(map(captions.caption_of, items)):
        columns["TITLE"] = lambda one: captions.caption_of(one) or "-"
    if any(one.get("git") for one in items):
        columns["COMMIT"] = _commit_of
    columns["MESSAGE"] = _message_of
    stdio.print_items(items, columns, fmt=fmt)


def _commit_of(waiting: Any) -> str:
    git = waiting.get("git")
    return f"{commits.ref_of(git)} {git['commit'][: commits.COMMIT_CHARS]}" if git else "-"


def _owner_of(waiting: Any) -> str:
    login = waiting.get("pushed_by") or waiting.get("opened_by")
    return f"@{login}" if login else str(waiting["owner"])


def _approvers_of(waiting: Any) -> str:
    """Format who may approve a task.

    The pipeline, the environment and each secret that the task uses can have a list of approvers. An approver must be
    on all of these lists.
    """
    # `by` is the pipeline's list, and `demands` has those of the environment and the secrets.
    all_lists = (waiting["by"], *waiting.get("demands", {}).values())
    texts = list(dict.fromkeys(", ".join(names) for names in all_lists if names))
    if len(texts) > 1:
        return " and ".join(f"({one})" for one in texts)
    only_text = texts[0] if texts else ""
    return only_text or "role:runner"  # without any list, whoever may start runs can approve


def _message_of(waiting: Any) -> str:
    """Return the approval's message, after any notes in parentheses that the approver should know."""
    first = waiting.get("first_approver")  # set if two approvals are needed, and one has been given
    notes = [
        "debugged" if waiting.get("debugged") else "",
        waiting.get("unknown_starter"),  # why it is not known who started the run
        f"approved by {first}" if first else "",
        waiting.get("shortage"),  # says that too few users can approve
    ]
    return "".join(f"({note}) " for note in notes if note) + str(waiting["message"])


async def _decide(
    config: Config[ClientConfig], what: str, inputs: dict[str, str], comment: str, *, is_rejected: bool
) -> Run:
    async with connect(config) as connection:
        client = connection.client
        run, named = await references.find_task(client, what)
        task = named or _only_waiting(run)
        title = references.title_of(run)
        if is_rejected:
            run = await client.reject_task(run["id"], task, comment=comment)
        else:
            with _naming_the_option():
                run = await client.approve_task(run["id"], task, inputs=inputs, comment=comment)
        if task in (run.get("awaits_approval") or ()):  # the task needs two approvers
            outcome = "has your approval, and waits for a second"
        else:
            outcome = "is rejected" if is_rejected else "is approved"
        stdio.print_message(terminal.one_line(f"{title}/{task} {outcome}"))
        if connection.is_embedded and not run.get("finished_at"):
            stdio.print_message(
                terminal.one_line(f"no agent is running here; to continue: pistage watch {shlex.quote(title)}")
            )
        return run


@contextmanager
def _naming_the_option() -> Iterator[None]:
    """Add a hint about the `--with` option to errors about missing or invalid inputs of an approval.

    This is a context manager. The masters cannot add the hint, because they do not know the CLI's options.
    """
    try:
        yield
    except PistageError as error:
        if error.code is not Code.INVALID:
            raise
        names = error.details.get("missing_inputs")
        missing = " ".join(f"--with {name}=VALUE" for name in names) if isinstance(names, list) else ""
        option = f"add {missing}" if missing else "pass inputs with --with NAME=VALUE"
        hint = "; ".join(filter(None, [error.hint, option]))
        raise PistageError(error.code, error.message, hint=hint) from None


def _only_waiting(run: Run) -> str:
    """Return the name of the task that waits for approval. Raise PistageError unless there is exactly one."""
    title = references.title_of(run)
    names = run.get("awaits_approval") or []
    if not names:
        message = f"no task of {title} is waiting for approval"
        raise PistageError(Code.CONFLICT, message, hint=f"see pistage why {shlex.quote(title)}")
    if len(names) > 1:
        message = f"several tasks of {title} are waiting for approval: {', '.join(names)}"
        raise PistageError(Code.USAGE, message, hint=f"name one: pistage approve {shlex.quote(f'{title}/{names[0]}')}")
    return names[0]
