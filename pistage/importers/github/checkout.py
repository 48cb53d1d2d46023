"""Converts `actions/checkout` to the task's key `checkout`, or to Git commands for another ref or repository.

A task always starts with its checkout in the workspace itself. If a step has the input `path`, the task first sets that
checkout aside (`set_aside_commands`), and the step then copies it to its directory.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from functools import partial
from typing import Final

from pistage.core.values.nodes import MapNode, Node
from pistage.importers.conversion import Draft, FileReader, NotConvertedError, as_mapping
from pistage.importers.github.drafts import ActionStep, JobDraft

#: Patterns for the expressions that name the run's own commit or ref, and its own repository.
_OWN_REF: Final = (
    r"github\.(?:ref|ref_name|sha|head_ref|event\.pull_request\.head\.(?:sha|ref)|event\.release\.tag_name)"
)
_OWN_REPOSITORY: Final = r"github\.(?:repository|event\.pull_request\.head\.repo\.full_name)"
#: Two special values of the input `fetch-depth`. The whole history includes the tags, and the default is one commit.
_WHOLE_HISTORY: Final = "0"
_DEFAULT_DEPTH: Final = ""
#: The values of the input `path` that name the workspace itself.
_WORKSPACE: Final = re.compile(r"\s*(?:|\./?|\$\{\{\s*github\.workspace\s*\}\}/?)\s*")
_ASIDE: Final = '"$RUNNER_TEMP/checkout"'
#: Fails if the workspace has files that a user has mounted, which must be neither moved nor overwritten. A mount at the
#: workspace itself replaces the task's checkout. Git writes `logallrefupdates` into each clone, and an agent does not.
_REFUSE_MOUNTS: Final = """\
if [ ! -f .git/config ] || grep -qi logallrefupdates .git/config || grep -qsF " $PWD/" /proc/self/mountinfo; then
  echo "this task moves its checkout, so it needs a whole checkout, and no mount in its workspace" >&2; exit 1
fi"""


def convert_checkout(step: ActionStep) -> str:
    step.ignore("persist-credentials clean show-progress set-safe-directory filter")
    if not _is_own(step.given.get("repository", ""), _OWN_REPOSITORY):
        return _clone_script(step)
    ref = step.source("ref")
    if _is_own(ref, _OWN_REF):
        ref = ""
    path = step.source("path")
    if ref and step.given.keys() & {"submodules", "lfs"}:
        raise NotConvertedError(
            "submodules and LFS files are checked out only for the run's commit:"
            " write dep: Clone Repository with this 'ref'"
        )
    step.source("repository")  # marks the input as handled
    step.ignore("sparse-checkout sparse-checkout-cone-mode", "all files are checked out")
    step.ignore("token ssh-key", "the agent checks out with the repository's credentials, which steps do not get")
    depth = _fetch_depth(step)
    _add_checkout(step, depth)
    script = _take_workspace(step) if _WORKSPACE.fullmatch(path) else _copy_script(step, path)
    if not ref:
        return script
    step.say(
        "'ref' became git fetch, which has no credentials:"
        " for a private repository, write dep: Clone Repository with this 'ref'"
    )
    return f'{script}ref="{step.word(ref)}"\n[ "$ref" ] || exit 0\n{_fetch_script(depth, "$ref")}'


def set_aside_commands(job: JobDraft) -> list[str]:
    """Return the commands that save the task's checkout for the steps that copy it to a `path`.

    The workspace is then empty, as on GitHub, unless another step checks out there.
    """
    if not job.copies_checkout:
        return []
    if job.has_checkout:
        return [_REFUSE_MOUNTS, f"mkdir {_ASIDE}; cp -a . {_ASIDE}"]
    return [_REFUSE_MOUNTS, f"mkdir {_ASIDE}; find . -mindepth 1 -maxdepth 1 -exec mv {{}} {_ASIDE} \\;"]


def relative_to_workspace(word: str) -> tuple[str, str]:
    """Return a command, which may be empty, and shell text for the path `word` without a leading `/workspace/`.

    `github.workspace` converts to that directory, but without a container the workspace is elsewhere.
    """
    if word.startswith("$"):
        return f'checkout_path="{word}"; ', "${checkout_path#/workspace/}"
    return "", word.removeprefix("/workspace/")


def is_checkout_with_path(node: Node) -> bool:
    """Return whether a step checks out a repository to a directory other than the workspace itself."""
    if not isinstance(node, MapNode) or not isinstance(inputs := node.get("with"), MapNode):
        return False
    is_checkout = getattr(node.get("uses"), "text", "").lower().startswith("actions/checkout@")
    return is_checkout and not _WORKSPACE.fullmatch(getattr(inputs.get("path"), "text", ""))


def with_checkout_paths(read: FileReader, steps: Iterable[Node]) -> FileReader:
    """Return a reader that also finds the run's own files below each fixed `path` to which `steps` check them out."""
    for step in filter(is_checkout_with_path, steps):
        inputs = as_mapping(as_mapping(step).get("with"))
        path, repository, ref = (getattr(inputs.get(key), "text", "").strip() for key in ("path", "repository", "ref"))
        if "${{" not in path and _is_own(repository, _OWN_REPOSITORY) and _is_own(ref, _OWN_REF):
            read = partial(_read_below, posixpath.normpath(path), read)
    return read


def _take_workspace(step: ActionStep) -> str:
    """Leave the task's checkout in the workspace, which needs no script."""
    follows_user_script = step.job.contexts.has_own_script
    if follows_user_script or not step.is_unconditional:
        step.say("the files are checked out before the first step, whatever the condition")
    step.job.has_checkout = True
    return ""


def _copy_script(step: ActionStep, path: str) -> str:
    """Return the commands that copy the task's checkout to the directory `path`, and enter that directory."""
    assignment, word = relative_to_workspace(step.word(path))
    step.job.copies_checkout = True
    if "${{" not in path:  # later steps name the repository's files below `path`, as in `app/go.mod`
        conversion = step.job.conversion
        conversion.read = partial(_read_below, posixpath.normpath(path), conversion.read)
    return f'{assignment}mkdir -p "{word}"; cd "{word}"\ncp -a {_ASIDE}/. .\n'


def _read_below(directory: str, read: FileReader, path: str) -> str | None:
    """Read a file of the workspace, in which `directory` has the repository's files."""
    return read(posixpath.normpath(path).removeprefix(f"{directory}/"))


def _clone_script(step: ActionStep) -> str:
    repository, ref, path = (step.word(step.source(key)) for key in ("repository", "ref", "path"))
    path = path or "."
    if path == "." and step.job.has_checkout:
        raise NotConvertedError("another repository needs its own directory: write dep: Clone Repository")
    fetch = _fetch_script(step.text("fetch-depth"), ref or "HEAD")
    return f'git init -q "{path}"; cd "{path}"\ngit remote add origin "https://github.com/{repository}"\n{fetch}'


def _is_own(source: str, names: str) -> bool:
    """Return whether an input is empty, or an expression that only chooses between the values that `names` matches.

    An example is `${{ github.event_name == 'push' && github.sha || github.head_ref }}`.
    """
    choice = rf"(?:github\.event_name == '\w+' && )?{names}"
    return re.fullmatch(rf"\s*(?:\$\{{\{{\s*{choice}(?:\s*\|\|\s*{choice})*\s*\}}\}}\s*)?", source) is not None


def _fetch_depth(step: ActionStep) -> str:
    """Return the input `fetch-depth`. A step that only asks for the tags gets the whole history."""
    if step.text("fetch-tags") == "true" and "fetch-depth" not in step.given:
        return _WHOLE_HISTORY
    return step.text("fetch-depth")


def _add_checkout(step: ActionStep, depth: str) -> None:
    """Set the task's key `checkout`, with the depth and the step's inputs `submodules` and `lfs`."""
    options: Draft = {}
    if depth not in {_DEFAULT_DEPTH, "1"}:
        options["depth"] = int(depth) if re.fullmatch("[0-9]{1,6}", depth) else depth
    options |= {key: True for key in ("submodules", "lfs") if step.text(key) not in {"", "false"}}
    step.job.task["checkout"] = step.job.task.get("checkout", {}) | options


def _fetch_script(depth: str, ref: str) -> str:
    """Return the commands that check out `ref`, which is shell text."""
    limit = "" if depth == _WHOLE_HISTORY else f" --depth {depth or 1}"
    return f'git fetch{limit} -- origin "{ref}"\ngit checkout -q FETCH_HEAD\n'
