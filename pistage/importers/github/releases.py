"""Converts the GitHub actions that publish a release to a `dep` on Pistage's predefined action Publish Release.

Several actions do this work, and they use different names for the same inputs. For example, `tag_name: v1` and
`tag: v1` both become `with: {tag: v1}`. A "source" is an input's text as written, with its `${{ }}` expressions.
See `drafts` for the `ActionStep` that each converter receives.
"""

from __future__ import annotations

import posixpath
import re
from typing import Final

from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.artifact_paths import UPLOADS
from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.expressions import KnownTerm, RunningTerm
from pistage.value import replace

#: The inputs of Pistage's action Publish Release. Each has the space-separated names that GitHub's actions use for it.
_GITHUB_NAMES: Final = {
    "tag": "tag tag_name",
    "name": "name release_name",
    "notes": "body",
    "notes_file": "body_path bodyfile",
    "files": "files artifacts file",
    "draft": "draft",
    "prerelease": "prerelease",
    "generate_notes": "generate_release_notes generatereleasenotes",
    "latest": "make_latest makelatest",
}
_IDENTIFYING_INPUTS: Final = ("tag", "tag_name", "draft")  # a later upload to the same release repeats these inputs
#: The upload URL of the release that started the run, or of the one that the step `step_id` has created.
_UPLOAD_URL: Final = re.compile(
    r"\$\{\{\s*(?:github\.event\.release|steps\.(?P<step_id>[\w-]+)\.outputs)\.upload_url\s*\}\}"
)


def convert_release(step: ActionStep) -> None:
    """Convert an action that publishes a release to a `dep` on the action Publish Release."""
    step.ignore("token repo_token", "Publish Release requests its own token")
    step.ignore("fail_on_unmatched_files artifacterrorsfailbuild file_glob allowupdates replacesartifacts overwrite")
    step.say(
        "it became Publish Release, which updates an existing release, publishes an existing draft unless 'draft' is"
        " set, and fails if a pattern matches no file"
    )
    for key in ("commit", "commitish", "target_commitish"):
        if re.fullmatch(r"\$\{\{\s*github\.sha\s*\}\}", step.given.get(key, "")):
            step.source(key)  # marks the input as handled, because it only names the run's own commit
    identity = {key: source for key, source in step.given.items() if key in _IDENTIFYING_INPUTS}
    step.job.releases[step.id.lower()] = identity
    inputs: Draft = {}
    for name, github_names in _GITHUB_NAMES.items():
        source = _release_source(step, name, github_names.split())
        if _needs_script(step, source) and name in {"tag", "name", "notes", "files"}:
            step.export(source, f"PUBLISH_RELEASE_{name.upper()}")  # a script step before this one sets the variable
        else:
            inputs[name] = _release_value(step, name, source)
    step.scope.step.update({"dep": "Publish Release", "with": {key: value for key, value in inputs.items() if value}})


def convert_create_release(step: ActionStep) -> None:
    """Convert `actions/create-release`, which removes `refs/tags/` from the tag and the name."""
    for key in step.given.keys() & {"tag_name", "release_name"}:
        step.given[key] = re.sub(r"\bgithub\.ref\b", "github.ref_name", step.given[key])
    convert_release(step)


def convert_release_asset(step: ActionStep) -> None:
    """Convert an upload to the release that started the run, or to one that an earlier step of the job created."""
    release_inputs = _identity_of_release(step)
    step.ignore("github_token asset_content_type")
    path = step.source("asset_path")
    name = step.source("asset_name")
    if name and name != posixpath.basename(path):
        path = _copy_under_name(step, path, name)
    step.given.update({"files": path, **release_inputs})
    convert_release(step)


def _identity_of_release(step: ActionStep) -> dict[str, str]:
    """Return the inputs that identify the release in `upload_url`. The release that started the run needs none."""
    url = _UPLOAD_URL.fullmatch(step.source("upload_url").lower())
    if url and not url["step_id"]:
        return {}
    if url and url["step_id"] in step.job.releases:
        return step.job.releases[url["step_id"]]
    raise NotConvertedError("its release is not from this job: write dep: Publish Release, with the release's tag")


def _copy_under_name(step: ActionStep, path: str, name: str) -> str:
    """Make a script step before the release copy the file at `path` to the name `name`. Return the copy's path."""
    # `word` adds the variables that an expression needs to the scope's step, which here must be that script step.
    script_step = replace(step, scope=replace(step.scope, step=step.preparation))
    step.prepare(f"mkdir -p {UPLOADS}; echo '*' >{UPLOADS}/.gitignore")
    step.prepare(f'cp "{script_step.word(path)}" "{UPLOADS}/{script_step.word(name)}"')
    return f"{UPLOADS}/{name}"


def _release_source(step: ActionStep, name: str, github_names: list[str]) -> str:
    """Return what the step gives for the input `name` of Publish Release, as written, or "" if it gives nothing."""
    key = next((one for one in github_names if one in step.given), "")
    if name == "files":
        return "\n".join(step.lines(key, ",\n"))
    source = step.source(key)
    if name == "tag":  # omit a tag that is just `${{ github.ref }}`
        return re.sub(r"^\$\{\{\s*github\.ref\s*\}\}$", "", source)
    return source


def _needs_script(step: ActionStep, source: str) -> bool:
    """Return whether a script must pass `source` in an environment variable, because `with` cannot.

    `with` accepts neither a value that is known only while a step runs, nor free text from the user who starts the run.
    """
    term = step.scope.term(source)
    return isinstance(term, RunningTerm) or ("inputs." in source and not isinstance(term, KnownTerm))


def _release_value(step: ActionStep, name: str, source: str) -> object:
    """Convert `source` to the value of the input `name` in the `with` of Publish Release."""
    if name == "files":
        return [step.scope.template(one) for one in source.splitlines()]
    value = step.scope.template(source)
    if name == "latest":  # its options are strings: "auto", "true", "false" and "legacy"
        return value
    return {"true": True, "false": False}.get(value, value)
