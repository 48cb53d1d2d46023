"""Runs of a Git working tree: selects the pipeline files and the cluster for `run` and `plan`, and sums up the runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from pistage.cli.local.home import LocalDataDir
from pistage.cli.local.tree_paths import relative_path
from pistage.cli.local.working_tree import for_file, read_tree, reason_to_leave_out, with_name, with_tree_commit
from pistage.cli.screen import stdio, terminal
from pistage.cli.simulated_events import EventChoice
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.repositories.commits import DIRECTORY, Commit
from pistage.errors import Code, PistageError
from pistage.file_status import is_file
from pistage.value import replace

if TYPE_CHECKING:
    from pistage.client import Run
    from pistage.core.plans.git import GitFacts

_SHORT_COMMIT_CHARS = 7


@dataclass(frozen=True, slots=True)
class TreeFiles:
    """The pipeline files that were selected from a working tree to run, and the settings of their cluster.

    The keys of `commits` are the files' paths, relative to the current directory.
    """

    commits: dict[str, Commit]
    config: Config[ClientConfig]
    choice: EventChoice = field(default_factory=EventChoice)


def chosen_files(
    top: Path,
    named: str | None,
    config: Config[ClientConfig],
    *,
    has_options: bool,
    choice: EventChoice | None = None,
    remote_default_branch: str | None = None,
) -> TreeFiles:
    """Select which pipeline files of a local working tree to run.

    `named` is the file that the user specified, if any. Without `named`, select the files that a push or a pull request
    of the current branch would trigger. Print the commit that will run and the skipped files.

    Raises PistageError `usage` if no file is selected. `has_options` means that the user gave an option that applies to
    a single file, such as `--with`. Selecting several files is then an error too. With `remote_default_branch`, the
    files will run on the configured cluster instead of this machine. It is the default branch of the cluster's
    repository, or "" if the cluster does not know it yet.
    """
    is_remote = remote_default_branch is not None
    choice = choice or EventChoice()
    cluster = config if is_remote else _of_this_machine(config, is_like_run=choice.run is not None)
    named = named or choice.file
    if named and named == choice.file and not is_file(top / named):
        raise PistageError(
            Code.NOT_FOUND, f"--like: this working tree has no {named!r}", hint="check out the run's commit"
        )
    tree = read_tree(top, named)
    if remote_default_branch:
        tree = replace(tree, git=replace(tree.git, default_branch=remote_default_branch))
    tree = choice.applied_to(tree, is_remote=is_remote)
    if not is_remote:
        tree = with_name(with_tree_commit(tree), LocalDataDir(cluster.settings.data_dir).agent_dir)
    commits = {shown_path(top, file): for_file(tree, file) for file in ([named] if named else tree.pipelines)}
    _say(_about_tree(tree))
    if not is_remote:
        _say(_about_this_machine(tree, config))
    if not named:
        _remove_untriggered(commits)
    _check_selection(commits, tree, has_options=has_options)
    return TreeFiles(commits, cluster, choice)


def check_reproduction(files: TreeFiles, run: Run, only: Sequence[str]) -> int:
    """Return an exit code that shows whether `run`, which was started with `--like EARLIER`, proves anything.

    If a step failed in the earlier run, and `run` succeeded but skipped that step, print a warning and return 1.
    Otherwise return 0. `only` has the tasks that `--only` names.
    """
    if run["state"] != "succeeded":
        return 0
    skipped = list(files.choice.skipped_failures(run, only))
    if not skipped:
        return 0
    stdio.print_message(terminal.one_line(f"not reproduced: {', '.join(skipped)} did not run here"), fg="red")
    return 1


def about_conditions(git: GitFacts) -> str:
    """Describe the event that the conditions of a working tree's pipelines see."""
    if git.simulated:
        return f"conditions see the event {git.simulated}"
    return f"conditions see .git.branch == '{git.branch}' and .git.event == 'local'"


def print_failed_files(codes: Mapping[str, int]) -> int:
    """Name the files whose runs did not succeed, if several ran. Return the first nonzero exit code, or 0."""
    failed = [file for file, code in codes.items() if code]
    if failed and len(codes) > 1:
        stdio.print_message(
            terminal.one_line(f"{len(failed)} of {len(codes)} did not succeed: {', '.join(failed)}"), fg="red"
        )
    return codes[failed[0]] if failed else 0


def shown_path(top: Path, file: str) -> str:
    """Return the path of a file in the working tree, relative to the current directory."""
    return relative_path(top / file)


def _remove_untriggered(commits: dict[str, Commit]) -> None:
    """Remove the files that the event would not start, and print the reason for each."""
    for file, commit in list(commits.items()):
        reason = reason_to_leave_out(commit)
        if reason is not None:
            _say(f"skipped {file}: {reason}")
            del commits[file]


def _check_selection(commits: Mapping[str, Commit], tree: Commit, *, has_options: bool) -> None:
    """Raise PistageError if no file is selected, or if several are although an option needs a single file."""
    if not commits:
        cause = tree.git.simulated or "a push of this branch, or by its pull request"
        message = f"no file in {DIRECTORY}/ would be started by {cause}"
        raise PistageError(Code.USAGE, message, hint="name a FILE to run it regardless of its 'on'")
    if has_options and len(commits) > 1:
        message = f"--only, --with, --with-file and --from apply to one file, but there are {len(commits)}"
        raise PistageError(Code.USAGE, message, hint=f"name one of {', '.join(commits)}")


def _of_this_machine(config: Config[ClientConfig], *, is_like_run: bool) -> Config[ClientConfig]:
    """Return the settings for running on this machine's own cluster, without any configured server."""
    settings = config.settings
    if not settings.server:
        return config
    if is_like_run:  # the configured server and project only served to find the run that `--like` names
        return Config(ClientConfig(data_dir=settings.data_dir))
    if config.origins.get("server") == "flag":
        raise PistageError(
            Code.USAGE,
            f"--server: the files in {DIRECTORY}/ need this working tree, which only this machine has",
            hint="omit --server, or upload the tree and run it on that cluster: pistage run --remote",
        )
    # A project in the configuration refers to the remote cluster. For the local cluster, use only an explicit
    # `--project`.
    project = settings.project if config.origins.get("project") == "flag" else None
    return Config(ClientConfig(data_dir=settings.data_dir, project=project))


def _about_tree(tree: Commit) -> str:
    git = tree.git
    on = f"branch {git.branch}" if git.branch else "no branch"
    at = f"{git.commit[:_SHORT_COMMIT_CHARS]} with its uncommitted files" if git.commit else "no commit yet"
    return f"working tree {git.directory}: {on}, {at}"


def _about_this_machine(tree: Commit, config: Config[ClientConfig]) -> str:
    where = f", not on {config.settings.server[0]}" if config.settings.server else ""
    return f"on this machine{where}: {about_conditions(tree.git)}; 'paths' are not checked"


def _say(text: str) -> None:
    stdio.print_message(terminal.clean(text))
