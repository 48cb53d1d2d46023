"""Converts the caches of GitHub actions. Each is restored at the place of its action, and saved after the task."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.docker import LOGIN
from pistage.importers.github.drafts import ActionConverter, ActionStep, JobDraft

#: Paths of download caches. A stale download cache only costs time.
_DOWNLOADS: Final = re.compile(r"~/(?:\.cache|\.npm|\.m2|\.gradle|\.composer|\.cargo/(?:registry|git)|go/pkg/mod)\b")
#: Directories that the official images keep outside the home directory.
_MOVED: Final = {
    "~/go/pkg": "/go/pkg",
    "~/.cargo/registry": "/usr/local/cargo/registry",
    "~/.cargo/git": "/usr/local/cargo/git",
}
#: For each tool, the paths of its cache and the files that select it.
_CACHES: Final = {
    "pip": ("~/.cache/pip", "**/requirements*.txt pyproject.toml"),
    "pipenv": ("~/.cache/pipenv", "Pipfile.lock"),
    "poetry": ("~/.cache/pypoetry/cache ~/.cache/pypoetry/artifacts", "poetry.lock"),
    "uv": ("~/.cache/uv", "uv.lock pyproject.toml"),
    "npm": ("~/.npm/_cacache", "**/package-lock.json"),
    "pnpm": ("~/.pnpm-store", "**/pnpm-lock.yaml"),
    "yarn": ("/usr/local/share/.cache/yarn ~/.yarn/berry/cache", "**/yarn.lock"),
    "maven": ("~/.m2/repository", "**/pom.xml"),
    "gradle": ("~/.gradle/caches ~/.gradle/wrapper", "**/*.gradle*"),
    "bundler": ("/usr/local/bundle", "Gemfile.lock"),
    "go": ("/go/pkg/mod ~/.cache/go-build", "**/go.sum"),
    "cargo": ("/usr/local/cargo/registry /usr/local/cargo/git target", "**/Cargo.lock"),
}
#: These caches hold compiled files, which differ between jobs.
_COMPILED: Final = frozenset({"bundler", "go", "cargo"})


def cache_downloads(step: ActionStep, tool: str, files_input: str = "") -> None:
    """Add the cache of a package manager. The input `files_input` may name its lock files."""
    files = [step.scope.template(one) for one in step.lines(files_input)]
    if tool not in _CACHES:
        if tool not in {"", "false"}:
            step.job.conversion.drop(step.at, f"the cache '{shortened(tool)}' of {step.name}: it only saves time")
        return
    paths, usual = (one.split() for one in _CACHES[tool])
    own = [step.job.name, *(f"{{{{ .matrix.{name} }}}}" for name in step.scope.rows.names[:3])]
    key = "-".join([tool, *(own if tool in _COMPILED else ())])
    if all(one["key"] != key for one in step.job.caches):
        step.job.caches.append({"paths": paths, "key": key, "files": files or usual})


def with_caches(job: JobDraft, step: Draft) -> list[Draft]:
    """Give the pending caches to the script `step`, or to new steps before it. A step has only one cache."""
    caches, job.caches = [one | {"save": "task"} for one in job.caches], []
    # The paths of a cache are relative to `workdir`, and a login step may be removed later.
    if caches and step.get("when") is None and not step.get("workdir") and LOGIN not in step["run"]:
        step["cache"] = caches.pop()
    return [*({"name": "Restore a cache", "cache": one, "run": "true"} for one in caches), step]


def _rust_cache(step: ActionStep) -> None:
    step.ignore("key prefix-key shared-key save-if cache-on-failure cache-all-crates cache-bin cache-provider")
    step.ignore("workspaces cache-directories cache-targets", "the cache has the registry and target/")
    cache_downloads(step, "cargo")
    step.say("old files in target/ are not pruned; pistage cache rm starts the cache again")


def _cache(step: ActionStep) -> None:
    """Convert a GitHub `actions/cache` step to a Pistage `cache`, or drop the step if that is unsafe.

    Unlike GitHub, Pistage always restores an older cache when no key matches exactly. Older contents are safe only in a
    cache of downloads, or if the step already accepts them through `restore-keys`.
    """
    step.ignore("save-always enablecrossosarchive upload-chunk-size")
    key, paths, may_be_older = step.source("key"), step.source("path"), step.source("restore-keys")
    of_run = r"[-|_]?\$\{\{\s*github\.(?:sha|run_id|run_number)\s*\}\}"
    is_of_run = re.search(r"github\.(?:sha|run_id|run_number)", key)
    if is_of_run and not may_be_older:
        raise NotConvertedError("this cache passes files between jobs: write 'artifacts' and 'files'")
    files = [one for call in re.findall(r"hashFiles\(([^()]*)\)", key) for one in re.findall(r"'([^']+)'", call)]
    try:
        made = [step.scope.template(line.strip()) for line in paths.splitlines() if line.strip()]
        name = (
            step.scope.template(re.sub(rf"[-|_]?\$\{{\{{\s*hashFiles\([^()]*\)\s*\}}\}}|{of_run}", "", key)) or "cache"
        )
    except NotConvertedError:
        made = []
    # After another job, GitHub would find this run's own files, whereas the newest cache may be of any commit.
    is_safe = ((may_be_older or not files) and not (is_of_run and step.job.earlier)) or all(map(_DOWNLOADS.match, made))
    if made and is_safe and step.is_unconditional and not re.search(r"(?m)^\s*!|\.\.|buildx", paths):
        moved = [one.replace(old, new) for one in made for old, new in _MOVED.items() if one.startswith(old)]
        step.job.caches.append({"paths": [*made, *moved], "key": name} | ({"files": files} if files else {}))
    else:
        step.job.conversion.drop(
            step.at, f"{step.name} of {shortened(paths)}: the steps run as on a cache miss; see 'cache'"
        )


CACHE_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/cache": _cache,
    "actions/cache/restore": _cache,
    "swatinem/rust-cache": _rust_cache,
}
