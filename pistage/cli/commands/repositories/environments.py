"""The `environment ls|show|set|freeze|unfreeze|resume|rollback|stop|rm` commands, for deployment environments.

A "pause" holds back an environment's deployments. Its cause is a freeze, a rollback, a restore or a lost deployment.
In this module, `shown` is an environment as the API returns it.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import references
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.connection import connect, connected
from pistage.cli.follow_options import add_follow_options, require_detachable
from pistage.cli.process import signals
from pistage.cli.screen import findings, stdio, terminal
from pistage.client import Client, all_items
from pistage.core.repositories.environments import SHARED, SUBMITTED, EnvironmentRule, PauseKind
lazy from pistage.cli.foreground import follow_or_detach

if TYPE_CHECKING:
    from pistage.cli.follow_options import FollowOptions
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

environment_verb = CommandGroup(
    "environment",
    help="""Show what is deployed, restrict who may deploy, and roll back. An environment is created by the first task
    that names it in `deploys`, and belongs to that task's repository.
    """,
)
_repository_option = click.option(
    "--repo", "repository", default="", metavar="NAME", help="Its repository, if several have an environment NAME."
)


@environment_verb.command("ls", help="List environments with their current deployments.")
@stdio.format_option()
@connected()
async def list_environments(client: Client, *, fmt: str) -> None:
    def of_current(cell: stdio.Cell) -> stdio.Cell:
        """Wrap a cell that formats a deployment, so that it formats an environment's current deployment."""
        return lambda one: cell(one["current"]) if one["current"] else "-"

    columns: dict[str, stdio.Cell] = {
        "ENVIRONMENT": _name_with_marks,
        "REPOSITORY": lambda one: one.get("scope") or "(shared)",
        **{heading: of_current(cell) for heading, cell in _columns().items()},
        "WAITING": lambda one: str(one["waiting"]),
    }
    stdio.print_items(await all_items(client.fetch_environments), columns, fmt=fmt, name="name")


def _name_with_marks(environment: Any) -> str:
    name = str(environment["name"])
    if environment.get("freeze"):
        name += " (frozen)"
    elif environment.get("pauses"):
        name += " (paused)"
    if environment.get("is_retired"):
        name += " (retired)"
    return name


@environment_verb.command("show", help="Show an environment: its rule, its current deployment and its history.")
@click.argument("name")
@_repository_option
@stdio.result_option
@connected()
async def show_environment(client: Client, *, name: str, fmt: str, repository: str = "") -> None:
    shown = await client.fetch_environment(name, repository=repository)
    if fmt != "table":
        stdio.print_value(shown, fmt=fmt)
        return
    terminal.echo(_rule_line(shown))
    terminal.echo(terminal.one_line(f"belongs to: {shown.get('scope') or 'the whole project'}"))
    for removed in shown.get("removed_repositories", ()):
        text = f"the rule names an earlier repository {removed}, which was removed; set the rule again for a new one"
        terminal.echo(terminal.one_line(text))
    if url := shown.get("url"):
        terminal.echo(terminal.one_line(f"address: {url}"))
    if freeze := shown.get("freeze"):
        terminal.echo(terminal.one_line(f"frozen by {freeze['by']}: {freeze['reason']}"))
    for pause in (one for one in shown.get("pauses", ()) if one["kind"] != PauseKind.FREEZE):
        terminal.echo(terminal.one_line(pause["reason"]))
    _print_deployment("current", shown["current"])
    if choices := shown.get("rollback_choices", ()):
        for choice in choices:
            _print_deployment("a rollback can deploy", choice)
    else:
        _print_deployment("a rollback deploys", shown["rollback_to"])
    terminal.echo("")
    stdio.print_items(shown["history"], _columns() | {"REASON": lambda one: with_project(one["reason"])}, fmt=fmt)


def _print_deployment(label: str, one: Any) -> None:
    about = f"{_run_of(one)}, {_state_of(one)}, commit {_commit_of(one)}" if one else "nothing"
    terminal.echo(terminal.one_line(f"{label}: {about}"))


def _columns() -> dict[str, stdio.Cell]:
    """Return the columns of a table of deployments."""
    return {
        "RUN": _run_of,
        "STATE": _state_of,
        "RELEASE": lambda one: str(one.get("release", "-") if one["begun_at"] else "-"),
        "COMMIT": _commit_of,
        "REF": lambda one: str(one["ref"] or "-").removeprefix("refs/heads/").removeprefix("refs/"),
        "STARTED BY": lambda one: str(one["started_by"]),
        "APPROVED BY": lambda one: str(one["approved_by"] or "-"),
        "STARTED": stdio.age_of("begun_at"),
    }


def _run_of(deployment: Any) -> str:
    kind = ""
    if deployment["is_rollback"]:
        kind = " (rollback)"
    elif deployment.get("is_retirement"):
        kind = " (retirement)"
    return f"{deployment['name']}#{deployment['number']}{kind}"


def _state_of(one: Any) -> str:
    # `is_good` means that the deployment has succeeded and that its tests have passed.
    is_untested = one["state"] == "succeeded" and not one.get("is_good", True) and not one["is_retirement"]
    return f"{one['state']} (tests not passed)" if is_untested else str(one["state"])


def _remaining_pauses(shown: Any) -> str:
    return "".join(f"; still {one['reason']}" for one in shown.get("pauses", ()))


def _commit_of(deployment: Any) -> str:
    return str(deployment["commit"] or "-")[:7]


def _rule_line(shown: Any) -> str:
    text = "no rule; once a default branch has deployed here, only that branch and its tags may deploy"
    if shown["rule"] is not None:
        # If the rule's text starts with "any", drop the "only": "only any … may deploy" would read badly.
        text = f"only {EnvironmentRule(**shown['rule']).text} may deploy".replace("only any", "any")
    if approvers := " or ".join(shown.get("approved_by", ())):
        text += f", if approved by {approvers}"
    return terminal.one_line(f"{shown['name']}: {text}")


@environment_verb.command(
    "set",
    help="""Set which repositories, branches and tags may deploy, and who must approve.

    Settings that you omit keep their values. A list replaces the stored one, and --branch and --tag are one list.

    The rule applies whatever a pipeline file says. It also guards the secrets that are set with --environment.
    """,
)
@click.argument("name")
@click.option("--repo", "repositories", multiple=True, metavar="NAME", help="A repository that may deploy; repeatable.")
@click.option("--branch", "branches", multiple=True, metavar="PATTERN", help="Only these branches; repeatable.")
@click.option("--tag", "tags", multiple=True, metavar="PATTERN", help="Only these tags; repeatable.")
@click.option("--any-ref", is_flag=True, help="Remove the branch and tag restrictions.")
@click.option(
    "--approved-by",
    multiple=True,
    metavar="WHO",
    help="Require an approval by this user, role:ROLE or group:GROUP, other than who started the run; repeatable.",
)
@click.option("--no-approval", is_flag=True, help="Remove the approval requirement.")
@click.option(
    "--shared/--no-shared",
    "is_shared",
    default=None,
    help="Share the environment in the project, or give it to --repo alone. Several --repo imply --shared.",
)
@click.option(
    "--no-rule", "is_cleared", is_flag=True, help="Remove the rule. --repo then only selects the environment."
)
@stdio.result_option
@connected()
async def set_environment(
    client: Client, *, name: str, is_cleared: bool, fmt: str, is_shared: bool | None = None, **rule_options: Any
) -> None:
    rule = _changes_of_rule(**rule_options)
    repository = ""
    if is_cleared:
        selected = rule.pop("repositories", ())  # --repo selects the environment, and is no part of a rule
        if rule or len(selected) > 1:
            raise click.UsageError("--no-rule takes at most one --repo, and no other part of a rule")
        repository = next(iter(selected), "")
        rule = {"repositories": ()}
    elif not rule and is_shared is None:
        raise click.UsageError("nothing to set: give --repo, --branch, --tag, --approved-by or --no-rule")
    shown = await client.put_environment(name, is_shared=is_shared, repository=repository, **rule)
    stdio.print_message(_rule_line(shown))
    for finding in shown.get("warnings") or []:
        stdio.print_message(findings.line(finding, name), fg="yellow")
    stdio.print_result(shown, fmt=fmt)


def _changes_of_rule(*, any_ref: bool, no_approval: bool, **lists: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    """Return the lists of a rule that the options name. An empty list removes its restriction."""
    if any_ref and (lists["branches"] or lists["tags"]):
        raise click.UsageError("--any-ref cannot be used with --branch or --tag")
    if no_approval and lists["approved_by"]:
        raise click.UsageError("--no-approval cannot be used with --approved-by")
    changes = {key: items for key, items in lists.items() if items}
    if any_ref:
        changes["branches"] = ()
    if no_approval:
        changes["approved_by"] = ()
    return changes


@environment_verb.command("freeze", help="Hold back all deployments except rollbacks. A running deployment continues.")
@click.argument("name")
@click.option("--reason", required=True, metavar="TEXT", help="Why. Waiting deployments show this.")
@_repository_option
@stdio.result_option
@connected()
async def freeze_environment(client: Client, *, name: str, reason: str, repository: str, fmt: str) -> None:
    shown = await client.freeze_environment(name, reason, repository=repository)
    stdio.print_message(terminal.one_line(f"{name}: frozen; only rollbacks deploy until it is unfrozen"))
    stdio.print_result(shown, fmt=fmt)


@environment_verb.command("unfreeze", help="End a freeze. Other pauses remain.")
@click.argument("name")
@_repository_option
@stdio.result_option
@connected()
async def unfreeze_environment(client: Client, *, name: str, repository: str, fmt: str) -> None:
    shown = await client.unfreeze_environment(name, repository=repository)
    stdio.print_message(terminal.one_line(f"{name}: not frozen{_remaining_pauses(shown)}"))
    stdio.print_result(shown, fmt=fmt)


@environment_verb.command(
    "resume",
    help="""End the pauses of an environment, or let one deployment through. This replaces no approval.

    A rollback and a lost deployment need the runner role. A freeze and a restore need the admin role.
    """,
)
@click.argument("name")
@click.option("--only", metavar="RUN", help="Let this run's deployment through, and keep the environment paused.")
@click.option(
    "--pause", "kinds", multiple=True, type=click.Choice([*map(str, PauseKind)]), help="Only this pause; repeatable."
)
@_repository_option
@stdio.result_option
@connected()
async def resume_environment(
    client: Client, *, name: str, only: str | None, kinds: tuple[str, ...], repository: str, fmt: str
) -> None:
    run = None if only is None else await references.with_run(client.fetch_run, only)
    shown = await client.resume_environment(name, only=run["id"] if run else None, kinds=kinds, repository=repository)
    if run:
        done = f"let {references.title_of(run)} through"
    elif shown["pauses"]:
        done = "not open"
    else:
        done = "open"
    stdio.print_message(terminal.one_line(f"{name}: {done}{_remaining_pauses(shown)}"))
    stdio.print_result(shown, fmt=fmt)


@environment_verb.command(
    "rollback",
    help="""Pause an environment, deploy the last different good release again, and follow the new run.

    A second rollback goes further back. If several repositories or tasks deploy there, name one with --repo or --to.
    While the repository is deploying there, choose with --to or --cancel-running.
    Approvals and the rules of secrets apply. Exit codes: 0 succeeded, 1 failed, 3 cancelled.
    """,
)
@click.argument("name")
@click.option("--to", metavar="RUN", help="Deploy this run instead of the previous release.")
@click.option("--cancel-running", is_flag=True, help="Cancel the repository's running deployment, and replace it.")
@click.option("--repo", "repository", default="", metavar="NAME", help="The repository whose deployment to roll back.")
@add_follow_options
@stdio.result_option
@options.client_options
def roll_back(
    *,
    name: str,
    to: str | None,
    follow: FollowOptions,
    config: Config[ClientConfig],
    fmt: str,
    repository: str = "",
    cancel_running: bool = False,
) -> int:
    return signals.run(_roll_back(config, name, repository, to, follow.in_format(fmt), cancel_running=cancel_running))


async def _roll_back(
    config: Config[ClientConfig],
    name: str,
    repository: str,
    to: str | None,
    follow: FollowOptions,
    *,
    cancel_running: bool,
) -> int:
    async with connect(config, needs_agent=True, runtime=follow.runtime) as connection:
        require_detachable(connection, follow)
        client = connection.client
        if to is None and cancel_running:
            to = _release_before_running(await client.fetch_environment(name, repository=repository))
        target = None if to is None else await references.with_run(client.fetch_run, to)
        run = await client.roll_back(name, to=None if target is None else target["id"], repository=repository)
        # Without --to, the master has chosen the target, and the new run is a retry of it.
        target = target or await client.fetch_run(str(run["retry_of"]))
        stdio.print_message(
            terminal.one_line(f"{references.title_of(run)} rolls {name} back to {references.title_of(target)}")
        )
        shown = await client.fetch_environment(name, repository=repository)
        await _clear_the_way(client, shown, run, cancel_running=cancel_running)
        return await follow_or_detach(connection, run, follow)


def _release_before_running(shown: Any) -> str | None:
    """Return the run that --cancel-running goes back to, or None if no deployment runs or no target is clear.

    The option says that the running deployment is the bad one. The masters never assume that.
    """
    current = shown["current"]
    target = shown.get("rollback_to")
    is_deploying = bool(current) and current["state"] == "running"
    return str(target["run_id"]) if is_deploying and target else None


async def _clear_the_way(client: Client, shown: Any, run: Any, *, cancel_running: bool) -> None:
    """Tell the user what the new rollback `run` waits for, and that other deployments now wait.

    `shown` is the environment as the API returns it. With `cancel_running`, also cancel a running deployment of the
    same repository.
    """
    lines = _pause_lines(shown, run["id"])
    current = shown["current"]
    if current and current["state"] == "running" and current["run_id"] != run["id"]:
        repository = (run.get("git") or {}).get("repository") or None
        cancels = cancel_running and current["repository"] == repository
        if cancels:
            await client.cancel_run(current["run_id"], task=current["task"])
        remedy = "cancelling it" if cancels else f"wait, or stop it with `pistage cancel {current['run_id']}`"
        lines.append(f"{_run_of(current)} is still deploying; {remedy}")
    for line in lines:
        stdio.print_message(with_project(terminal.one_line(line)), fg="yellow")


def _pause_lines(shown: Any, run_id: str) -> list[str]:
    """Explain how to end the pauses that matter to the rollback `run_id`: its own, and that of a lost deployment."""
    # The scope is a repository's name, unless the environment is shared or no repository has used it yet (`SUBMITTED`).
    belongs_to_repository = shown.get("scope") not in {None, SHARED, SUBMITTED}
    scope = ["--repo", shown["scope"]] if belongs_to_repository else []
    resume = shlex.join(["pistage", "environment", "resume", shown["name"], *scope])
    lines = []
    for pause in shown.get("pauses", ()):
        if pause["kind"] == PauseKind.ROLLBACK:
            lines.append(f"other deployments wait until `{resume}`")
        elif pause["kind"] == PauseKind.LOST:
            lines.append(f"it is {pause['reason']}; once that has stopped, confirm with `{resume} --only {run_id}`")
    return lines


@environment_verb.command("stop", help="Retire the preview of a pull request. Its next commit deploys it again.")
@click.argument("name")
@_repository_option
@stdio.result_option
@connected()
async def stop_environment(client: Client, *, name: str, repository: str, fmt: str) -> None:
    run = await client.stop_environment(name, repository=repository)
    stdio.print_message(terminal.one_line(f"{references.title_of(run)} retires {name}"))
    stdio.print_result(run, fmt=fmt)


@environment_verb.command(
    "rm", help="Delete an environment with its rule and history. The next deployment there counts as the first."
)
@click.argument("name")
@_repository_option
@stdio.result_option
@connected()
async def remove_environment(client: Client, *, name: str, fmt: str, repository: str = "") -> None:
    await client.delete_environment(name, repository=repository)
    stdio.print_message(terminal.one_line(f"{name}: removed"))
    stdio.print_result({"removed": [name]}, fmt=fmt)
