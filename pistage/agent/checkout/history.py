"""Builds the `.git` directory of a checkout, which contains only the requested commits of the source repository."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pistage.agent.checkout.files import CheckoutFiles
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.git.history import REMOTE_BRANCHES, History, RunGit, as_lines, object_format
from pistage.value import Frozen, replace

_FILE_NAME_BYTES_MAX: Final = 255
_DIRECTORIES: Final = ("", "/hooks", "/info", "/objects", "/objects/pack", "/refs", "/refs/heads", "/refs/tags")


class CheckoutRepository(Frozen):
    """Describes how to set up one repository in a checkout: its directory, remote URL, branch and tag.

    `prefix` is the directory: "" for the main repository, or a submodule's path with a trailing slash. Without a
    `branch`, HEAD is detached.
    """

    prefix: str = ""
    url: str = ""
    branch: str = ""
    tag: str = ""
    default_branch: str = ""  # default branch of the repository at `url`
    autocrlf: str = ""  # the `core.autocrlf` value with which the files were written


async def write_history(git: RunGit, history: History, directory: Path) -> None:
    """Write the Git data for a checkout's `.git` into the empty `directory`: one pack file with the commits of
    `history`, and an index.

    The index does not have file sizes or timestamps yet.
    """
    tips = filter(None, (history.commit, history.staged, *history.refs.values()))
    asked = as_lines([*(f"--shallow {one}" for one in history.boundary), *tips])
    # Reuse existing deltas. Searching for new ones would take longer than copying the objects.
    await git(
        "pack-objects", "--revs", "--quiet", "--delta-base-offset", "--window=0", f"{directory}/pack", stdin=asked
    )
    # Use index format version 2, because `refresh_indexes` can read only that version.
    variables = {"GIT_INDEX_FILE": f"{directory}/index", "GIT_INDEX_VERSION": "2"}
    await git("read-tree", history.staged or history.commit, variables=variables)


def add_history(
    files: CheckoutFiles, history: History, directory: Path, place: CheckoutRepository, submodules: Mapping[str, str]
) -> None:
    """Add a repository's complete `.git` directory to the checkout `files`: HEAD, the configuration, the refs, the
    index and the objects.

    `directory` contains the packs and the index, as `write_history` writes them. `submodules` maps each submodule's
    name to its URL.
    """
    top = f"{place.prefix}.git"
    for name in _DIRECTORIES:
        files.add_directory(top + name)
    branch = place.branch if _is_plain(place.branch) else ""
    files.add_text(f"{top}/HEAD", f"{_head_of(history, branch)}\n")
    tip = history.commit or history.staged  # a repository without commits has only a staged tree
    is_submodule = bool(place.prefix)
    tracking = place.default_branch if is_submodule else branch  # a submodule's HEAD is detached after cloning
    files.add_text(f"{top}/config", _configuration(tip, replace(place, branch=tracking), submodules))
    _add_refs(files, top, history, place, branch)
    if history.boundary:
        files.add_text(f"{top}/shallow", "".join(f"{commit}\n" for commit in history.boundary))
    files.add_file(f"{top}/index", directory / "index")
    files.repositories[place.prefix] = object_format(tip)
    _add_packs(files, top, directory, tip)


def _head_of(history: History, branch: str) -> str:
    """Return the content of `.git/HEAD`: a commit id if HEAD is detached, otherwise a reference to the branch."""
    if history.commit and not branch:
        return history.commit
    # In a repository without commits, HEAD names a branch that does not exist yet.
    return f"ref: {BRANCHES}{branch or 'main'}"


def _add_refs(files: CheckoutFiles, top: str, history: History, place: CheckoutRepository, branch: str) -> None:
    """Add `origin/HEAD`, the current branch and `packed-refs` to the `.git` directory `top`."""
    refs = _refs_of(history, place, branch) if history.commit else {}
    if place.url and REMOTE_BRANCHES + place.default_branch in refs:
        files.add_parents(f"{top}/{REMOTE_BRANCHES}HEAD")
        files.add_text(f"{top}/{REMOTE_BRANCHES}HEAD", f"ref: {REMOTE_BRANCHES}{place.default_branch}\n")
    # `packed-refs` has the branch too, but build scripts read its own file, `.git/refs/heads/BRANCH`.
    if history.commit and 0 < len(os.fsencode(branch)) <= _FILE_NAME_BYTES_MAX:
        files.add_parents(f"{top}/{BRANCHES}{branch}")
        files.add_text(f"{top}/{BRANCHES}{branch}", f"{history.commit}\n")
    files.add_text(f"{top}/packed-refs", "".join(f"{one} {name}\n" for name, one in sorted(refs.items())))


def _add_packs(files: CheckoutFiles, top: str, directory: Path, tip: str) -> None:
    """Add the packs in `directory` to the `.git` directory `top`."""
    for number, pack in enumerate(sorted(directory.glob("pack-*.pack"))):
        # The name depends only on the tip, so that a repeated checkout overwrites the packs of an interrupted one.
        name = f"pack-{tip}-{number}" if number else f"pack-{tip}"
        for ending in (".pack", ".idx"):
            files.add_file(f"{top}/objects/pack/{name}{ending}", pack.with_suffix(ending))


def _refs_of(history: History, place: CheckoutRepository, branch: str) -> dict[str, str]:
    """Return the branches and tags to create in a checkout's `.git`, as a map from ref name to object id.

    The tag or branch that triggered the run is included even if it has since been deleted on the server.
    """
    refs = {TAGS + place.tag: history.commit} if place.tag else {}
    if branch and place.url:
        refs[REMOTE_BRANCHES + branch] = history.commit
    refs.update(history.refs)  # these take precedence over the two above
    if branch:
        refs[BRANCHES + branch] = history.commit
    return {name: one for name, one in refs.items() if _is_plain(name)}


def _configuration(commit: str, place: CheckoutRepository, submodules: Mapping[str, str]) -> str:
    url = place.url
    branch = place.branch
    is_sha1 = object_format(commit) == "sha1"
    text = f"[core]\n\trepositoryformatversion = {0 if is_sha1 else 1}\n\tfilemode = true\n\tbare = false\n"
    if place.autocrlf:
        text += f"\tautocrlf = {_quoted(place.autocrlf)}\n"
    if not is_sha1:
        text += "[extensions]\n\tobjectformat = sha256\n"
    if url:
        text += f'[remote "origin"]\n\turl = {_quoted(url)}\n\tfetch = +{BRANCHES}*:{REMOTE_BRANCHES}*\n'
    if url and branch:
        text += f"[branch {_quoted(branch)}]\n\tremote = origin\n\tmerge = {_quoted(BRANCHES + branch)}\n"
    for name, address in submodules.items():
        text += f"[submodule {_quoted(name)}]\n\turl = {_quoted(address)}\n\tactive = true\n"
    return text


def _quoted(text: str) -> str:
    """Quote a value for `.git/config`: escape double quotes and backslashes, and replace line breaks with spaces."""
    return '"' + re.sub(r'["\\]', r"\\\g<0>", text).replace("\n", " ") + '"'


def _is_plain(name: str) -> bool:
    """Return whether a ref name is safe to write to `packed-refs`, as every name that Git accepts is."""
    return re.fullmatch(r"[^\0- \x7f]+", name) is not None  # no spaces or control characters, and not empty
