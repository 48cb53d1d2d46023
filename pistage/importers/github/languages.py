"""Converts the GitHub actions that set up a language, such as `actions/setup-python`.

Each converter returns the script that replaces its action, if any. Versions are mappings from the number of a matrix
job to its version, as in `tool_versions`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Final

from pistage.core.plans.compat import output_variable_of
from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.declared_versions import version_of
from pistage.importers.github.caches import cache_downloads
from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.expressions import VariesError, running_variable
from pistage.importers.github.images import OFFICIAL_IMAGES, official_image
from pistage.importers.github.tool_versions import record_version, take_tool
from pistage.importers.github.toolchains import php_extensions
from pistage.importers.github.versions import version_in
from pistage.value import Frozen


class _Installer(Frozen):
    """A script that installs the versions of a language that conda-forge lacks."""

    versions: str  # a regular expression
    script: str  # `{}` stands for the version
    description: str


_INSTALLERS: Final = {
    "go": _Installer(
        versions="oldstable",
        script='minor=$(go env GOVERSION | cut -d. -f2)\necho "GOTOOLCHAIN=go1.$((minor - 1)).0" >>"$GITHUB_ENV"\n',
        description="Go downloads the first release of the version before the newest",
    ),
    "python": _Installer(
        versions=r"3\.[0-9]+(?:t|t?-dev)|pypy-?3(?:\.[0-9]+)?",
        script='pip install uv\nuv venv --seed --python {} /tmp/python\necho /tmp/python/bin >>"$GITHUB_PATH"\n',
        description="uv downloads it",
    ),
}
#: The versions that a set-up action leaves in place if it is given none.
_RUNNER_VERSIONS: Final = {"node": "22", "python": "3.12", "java": "17"}
#: Composer packages of the `tools` of setup-php.
_PHP_TOOLS: Final = {
    "cs2pr": "staabm/annotate-pull-request-from-checkstyle",
    "parallel-lint": "php-parallel-lint/php-parallel-lint",
    "php-cs-fixer": "friendsofphp/php-cs-fixer",
    "phpcs": "squizlabs/php_codesniffer",
    "psalm": "vimeo/psalm",
} | {name: f"{name}/{name}" for name in ("phpmd", "phpstan", "phpunit")}


def set_up_language(step: ActionStep, language: str, *files: str) -> str:
    """Convert a GitHub action such as `setup-python` to a tool, or to the official image of `language`.

    If conda-forge lacks the requested version, return a script that installs the version. Otherwise return "".

    `files` lists version files, such as `.nvmrc`. The first that exists supplies the version if the step specifies
    neither a version nor a version file.
    """
    step.ignore("check-latest allow-prereleases token package-manager-cache")
    versions = _requested_versions(step, language, files)
    if step.text("architecture") not in {"", "x64"}:
        raise NotConvertedError("another architecture needs an 'agent' that has it")
    script_version = _version_for_script(step, language, versions)
    _take_language(step, language, versions, is_installed_by_script=bool(script_version))
    cache_input = step.text("cache")
    # setup-go caches unless `cache` is false. For the other actions, `cache` names a package manager.
    package_manager = "go" if language == "go" and cache_input != "false" else cache_input
    cache_downloads(step, package_manager, "cache-dependency-path")
    return _install_script(step, language, script_version) if script_version else ""


def set_up_python(step: ActionStep) -> str:
    script = set_up_language(step, "python", ".python-version")
    if script or not step.id:
        return script
    # Later steps can read the action's output `python-version` through the step's id.
    variable = output_variable_of(step.id, "python-version")
    step.provide({"python-version": running_variable(variable)})
    return f'python -V | cut -d" " -f2 >"$PISTAGE_ENV/{variable}"\n'


def set_up_go(step: ActionStep) -> str:
    # With GOTOOLCHAIN=auto, Go downloads the release that a module asks for. From v6 on, the action prevents this if
    # `go-version` names a specific release.
    action_fixes_version = "go-version" in step.given and not re.match(r"v[1-5]\b", step.version)
    script = set_up_language(step, "go")
    is_specific = any(version not in {"*", "1"} for version in step.job.tools["go"].values())
    is_fixed = action_fixes_version and is_specific
    if not (is_fixed or script or "gotoolchain" in step.job.contexts.env):
        step.job.task.setdefault("env", {})["GOTOOLCHAIN"] = "auto"
    return script


def set_up_node(step: ActionStep) -> str:
    step.ignore("always-auth")
    set_up_language(step, "node")
    if not (registry := step.text("registry-url").rstrip("/")):
        return ""
    if not re.fullmatch(r"https?://[\w./:-]+", registry):
        raise NotConvertedError("write 'registry-url' to ~/.npmrc in a script")
    # An .npmrc line such as //registry.npmjs.org/:_authToken=${NODE_AUTH_TOKEN}
    token = f"'{registry.partition(':')[2]}/:_authToken=${{NODE_AUTH_TOKEN}}'"
    # The variable must be set for npm to read the file. A step's own NODE_AUTH_TOKEN replaces this one.
    default = '[ "$NODE_AUTH_TOKEN" ] || echo NODE_AUTH_TOKEN=unset >>"$GITHUB_ENV"'
    return f"printf '%s\\n' registry={registry}/ {token} >>~/.npmrc\n{default}\n"


def set_up_java(step: ActionStep) -> None:
    step.ignore("distribution", "the JDK is the OpenJDK of conda-forge")
    if step.given.get("java-package") == "jdk":
        step.source("java-package")  # marks the input as handled
    set_up_language(step, "java")
    # GitHub's runners have Maven installed, so workflows use it without setting it up.
    step.job.tools.setdefault("maven", dict.fromkeys(step.job.scope.jobs, "3"))


def set_up_ruby(step: ActionStep) -> str:
    step.ignore("cache-version")
    directory = step.text("working-directory")
    set_up_language(step, "ruby", *(posixpath.join(directory, one) for one in (".ruby-version", ".tool-versions")))
    if step.given.get("bundler") in {"default", "Gemfile.lock"}:  # Bundler switches to the locked version itself
        step.source("bundler")  # marks the input as handled
    if step.text("bundler-cache") != "true":
        return ""
    cache_downloads(step, "bundler")
    script = f'cd "{step.word(directory)}"\n' if directory else ""
    # The action fails if the lock file is out of date.
    return script + '[ ! -f "${BUNDLE_GEMFILE:-Gemfile}.lock" ] || export BUNDLE_FROZEN=true\nbundle install\n'


def set_up_php(step: ActionStep) -> str:
    set_up_language(step, "php", ".php-version")
    # A coverage driver, such as xdebug, is an extension too. `:name` disables one extension, and `none` all of them.
    names = re.findall(r"[^\s,]+", f"{step.text('extensions')} {step.text('coverage').replace('none', '')}")
    disabled = [one for one in names if one == "none" or one.startswith(":")]
    tools = step.text("tools")
    if disabled:
        step.say(f"'{' '.join(disabled)}' disables no extension of the image")
    for name in names:
        if not re.fullmatch(r":?[\w.-]+", name):
            raise NotConvertedError(f"write the command that installs {shortened(name)}")
    packages = _composer_packages(tools)
    extensions = php_extensions([one for one in names if one not in disabled])
    lines = [f"sudo install-php-extensions {extensions}"] if extensions else []
    lines += _php_ini_commands(step, has_xdebug="xdebug" in names)
    if packages:
        lines += [
            f"composer global require {' '.join(packages)}",
            'composer global config bin-dir --absolute >>"$GITHUB_PATH"',
        ]
    return "".join(f"{line}\n" for line in lines)


def set_up_beam(step: ActionStep) -> str:
    step.ignore("version-type github-token")
    elixir, otp = (step.scope.texts(step.source(f"{name}-version")) for name in ("elixir", "otp"))
    if file := step.text("version-file"):
        text = step.job.conversion.read(file)
        elixir, otp = (dict.fromkeys(otp, version_in(file, text, name)) for name in ("elixir", "erlang"))
    # An image's tag ends with OTP's two-digit major version, as in `-otp-27`.
    if not all(re.match(r"\d\d\b", one) for one in otp.values()):
        raise NotConvertedError("no official image is known for this version of OTP: set 'image'")
    images = {job: official_image("elixir", one.partition("-otp")[0]) for job, one in elixir.items()}
    record_version(step, "elixir", {job: f"{images[job]}-otp-{one[:2]}" for job, one in otp.items()}, is_image=True)
    return "mix local.hex --force\nmix local.rebar --force\n"


def _requested_versions(step: ActionStep, language: str, files: tuple[str, ...]) -> Mapping[int, str]:
    """Return the version of `language` for each matrix job, from the step or else from the repository's files.

    The version is "" if none of them names one.
    """
    versions = step.scope.texts(step.source(f"{language}-version"))
    file = step.text(f"{language}-version-file")
    read = step.job.conversion.read
    first_version = versions[step.scope.jobs[0]]
    # setup-ruby takes a file name as the version, or "default" to search `files`.
    if first_version in {*files, "default"}:
        versions = dict.fromkeys(versions, "")
        file = first_version.removeprefix("default")  # "default" names no file, so one is looked for below
    if not any(versions.values()):
        file = file or next((one for one in files if read(one)), "")
        if file:
            versions = dict.fromkeys(versions, version_in(file, read(file), language))
            step.say(f"the version was copied from {shortened(file)}")
    if not any(versions.values()) and language in {"go", "ruby"}:
        versions = dict.fromkeys(versions, version_of(language, read))
    return versions


def _version_for_script(step: ActionStep, language: str, versions: Mapping[int, str]) -> str:
    """Return the version that a script must install because conda-forge lacks it, or "" if no script is needed.

    Raise `VariesError` if the answer differs between the matrix jobs. The step is then converted once for each answer.
    """
    if language not in _INSTALLERS:
        return ""
    pattern = _INSTALLERS[language].versions
    installed = {job: one if re.fullmatch(pattern, one) else "" for job, one in versions.items()}
    if len(set(installed.values())) > 1:
        raise VariesError(installed)
    return installed[step.scope.jobs[0]]


def _take_language(
    step: ActionStep, language: str, versions: Mapping[int, str], *, is_installed_by_script: bool
) -> None:
    """Give the job the official image of `language` if there is one, and otherwise the tool from conda-forge."""
    default = _RUNNER_VERSIONS.get(language, "")
    if language in OFFICIAL_IMAGES:
        images = {job: official_image(language, one) for job, one in versions.items()}
        record_version(step, language, images, is_image=True)
    elif is_installed_by_script:  # the script uses the default version to install the requested one
        take_tool(step, language, dict.fromkeys(versions, default))
    else:
        take_tool(step, language, {job: one or default for job, one in versions.items()})


def _install_script(step: ActionStep, language: str, script_version: str) -> str:
    """Return the script that installs a version that conda-forge lacks, and tell the user about it."""
    installer = _INSTALLERS[language]
    step.say(f"'{script_version}' is not on conda-forge, so {installer.description}")
    version = script_version.removesuffix("-dev").replace("-", "")  # uv writes pypy-3.10 as pypy3.10
    return installer.script.format(version)


def _php_ini_commands(step: ActionStep, *, has_xdebug: bool) -> list[str]:
    """Return the commands that apply the inputs `ini-file` and `ini-values` of `setup-php`."""
    commands = []
    if (preset := step.text("ini-file")) in {"development", "production"}:
        commands.append(f'cp "$PHP_INI_DIR/php.ini-{preset}" "$PHP_INI_DIR/php.ini"')
    settings = step.lines("ini-values", ",\n")
    if has_xdebug:
        settings.append("xdebug.mode=coverage")
    return commands + [f'echo "{step.word(one)}" >>"$PHP_INI_DIR/conf.d/runner.ini"' for one in settings]


def _composer_packages(tools: str) -> list[str]:
    """Return the Composer packages for the input `tools` of `setup-php`, such as `phpstan:1.10, pecl`."""
    packages = []
    for tool in re.findall(r"[^\s,]+", tools):
        name, _, version = tool.partition(":")
        if name in {"composer", "pecl", "phpize", "php-config", "none"} and version != "v1":
            continue  # there is nothing to install; `composer:v1` is an exception, and is rejected below
        if name not in _PHP_TOOLS or not re.fullmatch(r"[\w.]*", version):
            raise NotConvertedError(f"write the command that installs {shortened(name)}")
        constraint = f":^{version.lstrip('v')}" if version else ""
        packages.append(_PHP_TOOLS[name] + constraint)
    return packages
