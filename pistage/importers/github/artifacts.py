"""Converts the GitHub actions that upload and download artifacts, and those that publish a release.

Pistage downloads before a task's first step, and uploads only files of the workspace, under fixed names. Where that
would change the result, a step copies the files at the place of the action.

An upload is a "copy" if a step copies its files to `_uploads/NAME/`, which the task then uploads. An upload is
"inexact" if its name or its existence is not certain: it is in a matrix, has a condition or a computed name, or may
fail. A later job can download an inexact upload only if it is a copy.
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
    source = step.source("name") or "artifact"
    lines = step.lines("path")
    written = _pattern_of(step, source)
    is_of_matrix = len(job.scope.jobs) > 1
    is_required = step.text("if-no-files-found") == "error"
    days = step.text("retention-days")
    paths = _workspace_paths(step, lines)
    may_fail = isinstance(step.at, MapNode) and "continue-on-error" in step.at.entries
    has_computed_name = "*" in written
    is_inexact = is_of_matrix or not step.is_unconditional or has_computed_name or may_fail
    is_inexact_for_later_jobs = is_inexact and job.is_needed
    is_copy = paths is None or is_inexact_for_later_jobs or step.is_tested_by_script
    script = _copy_script(step, lines) if is_copy else ""
    artifacts = job.task.setdefault("artifacts", {})
    name = re.sub(r"[\W_]+", "-", written, flags=re.ASCII).strip("-")[:100] or "artifact"
    name = f"{name}-{len(artifacts) + 1}" if name in artifacts else name
    hidden = _hidden_exclusions(step, name, lines)
    if is_copy:
        script = script.replace(_DIRECTORY_PLACEHOLDER, f"{name}/{step.word(source)}")
        if is_required:
            script += '[ -e "$copy" ] || { echo "no files to upload" >&2; exit 1; }\n'
    elif not step.is_unconditional or not all(map(_is_upload, job.later)):
        script = "true"  # an empty step, which ties the upload to this place and condition
        step.scope.step["name"] = f"Upload the artifact {name}"[:100]
    paths = [f"{_UPLOADS}/{name}/"] if is_copy or paths is None else paths
    when = "" if script else step.state.removesuffix("success")  # `success` is the default, so it is left out
    options = {
        "paths": [one for one in paths if not one.startswith("!")],
        "exclude": [one[1:] for one in paths if one.startswith("!")] + hidden,
        "step": step.scope.step.get("name"),
        "when": "always" if is_copy else when,
        "keep": "" if days in {"", "0"} else f"{days}d",
        "missing": "ignore" if is_copy or not is_required else "",
    }
    artifacts[name] = {key: value for key, value in options.items() if value}
    upload = UploadedArtifact(job=job.name, name=name, written=written, at=step.at, options=artifacts[name])
    upload.is_copy = is_copy
    upload.is_of_matrix = is_of_matrix
    upload.problem = "it comes from a matrix or has a condition" if is_inexact and not is_copy else ""
    job.uploads.append(upload)
    return script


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
    return re.search(r"^(?!!)(?:.*/)?\.\w", re.sub(EMBEDDED, "x", path)) is not None


def _is_upload(node: Node) -> bool:
    uses = node.get("uses") if isinstance(node, MapNode) else None
    return isinstance(uses, ScalarNode) and uses.text.lower().startswith("actions/upload-artifact@")


def _upload_pages(step: ActionStep) -> str:
    step.given.update({"name": "github-pages", "path": "_site", "if-no-files-found": "error"} | step.given)
    step.say("the artifact has the site's files instead of one archive")
    return _upload(step)


def _pattern_of(step: ActionStep, source: str) -> str:
    """Return a name with `*` for each expression whose value is not a constant."""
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
            raise VariesError(texts)
        else:
            parts.append(f'"{step.scope.word(term)}"')
    return "".join(parts)


def _copy_script(step: ActionStep, lines: list[str]) -> str:
    """Return a script that copies the files of an upload, without the directory that all paths have in common.

    For example, the paths `dist/a/*` and `dist/b` are copied to `a/*` and `b`. The caller must replace
    `_DIRECTORY_PLACEHOLDER` in the script.
    """
    # Make the paths in the workspace relative to it.
    words = [re.sub(r"^(\\!|)(?:/workspace/|\./)", r"\1", _glob(step, one)).rstrip("/") or "." for one in lines]
    globs = [one for one in words if not one.startswith("\\!")]  # `_glob` has escaped the `!` of an exclusion
    anchors = {one[0] if one[0] in "/~" else "" for one in globs}  # the root, the home directory or the workspace
    if len(anchors) != 1:
        raise NotConvertedError("its paths must all be in the workspace, or all outside: write a step that copies them")
    fixed = [_before_wildcards(one) for one in globs]
    root = posixpath.commonpath(fixed).rstrip("/")
    if globs == fixed and len(globs) == 1:  # a single path: copy a directory's contents, or a file under its base name
        target = '[ -d "$file" ] && to=$copy || to="$copy/${file##*/}"'
    elif root or globs[0].startswith("/"):  # strip the common directory; `root` is "" if that is `/`
        target = f'to="$copy/${{file#{root}/}}"'
    else:
        target = 'to="$copy/$file"'
    if "." in globs or (len(globs) > 1 and root in globs):
        raise NotConvertedError("one of its paths contains the others or the copy: write 'artifacts'")
    script = _COPY.format(uploads=_UPLOADS, directory=_DIRECTORY_PLACEHOLDER, globs=" ".join(globs), target=target)
    excluded = [one.removeprefix("\\!") for one in words if one not in globs]
    for word in excluded:
        if root and not word.startswith((f"{root}/", "**")):
            raise NotConvertedError("an excluded path is not below the other paths: write 'artifacts'")
        script += f'rm -rf "$copy"/{word.removeprefix(f"{root}/")}\n'
    return f"shopt -s globstar\n{script}" if "**" in script else script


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
    pattern = _pattern_of(step, wanted)
    earlier = [one for one in job.uploads if one.job in job.earlier]
    found = [one for one in earlier if _may_match(one.written, pattern)]
    for upload in found:
        if upload.problem:
            raise NotConvertedError(f"{upload.problem}: write 'files'")
    if not found or re.search("[{!]", pattern):  # `_may_match` does not understand `{a,b}` or `!`
        raise NotConvertedError("it must name artifacts of jobs in this job's 'needs': write 'files'")
    # Since version 5 of the action, a single matching artifact does not get its own directory.
    is_single = len(found) == 1 and not found[0].is_of_matrix and not re.match(r"v[1-4]\b", step.version)
    is_merged = step.text("merge-multiple") == "true" or bool(name) or is_single
    job.task["needs"] = list(dict.fromkeys([*job.task["needs"], *(one.job for one in found)]))
    files = job.task.setdefault("files", {})
    base = _pattern_of(step, path).removeprefix("/workspace/")
    # The directory that each artifact would have in `files`.
    direct = {posixpath.normpath(posixpath.join(base, "" if is_merged else one.written)): one for one in found}
    # `files` always downloads, and does so before the first step, so no script of the user may precede the action.
    is_plain = "${{" not in wanted and step.is_unconditional and not job.contexts.has_own_script
    is_taken = len(direct) < len(found) or any(directory in files for directory in direct)
    # `files` needs a fixed directory inside the workspace.
    has_bad_path = any(re.search(r"^[/~]|\.\.|\*", directory) for directory in direct)
    # A job name with a dot marks an upload of the calling workflow, whose files all tasks of the call receive.
    is_of_caller = any("." in one.job for one in found)
    has_copy = any(one.is_copy for one in found)
    fits_files = is_plain and not is_taken and not has_bad_path
    if not fits_files or is_of_caller or has_copy:
        return _move_script(step, found, wanted, path or ".", is_merged=is_merged, is_required=bool(name))
    for directory, one in direct.items():
        files[directory] = f"{one.job}.{one.name}"
        if name:  # GitHub fails the download if nothing was uploaded
            one.options.pop("missing", None)
    return ""


def _may_match(name: str, pattern: str) -> bool:
    """Return whether some artifact name fits both strings, in which `*` stands for any text."""
    if "*" not in name or not _WILDCARD.search(pattern):
        return fnmatchcase(name, pattern) or fnmatchcase(pattern, name)
    # Both have wildcards. They may match if one's fixed start begins the other's, and likewise for their fixed ends.
    name_parts = name.split("*")
    pattern_parts = re.split(r"[*?\[\]]", pattern)
    shorter_start, longer_start = sorted((name_parts[0], pattern_parts[0]), key=len)
    shorter_end, longer_end = sorted((name_parts[-1], pattern_parts[-1]), key=len)
    return longer_start.startswith(shorter_start) and longer_end.endswith(shorter_end)


def _move_script(
    step: ActionStep, found: list[UploadedArtifact], wanted: str, path: str, *, is_merged: bool, is_required: bool
) -> str:
    """Return a script that copies the downloaded artifacts whose names match `wanted` to `path`."""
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


#: The inputs of Publish Release, with the names that the release actions have for each.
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
        key = next((one for one in keys.split() if one in step.given), "")
        source = "\n".join(step.lines(key, ",\n")) if name == "files" else step.source(key)
        if name == "tag":  # omit a tag that is just `${{ github.ref }}`
            source = re.sub(r"^\$\{\{\s*github\.ref\s*\}\}$", "", source)
        term = step.scope.term(source)
        # `with` accepts no free text from the user who starts the run.
        needs_script = isinstance(term, RunningTerm) or ("inputs." in source and not isinstance(term, KnownTerm))
        if name in {"tag", "name", "notes", "files"} and needs_script:
            step.export(source, f"PUBLISH_RELEASE_{name.upper()}")
        elif name == "files":
            given[name] = [step.scope.template(one) for one in source.splitlines()]
        else:
            value = step.scope.template(source)
            given[name] = value if name == "latest" else {"true": True, "false": False}.get(value, value)
    step.scope.step.update({"dep": "Publish Release", "with": {key: value for key, value in given.items() if value}})


def _create_release(step: ActionStep) -> None:
    for key in step.given.keys() & {"tag_name", "release_name"}:  # the action removes `refs/tags/` from both
        step.given[key] = re.sub(r"\bgithub\.ref\b", "github.ref_name", step.given[key])
    _release(step)


def _release_asset(step: ActionStep) -> None:
    """Convert an upload to the release that started the run, or to one that an earlier step of the job created."""
    url = r"\$\{\{\s*(?:github\.event\.release|steps\.([\w-]+)\.outputs)\.upload_url\s*\}\}"
    found = re.fullmatch(url, step.source("upload_url").lower())  # the group is the id of the step, if it names one
    if not found or (found[1] and found[1] not in step.job.releases):
        raise NotConvertedError("its release is not from this job: write dep: Publish Release, with the release's tag")
    step.ignore("github_token asset_content_type")
    path = step.source("asset_path")
    name = step.source("asset_name")
    if name and name != posixpath.basename(path):
        # The asset has another name than its file, so a script step before the release copies the file to that name.
        preparing = replace(step, scope=replace(step.scope, step=step.preparation))
        step.prepare(f"mkdir -p {_UPLOADS}; echo '*' >{_UPLOADS}/.gitignore")
        step.prepare(f'cp "{preparing.word(path)}" "{_UPLOADS}/{preparing.word(name)}"')
        path = f"{_UPLOADS}/{name}"
    creating_step_id = found[1]  # None for the release that started the run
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
