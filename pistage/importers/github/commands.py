"""GitHub actions that only run or install a program, with the commands that replace each.

An `ActionStep` is the workflow step that uses the action. Its `text` returns an input with the `${{ }}` expressions
evaluated, and its `lines` splits an input into entries that still have them. `say` tells the user about a difference in
behavior, and `need` adds tools to the task.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.drafts import ActionConverter, ActionStep
from pistage.importers.github.manifests import CHROME

#: A placeholder for an input of the action. It has four forms:
#:
#: - `<packages>` is the value of an input that must be given.
#: - `<args:check>` is the value of `args`, or `check` if it is not given.
#: - `<version?==>` is `==` followed by the value of `version`, or nothing if it is not given.
#: - `<strict! --strict>` is ` --strict` if the input `strict` is true, and nothing otherwise.
_INPUT: Final = re.compile(r"<([a-z_-]+)(?:([:?!])([^>]*))?>")
#: Maps the name of an action to a pair: the script that replaces it, and the inputs to ignore because they do not
#: change the result. Spaces separate several actions in a key, and several ignored inputs. An input that is listed
#: with a value, such as `type=zip`, is ignored only if it has that value.
_COMMANDS: Final = {
    "pre-commit/action": ("pip install pre-commit\npre-commit run --show-diff-on-failure <extra_args:--all-files>", ""),
    "j178/prek-action": ("pip install prek<prek-version?==>\nprek run <extra-args:--all-files>", "token cache"),
    "astral-sh/ruff-action chartboost/ruff-action": (
        "pip install ruff<version?==>\nruff <args:check> <src:.>",
        "github-token",
    ),
    "psf/black": ("pip install black<version?==>\nblack <options:--check --diff> <src:.>", ""),
    "crate-ci/typos": ("pip install typos\ntypos<config? --config > <files:.>", ""),
    "codespell-project/actions-codespell": (
        "pip install codespell\ncodespell<skip? --skip ><ignore_words_file? -I ><ignore_words_list? -L > <path:.>",
        "",
    ),
    "snok/install-poetry": (
        "pipx install poetry<version?==>\npoetry config virtualenvs.create <virtualenvs-create:true>\n"
        "poetry config virtualenvs.in-project <virtualenvs-in-project:false>",
        "installer-parallel",
    ),
    "abatilo/actions-poetry": ("pipx install poetry<poetry-version?==>", ""),
    "ibiqlik/action-yamllint": (
        "shopt -s globstar\nyamllint<config_file? -c ><strict! --strict><no_warnings! --no-warnings> <file_or_dir:.>",
        "format",
    ),
    "dominikh/staticcheck-action": (
        "GOTOOLCHAIN=auto go install honnef.co/go/tools/cmd/staticcheck@<version:latest>\n<working-directory?cd >\n"
        '"$(go env GOPATH)/bin/staticcheck" -tags "<build-tags:>" -checks "<checks:inherit>"'
        " -go <min-go-version:module> ./...",
        "install-go=false use-cache cache-key",
    ),
    "lycheeverse/lychee-action": (
        "mkdir -p /tmp/lychee lychee; file=lychee-$(uname -m)-unknown-linux-gnu.tar.gz\n"
        'curl -fsSLo /tmp/lychee.tgz "https://github.com/lycheeverse/lychee/releases/latest/download/$file"\n'
        "tar -xf /tmp/lychee.tgz -C /tmp/lychee\n"
        '"$(find /tmp/lychee -type f -name lychee)" --format markdown --output lychee/out.md \\\n'
        "  <args:--verbose --no-progress './**/*.md' './**/*.html' './**/*.rst'> || status=$?\n"
        "cat lychee/out.md\n! grep -E 'Total +[|] +0' lychee/out.md || exit 1\nexit \"${status:-0}\"",
        "fail=true failifempty=true format=markdown jobsummary debug",
    ),
    "thedoctor0/zip-release": (
        '<directory?cd >\nzip -r "<filename:release.zip>" <path:.><exclusions? -x ><custom? >',
        "type=zip",
    ),
    "superfly/flyctl-actions/setup-flyctl": (
        "curl -fsSL https://fly.io/install.sh -o /tmp/fly.sh\nFLYCTL_INSTALL=/usr/local sh /tmp/fly.sh<version? >",
        "",
    ),
    "rustsec/audit-check actions-rs/audit-check": ("cargo install --locked cargo-audit\ncargo audit", "token"),
    "anchore/sbom-action/download-syft": (
        "curl -fsSL https://get.anchore.io/syft -o /tmp/syft.sh\nsh /tmp/syft.sh -b /usr/local/bin<syft-version? v>",
        "",
    ),
    "sigstore/cosign-installer": (
        "curl -fsSLo /usr/local/bin/cosign \\\n"
        '  "https://github.com/sigstore/cosign/releases/latest/download/cosign-linux-$(dpkg --print-architecture)"\n'
        "chmod +x /usr/local/bin/cosign",
        "",
    ),
    "actions-rs/clippy-check": ("cargo<toolchain? +> clippy <args:>", "token name use-cross=false"),
    "embarkstudios/cargo-deny-action": (
        "cargo install --locked cargo-deny\ncargo deny <arguments:--all-features> <command:check>",
        "log-level",
    ),
    "browser-actions/setup-chrome": (f"{CHROME}\ngoogle-chrome --version", "install-dependencies"),
    "helm/kind-action": (
        "kind create cluster --name <cluster_name:chart-testing> --wait <wait:60s><config? --config >"
        "<node_image? --image >",
        "verbosity",
    ),
    "gradle/actions/wrapper-validation gradle/wrapper-validation-action": (
        "curl -fsSL https://services.gradle.org/versions/all -o /tmp/gradle-versions\n"
        "find . -name gradle-wrapper.jar -exec sha256sum {} + >/tmp/gradle-wrappers; [ -s /tmp/gradle-wrappers ]\n"
        'while read -r sum file; do\n  grep -q "$sum" /tmp/gradle-versions || { echo "unknown: $file"; exit 1; }\n'
        "done </tmp/gradle-wrappers",
        "",
    ),
    "ludeeus/action-shellcheck": (
        "{ find <scandir:.> -type f -regex '.*\\.\\(ba\\|k\\|\\)sh'\n"
        "  find <scandir:.> -type f ! -name '*.*' -perm /111 -exec grep -lE '^#!.*[/ ][abk]*sh\\b' {} + || true\n"
        "} | grep -vE '/\\.git/|/mvnw$' | xargs -rd '\\n' shellcheck<severity? --severity >",
        "format",
    ),
    "awalsh128/cache-apt-pkgs-action": ("sudo apt-get install -y <packages>", "version execute_install_scripts"),
    "federicocarboni/setup-ffmpeg animmouse/setup-ffmpeg": ("sudo apt-get install -y ffmpeg", "github-token token"),
    "arduino/setup-task go-task/setup-task": (
        "curl -fsSL https://taskfile.dev/install.sh -o /tmp/task.sh\nsh /tmp/task.sh -b /usr/local/bin<version? v>",
        "repo-token",
    ),
    "extractions/setup-just": (
        "curl -fsSL https://just.systems/install.sh -o /tmp/just.sh\n"
        "bash /tmp/just.sh --to /usr/local/bin<just-version? --tag >",
        "github-token",
    ),
}
#: Maps the start of a script to the tools that the task must install for it.
_TOOLS: Final = {"cargo": ["rust"], "GOTOOLCHAIN=auto go": ["go"], "kind": ["kubernetes-kind", "kubectl"]}


def filled(step: ActionStep, script: str) -> str:
    """Replace the placeholders in `script` with the action's inputs."""

    def value(found: re.Match[str]) -> str:
        name, sign, text = found.groups()
        if sign == "!":
            return text if step.text(name) == "true" else ""
        given = " ".join(step.lines(name))
        if sign == "?":
            argument = _pinned_version(step, given) if name.endswith("version") else given
            return text + argument if argument else ""
        if sign == ":":
            return given or text
        if not given:
            raise NotConvertedError(f"it is converted only with '{name}'")
        return given

    return "".join(f"{line.rstrip()}\n" for line in _INPUT.sub(value, script).splitlines() if line)


def _pinned_version(step: ActionStep, source: str) -> str:
    """Return the number in a version input: `1.2` for `v1.2`, and nothing for `latest`, `stable` or `3.x`."""
    evaluated = step.scope.text(source)  # replaces the `${{ }}` expressions with their values
    given = re.sub(r"^(?:latest|stable|\d+\.x)$|^v", "", evaluated)
    if not re.fullmatch(r"[\d.]*", given):
        raise NotConvertedError(f"write the command that installs version {shortened(given)}")
    return given


def _tools_for(script: str) -> list[str]:
    return next((tools for start, tools in _TOOLS.items() if script.startswith(start)), [])


def _command(script: str, ignored: str) -> ActionConverter:
    def convert(step: ActionStep) -> str:
        step.ignore(ignored)
        step.say("it became commands, which use the program's newest version unless an input names one")
        step.need(*_tools_for(script))
        return filled(step, script)

    return convert


def _cargo(step: ActionStep) -> str:
    program = "cargo install --locked cross\ncross" if step.text("use-cross") == "true" else "cargo"
    step.need("rust")
    return filled(step, f"{program}<toolchain? +> <command> <args:>")


def _code_climate(step: ActionStep) -> str:
    step.ignore("coveragelocations prefix debug")
    step.say("only 'coverageCommand' runs, and nothing is uploaded; 'reports' shows coverage here")
    return filled(step, "<workingdirectory?cd >\n<coveragecommand:>")


COMMAND_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    **{name: _command(*entry) for names, entry in _COMMANDS.items() for name in names.split()},
    "actions-rs/cargo": _cargo,
    "paambaati/codeclimate-action": _code_climate,
}
