"""Converts well-known GitHub actions (`uses:`) to task keys, tools, an image or a few commands.

The actions themselves are never run.

Each converter takes an `ActionStep`, and returns the script that replaces the action, if any. It must consume every
input in `step.given`. These methods remove inputs, so a call whose result is unused only marks the input as handled:

- `step.source` returns an input as written, with its `${{ }}` expressions.
- `step.text` returns it with the expressions evaluated, and `step.lines` returns it as a list.
- `step.ignore` drops the inputs that its first argument lists. The second argument is the reason that the user sees.

`step.word` converts text with expressions to shell text for use in double quotes. `step.need` adds a tool to the job.
`step.provide` defines the action's outputs for later steps. `step.say` tells the user how the result differs from the
action.

`step.state` is the status of the job in which the step runs, such as `failure`. A step `is_certain` if it has no other
condition for the matrix jobs that run it. It `is_unconditional` if, in addition, all matrix jobs run it.

Versions are mappings from the number of a matrix job to its version. `step.scope.jobs` has those numbers. The version
"*" means any. `step.scope.texts` evaluates text with expressions to such a mapping, and `step.scope.template` converts
it to a Pistage template. `step.scope.term` returns its value, a `KnownTerm` if that is known before the run.

`step.job` is the task being built. Its `tools` come from conda-forge, and its `toolchains` are the official images of
languages. `set_up` names those of either kind that an action has set up explicitly.

`cache_downloads(step, "pnpm", "cache_dependency_path")` adds a package manager's cache, or none if the name is "". The
last argument is the input that names the lock files.

`filled` replaces the placeholders in a script with the step's inputs. `<args>` is the input `args`, `<work-dir:.>` has
the default `.`, and `<workdir?cd >` puts `cd ` before the value if the input is given.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from functools import partial
from typing import Final

from pistage.core.plans.compat import output_variable_of
from pistage.core.values.nodes import MapNode, shortened
from pistage.importers.conversion import Draft, NotConvertedError, as_text
from pistage.importers.declared_versions import version_of
from pistage.importers.github.artifacts import ARTIFACT_ACTIONS
from pistage.importers.github.caches import CACHE_ACTIONS, cache_downloads
from pistage.importers.github.commands import COMMAND_ACTIONS, filled
from pistage.importers.github.docker import DOCKER_ACTIONS
from pistage.importers.github.drafts import ActionConverter, ActionStep
from pistage.importers.github.expressions import KnownTerm, VariesError, running_variable
from pistage.importers.github.images import OFFICIAL_IMAGES, RUST_IMAGE, official_image
from pistage.importers.github.manifests import rust_channel
from pistage.importers.github.publishing import PUBLISHING_ACTIONS
from pistage.importers.github.toolchains import USES_RUSTUP, php_extensions
from pistage.importers.github.versions import series_of, version_in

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
#: Patterns for the expressions that name the run's own commit or ref, and its own repository.
_OWN_REF: Final = (
    r"github\.(?:ref|ref_name|sha|head_ref|event\.pull_request\.head\.(?:sha|ref)|event\.release\.tag_name)"
)
_OWN_REPOSITORY: Final = r"github\.(?:repository|event\.pull_request\.head\.repo\.full_name)"
#: Composer packages of the `tools` of setup-php.
_PHP_TOOLS: Final = {
    "cs2pr": "staabm/annotate-pull-request-from-checkstyle",
    "parallel-lint": "php-parallel-lint/php-parallel-lint",
    "php-cs-fixer": "friendsofphp/php-cs-fixer",
    "phpcs": "squizlabs/php_codesniffer",
    "psalm": "vimeo/psalm",
} | {name: f"{name}/{name}" for name in ("phpmd", "phpstan", "phpunit")}
#: Language versions that conda-forge lacks. Each entry has a pattern for such versions, a script that installs one
#: with the newest toolchain, and a description of the script.
_INSTALLED: Final = {
    "go": (
        "oldstable",
        'minor=$(go env GOVERSION | cut -d. -f2)\necho "GOTOOLCHAIN=go1.$((minor - 1)).0" >>"$GITHUB_ENV"\n',
        "Go downloads the first release of the version before the newest",
    ),
    "python": (
        r"3\.[0-9]+(?:t|t?-dev)|pypy-?3(?:\.[0-9]+)?",
        'pip install uv\nuv venv --seed --python {} /tmp/python\necho /tmp/python/bin >>"$GITHUB_PATH"\n',
        "uv downloads it",
    ),
}
#: Versions are shortened, because conda-forge skips some releases. Most tools keep major.minor. These keep the major.
_MAJOR_ONLY: Final = frozenset({"node", "java", "gradle", "goreleaser", "helm", "deno"})
#: The versions that a set-up action leaves in place if it is given none.
_RUNNER_VERSIONS: Final = {"node": "22", "python": "3.12", "java": "17"}
#: Two special values of the input `fetch-depth`. The whole history includes the tags, and the default is one commit.
_WHOLE_HISTORY: Final = "0"
_DEFAULT_DEPTH: Final = ""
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


def _checkout(step: ActionStep) -> str:
    step.ignore("persist-credentials clean show-progress set-safe-directory filter")
    if not _is_own(step.given.get("repository", ""), _OWN_REPOSITORY):
        return _clone(step)
    ref = step.source("ref")
    if _is_own(ref, _OWN_REF):
        ref = ""
    has_other_path = step.source("path") not in {"", ".", "./"}
    needs_more_than_fetch = bool(ref and step.given.keys() & {"submodules", "lfs"})
    if has_other_path or needs_more_than_fetch:
        raise NotConvertedError(
            "a task starts with the run's commit in /workspace: for another checkout, write dep: Clone Repository"
        )
    step.source("repository")
    step.ignore("sparse-checkout sparse-checkout-cone-mode", "all files are checked out")
    step.ignore("token ssh-key", "the agent checks out with the repository's credentials, which steps do not get")
    follows_user_script = step.job.contexts.has_own_script
    if follows_user_script or not step.is_unconditional:
        step.say("the files are checked out before the first step, whatever the condition")
    depth = _fetch_depth(step)
    _add_checkout(step, depth)
    if not ref:
        return ""
    step.say("'ref' became git fetch, which has no credentials: for a private repository, write dep: Clone Repository")
    return f'ref="{step.word(ref)}"\n[ "$ref" ] || exit 0\n{_fetch(depth, "$ref")}'


def _fetch_depth(step: ActionStep) -> str:
    """Return the input `fetch-depth`. A step that only asks for the tags gets the whole history."""
    if step.text("fetch-tags") == "true" and "fetch-depth" not in step.given:
        return _WHOLE_HISTORY
    return step.text("fetch-depth")


def _add_checkout(step: ActionStep, depth: str) -> None:
    """Set the task's key `checkout`, with the depth and the step's inputs `submodules` and `lfs`."""
    asked: Draft = {}
    if depth not in {_DEFAULT_DEPTH, "1"}:
        asked["depth"] = int(depth) if re.fullmatch("[0-9]{1,6}", depth) else depth
    asked |= {key: True for key in ("submodules", "lfs") if step.text(key) not in {"", "false"}}
    step.job.has_checkout = True
    step.job.task["checkout"] = step.job.task.get("checkout", {}) | asked


def _fetch(depth: str, ref: str) -> str:
    """Return the commands that check out `ref`, which is shell text."""
    limit = "" if depth == _WHOLE_HISTORY else f" --depth {depth or 1}"
    return f'git fetch{limit} -- origin "{ref}"\ngit checkout -q FETCH_HEAD\n'


def _is_own(source: str, names: str) -> bool:
    """Return whether an input is empty, or an expression that only chooses between the values that `names` matches.

    An example is `${{ github.event_name == 'push' && github.sha || github.head_ref }}`.
    """
    choice = rf"(?:github\.event_name == '\w+' && )?{names}"
    return re.fullmatch(rf"\s*(?:\$\{{\{{\s*{choice}(?:\s*\|\|\s*{choice})*\s*\}}\}}\s*)?", source) is not None


def _clone(step: ActionStep) -> str:
    repository, ref, path = (step.word(step.source(key)) for key in ("repository", "ref", "path"))
    path = path or "."
    if path == "." and step.job.has_checkout:
        raise NotConvertedError("another repository needs its own directory: write dep: Clone Repository")
    fetch = _fetch(step.text("fetch-depth"), ref or "HEAD")
    return f'git init -q "{path}"; cd "{path}"\ngit remote add origin "https://github.com/{repository}"\n{fetch}'


def _record_version(step: ActionStep, name: str, chosen: Mapping[int, str], *, is_image: bool = False) -> None:
    """Record the version of a tool, or the official image of a language, for each matrix job of the step."""
    job = step.job
    if name not in job.set_up:
        job.tools.pop(name, None)  # an earlier action needed any version
    job.set_up.add(name)
    recorded = (job.toolchains if is_image else job.tools).setdefault(name, {})
    if any(number in recorded and recorded[number] != one for number, one in chosen.items()):
        raise NotConvertedError(f"this job already has another version of {name}: write a task for each version")
    recorded.update(chosen)
    always = "" if step.is_certain and step.state != "failure" else ", whatever the condition"
    source = "the image" if is_image else "conda-forge, as the newest release that matches"
    step.say(f"all steps get {name} from {source} {', '.join(dict.fromkeys(chosen.values()))}{always}")


def _take_tool(step: ActionStep, name: str, versions: Mapping[int, str]) -> None:
    """Add a tool with shortened versions, such as 3.12 for 3.12.1, unless that gives two matrix jobs the same one."""
    depth = 1 if name in _MAJOR_ONLY else 2
    short = {job: series_of(name, one.strip(), depth) for job, one in versions.items()}
    exact = {job: series_of(name, one.strip(), depth=3) for job, one in versions.items()}  # major.minor.patch
    stay_distinct = len(set(short.values())) == len(set(exact.values()))
    _record_version(step, name, short if stay_distinct else exact)


def _take_program(step: ActionStep, name: str, key: str = "version") -> None:
    """Add the tool `name`, in the version that the input `key` names."""
    _take_tool(step, name, step.scope.texts(step.source(key)))


def _set_up(step: ActionStep, language: str, *files: str) -> str:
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
    asked = step.text("cache")
    # setup-go caches unless `cache` is false. For the other actions, `cache` names a package manager.
    package_manager = "go" if language == "go" and asked != "false" else asked
    cache_downloads(step, package_manager, "cache-dependency-path")
    return _install_script(step, language, script_version) if script_version else ""


def _version_for_script(step: ActionStep, language: str, versions: Mapping[int, str]) -> str:
    """Return the version that a script must install because conda-forge lacks it, or "" if no script is needed.

    Raise `VariesError` if the answer differs between the matrix jobs. The step is then converted once for each answer.
    """
    if language not in _INSTALLED:
        return ""
    pattern, _, _ = _INSTALLED[language]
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
        _record_version(step, language, images, is_image=True)
    elif is_installed_by_script:  # the script uses the default version to install the requested one
        _take_tool(step, language, dict.fromkeys(versions, default))
    else:
        _take_tool(step, language, {job: one or default for job, one in versions.items()})


def _install_script(step: ActionStep, language: str, script_version: str) -> str:
    """Return the script that installs a version that conda-forge lacks, and tell the user about it."""
    _, script, how = _INSTALLED[language]
    step.say(f"'{script_version}' is not on conda-forge, so {how}")
    return script.format(script_version.removesuffix("-dev").replace("-", ""))  # uv writes pypy-3.10 as pypy3.10


def _requested_versions(step: ActionStep, language: str, files: tuple[str, ...]) -> Mapping[int, str]:
    """Return the version of `language` for each matrix job, from the step or else from the repository's files.

    The version is "" if none of them names one.
    """
    versions = step.scope.texts(step.source(f"{language}-version"))
    file = step.text(f"{language}-version-file")
    read = step.job.conversion.read
    named = versions[step.scope.jobs[0]]
    if named in {*files, "default"}:  # setup-ruby takes a file name as the version, or "default" to search `files`
        versions = dict.fromkeys(versions, "")
        file = named.removeprefix("default")  # "default" names no file, so one is looked for below
    if not any(versions.values()):
        file = file or next((one for one in files if read(one)), "")
        if file:
            versions = dict.fromkeys(versions, version_in(file, read(file), language))
            step.say(f"the version was copied from {shortened(file)}")
    if not any(versions.values()) and language in {"go", "ruby"}:
        versions = dict.fromkeys(versions, version_of(language, read))
    return versions


def _python(step: ActionStep) -> str:
    script = _set_up(step, "python", ".python-version")
    if script or not step.id:
        return script
    # Later steps can read the action's output `python-version` through the step's id.
    variable = output_variable_of(step.id, "python-version")
    step.provide({"python-version": running_variable(variable)})
    return f'python -V | cut -d" " -f2 >"$PISTAGE_ENV/{variable}"\n'


def _go(step: ActionStep) -> str:
    # With GOTOOLCHAIN=auto, Go downloads the release that a module asks for. From v6 on, the action prevents this if
    # `go-version` names a specific release.
    action_fixes_version = "go-version" in step.given and not re.match(r"v[1-5]\b", step.version)
    script = _set_up(step, "go")
    is_specific = any(version not in {"*", "1"} for version in step.job.tools["go"].values())
    is_fixed = action_fixes_version and is_specific
    if not (is_fixed or script or "gotoolchain" in step.job.contexts.env):
        step.job.task.setdefault("env", {})["GOTOOLCHAIN"] = "auto"
    return script


def _node(step: ActionStep) -> str:
    step.ignore("always-auth")
    _set_up(step, "node")
    if not (registry := step.text("registry-url").rstrip("/")):
        return ""
    if not re.fullmatch(r"https?://[\w./:-]+", registry):
        raise NotConvertedError("write 'registry-url' to ~/.npmrc in a script")
    # An .npmrc line such as //registry.npmjs.org/:_authToken=${NODE_AUTH_TOKEN}
    token = f"'{registry.partition(':')[2]}/:_authToken=${{NODE_AUTH_TOKEN}}'"
    # The variable must be set for npm to read the file. A step's own NODE_AUTH_TOKEN replaces this one.
    default = '[ "$NODE_AUTH_TOKEN" ] || echo NODE_AUTH_TOKEN=unset >>"$GITHUB_ENV"'
    return f"printf '%s\\n' registry={registry}/ {token} >>~/.npmrc\n{default}\n"


def _java(step: ActionStep) -> None:
    step.ignore("distribution", "the JDK is the OpenJDK of conda-forge")
    if step.given.get("java-package") == "jdk":
        step.source("java-package")
    _set_up(step, "java")
    # GitHub's runners have Maven installed, so workflows use it without setting it up.
    step.job.tools.setdefault("maven", dict.fromkeys(step.job.scope.jobs, "3"))


def _ruby(step: ActionStep) -> str:
    step.ignore("cache-version")
    directory = step.text("working-directory")
    _set_up(step, "ruby", *(posixpath.join(directory, one) for one in (".ruby-version", ".tool-versions")))
    if step.given.get("bundler") in {"default", "Gemfile.lock"}:  # Bundler switches to the locked version itself
        step.source("bundler")
    if step.text("bundler-cache") != "true":
        return ""
    cache_downloads(step, "bundler")
    script = f'cd "{step.word(directory)}"\n' if directory else ""
    # The action fails if the lock file is out of date.
    return script + '[ ! -f "${BUNDLE_GEMFILE:-Gemfile}.lock" ] || export BUNDLE_FROZEN=true\nbundle install\n'


def _php(step: ActionStep) -> str:
    _set_up(step, "php", ".php-version")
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


def _beam(step: ActionStep) -> str:
    step.ignore("version-type github-token")
    elixir, otp = (step.scope.texts(step.source(f"{name}-version")) for name in ("elixir", "otp"))
    if file := step.text("version-file"):
        text = step.job.conversion.read(file)
        elixir, otp = (dict.fromkeys(otp, version_in(file, text, name)) for name in ("elixir", "erlang"))
    # An image's tag ends with OTP's two-digit major version, as in `-otp-27`.
    if not all(re.match(r"\d\d\b", one) for one in otp.values()):
        raise NotConvertedError("no official image is known for this version of OTP: set 'image'")
    images = {job: official_image("elixir", one.partition("-otp")[0]) for job, one in elixir.items()}
    _record_version(step, "elixir", {job: f"{images[job]}-otp-{one[:2]}" for job, one in otp.items()}, is_image=True)
    return "mix local.hex --force\nmix local.rebar --force\n"


def _rust(step: ActionStep, default: str = "") -> str:
    """Set up Rust from conda-forge if that is enough. Otherwise use the official image, and return a rustup script.

    The action's own version can name the toolchain, as in `dtolnay/rust-toolchain@stable`.

    `rust_channel` returns the version that the repository's toolchain file selects, or its second argument if there is
    no such file.
    """
    toolchain = step.source("toolchain") or default or step.version
    term = step.scope.term(toolchain)
    # The toolchain of each matrix job. If it is known only during the run, rustup is left to check it.
    names = term.texts.values() if isinstance(term, KnownTerm) else []
    step.provide({"name": term} if step.is_unconditional else {})  # a step that is skipped sets no output
    if not all(re.fullmatch(r"stable|beta|nightly[\d-]*|1\.[\d.]+", one) for one in names):
        raise NotConvertedError(f"this toolchain is not converted: install it with rustup in the image {RUST_IMAGE}")
    options = {"--component": step.text("components"), "--target": f"{step.text('targets')},{step.text('target')}"}
    # For example, " --component clippy --target wasm32-wasip1".
    extras = "".join(f" {flag} {one}" for flag, text in options.items() for one in re.findall(r"[\w.-]+", text))
    if isinstance(term, KnownTerm) and not _needs_rustup(step, list(names), extras):
        _take_tool(step, "rust", {job: rust_channel(step.job, one) for job, one in term.texts.items()})
        return ""
    _record_version(step, "rust", dict.fromkeys(step.job.scope.jobs, RUST_IMAGE), is_image=True)
    return _rustup_script(toolchain, list(names), extras)


def _rustup_script(toolchain: str, names: list[str], extras: str) -> str:
    """Return the script that installs a toolchain with the options `extras`, and makes it the default.

    `toolchain` may be an expression such as `${{ matrix.rust }}`. `names` are its values in the matrix jobs, if known.
    """
    install = f"rustup toolchain install {toolchain} --profile minimal --no-self-update{extras}\n"
    components = "rustup component add --toolchain stable clippy rustfmt\n"  # preinstalled on GitHub's runners
    if len(set(names)) > 1:  # only the matrix jobs with the stable toolchain get them
        components = f'[ "{toolchain}" != stable ] || {components}'
    return f"{install}{components if 'stable' in names else ''}rustup default {toolchain}\n"


def _needs_rustup(step: ActionStep, toolchains: list[str], options: str) -> bool:
    """Return whether the job needs rustup, because conda-forge's Rust is not enough.

    conda-forge provides a single stable toolchain with Clippy and rustfmt. `options` are the `--component` and
    `--target` options that rustup would get.
    """
    job = step.job
    has_toolchain_file = _has_toolchain_file(step)
    # Either an earlier step has set up Rust, or a later step mentions the word "toolchain".
    may_have_other_toolchain = "rust" in job.set_up or job.is_read_later("toolchain")
    if may_have_other_toolchain or not step.is_unconditional:
        return True
    file_needs_rustup = rust_channel(job, default="*") == ""  # "" is a toolchain that only rustup can install
    if file_needs_rustup or (has_toolchain_file and len(set(toolchains)) > 1):
        return True
    is_stable = all(re.fullmatch(r"stable|1\.[\d.]+", one) for one in toolchains)
    other_options = re.sub(r" --component (?:clippy|rustfmt)", "", options)
    if not is_stable or other_options:
        return True
    return USES_RUSTUP.search("\n".join([*job.scripts, job.later_scripts()])) is not None


def _has_toolchain_file(step: ActionStep) -> bool:
    return rust_channel(step.job, default="none") != "none"  # the default is returned only without such a file


def _rust_of_actions_rs(step: ActionStep) -> str:
    step.ignore("profile")
    selects_toolchain = "true" in [step.text("override"), step.text("default")]
    if not selects_toolchain and step.given.get("toolchain") != "stable":
        raise NotConvertedError("without 'override' it only installs a toolchain: write rustup toolchain install")
    return _rust(step, "stable")


def _rust_with_flags(step: ActionStep) -> str:
    step.ignore("matcher cache-on-failure cache-key cache-shared-key")
    has_cache = step.text("cache") != "false"
    flags = step.word(step.given.pop("rustflags", "-D warnings"))
    override = 'rustup override set "$(rustup default | cut -d" " -f1)"\n' if "toolchain" in step.given else ""
    if override and _has_toolchain_file(step):
        # Only rustup can override the repository's toolchain file. A script that calls it makes `_rust` choose rustup.
        step.job.scripts.append(override)
    script = _rust(step, "stable")
    cache_downloads(step, "cargo" if has_cache else "")
    if script:  # rustup is used
        script += override
    if flags:
        script += f'echo "RUSTFLAGS=${{RUSTFLAGS-{flags}}}" >>"$GITHUB_ENV"\n'
    return script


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


def _uv(step: ActionStep) -> str:
    step.ignore("prune-cache cache-suffix github-token cache-python")
    cache_downloads(step, "" if step.source("enable-cache") == "false" else "uv", "cache-dependency-glob")
    python = step.source("python-version")
    script = f"pip install {_requirement('uv', '==', step.text('version'))}\n"
    script += f'export UV_PYTHON="{python}"; echo "UV_PYTHON=$UV_PYTHON" >>"$GITHUB_ENV"\n' if python else ""
    if step.text("activate-environment") == "true":
        script += 'uv venv\necho "$PWD/.venv/bin" >>"$GITHUB_PATH"; echo "VIRTUAL_ENV=$PWD/.venv" >>"$GITHUB_ENV"\n'
    return script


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
    script = f"npm install --global {_requirement('pnpm', '@', version)}\npnpm config set store-dir ~/.pnpm-store\n"
    return script + ("pnpm recursive install\n" if install == "true" else "")


def _bun(step: ActionStep) -> str:
    package = _requirement("bun", "@", step.text("bun-version").removeprefix("v"))
    return f'npm install --global {package}\necho ~/.bun/bin >>"$GITHUB_PATH"\n'


def _requirement(package: str, sign: str, version: str) -> str:
    """Name a package and its version for pip (`sign` is `==`) or npm (`@`). `1.x` becomes `==1.*` or `@1`."""
    version = re.sub(r"\.x$", ".*" if sign == "==" else "", version)
    if not re.fullmatch(r"|latest|\d[\d.*]*", version):
        raise NotConvertedError(f"write the command that installs {package} {shortened(version)}")
    return package if version in {"", "latest"} else f"{package}{sign}{version}"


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
    step.given["go-version"] = step.source("go-version-input")  # the input name that `_set_up` reads
    if step.text("repo-checkout") != "false":
        step.job.has_checkout = True
        step.job.task.setdefault("checkout", {})
    install = "GOTOOLCHAIN=auto go install golang.org/x/vuln/cmd/govulncheck@latest"
    return _set_up(step, "go") + filled(step, f"{install}\ngovulncheck -C <work-dir:.> <go-package:./...>")


def _trivy(step: ActionStep) -> str:
    step.ignore("cache cache-dir hide-progress")
    _take_program(step, "trivy")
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
    _take_program(step, "goreleaser")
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


def _gradle(step: ActionStep) -> str:
    step.ignore("cache-read-only cache-cleanup gradle-home-cache-cleanup cache-encryption-key add-job-summary")
    step.say("the checksum of the Gradle wrapper is not validated")
    cache_downloads(step, "" if step.text("cache-disabled") == "true" else "gradle")
    has_own = step.given.get("gradle-version", "wrapper") != "wrapper"
    if has_own:
        _take_program(step, "gradle", "gradle-version")
    step.source("gradle-version")
    return filled(step, f"{'gradle' if has_own else './gradlew'} <arguments>") if "arguments" in step.given else ""


def _composer(step: ActionStep) -> str:
    step.ignore("ignore-cache custom-cache-key custom-cache-suffix")
    commands = {"locked": "install", "highest": "update", "lowest": "update --prefer-lowest --prefer-stable"}
    command = commands.get(step.text("dependency-versions"), "install")
    return filled(step, f"<working-directory?cd >\ncomposer {command} --no-interaction <composer-options:>")


def _never_skip(step: ActionStep) -> None:
    step.ignore("concurrent_skipping skip_after_successful_duplicate do_not_skip cancel_others paths_ignore")
    step.provide({"should_skip": step.scope.constant("false")})
    step.say("no run is skipped as a duplicate")


def _junit(step: ActionStep, key: str, default: str = "") -> None:
    step.ignore("check_name token github_token comment_mode", "the results appear in the run")
    paths = [step.scope.template(one) for one in step.lines(key)] or [default]
    step.job.task.setdefault("reports", {"junit": []})["junit"] += paths
    step.say("it became 'reports', so only a failed step fails the task")


ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "actions/checkout": _checkout,
    "actions/setup-python": _python,
    "actions/setup-node": _node,
    "actions/setup-dotnet": partial(_set_up, language="dotnet"),
    "actions/setup-go": _go,
    "actions/setup-java": _java,
    "ruby/setup-ruby": _ruby,
    "shivammathur/setup-php": _php,
    "erlef/setup-beam": _beam,
    "oven-sh/setup-bun": _bun,
    "denoland/setup-deno": partial(_take_program, name="deno", key="deno-version"),
    "azure/setup-helm": partial(_take_program, name="helm"),
    "dtolnay/rust-toolchain": _rust,
    "actions-rs/toolchain": _rust_of_actions_rs,
    "actions-rust-lang/setup-rust-toolchain": _rust_with_flags,
    "taiki-e/install-action": _install_crates,
    "astral-sh/setup-uv": _uv,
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
