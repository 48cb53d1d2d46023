"""Converts `actions/download-artifact`, and lists the converters of all actions for artifacts and releases.

A GitHub job downloads an artifact in a step. A Pistage task instead declares it in `files`, and receives it before its
first step. For example, a download of `dist` from the job `build` to `out` becomes `files: {out: build.dist}`. If that
would change the result, the task receives the artifact below `_downloads/`, and a script copies it to its place.

`artifact_uploads` records each upload as an `UploadedArtifact`, which has two names. For `logs-${{ matrix.os }}`, its
`written` is the pattern `logs-*` for the name on GitHub, and its `name` in Pistage is `logs`. See `drafts` for the
`ActionStep` that each converter receives.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final

from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.artifact_paths import WILDCARD, has_optional_paths, name_pattern_of, shell_glob
from pistage.importers.github.artifact_uploads import convert_pages_upload, convert_upload
from pistage.importers.github.checkout import is_checkout_with_path
from pistage.importers.github.drafts import ActionConverter, ActionStep, UploadedArtifact
from pistage.importers.github.releases import convert_create_release, convert_release, convert_release_asset

#: The directory of the workspace that receives the artifacts which a script then copies to their places.
DOWNLOADS = "_downloads"


def _convert_download(step: ActionStep) -> str:
    """Convert a download to the task's `files`. If that would change the result, return a script that copies them."""
    job = step.job
    name = step.source("name")
    path = step.source("path")
    wanted = name or step.source("pattern") or "*"
    uploads = _matching_uploads(step, name_pattern_of(step, wanted))
    # A "merged" download puts the files of all artifacts into `path`, without a directory for each artifact.
    # Since version 5 of the action, a single matching artifact does not get its own directory.
    is_single = len(uploads) == 1 and not uploads[0].is_of_matrix and not re.match(r"v[1-4]\b", step.version)
    is_merged = step.text("merge-multiple") == "true" or bool(name) or is_single
    job.task["needs"] = list(dict.fromkeys([*job.task["needs"], *(upload.job for upload in uploads)]))
    files = job.task.setdefault("files", {})
    base = name_pattern_of(step, path).removeprefix("/workspace/")
    by_directory = {
        posixpath.normpath(posixpath.join(base, "" if is_merged else upload.written)): upload for upload in uploads
    }
    has_shared_directory = len(by_directory) < len(uploads)
    needs_script = (
        has_shared_directory
        or not _can_download_first(step, wanted)
        or not all(_is_usable_directory(directory, files) for directory in by_directory)
        or any(upload.is_copy or _is_of_caller(upload) for upload in uploads)
        or (bool(name) and any(has_optional_paths(upload.options["paths"]) for upload in uploads))
    )
    if needs_script:
        return _download_by_script(step, uploads, wanted, path or ".", is_merged=is_merged, is_required=bool(name))
    for directory, upload in by_directory.items():
        files[directory] = f"{upload.job}.{upload.name}"
        if name:  # GitHub fails the download if nothing was uploaded
            upload.options.pop("missing", None)
    return ""


def _matching_uploads(step: ActionStep, pattern: str) -> list[UploadedArtifact]:
    """Return the uploads of earlier jobs whose names may match `pattern`. Raise if none does, or any is unusable."""
    earlier = [upload for upload in step.job.uploads if upload.job in step.job.earlier]
    uploads = [upload for upload in earlier if _may_match(upload.written, pattern)]
    for upload in uploads:
        if upload.problem:
            raise NotConvertedError(f"{upload.problem}: write 'files'")
    if not uploads or re.search("[{!]", pattern):  # `_may_match` does not understand `{a,b}` or `!`
        raise NotConvertedError("it must name artifacts of jobs in this job's 'needs': write 'files'")
    return uploads


def _can_download_first(step: ActionStep, wanted: str) -> bool:
    """Return whether a download can move before the first step: it has a fixed name, always runs, follows no script."""
    job = step.job
    # A checkout with `path` sets aside everything that is in the workspace at the start.
    clears_workspace = job.copies_checkout or any(map(is_checkout_with_path, job.later))
    return "${{" not in wanted and step.is_unconditional and not job.contexts.has_own_script and not clears_workspace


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
    if "*" not in name or not WILDCARD.search(pattern):
        return fnmatchcase(name, pattern) or fnmatchcase(pattern, name)
    # Both have wildcards, so compare only the text before the first wildcard, and the text after the last wildcard.
    # For example, `logs-*.txt` and `logs-linux*` may match, but `logs-*` and `dist-*` cannot.
    name_parts = name.split("*")
    pattern_parts = re.split(r"[*?\[\]]", pattern)
    shorter_start, longer_start = sorted((name_parts[0], pattern_parts[0]), key=len)
    shorter_end, longer_end = sorted((name_parts[-1], pattern_parts[-1]), key=len)
    return longer_start.startswith(shorter_start) and longer_end.endswith(shorter_end)


def _download_by_script(
    step: ActionStep, uploads: list[UploadedArtifact], wanted: str, path: str, *, is_merged: bool, is_required: bool
) -> str:
    """Return a script that copies the downloaded artifacts whose names match `wanted` to `path`.

    They are added to the task's `files`, below `_downloads/`. A setup script, which the module `toolchains` adds to the
    task, moves that directory from the workspace to `$RUNNER_TEMP`.
    """
    globs = []
    for upload in uploads:
        directory = f"{DOWNLOADS}/{upload.job}.{upload.name}"
        # The glob below expects a directory with GitHub's name for the artifact. A copy already contains one.
        destination = directory if upload.is_copy else f"{directory}/{upload.written}"
        step.job.task["files"][destination] = f"{upload.job}.{upload.name}"
        any_job = "*/" if upload.is_of_matrix else ""  # each matrix job's artifact has its own directory
        globs.append(f'"$RUNNER_TEMP"/{directory}/{any_job}{shell_glob(step, wanted)}')
    target = re.sub("^~", "$HOME", step.word(path)) + ("" if is_merged else "/${artifact##*/}")
    return (
        f'to=\nfor artifact in {" ".join(globs)}; do\n  [ -d "$artifact" ] || continue\n'
        f'  to="{target}"; mkdir -p "$to"; cp -R "$artifact/." "$to"\ndone\n'
        + ('[ "$to" ] || { echo "the artifact was not uploaded" >&2; exit 1; }\n' if is_required else "")
    )


ARTIFACT_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/upload-artifact": convert_upload,
    "actions/upload-pages-artifact": convert_pages_upload,
    "actions/configure-pages": lambda step: step.say("it only reads the site's settings at GitHub, so no step runs"),
    "actions/download-artifact": _convert_download,
    "actions/create-release": convert_create_release,
    "actions/upload-release-asset": convert_release_asset,
    "shogo82148/actions-upload-release-asset": convert_release_asset,
    **dict.fromkeys(
        ("softprops/action-gh-release", "ncipollo/release-action", "svenstaro/upload-release-action"), convert_release
    ),
}
