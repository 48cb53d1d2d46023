"""`pistage run --remote`, which uploads the working tree and runs its pipeline files on the configured cluster."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from pistage.cli import pipeline_files
from pistage.cli.connection import call_cluster, connect
from pistage.cli.foreground import follow_or_detach
from pistage.cli.local.remotes import find_repository, read_remotes, remote_of
from pistage.cli.local.working_tree import body_of, list_ancestors
from pistage.cli.references import title_of
from pistage.cli.remote_previews import RemotePreview, has_tested_nothing
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.remote_runs import print_withheld
from pistage.cli.tree_upload import SentTree, TreeSource, TreeUpload
from pistage.cli.working_tree_runs import TreeFiles, about_conditions, check_reproduction, print_failed_files
from pistage.client.calls import all_items
from pistage.client.subjects.trees import needs_remote_runs
from pistage.core.repositories.commits import Commit
from pistage.errors import PistageError

if TYPE_CHECKING:
    from pistage.api_types.trees import UploadLimit
    from pistage.cli.connection import Connection
    from pistage.cli.follow_options import FollowOptions
    from pistage.client import Client, Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

#: How often the tree is uploaded at most. Parts of it can be lost before the submission, such as when a master fails.
_UPLOADS_MAX: Final = 3
_NOT_UPLOADED: Final = SentTree(bundle="", commit="")
_NOTHING_RAN_CODE: Final = 1


@dataclass(frozen=True, slots=True)
class RemoteTarget:
    """The cluster's repository that a working tree is a clone of, and the name of the tree's `remote` for it."""

    repository: str
    default_branch: str
    remote: str
    limit: UploadLimit


def find_target(top: Path, config: Config[ClientConfig], repository: str | None) -> RemoteTarget:
    """Ask the cluster for the repository of the working tree at `top`. `repository` is the value of `--repo`."""

    async def ask(client: Client) -> RemoteTarget:
        limit = await client.fetch_tree_limit()
        remotes = read_remotes(top)
        if repository is None:
            found = find_repository(remotes, await all_items(client.fetch_repositories))
        else:
            found = await client.fetch_repository(repository)
        remote = remote_of(remotes, found)
        return RemoteTarget(
            repository=found["name"], default_branch=found["default_branch"], remote=remote, limit=limit
        )

    return call_cluster(config, ask)


async def run_remotely(files: TreeFiles, more: dict[str, Any], target: RemoteTarget, follow: FollowOptions) -> int:
    """Start a run of each file that has work, then follow the runs in turn. Return the first nonzero exit code, or 0.

    `more` has the fields that the command's options add to each submission's request body. The command also fails if
    its runs have tested nothing.
    """
    git = next(iter(files.commits.values())).git  # all files belong to the same working tree
    async with connect(files.config) as connection:
        client = connection.client
        where = f"on {client.server}: an untrusted run for {target.repository}"
        stdio.print_message(terminal.one_line(f"{where}; {about_conditions(git)}"))
        submissions = _Submissions(client, files.commits, more, target.repository, list_ancestors(git))
        previews = await submissions.fetch_previews()  # checks every file before anything is uploaded
        unstarted = {file: preview for file, preview in previews.items() if preview.is_idle}
        for file, preview in unstarted.items():
            stdio.print_message(terminal.one_line(f"skipped {file}: {preview.idle_reason}"))
        wanted = {file: preview for file, preview in previews.items() if file not in unstarted}
        runs: dict[str, Run] = {}
        if wanted:
            checkouts = {checkout for preview in wanted.values() for checkout in preview.checkouts}
            source = TreeSource(
                git=git, remote=target.remote, checkouts=checkouts, base=next(iter(wanted.values())).base
            )
            has_siblings = len(wanted) > 1 and not follow.is_detached
            runs = await submissions.start(wanted, TreeUpload(client, source, target.limit), has_siblings=has_siblings)
        code = print_failed_files(await _follow(connection, files, runs, follow, more.get("only", ())))
        is_under_way = follow.is_detached and bool(runs)
        if code == 0 and not is_under_way:
            ended = [await client.fetch_run(run["id"]) for run in runs.values()]
            if has_tested_nothing(ended, [*wanted.values(), *unstarted.values()]):
                stdio.print_message("failed: no step of any file ran, and nothing was reused", fg="red")
                code = _NOTHING_RAN_CODE
    print_withheld(list(runs.values()), {file: preview.withheld for file, preview in unstarted.items()})
    return code


class _Submissions:
    """The requests that plan and start the chosen files, with the options in `more`."""

    def __init__(
        self, client: Client, commits: Mapping[str, Commit], more: dict[str, Any], repository: str, ancestors: list[str]
    ) -> None:
        self._client = client
        self._commits = commits
        self._more = more
        self._remote: dict[str, object] = {"repository": repository, "ancestors": ancestors}
        self._runs: dict[str, Run] = {}

    async def fetch_previews(self) -> dict[str, RemotePreview]:
        """Plan each file without the tree."""
        previews = {}
        for file in self._commits:
            with pipeline_files.naming_file_in_errors(file, is_file=False), needs_remote_runs():
                response = await self._client.plan(self._body(file, _NOT_UPLOADED))
            previews[file] = RemotePreview.of(response["plan"])
        return previews

    async def start(self, files: Collection[str], upload: TreeUpload, *, has_siblings: bool) -> dict[str, Run]:
        """Upload the tree and start all runs, so that they continue if the user detaches. Return them by file."""
        self._remote["has_siblings"] = has_siblings
        try:
            for _ in range(_UPLOADS_MAX - 1):
                try:
                    return await self._submit(files, self._send(upload))
                except PistageError as error:
                    if not error.details.get("is_incomplete"):
                        raise
                    stdio.print_message("note: the masters have lost part of the upload; sending it again")
            return await self._submit(files, self._send(upload))  # the last try, whose error is raised
        except PistageError, KeyboardInterrupt:
            _print_unfollowed(list(self._runs.values()))
            raise

    def _send(self, upload: TreeUpload) -> SentTree:
        try:
            return upload.send()
        except KeyboardInterrupt:
            if not self._runs:
                stdio.print_message("the upload was stopped, and no run has started")
            raise

    async def _submit(self, files: Collection[str], sent: SentTree) -> dict[str, Run]:
        for file in files:
            if file not in self._runs:
                with pipeline_files.naming_file_in_errors(file, is_file=False), needs_remote_runs():
                    self._runs[file] = await self._client.submit_run(self._body(file, sent))
        return self._runs

    def _body(self, file: str, sent: SentTree) -> dict[str, Any]:
        body = body_of(self._commits[file])
        tree = {key: value for key, value in body["working_tree"].items() if key not in {"directory", "tree"}}
        tree["remote"] = self._remote | {"bundle": sent.bundle}
        if sent.commit:
            tree["tree_commit"] = sent.commit
        return body | self._more | {"working_tree": tree}


async def _follow(
    connection: Connection, files: TreeFiles, runs: Mapping[str, Run], follow: FollowOptions, only: Sequence[str]
) -> dict[str, int]:
    """Follow the runs in turn, and return the exit code of each file."""
    codes: dict[str, int] = {}
    for index, (file, run) in enumerate(runs.items()):
        try:
            for finding in run.get("warnings") or []:
                stdio.print_message(findings.line(finding, file), fg="yellow")
            codes[file] = await follow_or_detach(connection, run, follow, prints_withheld=False)
        except PistageError, KeyboardInterrupt:
            later_runs = list(runs.values())[index + 1 :]
            _print_unfollowed(later_runs)
            raise
        # `--like RUN` tries to reproduce an earlier run. A success counts only if the steps that failed there have run.
        has_like_option = files.choice.run is not None
        if has_like_option and codes[file] == 0:
            codes[file] = check_reproduction(files, await connection.client.fetch_run(run["id"]), only)
    return codes


def _print_unfollowed(runs: Sequence[Run]) -> None:
    for title in map(title_of, runs):
        stdio.print_message(terminal.one_line(f"{title} has started; to follow it: pistage watch {shlex.quote(title)}"))
