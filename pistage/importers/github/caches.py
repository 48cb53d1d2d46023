"""Converts the caches of GitHub actions.

In Pistage, a cache is the key `cache` of a script step. A converted cache waits in `job.caches` until `with_caches`
gives it to the next script, so it is restored at the place of its action. It is saved after the task, or at the place
of `actions/cache/save`.

A converter returns the script that replaces its action, or "" or None if the action needs none. It works with:

- `step.source(NAME)`, which returns an input as written, and `step.ignore`, which drops inputs. Both mark them as read.
- `step.scope.template`, which converts `${{ }}` expressions to a Pistage template, or raises NotConvertedError.
- `step.scope.step`, the Pistage step that is being generated. `step.at` is the GitHub step.
- `step.say` and `conversion.drop`, which tell the user that something works differently, or was left out.
- `job.later`, the steps after this one, and `job.earlier`, the jobs that this job needs.
- `job.restored`, the caches of `actions/cache/restore` by their input `path`.

A job gets a language in one of two ways. For those in `job.toolchains`, it needs the official image, such as `rust`.
Those in `job.tools` are installed with the task's key `tools`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.values.nodes import MapNode, ScalarNode, shortened, text_values, walk_nodes
from pistage.importers.conversion import Draft, NotConvertedError, as_mapping, as_text
from pistage.importers.github.docker import LOGIN
from pistage.importers.github.drafts import ActionConverter, ActionStep, JobDraft
from pistage.value import Frozen

#: Paths of download caches. A stale download cache only costs time.
_DOWNLOADS: Final = re.compile(r"~/(?:\.cache|\.npm|\.m2|\.gradle|\.composer|\.cargo/(?:registry|git)|go/pkg/mod)\b")
#: The official image of Rust keeps these directories outside the home directory.
_IN_RUST_IMAGE: Final = {"~/.cargo/registry": "/usr/local/cargo/registry", "~/.cargo/git": "/usr/local/cargo/git"}
_TOOLCHAIN_PATHS: Final = re.compile(r"~/(?:\.cargo|\.rustup|\.gem)\b")  # official images install programs elsewhere
#: A part of a key that differs for each commit or run.
_PER_RUN: Final = r"github\.(?:sha|run_id|run_number)"
#: The expressions that are removed from a key, with their separator: a hash of files, or a part of `_PER_RUN`.
_VARYING: Final = rf"[-|_]?\$\{{\{{\s*(?:hashFiles\([^()]*\)|{_PER_RUN})\s*\}}\}}"
#: The arguments of `hashFiles`, if all are literal patterns and none is an exclusion.
_PLAIN_PATTERNS: Final = r"(?:\s*'[^'!]+'\s*,?)+"
#: Paths that are not converted: an exclusion, a parent directory, or the layer cache of Buildx.
_UNSUPPORTED_PATHS: Final = r"(?m)^\s*!|\.\.|buildx"
#: A condition that only tests `cache-hit`, perhaps after `always() &&` or `!cancelled() &&`.
_ON_MISS: Final = re.compile(
    r"(?:\$\{\{)? *(?:(?:always|!cancelled)\(\) *&& *)?"
    r"(?:! *)?steps\.[\w-]+\.outputs\.cache-hit(?: *!= *'true')? *(?:\}\})?"
)
#: For each tool, the paths of its cache and the files that select it. Both are space-separated lists.
_PACKAGE_CACHES: Final = {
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
    if tool not in _PACKAGE_CACHES:
        if tool not in {"", "false"}:
            step.job.conversion.drop(step.at, f"the cache '{shortened(tool)}' of {step.name}: it only saves time")
        return
    paths, default_files = map(str.split, _PACKAGE_CACHES[tool])
    # All jobs share a cache of downloads, such as `npm`. Compiled files get a key such as `go-test-{{ .matrix.os }}`.
    matrix_variables = step.scope.rows.names[:3]
    job_parts = [step.job.name, *(f"{{{{ .matrix.{name} }}}}" for name in matrix_variables)]
    key = "-".join([tool, *job_parts]) if tool in _COMPILED else tool
    if all(one["key"] != key for one in step.job.caches):
        paths = [_IN_RUST_IMAGE.get(one, one) for one in paths] if "rust" in step.job.toolchains else paths
        # Each of these caches holds downloads, or its action falls back to an older cache too.
        step.job.caches.append({"paths": paths, "key": key, "files": files or default_files, "fallback": True})


def with_caches(job: JobDraft, step: Draft) -> list[Draft]:
    """Give the pending caches to the script `step`, or to new steps before it. A step has only one cache."""
    caches, job.caches = job.caches, []
    for cache in caches:
        # A cache's key `step` names the step at which it is saved. Without it, save after the task. If an
        # `actions/cache/save` follows, `_save` changes this same dict.
        if "step" not in cache:
            cache["save"] = "task"
    # A `when` could skip the restore, and a `workdir` would change the meaning of the cache's relative paths.
    can_have_cache = step.get("when") is None and not step.get("workdir")
    # `LOGIN` is the `docker login` command. Its step is removed again if the task turns out not to need Docker.
    if caches and can_have_cache and LOGIN not in step["run"]:
        step["cache"] = caches.pop()
    return [*({"name": "Restore a cache", "cache": one, "run": "true"} for one in caches), step]


def _rust_cache(step: ActionStep) -> None:
    step.ignore("key prefix-key shared-key save-if cache-on-failure cache-all-crates cache-bin cache-provider")
    step.ignore("workspaces cache-directories cache-targets", "the cache has the registry and target/")
    cache_downloads(step, "cargo")
    step.say("old files in target/ are not pruned; pistage cache rm starts the cache again")


class _GitHubCache(Frozen):
    """A step with `actions/cache` or `actions/cache/restore`, and what its inputs convert to."""

    source_key: str  # the input `key`, as written
    source_paths: str  # the input `path`, as written
    has_restore_keys: bool
    falls_back: bool  # one of `restore-keys` matches whatever the hashed files contain
    hashed_files: list[str]  # the patterns in the key's `hashFiles(…)`
    key: str  # converted, without the parts that vary
    paths: list[str]  # converted; empty if the paths or the key cannot be converted
    hit_readers: list[MapNode]  # the later steps that read the action's outputs, such as `cache-hit`

    @property
    def holds_only_downloads(self) -> bool:
        return all(map(_DOWNLOADS.match, self.paths))


def _cache(step: ActionStep) -> str:
    """Convert a GitHub `actions/cache` step to a Pistage `cache`, or drop the step if that is unsafe."""
    original = _read_cache(step)
    has_same_hits = _has_same_hits(step, original)
    if not _is_convertible(step, original, has_same_hits=has_same_hits):
        message = f"{step.name} of {shortened(original.source_paths)}: the steps run as on a cache miss; see 'cache'"
        step.job.conversion.drop(step.at, message)
        return ""
    # Unless Rust is installed as a tool, the job may get Rust's official image, so cache that image's paths too.
    rust_paths = [] if "rust" in step.job.tools else _paths_in_rust_image(original.paths)
    cache: Draft = {"paths": [*original.paths, *rust_paths], "key": original.key}
    if original.hashed_files:
        cache |= {"files": original.hashed_files, "fallback": original.falls_back}
    step.job.caches.append(cache)
    if step.name == "actions/cache/restore":
        step.job.restored[original.source_paths] = cache
    # A hit is never reported for downloads: the image may keep them elsewhere, so later steps must still fetch them.
    if not has_same_hits or original.holds_only_downloads:
        return ""
    # Unlike GitHub, Pistage also saves changes after a hit. A key with the job's name keeps them from other jobs.
    cache["key"] = f"{step.job.name}-{original.key}"
    # The importer treats a step with this variable as a script, whose outputs later steps can read.
    step.scope.step["env"] = {"GITHUB_ACTION": step.id}
    return '[ "$PISTAGE_CACHE_HIT" != true ] || echo cache-hit=true >>"$GITHUB_OUTPUT"'


def _read_cache(step: ActionStep) -> _GitHubCache:
    step.ignore("save-always enablecrossosarchive upload-chunk-size")
    source_key = step.source("key")
    source_paths = step.source("path")
    restore_keys = step.source("restore-keys")
    has_restore_keys = bool(restore_keys)
    if _is_per_run(source_key) and not has_restore_keys:
        raise NotConvertedError("this cache passes files between jobs: write 'artifacts' and 'files'")
    hashed_files = [file for arguments in _hash_arguments(source_key) for file in re.findall(r"'([^']+)'", arguments)]
    try:
        paths = [step.scope.template(line.strip()) for line in source_paths.splitlines() if line.strip()]
        key = step.scope.template(re.sub(_VARYING, "", source_key)) or "cache"
    except NotConvertedError:
        paths = []
        key = ""
    return _GitHubCache(
        source_key=source_key,
        source_paths=source_paths,
        has_restore_keys=has_restore_keys,
        falls_back=any(line.strip() and "hashFiles" not in line for line in restore_keys.splitlines()),
        hashed_files=hashed_files,
        key=key,
        paths=paths,
        hit_readers=_readers_of_hit(step),
    )


def _is_convertible(step: ActionStep, cache: _GitHubCache, *, has_same_hits: bool) -> bool:
    """Return whether the job works with a Pistage cache, which may restore older contents than the key asks for."""
    if _compares_with_false(cache.hit_readers):
        return False
    if not cache.paths or re.search(_UNSUPPORTED_PATHS, cache.source_paths):
        return False
    # Older contents must be harmless, or else the later steps must be able to recognize them by `cache-hit`.
    tolerates_older = cache.holds_only_downloads or _gets_older_on_github(step, cache) or has_same_hits
    return tolerates_older and step.is_unconditional


def _gets_older_on_github(step: ActionStep, cache: _GitHubCache) -> bool:
    """Return whether the job must already cope with older contents of the cache on GitHub."""
    if _is_per_run(cache.source_key) and step.job.earlier:
        # The job may rely on what an earlier job of this run saved. Pistage could restore another commit's cache.
        return False
    if cache.has_restore_keys:
        return True
    # A key without hashed files stays the same while the project changes, so GitHub restores old contents too.
    return not cache.hashed_files and not cache.hit_readers


def _has_same_hits(step: ActionStep, cache: _GitHubCache) -> bool:
    """Return whether later steps read `cache-hit`, and a script can set it with the same meaning as on GitHub."""
    if not cache.hit_readers or not all(_is_bash(step.job, reader) for reader in cache.hit_readers):
        return False
    if not _is_saved(step, cache.source_paths) or _is_per_run(cache.source_key):
        return False
    if not all(re.fullmatch(_PLAIN_PATTERNS, arguments) for arguments in _hash_arguments(cache.source_key)):
        return False
    return not any(map(_TOOLCHAIN_PATHS.match, cache.paths))


def _is_per_run(key: str) -> bool:
    """Return whether a cache key differs for each commit or run, as `build-${{ github.sha }}` does."""
    return re.search(_PER_RUN, key) is not None


def _hash_arguments(key: str) -> list[str]:
    """Return the text between the parentheses of each `hashFiles(…)` in a cache key."""
    return re.findall(r"hashFiles\(([^()]*)\)", key)


def _save(step: ActionStep) -> str:
    """Convert `actions/cache/save` to a step at which the cache that this job restored with the same paths is saved."""
    step.ignore("enablecrossosarchive upload-chunk-size")
    step.source("key")  # marks the input as read; the restored cache already has the key
    paths = step.source("path")
    cache = step.job.restored.get(paths)
    if cache is None:
        step.job.conversion.drop(
            step.at, f"{step.name} of {shortened(paths)}: the job has no converted cache with these paths"
        )
        return ""
    # An `if` that only a shell can evaluate becomes a test inside the step's script (`is_tested_by_script`). The step
    # then succeeds even when the test is false, so the cache is always saved. That is harmless only if the condition
    # merely skips the save after a cache hit.
    condition = as_text(step.at.get("if")) if isinstance(step.at, MapNode) else ""
    if step.is_tested_by_script and not _ON_MISS.fullmatch(condition.strip()):
        raise NotConvertedError("only a script can test its condition: give the cache 'step', and that step a 'when'")
    cache.pop("save", None)
    name = f"Save cache {list(step.job.restored).index(paths) + 1}"
    cache["step"] = name
    step.scope.step["name"] = name
    return "true"  # a script that does nothing


def _is_save(node: MapNode) -> bool:
    return as_text(node.get("uses")).lower().startswith("actions/cache/save@")


def _is_saved(step: ActionStep, paths: str) -> bool:
    """Return whether the action itself, or a later `actions/cache/save`, saves `paths`."""
    if step.name == "actions/cache":
        return True
    return any(_saved_paths(one) == paths for one in step.job.later if isinstance(one, MapNode))


def _saved_paths(node: MapNode) -> str | None:
    """Return the paths that a step saves, or None if it is not `actions/cache/save`."""
    return as_text(as_mapping(node.get("with")).get("path")).strip() if _is_save(node) else None


def _is_bash(job: JobDraft, step: MapNode) -> bool:
    own_shell = as_text(step.get("shell")) or job.defaults.get("shell")
    shell = own_shell or job.task.get("shell") or "bash"
    return step.get("run") is not None and shell.startswith("bash")


def _readers_of_hit(step: ActionStep) -> list[MapNode]:
    """Return the later steps that read the outputs of a cache action, except those that save a cache."""
    steps = [one for one in step.job.later if isinstance(one, MapNode)]
    later = [one for one in steps if not _is_save(one)] if step.id else []
    texts = [repr(text_values(one)).lower() for one in later]
    step.job.conversion.spend(sum(map(len, texts)) // 100)  # the import's limit on work counts 100 characters as 1 unit
    return [one for one, text in zip(later, texts, strict=True) if f"steps.{step.id.lower()}.outputs" in text]


def _compares_with_false(steps: list[MapNode]) -> bool:
    """Return whether a step may test `cache-hit == 'false'`, which cannot be converted.

    GitHub sets the output to `false` if it restored an older cache. In Pistage, a script cannot tell an older cache
    from no cache.
    """
    text = ""
    for step in steps:
        text += "".join(one.text for one in walk_nodes(step) if isinstance(one, ScalarNode))
    return "'false'" in text


def _paths_in_rust_image(paths: list[str]) -> list[str]:
    """Return where the official image of Rust keeps those of `paths` that it has moved."""
    moved: list[str] = []
    for path in paths:
        moved += [path.replace(old, new) for old, new in _IN_RUST_IMAGE.items() if path.startswith(old)]
    return moved


CACHE_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/cache": _cache,
    "actions/cache/restore": _cache,
    "actions/cache/save": _save,
    "swatinem/rust-cache": _rust_cache,
}
