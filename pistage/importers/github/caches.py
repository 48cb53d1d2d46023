"""Converts the caches of GitHub actions. Each is restored at the place of its action, and saved after the task
or at the place of `actions/cache/save`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.values.nodes import MapNode, ScalarNode, shortened, text_values, walk_nodes
from pistage.importers.conversion import Draft, NotConvertedError, as_mapping, as_text
from pistage.importers.github.docker import LOGIN
from pistage.importers.github.drafts import ActionConverter, ActionStep, JobDraft

#: Paths of download caches. A stale download cache only costs time.
_DOWNLOADS: Final = re.compile(r"~/(?:\.cache|\.npm|\.m2|\.gradle|\.composer|\.cargo/(?:registry|git)|go/pkg/mod)\b")
#: The official image of Rust keeps these directories outside the home directory.
_MOVED: Final = {"~/.cargo/registry": "/usr/local/cargo/registry", "~/.cargo/git": "/usr/local/cargo/git"}
_OF_TOOLCHAINS: Final = re.compile(r"~/(?:\.cargo|\.rustup|\.gem)\b")  # official images install programs elsewhere
_ON_MISS: Final = re.compile(
    r"(?:\$\{\{)? *(?:(?:always|!cancelled)\(\) *&& *)?"
    r"(?:! *)?steps\.[\w-]+\.outputs\.cache-hit(?: *!= *'true')? *(?:\}\})?"
)
#: For each tool, the paths of its cache and the files that select it.
_CACHES: Final = {
    "pip": ("~/.cache/pip", "**/requirements*.txt pyproject.toml"),
    "pipenv": ("~/.cache/pipenv", "Pipfile.lock"),
    "poetry": ("~/.cache/pypoetry/cache ~/.cache/pypoetry/artifacts", "poetry.lock"),
    "uv": ("~/.cache/uv", "uv.lock pyproject.toml"),
    "npm": ("~/.npm/_cacache", "**/package-lock.json"),
    "pnpm": ("~/.pnpm-store", "**/pnpm-lock.yaml"),
    "yarn": ("~/.cache/yarn /usr/local/share/.cache/yarn ~/.yarn/berry/cache", "**/yarn.lock"),
    "maven": ("~/.m2/repository", "**/pom.xml"),
    "gradle": ("~/.gradle/caches ~/.gradle/wrapper", "**/*.gradle*"),
    "bundler": ("/usr/local/bundle", "Gemfile.lock"),
    "go": ("~/go/pkg/mod ~/.cache/go-build", "**/go.sum"),
    "cargo": ("~/.cargo/registry ~/.cargo/git target", "**/Cargo.lock"),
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
        paths = [_MOVED.get(one, one) for one in paths] if "rust" in step.job.toolchains else paths
        step.job.caches.append({"paths": paths, "key": key, "files": files or usual})


def with_caches(job: JobDraft, step: Draft) -> list[Draft]:
    """Give the pending caches to the script `step`, or to new steps before it. A step has only one cache."""
    caches, job.caches = job.caches, []
    for cache in (one for one in caches if "step" not in one):
        cache["save"] = "task"  # in place, so that a later `actions/cache/save` can change it
    # The paths of a cache are relative to `workdir`, and a login step may be removed later.
    if caches and step.get("when") is None and not step.get("workdir") and LOGIN not in step["run"]:
        step["cache"] = caches.pop()
    return [*({"name": "Restore a cache", "cache": one, "run": "true"} for one in caches), step]


def _rust_cache(step: ActionStep) -> None:
    step.ignore("key prefix-key shared-key save-if cache-on-failure cache-all-crates cache-bin cache-provider")
    step.ignore("workspaces cache-directories cache-targets", "the cache has the registry and target/")
    cache_downloads(step, "cargo")
    step.say("old files in target/ are not pruned; pistage cache rm starts the cache again")


def _cache(step: ActionStep) -> str:
    """Convert a GitHub `actions/cache` step to a Pistage `cache`, or drop the step if that is unsafe.

    Older contents are safe only in a cache of downloads, or if the step accepts them through `restore-keys`. If later
    steps read `cache-hit`, the returned script sets it, or else they must find nothing that they do not expect.
    """
    step.ignore("save-always enablecrossosarchive upload-chunk-size")
    key = step.source("key")
    paths = step.source("path")
    may_be_older = step.source("restore-keys")
    of_run = r"[-|_]?\$\{\{\s*github\.(?:sha|run_id|run_number)\s*\}\}"
    is_of_run = re.search(r"github\.(?:sha|run_id|run_number)", key)
    if is_of_run and not may_be_older:
        raise NotConvertedError("this cache passes files between jobs: write 'artifacts' and 'files'")
    hashed = re.findall(r"hashFiles\(([^()]*)\)", key)
    files = [one for call in hashed for one in re.findall(r"'([^']+)'", call)]
    try:
        made = [step.scope.template(line.strip()) for line in paths.splitlines() if line.strip()]
        name = (
            step.scope.template(re.sub(rf"[-|_]?\$\{{\{{\s*hashFiles\([^()]*\)\s*\}}\}}|{of_run}", "", key)) or "cache"
        )
    except NotConvertedError:
        made = []
    # After another job, GitHub would find this run's own files, whereas the newest cache may be of any commit.
    is_downloads = all(map(_DOWNLOADS.match, made))
    readers = _readers_of_hit(step)
    is_safe = ((may_be_older or not (files or readers)) and not (is_of_run and step.job.earlier)) or is_downloads
    # A hit must mean what it does on GitHub: the same key, saved after the job, and filled by the job's own scripts.
    is_whole = bool(readers) and all(_is_bash(step.job, one) for one in readers) and _is_saved(step, paths)
    is_whole &= not is_of_run and all(re.fullmatch(r"(?:\s*'[^'!]+'\s*,?)+", one) for one in hashed)
    is_whole &= not any(map(_OF_TOOLCHAINS.match, made))
    if "'false'" in "".join(one.text for node in readers for one in walk_nodes(node) if isinstance(one, ScalarNode)):
        is_safe = is_whole = False  # a script cannot tell an older cache from none
    if not (made and (is_safe or is_whole) and step.is_unconditional) or re.search(r"(?m)^\s*!|\.\.|buildx", paths):
        message = f"{step.name} of {shortened(paths)}: the steps run as on a cache miss; see 'cache'"
        step.job.conversion.drop(step.at, message)
        return ""
    moved = [one.replace(old, new) for one in made for old, new in _MOVED.items() if one.startswith(old)]
    moved = [] if "rust" in step.job.tools else moved
    cache: Draft = {"paths": [*made, *moved], "key": name} | ({"files": files} if files else {})
    step.job.caches.append(cache)
    step.job.restored |= {paths: cache} if step.name == "actions/cache/restore" else {}
    if not is_whole or is_downloads:  # the images may keep their downloads elsewhere
        return ""
    # Unlike GitHub, Pistage also saves changes after a hit, which another job must not get.
    cache |= {"key": f"{step.job.name}-{name}", "fallback": bool(may_be_older)}
    step.scope.step["env"] = {"GITHUB_ACTION": step.id}
    return '[ "$PISTAGE_CACHE_HIT" != true ] || echo cache-hit=true >>"$GITHUB_OUTPUT"'


def _save(step: ActionStep) -> str:
    """Convert `actions/cache/save` to a step at which the cache that this job restored with the same paths is saved."""
    step.ignore("enablecrossosarchive upload-chunk-size")
    step.source("key")
    if (cache := step.job.restored.get(paths := step.source("path"))) is None:
        step.job.conversion.drop(
            step.at, f"{step.name} of {shortened(paths)}: the job has no converted cache with these paths"
        )
        return ""
    # A step whose script tests the condition succeeds in any case. That is harmless only after a hit.
    condition = as_text(step.at.get("if")) if isinstance(step.at, MapNode) else ""
    if step.is_tested_by_script and not _ON_MISS.fullmatch(condition.strip()):
        raise NotConvertedError("only a script can test its condition: give the cache 'step', and that step a 'when'")
    cache.pop("save", None)
    cache["step"] = step.scope.step["name"] = f"Save cache {list(step.job.restored).index(paths) + 1}"
    return "true"


def _is_save(node: MapNode) -> bool:
    return as_text(node.get("uses")).lower().startswith("actions/cache/save@")


def _is_saved(step: ActionStep, paths: str) -> bool:
    saves = (one for one in step.job.later if isinstance(one, MapNode) and _is_save(one))
    return step.name == "actions/cache" or any(
        as_text(as_mapping(one.get("with")).get("path")).strip() == paths for one in saves
    )


def _is_bash(job: JobDraft, step: MapNode) -> bool:
    shell = as_text(step.get("shell")) or job.defaults.get("shell") or job.task.get("shell") or "bash"
    return step.get("run") is not None and shell.startswith("bash")


def _readers_of_hit(step: ActionStep) -> list[MapNode]:
    later = [one for one in step.job.later if step.id and isinstance(one, MapNode) and not _is_save(one)]
    texts = [repr(text_values(one)).lower() for one in later]
    step.job.conversion.spend(sum(map(len, texts)) // 100)
    return [one for one, text in zip(later, texts, strict=True) if f"steps.{step.id.lower()}.outputs" in text]


CACHE_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/cache": _cache,
    "actions/cache/restore": _cache,
    "actions/cache/save": _save,
    "swatinem/rust-cache": _rust_cache,
}
