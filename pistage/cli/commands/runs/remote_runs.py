"""`pistage run --remote`, which uploads the working tree and runs its pipeline files on the configured cluster."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from pistage.cli import pipeline_files
from pistage.cli.connection import connect
from pistage.cli.foreground import follow_or_detach
from pistage.cli.local.remotes import find_repository, read_remotes, remote_of
from pistage.cli.local.working_tree import body_of
from pistage.cli.references import title_of
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.remote_runs import print_withheld
from pistage.cli.tree_upload import TreeSource, TreeUpload
from pistage.cli.working_tree_runs import TreeFiles, about_conditions, check_reproduction, print_failed_files
from pistage.client.calls import all_items
from pistage.client.subjects.trees import needs_remote_runs
from pistage.core import codec
from pistage.core.plans.git import Checkout
from pistage.core.repositories.commits import Commit
from pistage.errors import PistageError

if TYPE_CHECKING:
    from pistage.cli.connection import Connection
    from pistage.cli.follow_options import FollowOptions
    from pistage.client import Client, Run

#: How often the tree is uploaded at most. Parts of it can be lost before the submission, such as when a master fails.
_UPLOADS_MAX: Final = 3
_NOT_UPLOADED: Final = ""  # stands for the id of the uploaded tree (its "bundle") before the upload


async def run_remotely(files: TreeFiles, more: dict[str, Any], follow: FollowOptions, *, repository: str | None) -> int:
    """Start a run of each file, then follow the runs in turn. Return the first nonzero exit code, or 0.

    `more` has the fields that the command's options add to each submission's request body.
    """
    git = next(iter(files.commits.values())).git  # all files belong to the same working tree
    async with connect(files.config) as connection:
        client = connection.client
        limit = await client.fetch_tree_limit()
        remotes = read_remotes(Path(git.directory))
        if repository is None:
            found = find_repository(remotes, await all_items(client.fetch_repositories))
        else:
            found = await client.fetch_repository(repository)
        where = f"on {client.server}: an untrusted run for {found['name']}"
        stdio.print_message(terminal.one_line(f"{where}; {about_conditions(git)}"))
        submissions = _Submissions(client, files.commits, more, found["name"])
        source = TreeSource(git=git, remote=remote_of(remotes, found), checkouts=await submissions.fetch_checkouts())
        runs = await submissions.start(TreeUpload(client, source, limit))
        codes = await _follow(connection, files, runs, follow, more.get("only", ()))
    code = print_failed_files(codes)
    print_withheld(list(runs.values()))  # names the tasks that were skipped because the runs are remote
    return code


class _Submissions:
    """The requests that plan and start the chosen files, with the options in `more`."""

    def __init__(self, client: Client, commits: Mapping[str, Commit], more: dict[str, Any], repository: str) -> None:
        self._client = client
        self._commits = commits
        self._more = more
        self._repository = repository
        self._runs: dict[str, Run] = {}

    async def fetch_checkouts(self) -> set[Checkout]:
        """Check every file before anything is uploaded, and return the checkouts that their tasks want."""
        checkouts: set[Checkout] = set()
        for file in self._commits:
            with pipeline_files.naming_file_in_errors(file, is_file=False), needs_remote_runs():
                response = await self._client.plan(self._body(file, bundle=_NOT_UPLOADED))
                tasks = response["plan"]["tasks"]
            checkouts.update(codec.from_plain(Checkout, task["checkout"]) for task in tasks if task.get("checkout"))
        return checkouts

    async def start(self, upload: TreeUpload) -> dict[str, Run]:
        """Upload the tree and start all runs, so that they continue if the user detaches. Return them by file."""
        try:
            for _ in range(_UPLOADS_MAX - 1):
                try:
                    return await self._submit(self._send(upload))
                except PistageError as error:
                    if not error.details.get("is_incomplete"):
                        raise
                    stdio.print_message("note: the masters have lost part of the upload; sending it again")
            return await self._submit(self._send(upload))  # the last try, whose error is raised
        except PistageError, KeyboardInterrupt:
            _print_unfollowed(list(self._runs.values()))
            raise

    def _send(self, upload: TreeUpload) -> str:
        try:
            return upload.send()
        except KeyboardInterrupt:
            if not self._runs:
                stdio.print_message("the upload was stopped, and no run has started")
            raise

    async def _submit(self, bundle: str) -> dict[str, Run]:
        for file in self._commits:
            if file not in self._runs:
                with pipeline_files.naming_file_in_errors(file, is_file=False), needs_remote_runs():
                    self._runs[file] = await self._client.submit_run(self._body(file, bundle))
        return self._runs

    def _body(self, file: str, bundle: str) -> dict[str, Any]:
        """Build the request body for a file. `bundle` identifies the uploaded tree."""
        body = body_of(self._commits[file])
        tree = {key: value for key, value in body["working_tree"].items() if key not in {"directory", "tree"}}
        tree["remote"] = {"repository": self._repository, "bundle": bundle}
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
