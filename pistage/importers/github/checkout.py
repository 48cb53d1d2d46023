"""Converts `actions/checkout` to the task's key `checkout`, or to Git commands for another ref or repository."""

from __future__ import annotations

import re
from typing import Final

from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.drafts import ActionStep

#: Patterns for the expressions that name the run's own commit or ref, and its own repository.
_OWN_REF: Final = (
    r"github\.(?:ref|ref_name|sha|head_ref|event\.pull_request\.head\.(?:sha|ref)|event\.release\.tag_name)"
)
_OWN_REPOSITORY: Final = r"github\.(?:repository|event\.pull_request\.head\.repo\.full_name)"
#: Two special values of the input `fetch-depth`. The whole history includes the tags, and the default is one commit.
_WHOLE_HISTORY: Final = "0"
_DEFAULT_DEPTH: Final = ""


def convert_checkout(step: ActionStep) -> str:
    step.ignore("persist-credentials clean show-progress set-safe-directory filter")
    if not _is_own(step.given.get("repository", ""), _OWN_REPOSITORY):
        return _clone_script(step)
    ref = step.source("ref")
    if _is_own(ref, _OWN_REF):
        ref = ""
    has_other_path = step.source("path") not in {"", ".", "./"}
    needs_more_than_fetch = bool(ref and step.given.keys() & {"submodules", "lfs"})
    if has_other_path or needs_more_than_fetch:
        raise NotConvertedError(
            "a task starts with the run's commit in /workspace: for another checkout, write dep: Clone Repository"
        )
    step.source("repository")  # marks the input as handled
    step.ignore("sparse-checkout sparse-checkout-cone-mode", "all files are checked out")
    step.ignore("token ssh-key", "the agent checks out with the repository's credentials, which steps do not get")
    follows_user_script = step.job.contexts.has_own_script
    if follows_user_script or not step.is_unconditional:
        step.say("the files are checked out before the first step, whatever the condition")
    depth = _fetch_depth(step)
    _add_checkout(step, depth)
    if not ref:
        return ""
    step.say("'ref' became git fetch, which has no credentials: for a private repository, write dep: Clone Repository")
    return f'ref="{step.word(ref)}"\n[ "$ref" ] || exit 0\n{_fetch_script(depth, "$ref")}'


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
    step.job.has_checkout = True
    step.job.task["checkout"] = step.job.task.get("checkout", {}) | options


def _fetch_script(depth: str, ref: str) -> str:
    """Return the commands that check out `ref`, which is shell text."""
    limit = "" if depth == _WHOLE_HISTORY else f" --depth {depth or 1}"
    return f'git fetch{limit} -- origin "{ref}"\ngit checkout -q FETCH_HEAD\n'
