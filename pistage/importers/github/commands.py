"""GitHub actions that only run or install a program, with the commands that replace each.

An `ActionStep` is the workflow step that uses the action. Its `text` returns an input with the `${{ }}` expressions
evaluated, and its `lines` splits an input into entries that still have them. `say` tells the user about a difference in
behavior, and `need` adds tools to the task.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.drafts import ActionConverter, ActionStep
from pistage.importers.github.manifests import CHROME
from pistage.value import Frozen

#: A placeholder for an input of the action. It has four forms:
#:
#: - `<packages>` is the value of an input that must be given.
#: - `<args:check>` is the value of `args`, or `check` if it is not given.
#: - `<version?==>` is `==` followed by the value of `version`, or nothing if it is not given.
#: - `<strict! --strict>` is ` --strict` if the input `strict` is true, and nothing otherwise.
_PLACEHOLDER: Final = re.compile(r"<([a-z_-]+)(?:([:?!])([^>]*))?>")
#: Maps the start of a script to the tools that the task must install for it.
_TOOLS: Final = {"cargo": ["rust"], "GOTOOLCHAIN=auto go": ["go"], "kind": ["kubernetes-kind", "kubectl"]}


class _Replacement(Frozen):
    """The commands that replace one or more equivalent actions."""

    actions: Sequence[str]
    script: Sequence[str]  # its lines, with placeholders for the action's inputs
    #: The inputs that do not change the result, separated by spaces. One that is listed with a value, such as
    #: `type=zip`, is ignored only if it has that value.
    ignored: str = ""

    def convert(self, step: ActionStep) -> str:
        script = "\n".join(self.script)
        step.ignore(self.ignored)
        step.say("it became commands, which use the program's newest version unless an input names one")
        step.need(*_tools_for(script))
        return filled(step, script)


_REPLACEMENTS: Final = (
    _Replacement(
        actions=["pre-commit/action"],
        script=["pip install pre-commit", "pre-commit run --show-diff-on-failure <extra_args:--all-files>"],
    ),
    _Replacement(
        actions=["j178/prek-action"],
        script=["pip install prek<prek-version?==>", "prek run <extra-args:--all-files>"],
        ignored="token cache",
    ),
    _Replacement(
        actions=["astral-sh/ruff-action", "chartboost/ruff-action"],
        script=["pip install ruff<version?==>", "ruff <args:check> <src:.>"],
        ignored="github-token",
    ),
    _Replacement(
        actions=["psf/black"],
        script=["pip install black<version?==>", "black <options:--check --diff> <src:.>"],
    ),
    _Replacement(
        actions=["crate-ci/typos"],
        script=["pip install typos", "typos<config? --config > <files:.>"],
    ),
    _Replacement(
        actions=["codespell-project/actions-codespell"],
        script=[
            "pip install codespell",
            "codespell<skip? --skip ><ignore_words_file? -I ><ignore_words_list? -L > <path:.>",
        ],
    ),
    _Replacement(
        actions=["snok/install-poetry"],
        script=[
            "pipx install poetry<version?==>",
            "poetry config virtualenvs.create <virtualenvs-create:true>",
            "poetry config virtualenvs.in-project <virtualenvs-in-project:false>",
        ],
        ignored="installer-parallel",
    ),
    _Replacement(
        actions=["abatilo/actions-poetry"],
        script=["pipx install poetry<poetry-version?==>"],
    ),
    _Replacement(
        actions=["ibiqlik/action-yamllint"],
        script=[
            "shopt -s globstar",
            "yamllint<config_file? -c ><strict! --strict><no_warnings! --no-warnings> <file_or_dir:.>",
        ],
        ignored="format",
    ),
    _Replacement(
        actions=["dominikh/staticcheck-action"],
        script=[
            "GOTOOLCHAIN=auto go install honnef.co/go/tools/cmd/staticcheck@<version:latest>",
            "<working-directory?cd >",
            (
                '"$(go env GOPATH)/bin/staticcheck" -tags "<build-tags:>" -checks'
                ' "<checks:inherit>" -go <min-go-version:module> ./...'
            ),
        ],
        ignored="install-go=false use-cache cache-key",
    ),
    _Replacement(
        actions=["lycheeverse/lychee-action"],
        script=[
            "mkdir -p /tmp/lychee lychee; file=lychee-$(uname -m)-unknown-linux-gnu.tar.gz",
            'curl -fsSLo /tmp/lychee.tgz "https://github.com/lycheeverse/lychee/releases/latest/download/$file"',
            "tar -xf /tmp/lychee.tgz -C /tmp/lychee",
            '"$(find /tmp/lychee -type f -name lychee)" --format markdown --output lychee/out.md \\',
            "  <args:--verbose --no-progress './**/*.md' './**/*.html' './**/*.rst'> || status=$?",
            "cat lychee/out.md",
            "! grep -E 'Total +[|] +0' lychee/out.md || exit 1",
            'exit "${status:-0}"',
        ],
        ignored="fail=true failifempty=true format=markdown jobsummary debug",
    ),
    _Replacement(
        actions=["thedoctor0/zip-release"],
        script=["<directory?cd >", 'zip -r "<filename:release.zip>" <path:.><exclusions? -x ><custom? >'],
        ignored="type=zip",
    ),
    _Replacement(
        actions=["superfly/flyctl-actions/setup-flyctl"],
        script=[
            "curl -fsSL https://fly.io/install.sh -o /tmp/fly.sh",
            "FLYCTL_INSTALL=/usr/local sh /tmp/fly.sh<version? >",
        ],
    ),
    _Replacement(
        actions=["rustsec/audit-check", "actions-rs/audit-check"],
        script=["cargo install --locked cargo-audit", "cargo audit"],
        ignored="token",
    ),
    _Replacement(
        actions=["anchore/sbom-action/download-syft"],
        script=[
            "curl -fsSL https://get.anchore.io/syft -o /tmp/syft.sh",
            "sh /tmp/syft.sh -b /usr/local/bin<syft-version? v>",
        ],
    ),
    _Replacement(
        actions=["sigstore/cosign-installer"],
        script=[
            "curl -fsSLo /usr/local/bin/cosign \\",
            (
                '  "https://github.com/sigstore/cosign/releases/latest/download/'
                'cosign-linux-$(dpkg --print-architecture)"'
            ),
            "chmod +x /usr/local/bin/cosign",
        ],
    ),
    _Replacement(
        actions=["actions-rs/clippy-check"],
        script=["cargo<toolchain? +> clippy <args:>"],
        ignored="token name use-cross=false",
    ),
    _Replacement(
        actions=["embarkstudios/cargo-deny-action"],
        script=["cargo install --locked cargo-deny", "cargo deny <arguments:--all-features> <command:check>"],
        ignored="log-level",
    ),
    _Replacement(
        actions=["browser-actions/setup-chrome"],
        script=[CHROME, "google-chrome --version"],
        ignored="install-dependencies",
    ),
    _Replacement(
        actions=["helm/kind-action"],
        script=[
            (
                "kind create cluster --name <cluster_name:chart-testing> --wait <wait:60s><config? --config >"
                "<node_image? --image >"
            )
        ],
        ignored="verbosity",
    ),
    _Replacement(
        actions=["gradle/actions/wrapper-validation", "gradle/wrapper-validation-action"],
        script=[
            "curl -fsSL https://services.gradle.org/versions/all -o /tmp/gradle-versions",
            "find . -name gradle-wrapper.jar -exec sha256sum {} + >/tmp/gradle-wrappers; [ -s /tmp/gradle-wrappers ]",
            "while read -r sum file; do",
            '  grep -q "$sum" /tmp/gradle-versions || { echo "unknown: $file"; exit 1; }',
            "done </tmp/gradle-wrappers",
        ],
    ),
    _Replacement(
        actions=["ludeeus/action-shellcheck"],
        script=[
            "{ find <scandir:.> -type f -regex '.*\\.\\(ba\\|k\\|\\)sh'",
            "  find <scandir:.> -type f ! -name '*.*' -perm /111 -exec grep -lE '^#!.*[/ ][abk]*sh\\b' {} + || true",
            "} | grep -vE '/\\.git/|/mvnw$' | xargs -rd '\\n' shellcheck<severity? --severity >",
        ],
        ignored="format",
    ),
    _Replacement(
        actions=["awalsh128/cache-apt-pkgs-action"],
        script=["sudo apt-get install -y <packages>"],
        ignored="version execute_install_scripts",
    ),
    _Replacement(
        actions=["federicocarboni/setup-ffmpeg", "animmouse/setup-ffmpeg"],
        script=["sudo apt-get install -y ffmpeg"],
        ignored="github-token token",
    ),
    _Replacement(
        actions=["arduino/setup-task", "go-task/setup-task"],
        script=[
            "curl -fsSL https://taskfile.dev/install.sh -o /tmp/task.sh",
            "sh /tmp/task.sh -b /usr/local/bin<version? v>",
        ],
        ignored="repo-token",
    ),
    _Replacement(
        actions=["extractions/setup-just"],
        script=[
            "curl -fsSL https://just.systems/install.sh -o /tmp/just.sh",
            "bash /tmp/just.sh --to /usr/local/bin<just-version? --tag >",
        ],
        ignored="github-token",
    ),
)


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

    lines = _PLACEHOLDER.sub(value, script).splitlines()
    return "".join(f"{line.rstrip()}\n" for line in lines if line)


def _pinned_version(step: ActionStep, source: str) -> str:
    """Return the number in a version input: `1.2` for `v1.2`, and nothing for `latest`, `stable` or `3.x`."""
    evaluated = step.scope.text(source)  # replaces the `${{ }}` expressions with their values
    given = re.sub(r"^(?:latest|stable|\d+\.x)$|^v", "", evaluated)
    if not re.fullmatch(r"[\d.]*", given):
        raise NotConvertedError(f"write the command that installs version {shortened(given)}")
    return given


def _tools_for(script: str) -> list[str]:
    return next((tools for start, tools in _TOOLS.items() if script.startswith(start)), [])


def _convert_cargo(step: ActionStep) -> str:
    program = "cargo install --locked cross\ncross" if step.text("use-cross") == "true" else "cargo"
    step.need("rust")
    return filled(step, f"{program}<toolchain? +> <command> <args:>")


def _convert_code_climate(step: ActionStep) -> str:
    step.ignore("coveragelocations prefix debug")
    step.say("only 'coverageCommand' runs, and nothing is uploaded; 'reports' shows coverage here")
    return filled(step, "<workingdirectory?cd >\n<coveragecommand:>")


COMMAND_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    **{action: replacement.convert for replacement in _REPLACEMENTS for action in replacement.actions},
    "actions-rs/cargo": _convert_cargo,
    "paambaati/codeclimate-action": _convert_code_climate,
}
