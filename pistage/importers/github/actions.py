"""Converts well-known GitHub actions (`uses:`) to task keys, tools, an image or a few commands.

The actions themselves are never run. `ACTIONS`, at the end, maps each one to its converter. This module has the
converters for package managers, linters and other single programs.

A converter takes an `ActionStep`, and returns the script that replaces the action, if any. It must consume every input
in `step.given`, either by reading it (`source`, `text` or `lines`) or by dropping it (`ignore`). `step.say` tells the
user how the result differs from the action.

`filled` replaces the placeholders in a script with the step's inputs. `<args>` is the input `args`, `<work-dir:.>` has
the default `.`, and `<workdir?cd >` puts `cd ` before the value if the input is given.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Final

from pistage.core.values.nodes import MapNode, shortened
from pistage.importers.conversion import NotConvertedError, as_text
from pistage.importers.github.artifacts import ARTIFACT_ACTIONS
from pistage.importers.github.caches import CACHE_ACTIONS, cache_downloads
from pistage.importers.github.checkout import convert_checkout
from pistage.importers.github.commands import COMMAND_ACTIONS, filled
from pistage.importers.github.docker import DOCKER_ACTIONS
from pistage.importers.github.drafts import ActionConverter, ActionStep
from pistage.importers.github.languages import (
    set_up_beam,
    set_up_go,
    set_up_java,
    set_up_language,
    set_up_node,
    set_up_php,
    set_up_python,
    set_up_ruby,
)
from pistage.importers.github.publishing import PUBLISHING_ACTIONS
from pistage.importers.github.rust import set_up_rust, set_up_rust_of_actions_rs, set_up_rust_with_flags
from pistage.importers.github.tool_versions import take_program
from pistage.importers.github.uv import set_up_uv

#: Each reason for dropping an action, with the names of the actions, separated by spaces.
_REASONS: Final = {
    "it only uploads coverage; 'reports' shows coverage here": (
        "codecov/codecov-action coverallsapp/github-action codacy/codacy-coverage-reporter-action"
        " qltysh/qlty-action/coverage shogo82148/actions-goveralls andremiras/coveralls-python-action"
    ),
    "it only uploads results; 'reports' shows them here": "codecov/test-results-action",
    "it only reports findings to GitHub": " ".join(
        f"github/codeql-action/{one}" for one in ("init", "autobuild", "analyze", "upload-sarif")
    ),
    "it only checks GitHub's workflow files": "zizmorcore/zizmor-action raven-actions/actionlint",
    "it only writes a comment at GitHub": (
        "marocchino/sticky-pull-request-comment thollander/actions-comment-pull-request"
        " peter-evans/create-or-update-comment peter-evans/find-comment"
    ),
    "it only saves time": "shivammathur/cache-extensions styfle/cancel-workflow-action",
    "it only frees disk space on the runner": "jlumbroso/free-disk-space easimon/maximize-build-space",
    "it only configures GitHub's runner; restrict the network of agents instead": "step-security/harden-runner",
    "only GitHub's runners can sign its attestations, so none is published": (
        "actions/attest actions/attest-build-provenance actions/attest-sbom"
    ),
}
#: Actions that cannot affect whether a run succeeds, with the reason for dropping each.
DROPPED: Final = {name: reason for reason, names in _REASONS.items() for name in names.split()}
#: The scripts of these actions need nothing that the image lacks.
SELF_CONTAINED: Final = frozenset({"actions/checkout", *ARTIFACT_ACTIONS, *CACHE_ACTIONS, *DOCKER_ACTIONS})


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


# --- package managers and build tools ---


def _install_crates(step: ActionStep) -> str:
    # The action's own version can name the tool, as in `taiki-e/install-action@nextest`.
    crates = [
        re.sub("^nextest", "cargo-nextest", one) for one in re.findall(r"[^\s,]+", step.text("tool") or step.version)
    ]
    for crate in crates:
        if not re.fullmatch(r"(?:cargo-[\w-]+|cross|grcov|just|mdbook|trunk|wasm-pack)(?:@\d+\.\d+\.\d+)?", crate):
            raise NotConvertedError(f"write the command that installs {shortened(crate)}")
    step.say("the programs are compiled with cargo install")
    step.need("rust")
    return f"cargo install --locked {' '.join(crates)}\n"


def _pnpm(step: ActionStep) -> str:
    package = step.job.conversion.read(step.text("package_json_file").removeprefix("./") or "package.json")
    declared = re.search(r'"packageManager"\s*:\s*"pnpm@([\d.]+)', package or "")
    version = step.text("version") or (declared[1] if declared else "")
    if not version:
        raise NotConvertedError("neither the step nor package.json names a version: write npm install --global pnpm@N")
    if (install := step.text("run_install")) not in {"", "true", "false"}:
        raise NotConvertedError("write the commands of 'run_install' as 'run'")
    step.ignore("standalone dest")
    cache_downloads(step, "pnpm" if step.text("cache") == "true" else "", "cache_dependency_path")
    # By default the store would be in the workspace, because that is another file system than the home directory.
    script = f"npm install --global {_npm_requirement('pnpm', version)}\npnpm config set store-dir ~/.pnpm-store\n"
    return script + ("pnpm recursive install\n" if install == "true" else "")


def _bun(step: ActionStep) -> str:
    package = _npm_requirement("bun", step.text("bun-version").removeprefix("v"))
    return f'npm install --global {package}\necho ~/.bun/bin >>"$GITHUB_PATH"\n'


def _npm_requirement(package: str, version: str) -> str:
    """Name a package and its version for npm. `1.x` becomes `@1`."""
    version = version.removesuffix(".x")
    if not re.fullmatch(r"|latest|\d[\d.*]*", version):
        raise NotConvertedError(f"write the command that installs {package} {shortened(version)}")
    return package if version in {"", "latest"} else f"{package}@{version}"


def _gradle(step: ActionStep) -> str:
    step.ignore("cache-read-only cache-cleanup gradle-home-cache-cleanup cache-encryption-key add-job-summary")
    step.say("the checksum of the Gradle wrapper is not validated")
    cache_downloads(step, "" if step.text("cache-disabled") == "true" else "gradle")
    has_own_version = step.given.get("gradle-version", "wrapper") != "wrapper"
    if has_own_version:
        take_program(step, "gradle", "gradle-version")
    step.source("gradle-version")  # marks the input as handled
    return (
        filled(step, f"{'gradle' if has_own_version else './gradlew'} <arguments>") if "arguments" in step.given else ""
    )


def _composer(step: ActionStep) -> str:
    step.ignore("ignore-cache custom-cache-key custom-cache-suffix")
    commands = {"locked": "install", "highest": "update", "lowest": "update --prefer-lowest --prefer-stable"}
    command = commands.get(step.text("dependency-versions"), "install")
    return filled(step, f"<working-directory?cd >\ncomposer {command} --no-interaction <composer-options:>")


# --- linters, scanners and release tools ---


def _golangci_lint(step: ActionStep) -> str:
    step.ignore("skip-cache skip-pkg-cache skip-build-cache install-mode github-token skip-save-cache")
    step.ignore("only-new-issues", "all issues are reported; for new ones only, pass --new-from-rev")
    step.ignore("verify", "the configuration is not checked against its schema")
    version = step.text("version") or "latest"
    if not re.fullmatch(r"latest|v[12]\.[\d.]+", version):
        raise NotConvertedError("write the commands that install and run this version")
    step.need("go")
    if any(re.fullmatch(r"1\.(?:1?\d|20)", one) for one in step.job.tools["go"].values()):  # Go 1.0 to 1.20
        raise NotConvertedError("building it needs Go 1.21 or newer: run it in the image golangci/golangci-lint")
    # Up to version 6 of the action, `latest` is a release of golangci-lint v1.
    is_v1 = version.startswith("v1") or (version == "latest" and re.match(r"v[1-6]\b", step.version))
    package = f"github.com/golangci/golangci-lint{'' if is_v1 else '/v2'}/cmd/golangci-lint@{version}"
    run = '<working-directory?cd >\n"$(go env GOPATH)/bin/golangci-lint" run <args:>'
    return filled(step, f"GOTOOLCHAIN=auto go install {package}\n{run}")


def _govulncheck(step: ActionStep) -> str:
    step.given["go-version"] = step.source("go-version-input")  # the input name that `set_up_language` reads
    if step.text("repo-checkout") != "false":
        step.job.has_checkout = True
        step.job.task.setdefault("checkout", {})
    install = "GOTOOLCHAIN=auto go install golang.org/x/vuln/cmd/govulncheck@latest"
    return set_up_language(step, "go") + filled(step, f"{install}\ngovulncheck -C <work-dir:.> <go-package:./...>")


def _trivy(step: ActionStep) -> str:
    step.ignore("cache cache-dir hide-progress")
    take_program(step, "trivy")
    if step.given.get("format") == "sarif":
        step.ignore("format output", "nothing here shows a SARIF file, so the findings go to the log")
    # `names` maps the action's inputs to Trivy's options.
    names = {one: one for one in ("format", "output", "exit-code", "ignore-unfixed", "severity", "scanners", "timeout")}
    names |= {"vuln-type": "pkg-types", "skip-dirs": "skip-dirs", "trivy-config": "config"}
    options = "".join(f"<{key}? --{option}=>" for key, option in names.items())
    if (kind := step.text("scan-type") or "image") == "image":
        # Trivy looks for the image in a Docker engine first. A script that mentions Docker gives the job an engine.
        step.job.scripts.append("docker version")
    return filled(step, f"trivy {kind}{options} {'<image-ref>' if kind == 'image' else '<scan-ref:.>'}")


def _goreleaser(step: ActionStep) -> str:
    if step.text("distribution") not in {"", "goreleaser"}:
        raise NotConvertedError("only the free distribution is converted: write the commands that install this one")
    take_program(step, "goreleaser")
    config = "".join(step.job.conversion.read(f".goreleaser.{ending}") or "" for ending in ("yml", "yaml"))
    step.job.has_docker_setup |= re.search(r"(?m)^dockers(?:_v2)?:", config) is not None
    step.need("go")
    return "" if step.text("install-only") == "true" else filled(step, "<workdir?cd >\ngoreleaser <args>")


def _hadolint(step: ActionStep) -> str:
    url = "https://github.com/hadolint/hadolint/releases/latest/download/hadolint-linux-$(uname -m | sed s/aarch/arm/)"
    install = f'curl -fsSLo /tmp/hadolint "{url}"\nchmod +x /tmp/hadolint'
    ignored = "".join(f" --ignore {one}" for one in re.findall(r"\w+", step.text("ignore")))
    options = f"--failure-threshold <failure-threshold:info><config? --config >{ignored}"
    return filled(step, f"{install}\n/tmp/hadolint {options} <dockerfile:Dockerfile>")


# --- actions that need no script ---


def _never_skip(step: ActionStep) -> None:
    step.ignore("concurrent_skipping skip_after_successful_duplicate do_not_skip cancel_others paths_ignore")
    step.provide({"should_skip": step.scope.constant("false")})
    step.say("no run is skipped as a duplicate")


def _junit(step: ActionStep, key: str, default: str = "") -> None:
    step.ignore("check_name token github_token comment_mode", "the results appear in the run")
    paths = [step.scope.template(one) for one in step.lines(key)] or [default]
    # By default, these actions fail neither for a failed test nor for a missing report.
    step.job.task.setdefault("reports", {"junit": [], "strict": False})["junit"] += paths
    step.say("it became 'reports', so only a failed step fails the task")


ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/checkout": convert_checkout,
    "actions/setup-python": set_up_python,
    "actions/setup-node": set_up_node,
    "actions/setup-dotnet": partial(set_up_language, language="dotnet"),
    "actions/setup-go": set_up_go,
    "actions/setup-java": set_up_java,
    "ruby/setup-ruby": set_up_ruby,
    "shivammathur/setup-php": set_up_php,
    "erlef/setup-beam": set_up_beam,
    "oven-sh/setup-bun": _bun,
    "denoland/setup-deno": partial(take_program, name="deno", key="deno-version"),
    "azure/setup-helm": partial(take_program, name="helm"),
    "dtolnay/rust-toolchain": set_up_rust,
    "actions-rs/toolchain": set_up_rust_of_actions_rs,
    "actions-rust-lang/setup-rust-toolchain": set_up_rust_with_flags,
    "taiki-e/install-action": _install_crates,
    "astral-sh/setup-uv": set_up_uv,
    "pnpm/action-setup": _pnpm,
    "ramsey/composer-install": _composer,
    "fkirc/skip-duplicate-actions": _never_skip,
    "golangci/golangci-lint-action": _golangci_lint,
    "goreleaser/goreleaser-action": _goreleaser,
    "golang/govulncheck-action": _govulncheck,
    "aquasecurity/trivy-action": _trivy,
    "hadolint/hadolint-action": _hadolint,
    "gradle/actions/setup-gradle": _gradle,
    "gradle/gradle-build-action": _gradle,
    "mikepenz/action-junit-report": partial(_junit, key="report_paths", default="**/junit-reports/TEST-*.xml"),
    "test-summary/action": partial(_junit, key="paths"),
    "enricomi/publish-unit-test-result-action": partial(_junit, key="files"),
    **ARTIFACT_ACTIONS,
    **CACHE_ACTIONS,
    **COMMAND_ACTIONS,
    **DOCKER_ACTIONS,
    **PUBLISHING_ACTIONS,
}
