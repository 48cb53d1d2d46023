"""Converts the GitHub actions that upload and download artifacts, and those that publish a release.

A GitHub job uploads and downloads in steps. A Pistage task instead declares its uploads in `artifacts` and its
downloads in `files`. Pistage downloads before the task's first step, and uploads only files of the workspace, under
fixed names. If these limits would change the result, the action also becomes a script that copies the files.

Two terms describe an upload:

- It is a "copy" if a script copies its files to `_uploads/NAME/`, and the task uploads that directory.
- It is "inexact" if its name or its existence is not certain: it is in a matrix, has a condition or a computed name, or
  may fail. A later job can download an inexact upload only if it is a copy.

A converter takes the `ActionStep` that uses the action:

- `step.given` has the action's unhandled inputs. `step.source(key)` takes one out as written, `step.text(key)` with its
  expressions evaluated, and `step.lines(key)` as a list. `step.say` tells the user about a change in behavior.
- `step.state` is the job status in which the step runs: "success", "failure" or "always".
- `step.job` is the GitHub job. Its `earlier` has the jobs that it needs, its `later` has its own remaining steps, and
  its `uploads` has the uploads of the whole workflow.
- `step.scope.step` is the Pistage step that is being built, and `step.scope.jobs` lists the matrix jobs that run it.

`step.scope.terms` splits a string such as `logs-${{ matrix.os }}` into "terms": literal text and expressions. The
importer can compute a `KnownTerm`, whose `texts` has one value for each matrix job. A `RunningTerm`, such as a secret,
is known only while a step runs. `word` converts to shell text for double quotes, and `template` to a Pistage template.

An `UploadedArtifact` has two names. For `logs-${{ matrix.os }}`, its `written` is the pattern `logs-*` for the name on
GitHub, and its `name` in Pistage is `logs`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final

from pistage.core.values.nodes import MapNode, Node, ScalarNode
from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.drafts import EMBEDDED, ActionConverter, ActionStep, UploadedArtifact
from pistage.importers.github.expressions import KnownTerm, RunningTerm, VariesError
from pistage.value import replace

#: The directories of the workspace through which copied artifacts pass.
_UPLOADS = "_uploads"
DOWNLOADS = "_downloads"
_WILDCARD: Final = re.compile(r"(?<!\\)[*?\[]")
#: Stands for the target directory in a copy script, until `_upload` has chosen the artifact's name.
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


def _upload(step: ActionStep) -> str:
    """Add an artifact to the task, and return the script that replaces the action, or "" if it needs no step."""
    step.ignore("compression-level overwrite")
    job = step.job
    github_name = step.source("name") or "artifact"
    lines = step.lines("path")
    name_pattern = _pattern_of(step, github_name)
    is_of_matrix = len(job.scope.jobs) > 1
    is_required = step.text("if-no-files-found") == "error"
    days = step.text("retention-days")
    workspace_paths = _workspace_paths(step, lines)
    is_inexact = is_of_matrix or _is_uncertain(step, name_pattern)
    is_inexact_for_later_jobs = is_inexact and job.is_needed  # a job that needs this one may download it
    # `is_tested_by_script` means that only the shell can evaluate the step's `if`, so a script must do the copying.
    is_copy = workspace_paths is None or is_inexact_for_later_jobs or step.is_tested_by_script
    # This comes before the task is changed, because it raises if the paths cannot be copied.
    copy_script = _copy_script(step, lines) if is_copy else ""
    artifacts = job.task.setdefault("artifacts", {})
    name = _unused_name(name_pattern, artifacts)
    hidden = _hidden_exclusions(step, name, lines)
    if is_copy:
        script = _completed_copy_script(copy_script, f"{name}/{step.word(github_name)}", is_required=is_required)
        paths = [f"{_UPLOADS}/{name}/"]
        # The script has the action's condition and checks for missing files, so the task uploads whatever it copied.
        when = "always"
        missing = "ignore"
    else:
        assert workspace_paths is not None
        script = _mark_place_of_upload(step, name)
        paths = workspace_paths
        has_own_step = bool(script)  # that step has the condition, so the artifact needs none
        when = "" if has_own_step or step.state == "success" else step.state
        missing = "" if is_required else "ignore"
    options = {  # an empty option is left out below, so that it has its default
        "paths": [one for one in paths if not one.startswith("!")],
        "exclude": [one.removeprefix("!") for one in paths if one.startswith("!")] + hidden,
        "step": step.scope.step.get("name"),
        "when": when,
        "keep": "" if days in {"", "0"} else f"{days}d",
        "missing": missing,
    }
    artifacts[name] = {key: value for key, value in options.items() if value}
    upload = UploadedArtifact(job=job.name, name=name, written=name_pattern, at=step.at, options=artifacts[name])
    upload.is_copy = is_copy
    upload.is_of_matrix = is_of_matrix
    upload.problem = "it comes from a matrix or has a condition" if is_inexact and not is_copy else ""
    job.uploads.append(upload)
    return script


def _is_uncertain(step: ActionStep, name_pattern: str) -> bool:
    """Return whether an upload has a condition or a computed name, or may fail without failing its job."""
    may_fail = isinstance(step.at, MapNode) and "continue-on-error" in step.at.entries
    has_computed_name = "*" in name_pattern
    return not step.is_unconditional or has_computed_name or may_fail


def _unused_name(name_pattern: str, artifacts: Draft) -> str:
    """Return a valid name that is not yet in `artifacts`: `test_logs-*` becomes `test-logs`, or else `test-logs-2`."""
    name = re.sub(r"[\W_]+", "-", name_pattern, flags=re.ASCII).strip("-")[:100] or "artifact"
    return f"{name}-{len(artifacts) + 1}" if name in artifacts else name


def _completed_copy_script(copy_script: str, directory: str, *, is_required: bool) -> str:
    """Insert the target directory into a result of `_copy_script`. With `is_required`, copying nothing fails."""
    script = copy_script.replace(_DIRECTORY_PLACEHOLDER, directory)
    if is_required:
        script += '[ -e "$copy" ] || { echo "no files to upload" >&2; exit 1; }\n'
    return script


def _mark_place_of_upload(step: ActionStep, name: str) -> str:
    """Keep an empty, named step where the action was, so that the artifact is uploaded there and under its condition.

    Return that step's script. An unconditional upload at the end of the job needs no step, so the result is then "".
    """
    if step.is_unconditional and all(map(_is_upload, step.job.later)):
        return ""
    step.scope.step["name"] = f"Upload the artifact {name}"[:100]
    return "true"  # the shell command that does nothing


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


def _upload_pages(step: ActionStep) -> str:
    step.given.update({"name": "github-pages", "path": "_site", "if-no-files-found": "error"} | step.given)
    step.say("the artifact has the site's files instead of one archive")
    return _upload(step)


def _pattern_of(step: ActionStep, source: str) -> str:
    """Return `source` with `*` for each expression that is not a constant: `logs-${{ matrix.os }}` gives `logs-*`."""
    pattern = ""
    for term in step.scope.terms(source):
        if isinstance(term, KnownTerm) and step.scope.is_constant(term):
            pattern += term.texts[step.scope.jobs[0]]
        else:
            pattern += "*"
    return pattern


def _workspace_paths(step: ActionStep, lines: list[str]) -> list[str] | None:
    """Convert paths to templates. Return None if one is outside the workspace, or only a script can build it."""
    if any(isinstance(step.scope.term(one), RunningTerm) for one in lines):
        return None
    # Remove a leading `/workspace/` or `./`, but keep the `!` of an exclusion.
    paths = [re.sub(r"^(!?)(?:/workspace/|\./)", r"\1", step.scope.template(one)) for one in lines]
    return None if any(re.match(r"!?(?:[/~]|\.\.)", one) for one in paths) else paths


def _glob(step: ActionStep, source: str) -> str:
    """Convert a glob with expressions to one shell word."""
    parts = []
    for term in step.scope.terms(source):
        texts = term.texts if isinstance(term, KnownTerm) else {}
        if len(set(texts.values())) == 1:  # the same text in all matrix jobs: escape it, except for its wildcards
            parts.append(re.sub(r"[^\w/.*?\[\]~@+,=-]", r"\\\g<0>", texts[step.scope.jobs[0]]))
        elif any(map(_WILDCARD.search, texts.values())):  # the quotes below would disable these wildcards
            raise VariesError(texts)  # the importer then writes one copy of the step for each text
        else:
            parts.append(f'"{step.scope.word(term)}"')
    return "".join(parts)


def _copy_script(step: ActionStep, lines: list[str]) -> str:
    """Return a script that copies the files of an upload, without the directory that all paths have in common.

    For example, the paths `dist/a/*` and `dist/b` are copied to `a/*` and `b`. The caller must replace
    `_DIRECTORY_PLACEHOLDER` in the script.
    """
    words = [_relative_to_workspace(_glob(step, one)) for one in lines]
    globs = [one for one in words if not one.startswith("\\!")]  # `_glob` has escaped the `!` of an exclusion
    anchors = {one[0] if one[0] in "/~" else "" for one in globs}  # the root, the home directory or the workspace
    if len(anchors) != 1:
        raise NotConvertedError("its paths must all be in the workspace, or all outside: write a step that copies them")
    fixed = [_before_wildcards(one) for one in globs]
    root = posixpath.commonpath(fixed).rstrip("/")
    target = _target_command(globs, root, has_wildcards=globs != fixed)
    if "." in globs or (len(globs) > 1 and root in globs):
        raise NotConvertedError("one of its paths contains the others or the copy: write 'artifacts'")
    script = _COPY.format(uploads=_UPLOADS, directory=_DIRECTORY_PLACEHOLDER, globs=" ".join(globs), target=target)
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
    wildcard = _WILDCARD.search(glob)
    return posixpath.dirname(glob[: wildcard.start()]) if wildcard else glob


def _download(step: ActionStep) -> str:
    """Convert a download to the task's `files`. If that would change the result, return a script that copies them."""
    job = step.job
    name = step.source("name")
    path = step.source("path")
    wanted = name or step.source("pattern") or "*"
    found = _matching_uploads(step, _pattern_of(step, wanted))
    # Since version 5 of the action, a single matching artifact does not get its own directory.
    is_single = len(found) == 1 and not found[0].is_of_matrix and not re.match(r"v[1-4]\b", step.version)
    is_merged = step.text("merge-multiple") == "true" or bool(name) or is_single
    job.task["needs"] = list(dict.fromkeys([*job.task["needs"], *(one.job for one in found)]))
    files = job.task.setdefault("files", {})
    base = _pattern_of(step, path).removeprefix("/workspace/")
    by_directory = {posixpath.normpath(posixpath.join(base, "" if is_merged else one.written)): one for one in found}
    has_shared_directory = len(by_directory) < len(found)
    needs_script = (
        has_shared_directory
        or not _can_download_first(step, wanted)
        or not all(_is_usable_directory(directory, files) for directory in by_directory)
        or any(one.is_copy or _is_of_caller(one) for one in found)
    )
    if needs_script:
        return _move_script(step, found, wanted, path or ".", is_merged=is_merged, is_required=bool(name))
    for directory, one in by_directory.items():
        files[directory] = f"{one.job}.{one.name}"
        if name:  # GitHub fails the download if nothing was uploaded
            one.options.pop("missing", None)
    return ""


def _matching_uploads(step: ActionStep, pattern: str) -> list[UploadedArtifact]:
    """Return the uploads of earlier jobs whose names may match `pattern`. Raise if none does, or any is unusable."""
    earlier = [one for one in step.job.uploads if one.job in step.job.earlier]
    found = [one for one in earlier if _may_match(one.written, pattern)]
    for upload in found:
        if upload.problem:
            raise NotConvertedError(f"{upload.problem}: write 'files'")
    if not found or re.search("[{!]", pattern):  # `_may_match` does not understand `{a,b}` or `!`
        raise NotConvertedError("it must name artifacts of jobs in this job's 'needs': write 'files'")
    return found


def _can_download_first(step: ActionStep, wanted: str) -> bool:
    """Return whether a download can move before the first step: it has a fixed name, always runs, follows no script."""
    return "${{" not in wanted and step.is_unconditional and not step.job.contexts.has_own_script


def _is_usable_directory(directory: str, files: Draft) -> bool:
    """Return whether `directory` can be a new key of `files`, which needs a fixed directory inside the workspace."""
    return directory not in files and not re.search(r"^[/~]|\.\.|\*", directory)


def _is_of_caller(upload: UploadedArtifact) -> bool:
    """Return whether the workflow that calls this one made the upload. Only its jobs have names like `caller.build`.

    Every task of the called workflow receives such an artifact, and not only the task that asked for it.
    """
    return "." in upload.job


def _may_match(name: str, pattern: str) -> bool:
    """Return whether some artifact name fits both strings, in which `*` stands for any text."""
    if "*" not in name or not _WILDCARD.search(pattern):
        return fnmatchcase(name, pattern) or fnmatchcase(pattern, name)
    # Both have wildcards, so compare only the text before the first wildcard, and the text after the last wildcard.
    # For example, `logs-*.txt` and `logs-linux*` may match, but `logs-*` and `dist-*` cannot.
    name_parts = name.split("*")
    pattern_parts = re.split(r"[*?\[\]]", pattern)
    shorter_start, longer_start = sorted((name_parts[0], pattern_parts[0]), key=len)
    shorter_end, longer_end = sorted((name_parts[-1], pattern_parts[-1]), key=len)
    return longer_start.startswith(shorter_start) and longer_end.endswith(shorter_end)


def _move_script(
    step: ActionStep, found: list[UploadedArtifact], wanted: str, path: str, *, is_merged: bool, is_required: bool
) -> str:
    """Return a script that copies the downloaded artifacts whose names match `wanted` to `path`.

    They are added to the task's `files`, below `_downloads/`. A setup script, which the module `toolchains` adds to the
    task, moves that directory from the workspace to `$RUNNER_TEMP`.
    """
    globs = []
    for one in found:
        directory = f"{DOWNLOADS}/{one.job}.{one.name}"
        # The glob below expects a directory with GitHub's name for the artifact. A copy already contains one.
        destination = directory if one.is_copy else f"{directory}/{one.written}"
        step.job.task["files"][destination] = f"{one.job}.{one.name}"
        any_job = "*/" if one.is_of_matrix else ""  # each matrix job's artifact has its own directory
        globs.append(f'"$RUNNER_TEMP"/{directory}/{any_job}{_glob(step, wanted)}')
    target = re.sub("^~", "$HOME", step.word(path)) + ("" if is_merged else "/${artifact##*/}")
    return (
        f'to=\nfor artifact in {" ".join(globs)}; do\n  [ -d "$artifact" ] || continue\n'
        f'  to="{target}"; mkdir -p "$to"; cp -R "$artifact/." "$to"\ndone\n'
        + ('[ "$to" ] || { echo "the artifact was not uploaded" >&2; exit 1; }\n' if is_required else "")
    )


#: The inputs of Pistage's action Publish Release. Each has the space-separated names that GitHub's actions use for it.
_OF_RELEASE: Final = {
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
_OF_IDENTITY: Final = ("tag", "tag_name", "draft")  # a later upload to the same release repeats these inputs


def _release(step: ActionStep) -> None:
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
    given: Draft = {}
    step.job.releases[step.id.lower()] = {key: one for key, one in step.given.items() if key in _OF_IDENTITY}
    for name, keys in _OF_RELEASE.items():
        source = _release_source(step, name, keys.split())
        if _needs_script(step, source) and name in {"tag", "name", "notes", "files"}:
            step.export(source, f"PUBLISH_RELEASE_{name.upper()}")  # a script step before this one sets the variable
        else:
            given[name] = _release_value(step, name, source)
    step.scope.step.update({"dep": "Publish Release", "with": {key: value for key, value in given.items() if value}})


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


def _create_release(step: ActionStep) -> None:
    for key in step.given.keys() & {"tag_name", "release_name"}:  # the action removes `refs/tags/` from both
        step.given[key] = re.sub(r"\bgithub\.ref\b", "github.ref_name", step.given[key])
    _release(step)


def _release_asset(step: ActionStep) -> None:
    """Convert an upload to the release that started the run, or to one that an earlier step of the job created."""
    url = r"\$\{\{\s*(?:github\.event\.release|steps\.([\w-]+)\.outputs)\.upload_url\s*\}\}"
    found = re.fullmatch(url, step.source("upload_url").lower())  # the group is the id of the step, if it names one
    creating_step_id = found[1] if found else None  # None for the release that started the run
    if not found or (creating_step_id and creating_step_id not in step.job.releases):
        raise NotConvertedError("its release is not from this job: write dep: Publish Release, with the release's tag")
    step.ignore("github_token asset_content_type")
    path = step.source("asset_path")
    name = step.source("asset_name")
    if name and name != posixpath.basename(path):
        # The asset has another name than its file, so a script step before the release copies the file to that name.
        # `prepare` adds a line to that script step. `preparing.word` gives it the variables that the line needs.
        preparing = replace(step, scope=replace(step.scope, step=step.preparation))
        step.prepare(f"mkdir -p {_UPLOADS}; echo '*' >{_UPLOADS}/.gitignore")
        step.prepare(f'cp "{preparing.word(path)}" "{_UPLOADS}/{preparing.word(name)}"')
        path = f"{_UPLOADS}/{name}"
    release_inputs = step.job.releases[creating_step_id] if creating_step_id else {}
    step.given.update({"files": path, **release_inputs})
    _release(step)


ARTIFACT_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/upload-artifact": _upload,
    "actions/upload-pages-artifact": _upload_pages,
    "actions/configure-pages": lambda step: step.say("it only reads the site's settings at GitHub, so no step runs"),
    "actions/download-artifact": _download,
    "actions/create-release": _create_release,
    "actions/upload-release-asset": _release_asset,
    "shogo82148/actions-upload-release-asset": _release_asset,
    **dict.fromkeys(
        ("softprops/action-gh-release", "ncipollo/release-action", "svenstaro/upload-release-action"), _release
    ),
}
