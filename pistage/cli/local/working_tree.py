"""Reads a Git working tree as if it were a commit, for local runs.

Collects the Git context and the pipeline files, and determines which files a push would start.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pistage.config.local_mounts import tree_name
from pistage.core import codec, limits
from pistage.core.definition.source.event_matching import has_schedule, reason_for_no_run
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest, SimulatedEvent
from pistage.core.repositories.commits import DIRECTORY, ENDINGS, IS_A_LINK, Commit, check_file_limits, unreadable
from pistage.core.values.text import NoTextError, decode_text
from pistage.errors import Code, PistageError
from pistage.file_status import is_file, is_symlink
from pistage.files import decoded, read_bytes
from pistage.git.local_repository import LocalRepository
from pistage.git.program import GitError
from pistage.git.user_git import run_git_in_tree
from pistage.git.working_files import list_tree, working_files
from pistage.value import replace

UNIGNORE = f"add the lines !/{DIRECTORY}/ and !/{DIRECTORY}/** to .gitignore"
_GIT_S = 60.0
_STAGING_S = 600.0  # Git reads every edited file
_SKIP_WORKTREE = "S"  # the letter in `git ls-files -t` for a file that a sparse checkout leaves out


def read_tree(top: Path, named: str | None = None) -> Commit:
    """Read the Git context and the pipeline files of the local working tree at `top`, for a local run.

    `named` is the path of a pipeline file that the user specified. That file is read even if Git ignores it. Raises
    PistageError if the tree has no pipeline file.
    """
    git, status_letters = asyncio.run(_ask_git(top))
    listed = [path for path in status_letters if path.endswith(ENDINGS)]  # the files with a pipeline file's extension
    paths = {path for path in listed if os.path.lexists(top / path)}
    absent = [path for path in listed if path not in paths]
    sparse = sorted(path for path in absent if status_letters[path] == _SKIP_WORKTREE)
    if sparse and named is None:
        hint = f"git sparse-checkout add {DIRECTORY}"
        raise PistageError(Code.NOT_FOUND, f"the sparse checkout leaves out {sparse[0]!r}", hint=hint)
    if named is not None and is_symlink(top / named):  # the masters also reject symbolic links
        raise PistageError(Code.INVALID, f"{named!r} is a symbolic link", hint="put the file itself there")
    if named:
        paths.add(named)
    commit = Commit(git=git, files=_definitions(top, sorted(paths)))
    if named is None and not commit.pipelines:
        raise _no_pipeline_error(top)
    return commit


def list_ignored(top: Path, *paths: str) -> list[str]:
    """Return the untracked files at or below `paths` that Git ignores, relative to the working tree at `top`."""
    words = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--", *paths)
    output = asyncio.run(run_git_in_tree(top, *words, timeout_s=_GIT_S)).decode(errors="replace")
    return output.split("\0")[:-1]  # every path ends with a NUL, so the last part is empty


def merge_base(git: GitFacts, branch: str) -> str:
    """Return the merge base of a working tree's commit and `branch`, at `origin` if possible, or "" if it has none."""
    repository = LocalRepository(Path(git.directory), _GIT_S)
    parents = asyncio.run(repository.parents(git.commit))
    for ref in (f"refs/remotes/origin/{branch}", BRANCHES + branch):
        with suppress(GitError):
            return asyncio.run(repository.git("merge-base", ref, *parents)).decode().strip()
    return ""


def list_ancestors(git: GitFacts) -> list[str]:
    """Return the newest commits in the history of a working tree, including that of an unfinished merge."""
    repository = LocalRepository(Path(git.directory), _GIT_S)
    parents = asyncio.run(repository.parents(git.commit))
    if not parents:
        return []
    listed = asyncio.run(repository.git("rev-list", f"--max-count={limits.TREE_ANCESTORS_MAX}", *parents, "--"))
    return listed.decode().split()


def with_tree_commit(commit: Commit) -> Commit:
    """Return a copy of `commit`, the description of a working tree, with the id that a commit of its files gets."""
    try:
        with tempfile.TemporaryDirectory(prefix="pistage-") as scratch:
            made = asyncio.run(_commit_files(commit.git, Path(scratch)))
    except OSError as error:
        raise PistageError(Code.CONFLICT, f"cannot read the working tree: {error}") from None
    return replace(commit, git=replace(commit.git, tree_commit=made))


def with_name(commit: Commit, agent_dir: Path) -> Commit:
    """Return a copy of `commit` with the name by which the local agent finds the working tree.

    `commit` describes the state of the working tree. `agent_dir` is the agent's data directory.
    """
    return replace(commit, git=replace(commit.git, tree=tree_name(agent_dir, Path(commit.git.directory))))


def for_file(commit: Commit, file: str) -> Commit:
    """Return a copy of `commit`, the description of a local working tree, that selects `file` as the pipeline file to
    run.
    """
    return replace(commit, git=replace(commit.git, file=file))


def reason_to_leave_out(commit: Commit) -> str | None:
    """Return the reason to skip the pipeline file `commit.git.file` in a local run, or None to run it.

    A file is skipped if neither a push of the current branch nor a pull request from it would trigger the file, or if
    the simulated event would not.
    """
    # Ignore a [skip ci] in the last commit's message, which is not about the working tree.
    git = replace(commit.git, message="")
    if git.simulated is not None and git.simulated.event is GitEvent.SCHEDULE:
        return None if has_schedule(commit.files[git.file]) else "it has no 'schedule'"
    if git.simulated is not None and git.simulated.event is not GitEvent.LOCAL:
        return reason_for_no_run(replace(commit, git=git.as_seen))  # `as_seen` has the facts of the simulated event
    # No event is simulated, so try a made-up pull request, and then a push.
    pull_request = PullRequest(number=0, branch=git.branch, base=git.default_branch or git.branch or "HEAD")
    as_pull_request = replace(git, event=GitEvent.PULL_REQUEST, pull_request=pull_request)
    as_push = replace(git, event=GitEvent.PUSH, branch=git.branch or "HEAD")
    runs_for_pull_request = reason_for_no_run(replace(commit, git=as_pull_request)) is None
    if runs_for_pull_request:
        return None
    return reason_for_no_run(replace(commit, git=as_push))


def body_of(commit: Commit) -> dict[str, Any]:
    """Build the API request body that starts a run from a local working tree.

    It contains the pipeline file to run, the other files collected in `commit`, and Git details such as the branch and
    the commit id.
    """
    git = commit.git
    texts = {path: _text_of(content) for path, content in commit.files.items() if path != git.file}
    facts = {"commit": git.commit, "branch": git.branch, "default_branch": git.default_branch, "tree": git.tree}
    facts |= {"directory": git.directory, "file": git.file, "message": git.message, "author": git.author}
    if git.tree_commit:
        facts["tree_commit"] = git.tree_commit
    if git.simulated:
        facts["simulated"] = codec.to_json(SimulatedEvent, git.simulated)
    return {"definition": decoded(commit.files[git.file], git.file), "working_tree": {**facts, "files": texts}}


def _no_pipeline_error(top: Path) -> PistageError:
    """Build the error for a working tree without pipeline files. If Git ignores such a file, the error says so."""
    hidden = [path for path in list_ignored(top, DIRECTORY) if path.endswith(ENDINGS)]
    if hidden:
        message = f"Git ignores {hidden[0]!r}, so there is no pipeline file in {top / DIRECTORY}"
        return PistageError(Code.NOT_FOUND, message, hint=UNIGNORE)
    hint = "create one with pistage init, or name a FILE"
    return PistageError(Code.NOT_FOUND, f"there is no pipeline file in {top / DIRECTORY}", hint=hint)


async def _ask_git(top: Path) -> tuple[GitFacts, dict[str, str]]:
    """Query Git for the state of the working tree at `top` and for its possible pipeline files.

    Return a pair. The first element has details such as the branch, commit and author. The second maps each tracked or
    non-ignored file under `.pistage/` to its status letter in `git ls-files -t`.
    """

    async def git(*words: str) -> str:
        return (await run_git_in_tree(top, *words, timeout_s=_GIT_S)).decode(errors="replace")

    branch = (await git("branch", "--show-current")).strip()
    head = await git("log", "-1", "--ignore-missing", "--no-show-signature", "--format=%H%n%an%n%B", "HEAD", "--")
    commit, _, after_commit = head.partition("\n")  # `head` is empty before the first commit
    author, _, message = after_commit.partition("\n")
    # The default branch is the one that origin/HEAD points to, or else main, or else master. The format prints only
    # branch names, and the last `--sort` takes precedence, which puts the symbolic ref first.
    refs = ("refs/remotes/origin/HEAD", "refs/heads/main", "refs/heads/master")
    names = "--format=%(if)%(symref)%(then)%(symref:lstrip=3)%(else)%(refname:lstrip=2)%(end)"
    defaults = (await git("for-each-ref", "--sort=refname", "--sort=-symref", names, *refs)).split()
    listed = await git("ls-files", "-z", "-t", "--cached", "--others", "--exclude-standard", "--", f"{DIRECTORY}/")
    facts = GitFacts(
        repository="",
        event=GitEvent.LOCAL,
        directory=str(top),
        commit=commit,
        branch=branch,
        default_branch=next(iter(defaults), branch),
        message=message.strip()[: limits.COMMIT_MESSAGE_CHARS_MAX],
        author=author[: limits.NAME_CHARS_MAX],
    )
    return facts, {row[2:]: row[:1] for row in listed.split("\0")}  # each row is "LETTER PATH"


async def _commit_files(git: GitFacts, scratch: Path) -> str:
    repository = LocalRepository(Path(git.directory), _STAGING_S)
    listed = await list_tree(repository.git)
    await repository.stage_tree(scratch, listed, list(working_files(repository.top, listed)), writes_blobs=False)
    tree = await repository.git("write-tree", "--missing-ok")
    return await repository.commit(tree.decode().strip(), git.commit)


def _definitions(top: Path, paths: list[str]) -> Mapping[str, bytes]:
    sizes = {}
    for path in paths:
        file = top / path
        if is_symlink(file) or is_file(file):
            sizes[path] = file.lstat().st_size
    check_file_limits(sizes)
    return {path: _content_of(top / path) for path in sizes}


def _content_of(file: Path) -> bytes:
    """Return a file's content, or a placeholder with the reason why it is `unreadable`.

    The placeholder is not valid YAML, so only the pipelines that use the file fail.
    """
    try:
        return unreadable(IS_A_LINK) if is_symlink(file) else read_bytes(file, bytes_max=limits.COMMIT_FILES_BYTES_MAX)
    except PistageError as error:
        return unreadable(error.message)


def _text_of(content: bytes) -> str:
    """Decode a file's content. If it is not text, return a placeholder as `_content_of` does."""
    try:
        return decode_text(content)
    except NoTextError as error:
        return unreadable(f"line {error.line} {error.message}; {error.hint}").decode()
