"""Converts the GitHub actions that upload an artifact to an entry in the task's `artifacts`.

Pistage uploads only files of the workspace, under a fixed name. An upload is therefore converted in one of two ways:

- In place: the entry lists the action's own paths.
- As a copy: a script copies the files to `_uploads/NAME/GITHUB_NAME/`, and the entry lists `_uploads/NAME/`. For
  example, `logs-${{ matrix.os }}` becomes the artifact `logs`, which contains the directory `logs-linux`.

A copy is needed for files outside the workspace, and for a condition or check that only the shell can evaluate. It is
also needed if a later job may download an "inexact" upload, whose name or existence is not known during the import.
That job's script can then look for the directory with GitHub's name.
"""

from __future__ import annotations

import posixpath
import re
from typing import Final

from pistage.core.values.nodes import MapNode, Node, ScalarNode
from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.artifact_paths import UPLOADS, WILDCARD, has_optional_paths, name_pattern_of, shell_glob
from pistage.importers.github.drafts import EMBEDDED, ActionStep, UploadedArtifact
from pistage.importers.github.expressions import RunningTerm
from pistage.value import Frozen

#: Stands for the target directory in a copy script, until `convert_upload` has chosen the artifact's name.
_DIRECTORY_PLACEHOLDER: Final = "\0"
#: The script that copies an upload. `{target}` is a command that sets `$to`, the destination of `$file`.
_COPY: Final = """\
mkdir -p {uploads}; echo '*' >{uploads}/.gitignore; copy="{uploads}/{directory}"
for file in {globs}; do
  [ -e "$file" ] || continue
  {target}
  mkdir -p "${{to%/*}}"; cp -RLT "$file" "$to"
done
"""


class _UploadMethod(Frozen):
    """How the files reach an artifact: the script that replaces the action, and three options of the artifact.

    An empty option has its default.
    """

    script: str
    paths: list[str]  # a leading `!` marks an exclusion
    when: str
    missing: str


def convert_upload(step: ActionStep) -> str:
    """Add an artifact to the task, and return the script that replaces the action, or "" if it needs no step."""
    step.ignore("compression-level overwrite")
    job = step.job
    github_name = step.source("name") or "artifact"
    lines = step.lines("path")
    name_pattern = name_pattern_of(step, github_name)
    is_required = step.text("if-no-files-found") == "error"
    days = step.text("retention-days")

    workspace_paths = _workspace_paths(step, lines)
    is_of_matrix = len(job.scope.jobs) > 1
    is_inexact = is_of_matrix or _is_uncertain(step, name_pattern)
    # Only a script can require any one of several paths.
    needs_script = step.is_tested_by_script or (is_required and has_optional_paths(workspace_paths or ()))
    is_copy = workspace_paths is None or (is_inexact and job.is_needed) or needs_script
    # This comes before the task is changed, because it raises if the paths cannot be copied.
    copy_script = _copy_script(step, lines) if is_copy else ""

    artifacts = job.task.setdefault("artifacts", {})
    name = _unused_name(name_pattern, artifacts)
    hidden_exclusions = _hidden_exclusions(step, name, lines)
    if is_copy:
        method = _as_copy(copy_script, name, step.word(github_name), is_required=is_required)
    else:
        assert workspace_paths is not None
        method = _in_place(step, name, workspace_paths, is_required=is_required)
    options = {
        "paths": [path for path in method.paths if not path.startswith("!")],
        "exclude": [path.removeprefix("!") for path in method.paths if path.startswith("!")] + hidden_exclusions,
        "step": step.scope.step.get("name"),
        "when": method.when,
        "keep": "" if days in {"", "0"} else f"{days}d",
        "missing": method.missing,
    }
    artifacts[name] = {key: value for key, value in options.items() if value}

    upload = UploadedArtifact(
        job=job.name,
        name=name,
        written=name_pattern,
        at=step.at,
        options=artifacts[name],
        problem="it comes from a matrix or has a condition" if is_inexact and not is_copy else "",
        is_copy=is_copy,
        is_of_matrix=is_of_matrix,
    )
    job.uploads.append(upload)
    return method.script


def convert_pages_upload(step: ActionStep) -> str:
    """Convert the upload of a GitHub Pages site, which is an ordinary upload with other defaults."""
    step.given.update({"name": "github-pages", "path": "_site", "if-no-files-found": "error"} | step.given)
    step.say("the artifact has the site's files instead of one archive")
    return convert_upload(step)


def _as_copy(copy_script: str, name: str, github_name: str, *, is_required: bool) -> _UploadMethod:
    """Upload what a result of `_copy_script` copies. With `is_required`, copying nothing fails the step."""
    script = copy_script.replace(_DIRECTORY_PLACEHOLDER, f"{name}/{github_name}")
    if is_required:
        script += '[ -e "$copy" ] || { echo "no files to upload" >&2; exit 1; }\n'
    # The script has the action's condition and checks for missing files, so the task uploads whatever it copied.
    return _UploadMethod(script=script, paths=[f"{UPLOADS}/{name}/"], when="always", missing="ignore")


def _in_place(step: ActionStep, name: str, paths: list[str], *, is_required: bool) -> _UploadMethod:
    """Upload `paths` straight from the workspace."""
    missing = "" if is_required else "ignore"
    if step.is_unconditional and all(map(_is_upload, step.job.later)):  # it can move to the end of the task
        when = "" if step.state == "success" else step.state
        return _UploadMethod(script="", paths=paths, when=when, missing=missing)
    # Keep a named step that does nothing, so that the artifact is uploaded there and under that step's condition.
    step.scope.step["name"] = f"Upload the artifact {name}"[:100]
    return _UploadMethod(script="true", paths=paths, when="", missing=missing)


def _is_uncertain(step: ActionStep, name_pattern: str) -> bool:
    """Return whether an upload has a condition or a computed name, or may be missing when a later job runs."""
    may_fail = isinstance(step.at, MapNode) and "continue-on-error" in step.at.entries
    has_computed_name = "*" in name_pattern
    may_be_missing = may_fail or step.job.may_lack_uploads or step.state == "failure"
    return not step.is_unconditional or has_computed_name or may_be_missing


def _unused_name(name_pattern: str, artifacts: Draft) -> str:
    """Return a valid name that is not yet in `artifacts`: `test_logs-*` becomes `test-logs`, or else `test-logs-2`."""
    name = re.sub(r"[\W_]+", "-", name_pattern, flags=re.ASCII).strip("-")[:100] or "artifact"
    return f"{name}-{len(artifacts) + 1}" if name in artifacts else name


def _hidden_exclusions(step: ActionStep, name: str, lines: list[str]) -> list[str]:
    """Return the patterns that keep hidden files out of the artifact `name`, unless the upload asks for such files."""
    if step.text("include-hidden-files") == "true":
        return []
    if any(map(_names_hidden_file, lines)):
        step.say(f"'{name}' names a hidden file or folder, so all hidden files in its paths are uploaded")
        return []
    return ["**/.*"]  # hidden files often hold credentials


def _names_hidden_file(path: str) -> bool:
    """Return whether `path` is not an exclusion, and has a part that starts with a dot."""
    without_expressions = re.sub(EMBEDDED, "x", path)  # a dot inside `${{ … }}` is not part of the path
    return re.search(r"^(?!!)(?:.*/)?\.\w", without_expressions) is not None


def _is_upload(node: Node) -> bool:
    uses = node.get("uses") if isinstance(node, MapNode) else None
    return isinstance(uses, ScalarNode) and uses.text.lower().startswith("actions/upload-artifact@")


def _workspace_paths(step: ActionStep, lines: list[str]) -> list[str] | None:
    """Convert paths to templates. Return None if one is outside the workspace, or only a script can build it."""
    if any(isinstance(step.scope.term(one), RunningTerm) for one in lines):
        return None
    # Remove a leading `/workspace/` or `./`, but keep the `!` of an exclusion.
    paths = [re.sub(r"^(!?)(?:/workspace/|\./)", r"\1", step.scope.template(one)) for one in lines]
    return None if any(re.match(r"!?(?:[/~]|\.\.)", one) for one in paths) else paths


def _copy_script(step: ActionStep, lines: list[str]) -> str:
    """Return a script that copies the files of an upload, without the directory that all paths have in common.

    For example, the paths `dist/a/*` and `dist/b` are copied to `a/*` and `b`. The caller must replace
    `_DIRECTORY_PLACEHOLDER` in the script.
    """
    words = [_relative_to_workspace(shell_glob(step, one)) for one in lines]
    globs = [one for one in words if not one.startswith("\\!")]  # `shell_glob` has escaped the `!` of an exclusion
    anchors = {one[0] if one[0] in "/~" else "" for one in globs}  # the root, the home directory or the workspace
    if len(anchors) != 1:
        raise NotConvertedError("its paths must all be in the workspace, or all outside: write a step that copies them")
    fixed_parts = [_before_wildcards(one) for one in globs]
    root = posixpath.commonpath(fixed_parts).rstrip("/")
    target = _target_command(globs, root, has_wildcards=globs != fixed_parts)
    if "." in globs or (len(globs) > 1 and root in globs):
        raise NotConvertedError("one of its paths contains the others or the copy: write 'artifacts'")
    script = _COPY.format(uploads=UPLOADS, directory=_DIRECTORY_PLACEHOLDER, globs=" ".join(globs), target=target)
    excluded = [one.removeprefix("\\!") for one in words if one not in globs]
    for word in excluded:
        if root and not word.startswith((f"{root}/", "**")):
            raise NotConvertedError("an excluded path is not below the other paths: write 'artifacts'")
        script += f'rm -rf "$copy"/{word.removeprefix(f"{root}/")}\n'
    return f"shopt -s globstar\n{script}" if "**" in script else script


def _relative_to_workspace(word: str) -> str:
    """Remove a leading `/workspace/` or `./` and a trailing `/`. An exclusion keeps its escaped `!`."""
    return re.sub(r"^(\\!|)(?:/workspace/|\./)", r"\1", word).rstrip("/") or "."


def _target_command(globs: list[str], root: str, *, has_wildcards: bool) -> str:
    """Return the `{target}` of `_COPY`. `root` is the directory that the globs have in common, without a final `/`."""
    if len(globs) == 1 and not has_wildcards:  # copy a directory's contents, or a file under its base name
        return '[ -d "$file" ] && to=$copy || to="$copy/${file##*/}"'
    has_common_directory = bool(root) or globs[0].startswith("/")  # absolute paths have at least `/` in common
    if has_common_directory:
        return f'to="$copy/${{file#{root}/}}"'
    return 'to="$copy/$file"'


def _before_wildcards(glob: str) -> str:
    """Return the directory that contains all matches of `glob`, or `glob` itself if it has no wildcard."""
    wildcard = WILDCARD.search(glob)
    return posixpath.dirname(glob[: wildcard.start()]) if wildcard else glob
