"""Converts well-known GitHub actions (`uses:`) to task keys, an image or a few commands.

The actions themselves are never run.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

from pistage.core.definition.importers.conversion import Conversion, Draft, NotConvertedError, as_text
from pistage.core.definition.importers.github_contexts import WorkflowContexts
from pistage.core.definition.importers.github_expressions import ExpressionScope, VariesError
from pistage.core.definition.importers.github_images import image_of, version_in
from pistage.core.values.nodes import MapNode, SourcePosition, shortened
from pistage.value import Frozen, Mutable, field

#: Actions that cannot affect whether a run succeeds, with the reason for dropping each.
DROPPED: Final = {
    "codecov/codecov-action": "it only uploads coverage; 'reports' shows coverage here",
    "codecov/test-results-action": "it only uploads results; 'reports' shows them here",
    "coverallsapp/github-action": "it only uploads coverage; 'reports' shows coverage here",
    "swatinem/rust-cache": "it only saves time; see 'cache'",
}
#: Paths of download caches. A stale download cache only costs time.
_DOWNLOADS: Final = re.compile(r"~/(?:\.cache|\.npm|\.m2|\.gradle|\.cargo/(?:registry|git)|go/pkg/mod)\b")
_CACHES: Final = {
    "pip": ("~/.cache/pip", "**/requirements*.txt", "pyproject.toml"),
    "uv": ("~/.cache/uv", "uv.lock", "pyproject.toml"),
    "npm": ("~/.npm", "**/package-lock.json"),
    "maven": ("~/.m2/repository", "**/pom.xml"),
    "gradle": ("~/.gradle/caches", "**/*.gradle*"),
}
_SAME_COMMIT: Final = r"|\$\{\{\s*github\.(?:ref|sha|head_ref|event\.pull_request\.head\.(?:sha|ref))\s*\}\}"
#: Language versions that have no official image. Each entry has a pattern for such versions, a script that installs one
#: in the newest image, and a description of the script.
_INSTALLED: Final = {
    "go": (
        "oldstable",
        'minor=$(go env GOVERSION | cut -d. -f2)\necho "GOTOOLCHAIN=go1.$((minor - 1)).0" >>"$GITHUB_ENV"\n',
        "Go downloads the first release of the version before the newest",
    ),
    "python": (
        r"3\.[0-9]+t",
        'pip install uv\nuv venv --seed --python {} /tmp/python\necho /tmp/python/bin >>"$GITHUB_PATH"\n',
        "uv downloads it",
    ),
}


class UploadedArtifact(Mutable):
    """An artifact that a GitHub job uploads. `problem`, if set, explains why another job cannot use it as input."""

    job: str
    name: str
    written: str  # the name in the workflow, with `*` for the parts that differ between matrix jobs
    at: SourcePosition
    options: Draft
    problem: str = ""


class JobDraft(Mutable):
    """The working state while one GitHub Actions job is converted to a task."""

    name: str
    conversion: Conversion
    contexts: WorkflowContexts
    scope: ExpressionScope
    task: Draft
    uploads: list[UploadedArtifact]  # shared by the whole workflow
    earlier: Mapping[str, object]  # the jobs that this job needs, directly or indirectly
    defaults: dict[str, str]
    language: str = ""
    images: dict[int, str] = field(default_factory=dict)
    cache: Draft | None = None  # the cache to attach to the next script step
    scripts: list[str] = field(default_factory=list)  # the scripts converted so far
    has_checkout: bool = False


class ActionStep(Frozen):
    """A GitHub Actions step with `uses`, during its conversion.

    The action's converter removes the inputs that it handles from `given`. Any input that remains becomes a `todo`.
    """

    job: JobDraft
    scope: ExpressionScope
    at: SourcePosition
    name: str
    version: str
    given: dict[str, str]
    state: str  # `success`, `failure` or `always`
    is_certain: bool  # the step has no condition other than `state`, for the matrix jobs in scope

    def source(self, key: str) -> str:
        """Return the `with` input `key` of a GitHub action as written, without evaluating its expressions.

        The input is removed from `given`, which marks it as handled.
        """
        return self.given.pop(key, "").strip()

    def text(self, key: str) -> str:
        return self.scope.text(self.source(key)).strip()

    def ignore(self, keys: str) -> None:
        """Drop the inputs in the space-separated `keys`, which affect how the action works but not its result."""
        for key in filter(self.given.__contains__, keys.split()):
            del self.given[key]
            self.job.conversion.drop(self.at, f"'{key}' of {self.name}: it does not change the result")

    def say(self, message: str) -> None:
        self.job.conversion.change(self.at, f"{self.name}: {message}")

    def require_certainty(self, *, for_all_jobs: bool = True) -> None:
        """Raise `NotConvertedError` if the step has a condition.

        This is for steps that are converted to a task key, since such a key cannot be conditional.
        """
        is_for_some = for_all_jobs and len(self.scope.jobs) < len(self.job.scope.jobs)
        if not self.is_certain or self.state == "failure" or is_for_some:
            raise NotConvertedError("it is converted only without a condition")


def inputs_of(with_: MapNode) -> dict[str, str]:
    return {name.lower(): as_text(value) for name, value in with_.entries.items()}


def script_for(step: ActionStep) -> str:
    """Convert a step that uses a GitHub action, and return the shell script that replaces it, or "" if it needs none.

    The script may still contain `${{ }}` expressions.
    """
    script = ACTIONS[step.name](step) or ""
    if step.given:
        raise NotConvertedError(f"its input '{shortened(next(iter(step.given)))}' is not converted")
    return script


def _checkout(step: ActionStep) -> None:
    step.require_certainty()
    step.ignore("persist-credentials clean show-progress set-safe-directory filter")
    if not re.fullmatch(_SAME_COMMIT, step.source("ref")) or step.source("path") not in {"", "."}:
        raise NotConvertedError(
            "a task starts with the run's commit in /workspace: for another checkout, write dep: Clone Repository"
        )
    if step.job.contexts.has_own_script:
        step.say("the files are checked out before the first step")
    depth = "0" if step.text("fetch-tags") == "true" and "fetch-depth" not in step.given else step.text("fetch-depth")
    asked: Draft = (
        {"depth": int(depth) if re.fullmatch("[0-9]{1,6}", depth) else depth} if depth not in {"", "1"} else {}
    )
    asked |= {key: True for key in ("submodules", "lfs") if step.text(key) not in {"", "false"}}
    step.job.has_checkout, step.job.task["checkout"] = True, asked


def _take_image(step: ActionStep, language: str, versions: Mapping[int, str]) -> None:
    step.require_certainty(for_all_jobs=False)
    images = {job: image_of(language, version.strip()) for job, version in versions.items()}
    if step.job.language not in {"", language} or any(step.job.images.get(j, one) != one for j, one in images.items()):
        raise NotConvertedError("a container has one image, and this job already has one: use an image with both tools")
    step.job.language = language
    step.job.images.update(images)
    step.say(f"it became the image {', '.join(dict.fromkeys(images.values()))}")


def _set_up(step: ActionStep, language: str, *files: str) -> str:
    """Convert a GitHub action such as `setup-python` by choosing a container image for `language`.

    If no image exists for the requested version, return a script that installs the version. Otherwise return "".

    `files` lists version files, such as `.nvmrc`. The first that exists supplies the version if the step specifies
    neither a version nor a version file.
    """
    step.ignore("check-latest allow-prereleases cache-dependency-path token package-manager-cache")
    versions, file = step.scope.texts(step.source(f"{language}-version")), step.text(f"{language}-version-file")
    read = step.job.conversion.read
    if not any(versions.values()) and (file := file or next(filter(read, files), "")):
        versions = dict.fromkeys(versions, version_in(file, read(file)))
        step.say(f"the version was copied from {shortened(file)}")
    if step.text("architecture") not in {"", "x64"}:
        raise NotConvertedError("another architecture needs an 'agent' that has it")
    pattern, script, how = _INSTALLED.get(language, ("", "", ""))
    installed = {job: one if re.fullmatch(pattern, one) else "" for job, one in versions.items()}
    if len(set(installed.values())) > 1:
        raise VariesError(installed)
    version = installed[step.scope.jobs[0]]
    _take_image(step, language, dict.fromkeys(versions, "") if version else versions)
    _cache_downloads(step, "cache", step.given.get("cache", ""))
    if version:
        step.say(f"'{version}' has no image, so {how}")
    return version and script.format(version)


def _cache_downloads(step: ActionStep, key: str, tool: str) -> None:
    if tool not in _CACHES or (step.job.cache or {"key": tool})["key"] != tool:
        step.ignore(key)
        return
    step.source(key)
    step.job.cache = {"paths": [_CACHES[tool][0]], "key": tool, "files": list(_CACHES[tool][1:])}


def _java(step: ActionStep) -> None:
    if (distribution := step.text("distribution")) not in {"temurin", "adopt"}:
        step.say(f"the JDK is Temurin instead of '{shortened(distribution)}'")
    _set_up(step, "java")


def _ruby(step: ActionStep) -> str:
    _set_up(step, "ruby", ".ruby-version")
    return "bundle install" if step.text("bundler-cache") == "true" else ""


def _rust(step: ActionStep) -> str:
    toolchain = step.source("toolchain") or step.version
    names = step.scope.texts(toolchain).values()
    if not all(re.fullmatch(r"stable|beta|nightly[\d-]*|1\.[\d.]+", one) for one in names):
        raise NotConvertedError("this toolchain is not converted: install it with rustup in the image rust:1")
    _take_image(step, "rust", dict.fromkeys(step.scope.jobs, "1"))
    options = {"--component": step.text("components"), "--target": f"{step.text('targets')},{step.text('target')}"}
    more = "".join(f" {flag} {one}" for flag, text in options.items() for one in re.findall(r"[\w.-]+", text))
    install = f"rustup toolchain install {toolchain} --profile minimal --no-self-update{more}\n"
    usual = "rustup component add --toolchain stable clippy rustfmt\n"  # preinstalled on GitHub's runners
    usual = f'[ "{toolchain}" != stable ] || {usual}' if len(set(names)) > 1 else usual
    return f"{install}{usual if 'stable' in names else ''}rustup default {toolchain}\n"


def _uv(step: ActionStep) -> str:
    step.ignore("prune-cache cache-dependency-glob cache-suffix github-token")
    _cache_downloads(step, "enable-cache", "uv" if step.given.get("enable-cache") == "true" else "")
    python = step.source("python-version")
    script = f"pip install {_requirement('uv', '==', step.text('version'))}\n"
    return script + (f'echo "UV_PYTHON={python}" >>"$GITHUB_ENV"\n' if python else "")


def _pnpm(step: ActionStep) -> str:
    declared = re.search(r'"packageManager"\s*:\s*"pnpm@([\d.]+)', step.job.conversion.read("package.json") or "")
    if not (version := step.text("version") or (declared[1] if declared else "")):
        raise NotConvertedError("neither the step nor package.json names a version: write npm install --global pnpm@N")
    if (install := step.text("run_install")) not in {"", "true", "false"}:
        raise NotConvertedError("write the commands of 'run_install' as 'run'")
    step.ignore("cache")
    return f"npm install --global {_requirement('pnpm', '@', version)}\n" + (
        "pnpm recursive install\n" if install == "true" else ""
    )


def _requirement(package: str, sign: str, version: str) -> str:
    if not re.fullmatch(r"|latest|\d[\d.]*", version):
        raise NotConvertedError(f"write the command that installs {package} {shortened(version)}")
    return package if version in {"", "latest"} else f"{package}{sign}{version}"


def _golangci_lint(step: ActionStep) -> str:
    step.ignore("skip-cache skip-pkg-cache skip-build-cache install-mode github-token")
    if not re.fullmatch(r"latest|v[12]\.[\d.]+", version := step.text("version") or "latest"):
        raise NotConvertedError("write the commands that install and run this version")
    if any(re.match(r"golang:1\.(?:1?\d|20)\b", step.job.images.get(job, "")) for job in step.scope.jobs):
        raise NotConvertedError("building it needs Go 1.21 or newer: run it in the image golangci/golangci-lint")
    is_first = version.startswith("v1") or (version == "latest" and re.match(r"v[1-6]\b", step.version))
    package = f"github.com/golangci/golangci-lint{'' if is_first else '/v2'}/cmd/golangci-lint@{version}"
    run = f'"$(go env GOPATH)/bin/golangci-lint" run {step.source("args")}'
    return f"GOTOOLCHAIN=auto go install {package}\n{run.strip()}\n"


def _pre_commit(step: ActionStep) -> str:
    return (
        f"pip install pre-commit\npre-commit run --show-diff-on-failure {step.source('extra_args') or '--all-files'}\n"
    )


def _cache(step: ActionStep) -> None:
    """Convert a GitHub `actions/cache` step to a Pistage `cache`, or drop the step if that is unsafe.

    Unlike GitHub, Pistage always restores an older cache when no key matches exactly. Older contents are safe only in a
    cache of downloads, or if the step already accepts them through `restore-keys`.
    """
    key, paths, may_be_older = step.source("key"), step.source("path"), step.source("restore-keys")
    if re.search(r"github\.(?:sha|run_id|run_number)", key) and not may_be_older:
        raise NotConvertedError("this cache passes files between jobs: write 'artifacts' and 'files'")
    files = [one for call in re.findall(r"hashFiles\(([^()]*)\)", key) for one in re.findall(r"'([^']+)'", call)]
    try:
        made = [step.scope.template(line.strip()) for line in paths.splitlines() if line.strip()]
        name = step.scope.template(re.sub(r"[-|_]?\$\{\{\s*hashFiles\([^()]*\)\s*\}\}", "", key)) or "cache"
    except NotConvertedError:
        made = []
    is_safe = may_be_older or not files or all(map(_DOWNLOADS.match, made))
    if made and is_safe and step.is_certain and step.job.cache is None and not re.search(r"(?m)^\s*!|\.\.", paths):
        step.job.cache = {"paths": made, "key": name} | ({"files": files} if files else {})
    else:
        step.job.conversion.drop(
            step.at, f"{step.name} of {shortened(paths)}: the steps run as on a cache miss; see 'cache'"
        )


def _upload(step: ActionStep) -> None:
    step.ignore("compression-level overwrite")
    written = re.sub(r"\$\{\{.{0,500}?\}\}", "*", source := step.source("name") or "artifact")
    is_alone = len(step.job.scope.jobs) == 1
    if is_alone and "*" in written and "github." not in source:
        written = step.scope.text(source)
    kept = step.job.task.setdefault("artifacts", {})
    name = re.sub(r"[\W_]+", "-", written).strip("-")[:100] or "artifact"
    name = f"{name}-{len(kept) + 1}" if name in kept else name
    lines = [step.scope.template(line.strip()) for line in step.source("path").splitlines() if line.strip()]
    paths = [re.sub(r"^(!?)(?:/workspace/|\./)", r"\1", line) for line in lines]
    is_sure = step.is_certain and len(step.scope.jobs) == len(step.job.scope.jobs)
    is_required, days = step.text("if-no-files-found") == "error", step.text("retention-days")
    if not is_sure and is_required:
        raise NotConvertedError("an artifact cannot have a condition: upload it from a separate task")
    if not is_sure:
        step.say(f"'{name}' is uploaded whenever its files exist, whatever the condition")
    hidden = [] if step.text("include-hidden-files") == "true" else ["**/.*"]  # hidden files often hold credentials
    if hidden and any(re.search(r"^(?!!)(?:.*/)?\.\w", one) for one in paths):
        hidden = []
        step.say(f"'{name}' names a hidden file or folder, so all hidden files in its paths are uploaded")
    options = {
        "paths": [one for one in paths if not one.startswith("!")],
        "exclude": [one[1:] for one in paths if one.startswith("!")] + hidden,
        "when": step.state.removesuffix("success"),
        "keep": days not in {"", "0"} and f"{days}d",
        "missing": not is_required and "ignore",
    }
    kept[name] = {key: value for key, value in options.items() if value}
    problem = "" if is_alone and is_sure else "it comes from a matrix or has a condition"
    step.job.uploads.append(
        UploadedArtifact(job=step.job.name, name=name, written=written, at=step.at, options=kept[name], problem=problem)
    )


def _download(step: ActionStep) -> None:
    step.require_certainty()
    name, pattern, path = step.text("name"), step.text("pattern") or "*", step.text("path").removeprefix("/workspace/")
    is_merged = step.text("merge-multiple") == "true" or bool(name)
    known = [one for one in step.job.uploads if one.job in step.job.earlier]
    found = [one for one in known if "*" in one.written and not name] + [
        one for one in known if fnmatchcase(one.written, name or pattern)
    ]
    if not found or (is_merged and len(found) > 1) or any(one.problem for one in found) or "{" in pattern:
        why = next(
            (one.problem for one in found if one.problem),
            "it must name a single artifact of a job in this job's 'needs'",
        )
        raise NotConvertedError(f"{why}: write 'files'")
    # Since version 5 of the action, a single matching artifact does not get its own directory.
    is_merged = is_merged or (len(found) == 1 and not re.match(r"v[1-4]\b", step.version))
    if step.job.contexts.has_own_script:
        step.say("the files are downloaded before the first step")
    for one in found:
        directory = posixpath.normpath(posixpath.join(path, "" if is_merged else one.written))
        if directory in (files := step.job.task.setdefault("files", {})):
            raise NotConvertedError("a directory takes one artifact: give each its own in 'files'")
        files[directory] = f"{one.job}.{one.name}"
        if name:  # GitHub fails the download if nothing was uploaded
            one.options.pop("missing", None)
        step.job.task["needs"] = list(dict.fromkeys([*step.job.task["needs"], one.job]))


ACTIONS: Final[Mapping[str, Callable[[ActionStep], str | None]]] = {
    "actions/checkout": _checkout,
    "actions/setup-python": lambda step: _set_up(step, "python", ".python-version"),
    "actions/setup-node": partial(_set_up, language="node"),
    "actions/setup-dotnet": partial(_set_up, language="dotnet"),
    "actions/setup-go": partial(_set_up, language="go"),
    "actions/setup-java": _java,
    "ruby/setup-ruby": _ruby,
    "dtolnay/rust-toolchain": _rust,
    "astral-sh/setup-uv": _uv,
    "pnpm/action-setup": _pnpm,
    "golangci/golangci-lint-action": _golangci_lint,
    "pre-commit/action": _pre_commit,
    "actions/cache": _cache,
    "actions/upload-artifact": _upload,
    "actions/download-artifact": _download,
}
