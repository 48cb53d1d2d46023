"""The `run` command, which submits a pipeline, follows the run, and exits with the run's result.

`run_verb` takes the first of three paths that applies:

1. An option such as `--branch` selects a pushed commit, so a repository's pipeline is started on the cluster.
2. The target is omitted or is a file in .pistage/, so files of the working tree run, locally or with `--remote`.
3. Any other file, or a registered action, is submitted as it is. This may register triggers instead of starting a run.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click

from pistage.cli import completion, pipeline_files
from pistage.cli.arguments import options
from pistage.cli.arguments.parsed import ParsedParamType
from pistage.cli.connection import connect, why_logins_are_ignored
from pistage.cli.follow_options import FollowOptions, add_follow_options, fresh_option, hold_option, require_detachable
from pistage.cli.local.home import LocalDataDir
from pistage.cli.local.system import refuse_unless_local_runs
from pistage.cli.local.tree_paths import find_tree_root, tree_of
from pistage.cli.process import signals
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.simulated_events import EventChoice, choose_event, confirm_effects, event_options
from pistage.client import Triggers
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.config.local_mounts import open_tree
from pistage.errors import Code, PistageError
lazy from pistage.cli.commands.repositories.manual_runs import run_and_follow, start_repository_pipeline
lazy from pistage.cli.commands.runs.remote_runs import find_target, run_remotely
lazy from pistage.cli.commands.triggers import afters, schedules
lazy from pistage.cli.foreground import follow_or_detach
lazy from pistage.cli.local.working_tree import body_of, with_name
lazy from pistage.cli.process.diagnostics import start_logging
lazy from pistage.cli.remote_previews import RemotePreview
lazy from pistage.cli.screen.trigger_changes import print_changes
lazy from pistage.cli.working_tree_runs import check_reproduction, chosen_files, print_failed_files
lazy from pistage.core.definition import lint_pipeline

if TYPE_CHECKING:
    from pistage.api_types.triggers import TriggerChange
    from pistage.cli.working_tree_runs import TreeFiles
    from pistage.client import Client, Run

    #: Starts and follows the runs of a working tree, and returns the exit code.
    _StartRuns = Callable[[FollowOptions], Coroutine[Any, Any, int]]

_DECLINED = 3  # the same exit code as for a cancelled run


@click.command(
    "run",
    help="""Run a pipeline file or a registered action, and follow the run until it finishes.

    FILE `-` reads stdin. Without a configured server or a running `pistage dev`, the command starts an embedded
    cluster. Ctrl-C detaches and the run continues, except in an embedded cluster, where the run is cancelled.

    Without FILE, in a Git working tree, the command runs the files in .pistage/ that a push or pull request of the
    branch would start. Files in .pistage/ see your uncommitted changes. They run on this machine, or with --remote as
    untrusted runs on the configured cluster.

    A name such as shop/prices/Release starts that pipeline of a repository, like `pistage repo run`.

    A pipeline with `schedule`, `crontab` or `after` is registered instead of run, unless you pass --now, --fresh,
    --hold or --only. If this replaces a schedule, the changes are listed. On a terminal, the command asks first if
    you pass --with or if another user owns the schedule.

    JSON and YAML output implies --wait unless you pass --detach, and is a list of runs if there is no FILE. Exit codes:
    0 succeeded, 1 failed, 3 cancelled; with --wait, 6 if no registered agent can run a task.
    """,
)
@click.argument("target", metavar="[FILE|ACTION]", required=False, shell_complete=completion.complete_definition)
@options.submission_options
@click.option(
    "--only",
    multiple=True,
    metavar="TASK",
    help="Run only this task, or matrix job such as test:3.12, and the tasks that it needs; repeatable.",
)
@click.option(
    "--remote", "is_remote", is_flag=True, help="Upload the working tree, and run it on the configured cluster."
)
@click.option(
    "--repo", "repository", metavar="NAME", help="With --remote: the repository, if the Git remotes do not identify it."
)
@options.ref_options
@event_options
@click.option(
    "--yes", "is_confirmed", is_flag=True, help="Let a working tree deploy, and a simulated event use secrets."
)
@click.option("--now", "is_now", is_flag=True, help="Run now, even if the pipeline has a schedule or `after`.")
@click.option(
    "--mount",
    "mounts",
    multiple=True,
    metavar="PATH:/WHERE[:ro]",
    type=ParsedParamType(pipeline_files.mount),
    help="Mount a directory or file of this machine into every step, such as .:/src; repeatable.",
)
@click.option("--untrusted", "is_untrusted", is_flag=True, help="Run now as an untrusted run, without secrets.")
@fresh_option
@hold_option
@add_follow_options
@click.option("-v", "--verbose", count=True, help="Log more to stderr.")
@stdio.result_option
@options.client_options
def run_verb(
    *,
    target: str | None,
    pairs: tuple[str, ...],
    with_files: tuple[Path, ...],
    start_node: str | None,
    only: tuple[str, ...] = (),
    is_remote: bool = False,
    repository: str | None = None,
    event: str | None = None,
    like: str | None = None,
    is_draft: bool = False,
    labels: tuple[str, ...] = (),
    is_confirmed: bool = False,
    is_now: bool,
    mounts: tuple[dict[str, object], ...],
    is_untrusted: bool = False,
    is_fresh: bool = False,
    hold_s: int | None = None,
    follow: FollowOptions,
    verbose: int,
    config: Config[ClientConfig],
    fmt: str = "table",
    **ref: str | None,
) -> int:
    _log_if_verbose(verbose)
    inputs = pipeline_files.parameters(pairs, with_files)
    follow = follow.in_format(fmt)
    option_keys = pipeline_files.inputs_of(inputs, start_node, mounts) | _run_options(hold_s, only, like, is_fresh)
    git_ref = {key: value for key, value in ref.items() if value is not None}  # --branch, --tag and --commit
    if is_remote:
        _check_remote(target, config, ref=git_ref, has_mounts=bool(mounts), runtime=follow.runtime)
    elif repository is not None:
        raise PistageError(Code.USAGE, "--repo applies only to a remote run", hint="add --remote")
    tree = None if git_ref else tree_of(target)
    choice = choose_event(event, like, config, is_in_tree=tree is not None, is_draft=is_draft, labels=labels)
    if is_untrusted or (choice.run and choice.run.get("is_untrusted")):  # `choice.run` is the run that --like names
        option_keys["untrusted"] = True

    if git_ref:
        return _run_pushed_commit(config, target, option_keys | git_ref, follow)

    if tree is not None:
        top, _file = tree
        choose = partial(_choose_files, tree, config, choice, has_options=bool(inputs or start_node or only))
        if is_remote:
            start = _remote_starter(top, config, choose, option_keys, repository)
        else:
            # The run is local, so suggested commands, such as `pistage watch`, must bypass a configured server.
            follow = replace(follow, server_hint=" (with --server '')" if config.settings.server else "")
            must_ask = bool(event or like) and not is_confirmed
            start = partial(_run_tree_locally, top, choose(), option_keys, must_ask=must_ask, may_deploy=is_confirmed)
        # `follow.report` is set for JSON or YAML output. Without a target, several files may run, so that is a list.
        return _run_and_list(start, follow, fmt) if target is None and follow.report else signals.run(start(follow))

    assert target is not None, "without a target, tree_of returns a tree or raises"
    body = pipeline_files.submission(target, parameters={}, start_node=None) | option_keys
    now_command = _at_once(target, pairs, with_files, start_node, mounts)  # the same command line with --now
    is_now = any((is_now, is_untrusted, is_fresh, hold_s, only))  # these options cannot be stored with a trigger
    return signals.run(_submit_and_follow(config, target, body, follow, now_command, is_now=is_now, fmt=fmt))


def _log_if_verbose(verbose: int) -> None:
    if verbose:
        start_logging(verbose, quiet=True)


def _run_options(hold_s: int | None, only: Sequence[str], like: str | None, is_fresh: bool) -> dict[str, Any]:
    """Return the keys of a submission for those of the options that are set."""
    # --like implies --fresh, because a reused result would reproduce nothing.
    keys = {"hold_s": hold_s, "fresh": is_fresh or bool(like), "only": list(only)}
    return {key: value for key, value in keys.items() if value}


def _run_pushed_commit(
    config: Config[ClientConfig], target: str | None, body: dict[str, Any], follow: FollowOptions
) -> int:
    return signals.run(run_and_follow(config, target or "", body, follow))


# --- files of the working tree -----------------------------------------------------------------------------------


def _check_remote(
    target: str | None, config: Config[ClientConfig], *, ref: Mapping[str, str], has_mounts: bool, runtime: str | None
) -> None:
    """Raise PistageError `usage` if the target, the options or the configuration do not allow a remote run."""
    if ref:
        message = f"--remote runs your working tree, but --{next(iter(ref))} selects a pushed commit"
        raise PistageError(Code.USAGE, message, hint="omit one of them; --event push:BRANCH simulates another branch")
    if has_mounts:
        hint = "omit --mount, and put the files into the working tree; or omit --remote"
        raise PistageError(Code.USAGE, "the agents of a remote run cannot mount this machine's files", hint=hint)
    if runtime is not None:
        hint = "omit --runtime; the labels of a task select its agents"
        raise PistageError(Code.USAGE, "--runtime is for an embedded cluster, not for a remote run", hint=hint)
    if target is None and find_tree_root(Path()) is None:
        hint = "run the command in a clone of the repository"
        raise PistageError(Code.USAGE, "--remote needs a Git working tree, and this is not one", hint=hint)
    if tree_of(target) is None:
        message = f"--remote runs the files in .pistage/ of a Git working tree, and {target!r} is not one of them"
        hint = "name such a file, or none; other files and actions run on the configured cluster without --remote"
        raise PistageError(Code.USAGE, message, hint=hint)
    if not config.settings.server:
        hints = ("see pistage login --help, or set --server", why_logins_are_ignored(config))
        message = "--remote needs a cluster, and no server is configured"
        raise PistageError(Code.USAGE, message, hint="; ".join(filter(None, hints)))


def _choose_files(
    tree: tuple[Path, str | None],
    config: Config[ClientConfig],
    choice: EventChoice,
    *,
    has_options: bool,
    remote_default_branch: str | None = None,
) -> TreeFiles:
    """Choose the pipeline files to run. `tree` is the working tree's root, and the named file in it or None."""
    if remote_default_branch is None:
        refuse_unless_local_runs(
            "the files in .pistage/ run on this machine, which needs",
            otherwise="run them on the cluster: pistage run --remote",
        )
    return chosen_files(
        *tree, config, has_options=has_options, choice=choice, remote_default_branch=remote_default_branch
    )


def _remote_starter(
    top: Path,
    config: Config[ClientConfig],
    choose: Callable[..., TreeFiles],
    option_keys: dict[str, Any],
    repository: str | None,
) -> _StartRuns:
    """Find the cluster's repository, whose default branch decides which files a pull request would start."""
    target = find_target(top, config, repository)
    return partial(run_remotely, choose(remote_default_branch=target.default_branch), option_keys, target)


def _run_and_list(start: _StartRuns, follow: FollowOptions, fmt: str) -> int:
    """Call `start`, then print all the runs that it reported as one list. Return its exit code."""
    runs: list[Run] = []
    code = signals.run(start(replace(follow, report=runs.append)))
    stdio.print_value(runs, fmt=fmt)
    return code


async def _run_tree_locally(
    top: Path, files: TreeFiles, option_keys: dict[str, Any], follow: FollowOptions, *, must_ask: bool, may_deploy: bool
) -> int:
    """Run the pipeline files in sequence, continuing after failures. Return the first nonzero exit code, or 0.

    `top` is the root of the working tree. With `must_ask`, the user must first confirm the use of secrets.
    """
    _load_screen()  # before a run starts, so that Ctrl-C can cancel it at once
    open_paths = [one["source"] for one in option_keys.get("mounts", ())]
    if may_deploy:
        option_keys = option_keys | {"deploy": True}
    exit_codes = {}
    lacks_secrets = False
    async with connect(
        files.config, needs_agent=True, may_found=True, runtime=follow.runtime, open_paths=open_paths
    ) as connection:
        require_detachable(connection, follow)
        agent_dir = LocalDataDir(files.config.settings.data_dir).agent_dir
        # Let the local agent use the working tree. This also gives the tree the name that `with_name` reads below.
        open_tree(agent_dir, top)
        bodies = {file: body_of(with_name(commit, agent_dir)) | option_keys for file, commit in files.commits.items()}
        if len(bodies) > 1 or must_ask:
            bodies = await _check_all_plans(connection.client, bodies, must_ask=must_ask)
        for file, body in bodies.items():
            with pipeline_files.naming_file_in_errors(file):
                run = await connection.client.submit_run(body)
            for finding in run.get("warnings") or []:
                stdio.print_message(findings.line(finding, file), fg="yellow")
                lacks_secrets |= finding["code"] == "no-secret"
            exit_codes[file] = await follow_or_detach(connection, run, follow)
            reproduces_earlier_run = files.choice.run is not None  # the option --like
            if reproduces_earlier_run and exit_codes[file] == 0:
                finished_run = await connection.client.fetch_run(run["id"])
                exit_codes[file] = check_reproduction(files, finished_run, option_keys.get("only", ()))
    code = print_failed_files(exit_codes)
    if lacks_secrets:
        stdio.print_message("incomplete: steps that need a missing secret were skipped; see the warnings", fg="yellow")
    return code


async def _check_all_plans(
    client: Client, bodies: dict[str, dict[str, Any]], *, must_ask: bool
) -> dict[str, dict[str, Any]]:
    """Plan the request of each file, so that an error or a declined confirmation comes before any run starts.

    Return the requests to submit. A file that only deploys gets no run if another file has work, as in a remote run.
    """
    reasons = {}
    has_work = False
    for file, body in bodies.items():
        with pipeline_files.naming_file_in_errors(file):
            planned = await client.plan(body)
        if must_ask:
            confirm_effects(planned["plan"])
        preview = RemotePreview.of(planned["plan"])
        has_work |= preview.has_work
        codes = {finding["code"] for finding in planned["findings"]}
        if "withheld" in codes and "no-secret" not in codes and not preview.has_work:
            reasons[file] = preview.idle_reason
    if not has_work:
        return bodies
    for file, reason in reasons.items():
        stdio.print_message(terminal.one_line(f"skipped {file}: {reason}"))
    return {file: body for file, body in bodies.items() if file not in reasons}


# --- other files, and actions ------------------------------------------------------------------------------------


async def _submit_and_follow(
    config: Config[ClientConfig],
    target: str,
    body: dict[str, Any],
    follow: FollowOptions,
    now_command: str,
    *,
    is_now: bool,
    fmt: str,
) -> int:
    """Submit a file or action and follow its run, or report the triggers that it registered. Return the exit code.

    `is_now` starts a run even if the pipeline has triggers. `now_command` is the command line that does that.
    """
    open_paths = [one["source"] for one in body.get("mounts", ())]
    run_now_hint = _run_now_hint(target, now_command)
    # `may_found` allows creating a local cluster if there is none yet. Steps may mount the `open_paths`.
    async with connect(
        config, needs_agent=True, may_found=True, runtime=follow.runtime, open_paths=open_paths
    ) as connection:
        require_detachable(connection, follow)
        result: Run | Triggers | None
        try:
            with pipeline_files.naming_file_in_errors(target):
                if connection.is_embedded and not is_now:
                    _refuse_triggers(target, body, now_command)
                connection.meanwhile(_load_screen)  # import the display's modules during the next request
                client = connection.client
                if is_now:
                    result = await client.submit_run(body)
                else:
                    result = await _submit_with_confirmation(client, body, run_now_hint)
        except PistageError as refusal:
            result = await _start_repository_pipeline_instead(connection.client, body, refusal)
        if result is None:  # the user declined to replace the existing triggers
            stdio.print_message(f"nothing changed, and nothing ran; to run it now: {run_now_hint}")
            return _DECLINED
        warnings = result.warnings if isinstance(result, Triggers) else result.get("warnings") or []
        for finding in warnings:
            stdio.print_message(findings.line(finding, target), fg="yellow")
        if isinstance(result, Triggers):
            _print_triggers(result, run_now_hint, fmt)
            return 0
        return await follow_or_detach(connection, result, follow)


async def _submit_with_confirmation(client: Client, body: dict[str, Any], run_now_hint: str) -> Run | Triggers | None:
    """Submit a pipeline to the cluster, and return the new run.

    If the pipeline has triggers, such as schedules, return the registered triggers instead. They replace the pipeline's
    existing triggers.

    On a terminal, the user must confirm the replacement in two cases: the request sets parameters, or the existing
    triggers belong to another user. Return None if the user declines.
    """
    if not terminal.is_interactive():
        return await client.submit(body)
    try:  # this first request is refused, with a list of the changes, if it would replace any trigger
        return await client.submit(body, may_replace=False)
    except PistageError as refusal:
        changes = cast("list[TriggerChange] | None", refusal.details.get("changes"))
        if not changes:
            raise
    if body.get("with") or any(one["field"] == "owner" for one in changes):
        print_changes(changes, "this starts no run, but changes")
        stdio.print_message(f"to run it once instead: {run_now_hint}")
        if not terminal.confirms("Apply these changes to all future runs?"):
            return None
    return await client.submit(body)


async def _start_repository_pipeline_instead(client: Client, body: dict[str, Any], refusal: PistageError) -> Run:
    """Start a repository's pipeline as a fallback when no registered action has the requested name.

    The name must have the form REPOSITORY/PIPELINE. Return the new run.

    `refusal` is the error from the failed request to run the action. That error is raised again unless it is "not
    found" and the name refers to a repository.
    """
    if refusal.code is Code.NOT_FOUND and "/" in body.get("action", ""):
        rest = {key: value for key, value in body.items() if key != "action"}
        run = await start_repository_pipeline(client, body["action"], rest)
        if run is not None:
            return run
    raise refusal


def _refuse_triggers(target: str, body: dict[str, Any], now_command: str) -> None:
    """Raise PistageError `usage` for a schedule or an `after` trigger, which an embedded cluster cannot serve."""
    found = lint_pipeline(body.get("definition", ""), actions=None)
    if found.schedules or found.afters:
        what = "has a schedule" if found.schedules else "runs after other runs"
        raise PistageError(
            Code.USAGE,
            f"{target} {what}, but the embedded cluster stops when this command exits",
            hint=f"run it once with: {now_command}; or start `pistage dev`, which keeps running",
        )


def _print_triggers(triggers: Triggers, run_now_hint: str, fmt: str) -> None:
    print_changes(triggers.changes)
    # The hint must appear only once. If there are schedules, `schedules.print_registered` prints it. In that case,
    # `afters.print_registered` gets an empty `again` and the target "-" (stdin), for which it prints no hint.
    afters.print_registered(triggers.after, "-", again="" if triggers.schedules else run_now_hint, fmt=fmt)
    schedules.print_registered(triggers.schedules, again=run_now_hint, fmt=fmt)
    stdio.print_result(
        {"schedules": list(triggers.schedules), "after": triggers.after, "changes": triggers.changes}, fmt=fmt
    )


def _at_once(
    target: str,
    pairs: Sequence[str],
    with_files: tuple[Path, ...],
    start_node: str | None,
    mounts: Sequence[Mapping[str, object]],
) -> str:
    """Return the `pistage run --now` command line that runs the same pipeline immediately."""
    words = ["pistage", "run", "--now", target, *(word for pair in pairs for word in ("--with", pair))]
    words += [word for file in with_files for word in ("--with-file", str(file))]
    for one in mounts:
        words += ["--mount", f"{one['source']}:{one['target']}{':ro' if one['read_only'] else ''}"]
    if start_node:
        words += ["--from", start_node]
    return shlex.join(words)


def _run_now_hint(target: str, now_command: str) -> str:
    """Return `now_command` without its options, because an option may contain a secret."""
    run_now_hint = _at_once(target, pairs=(), with_files=(), start_node=None, mounts=())
    if run_now_hint != now_command:
        run_now_hint += " (with the same options)"
    return run_now_hint


def _load_screen() -> None:
    """Import the modules that display the run, so that the import overlaps with the request that starts it."""
    import pistage.cli.foreground  # noqa: F401
