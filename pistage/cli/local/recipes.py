"""Install, build and test commands for each supported build tool, used in the pipeline that `pistage init` writes."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from pistage.cli.local.python_dependencies import Read, declared_for_tests, parse_or_none, table_at
from pistage.core.plans.tools import ToolSet
from pistage.importers.declared_versions import DEFAULT_VERSIONS, version_of

_REPORT: Final = "junit: junit.xml"
_PYTEST: Final = "python -m pytest --junitxml=junit.xml"
#: The key `commands` in the section `[testenv]` of tox.ini.
_TOX_COMMANDS: Final = re.compile(r"(?m)^\[testenv\].*\n(?:(?!\[).*\n)*?commands *=")
_PYTEST_DJANGO: Final = re.compile(r"pytest[-_]django|DJANGO_SETTINGS_MODULE|--ds\b")
_YARN_CACHES: Final = "~/.cache/yarn, /usr/local/share/.cache/yarn, ~/.yarn/berry/cache"
_BUN_LOCKS: Final = ("bun.lock", "bun.lockb")
#: Every Java release from this one on has official images. Before it, only the long-term support releases count.
_FIRST_JAVA_WITH_IMAGES: Final = 17
_GO_REPORTER: Final = "go install github.com/jstemmer/go-junit-report/v2@v2.1.0"
_NODE_SPEC: Final = "--test-reporter=spec --test-reporter-destination=stdout"
_NODE_JUNIT: Final = "--test-reporter=junit --test-reporter-destination=junit.xml"


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """The image, commands and caches for the install, build and test steps of one kind of project.

    Caches are attached to the install and build steps, so they are saved even if a test fails.
    """

    image: str
    install: tuple[str, ...] = ()
    build: tuple[str, ...] = ()
    test: tuple[str, ...] = ()
    install_cache: str = ""  # comma-separated paths, inserted into a YAML list
    build_cache: str = ""
    locks: tuple[str, ...] = ()  # files whose content keys the caches, if they exist
    # The step whose cache holds installed or compiled files. The others hold downloads, or files that are named by
    # their content, so they may fall back to the cache of other `locks`.
    exactly_cached_step: str = ""
    reports: str = ""  # entries to insert into a YAML mapping
    shell: str = ""
    tools: ToolSet = ()
    runner: str = ""  # precedes a command that needs the installed packages
    note: str = ""  # what the user must still do


def pip(read: Read, *, is_package: bool = True) -> Recipe:
    """Return a recipe that installs with pip. If `is_package`, the project itself is installed too."""
    declared = declared_for_tests(read)
    files = declared.files
    if not is_package or read("requirements.txt"):
        files = ("requirements.txt", *files)
    # If one requirement has a hash, pip demands hashes for all requirements in the same command.
    hashed = [file for file in files if "--hash" in (read(file) or "")]
    words: list[str] = []
    if is_package:
        words.append(f"-e '.[{','.join(declared.extras)}]'" if declared.extras else "-e .")
    words += [f"--group {group}" for group in declared.groups]
    words += [f"-r {file}" for file in files if file not in hashed]
    install = ["pip install 'pip>=25.1'  # for --group"] if declared.groups else []
    install += [f"pip install -r {file}" for file in hashed]
    install += [" ".join(["pip install", *words, *declared.packages, "pytest"])]
    return _python(read, install, runner="", cached="~/.cache/pip", locks=("pyproject.toml", "setup.cfg", *files))


def uv(read: Read) -> Recipe:
    declared = declared_for_tests(read)
    chosen = [*(f"--extra {one}" for one in declared.extras), *(f"--group {one}" for one in declared.groups)]
    install = ["pip install uv", " ".join(["uv sync --locked", *chosen]), f"uv pip install {declared.rest}"]
    return _python(read, install, runner="uv run --no-sync ", cached="~/.cache/pip, ~/.cache/uv")


def poetry(read: Read) -> Recipe:
    declared = declared_for_tests(read)
    chosen = [*(f"--extras {one}" for one in declared.extras), *(f"--with {one}" for one in declared.groups)]
    install = ["pip install poetry", " ".join(["poetry install", *chosen]), f"poetry run pip install {declared.rest}"]
    # Do not cache Poetry's virtual environments: a package would remain there after the project dropped it.
    return _python(read, install, runner="poetry run ", cached="~/.cache/pip, ~/.cache/pypoetry/artifacts")


def node(read: Read, *, tool: str = "npm") -> Recipe:
    """Return a recipe that uses the package manager `tool`: npm, pnpm or yarn. A lock file of Bun overrides `tool`."""
    package = parse_or_none(json.loads, read("package.json"))
    version = int(version_of("node", read))
    is_bun = any(read(lock) is not None for lock in _BUN_LOCKS)
    tool = "bun" if is_bun else tool
    install, cached = _node_install(read, tool, version)
    build = (f"{tool} run build",) if "build" in table_at(package, "scripts") else ()
    recipe = Recipe(image=f"node:{version}", install=install, install_cache=cached, build=build)
    if is_bun:
        recipe = replace(recipe, tools=(("bun", "1"),), locks=_BUN_LOCKS)
    return _with_node_test(recipe, package, tool, version)


def _node_install(read: Read, tool: str, version: int) -> tuple[tuple[str, ...], str]:
    """Return the install commands and the cached paths of the package manager `tool`, on this version of Node.js."""
    # Node.js bundles Corepack only until version 24.
    corepack = "corepack enable" if version < 25 else "npm install --global --force corepack"
    install_and_cache_by_tool: dict[str, tuple[tuple[str, ...], str]] = {
        "bun": (("bun install --frozen-lockfile",), "~/.bun/install/cache"),
        "npm": (("npm install" if read("package-lock.json") is None else "npm ci",), "~/.npm/_cacache"),
        "pnpm": ((corepack, "pnpm install --frozen-lockfile"), "~/.cache/node, ~/.local/share/pnpm, .pnpm-store"),
        "yarn": ((corepack, "yarn install --frozen-lockfile"), f"~/.cache/node, {_YARN_CACHES}"),
    }
    install, cached = install_and_cache_by_tool[tool]
    if tool == "yarn" and version < 14:
        # These versions have no Corepack. Their images include Yarn, but another installation of Node.js may not.
        _corepack, *without_corepack = install
        install = ("command -v yarn || npm install --global yarn@1", *without_corepack)
    return install, cached


def _with_node_test(recipe: Recipe, package: object, tool: str, version: int) -> Recipe:
    """Add a command that runs the `test` script to `recipe`, if the parsed package.json has a real one."""
    scripts = table_at(package, "scripts")
    if "test" not in scripts:
        return recipe
    script = str(scripts["test"])
    if "no test specified" in script:  # the placeholder that `npm init` writes
        return recipe
    test = f"{tool} run test"
    if "reporter" not in script:  # if the script already chooses a reporter, a second one could conflict with it
        has_jest_junit = "jest-junit" in table_at(package, "devDependencies")
        test = _with_junit_reporter(test, script, tool=tool, version=version, has_jest_junit=has_jest_junit)
    return replace(recipe, test=(test,), reports=_REPORT if "junit" in test else "")


def _with_junit_reporter(test: str, script: str, *, tool: str, version: int, has_jest_junit: bool) -> str:
    """Make `test`, the command that runs the npm script `script`, write junit.xml if its test runner can."""
    with_options = f"{test} --" if tool == "npm" else test  # npm passes on only the options after `--`
    last = re.split(r"[;&|]", script)[-1]  # appended options reach only the script's last command
    # The command may follow variable assignments, as in `CI=1 vitest run`.
    if re.match(r"\s*(\w+=\S* +)*vitest(\s|$)", last):
        return f"{with_options} --reporter=default --reporter=junit --outputFile=junit.xml"
    if re.match(r"\s*(\w+=\S* +)*jest(\s|$)", last) and has_jest_junit:
        return f"JEST_JUNIT_OUTPUT_FILE=junit.xml {with_options} --reporters=default --reporters=jest-junit"
    # A variable reaches every command. After a `cd` or `||`, though, the report may be elsewhere or missing.
    runs_node_tests = re.search(r"(?:^|[;&])\s*(\w+=\S* +)*node [^;&|]*--test(\s|;|$)", script)
    if runs_node_tests and not re.search(r"\bcd |\|\|", script) and version >= 20:  # Node.js 20 has a JUnit reporter
        return f"NODE_OPTIONS='{_NODE_SPEC} {_NODE_JUNIT}' {test}"
    return test


def go(read: Read) -> Recipe:
    download = ("go mod download",) if read("vendor/modules.txt") is None else ()
    version = version_of("go", read)
    # `go install` of the reporter needs Go 1.16. An older module gets the default version, which still builds it.
    is_too_old = [int(number) for number in version.split(".")] < [1, 16]
    to_junit = '"$(go env GOPATH)/bin/go-junit-report" -iocopy -out junit.xml'
    return Recipe(
        image=f"golang:{DEFAULT_VERSIONS['go'] if is_too_old else version}",
        shell="bash",  # bash has pipefail, so a failure of `go test` fails the step
        install=(*download, _GO_REPORTER),
        install_cache="/go/pkg/mod",
        build=("go build ./...", "go vet ./..."),
        build_cache="~/.cache/go-build",
        locks=("go.sum",),
        test=(f"go test -v -coverprofile=coverage.out ./... 2>&1 | {to_junit}",),
        reports=f"{_REPORT}, coverage: coverage.out",
    )


def cargo(read: Read) -> Recipe:
    return replace(CARGO, image=f"rust:{version_of('rust', read)}")


def gradle(read: Read) -> Recipe:
    wrapper = re.search(r"/gradle-([0-9]{1,3})\.", read("gradle/wrapper/gradle-wrapper.properties") or "")
    lowest = 17 if wrapper and int(wrapper[1]) >= 9 else 8  # Gradle 9 itself needs Java 17
    return replace(GRADLE, image=f"eclipse-temurin:{max(lowest, _java_of(read))}")


def maven(read: Read) -> Recipe:
    return replace(MAVEN, image=f"maven:3-eclipse-temurin-{_java_of(read)}")


def bundler(read: Read) -> Recipe:
    has_rspec = any(read(file) is not None for file in (".rspec", "spec/spec_helper.rb"))
    return Recipe(
        image=f"ruby:{version_of('ruby', read)}",
        install=("bundle install",),
        install_cache="/usr/local/bundle",
        exactly_cached_step="install",
        locks=("Gemfile.lock",),
        test=("bundle exec rspec" if has_rspec else "bundle exec rake",),
    )


def composer(read: Read) -> Recipe:
    package = parse_or_none(json.loads, read("composer.json"))
    has_pest = "pestphp/pest" in table_at(package, "require-dev")
    extensions = ", ".join(one for one in table_at(package, "require") if re.fullmatch(r"ext-[\w-]{1,40}", one))
    is_configured = any(read(f"phpunit.{ending}") for ending in ("xml", "xml.dist", "dist.xml"))
    runner = "pest" if has_pest else "phpunit"
    directory = "" if is_configured else " tests"  # without a configuration, the runner must be told where to look
    note = ""
    if extensions:
        note = f"the project requires {extensions}; if composer:2 lacks one, name an image that has it"
    recipe = Recipe(
        image="composer:2",
        note=note,
        install=("composer install --no-interaction",),
        install_cache="/tmp/cache",
        locks=("composer.lock",),
        test=(f"vendor/bin/{runner} --log-junit junit.xml{directory}",),
        reports=_REPORT,
    )
    return replace(recipe, test=("composer test",), reports="") if "test" in table_at(package, "scripts") else recipe


def with_make(recipe: Recipe, others: Sequence[Recipe], target: str) -> Recipe:
    """Merge the recipes of a project with several languages into one that tests with `make TARGET`.

    `recipe` is for the main language, and provides the image. The languages of `others` are installed as tools.
    """
    every = (recipe, *others)
    tools = []
    for other in others:
        name, _, version = other.image.partition(":")  # the image `node:22` becomes the tool `node` in version 22
        tools.append((name, version))
    tools += [tool for one in every for tool in one.tools]
    if recipe.image.startswith(("eclipse-temurin:", "maven:")):  # these images lack Make
        tools.append(("make", "*"))
    install = [command for one in every for command in one.install]
    return replace(
        recipe,
        tools=tuple(tools),
        install=tuple(command for command in install if command != _GO_REPORTER),  # there are no reports
        install_cache=", ".join(one.install_cache for one in every if one.install_cache),
        locks=tuple(lock for one in every for lock in one.locks),
        build=tuple(command for one in reversed(every) for command in one.build),  # the main language builds last
        test=(f"{''.join(one.runner for one in every)}make {target}",),
        reports="",
    )


def _python(read: Read, install: list[str], runner: str, cached: str, locks: tuple[str, ...] = ()) -> Recipe:
    """Return a Python recipe that tests with tox, Django's test runner or pytest.

    `runner` is the prefix for commands that need the installed packages, such as "poetry run ", or "" for plain pip.
    """
    image = f"python:{version_of('python', read)}"
    recipe = Recipe(image=image, install=tuple(install), install_cache=cached, locks=locks, runner=runner)
    if not runner and _TOX_COMMANDS.search(read("tox.ini") or ""):
        return replace(recipe, install=(*install, "pip install tox"), test=("tox -e py",))
    settings = ("pytest.ini", "pyproject.toml", "setup.cfg", "tox.ini", *locks)
    # Django's runner would pass without finding the tests that are written for pytest.
    has_pytest = any(read(one) is not None for one in ("conftest.py", "tests/conftest.py", "pytest.ini"))
    has_pytest |= any(_PYTEST_DJANGO.search(read(one) or "") for one in settings)
    if "django" in (read("manage.py") or "") and not has_pytest:
        return replace(recipe, test=(f"{runner}python manage.py test",))
    return replace(recipe, test=(runner + _PYTEST,), reports=_REPORT)


def _java_of(read: Read) -> int:
    """Return the project's Java version, or the next one that has official images."""
    declared = int(version_of("java", read))
    if declared >= _FIRST_JAVA_WITH_IMAGES:
        return declared
    return next(one for one in (8, 11, 17) if one >= declared)


CARGO: Final = Recipe(
    image=f"rust:{DEFAULT_VERSIONS['rust']}",
    install=("cargo fetch",),
    install_cache="/usr/local/cargo/registry, /usr/local/cargo/git",
    build=("cargo test --workspace --no-run",),
    build_cache="target",
    exactly_cached_step="build",
    locks=("Cargo.lock",),
    test=("cargo test --workspace --no-fail-fast",),
)
# Gradle and Maven download during the build: neither has a command that reliably fetches everything beforehand.
GRADLE: Final = Recipe(
    image=f"eclipse-temurin:{DEFAULT_VERSIONS['java']}",
    build=("./gradlew --no-daemon testClasses",),
    build_cache="~/.gradle/caches, ~/.gradle/wrapper",
    locks=("build.gradle", "build.gradle.kts", "gradle/libs.versions.toml", "gradle/wrapper/gradle-wrapper.properties"),
    test=("./gradlew --no-daemon --continue check",),
    reports="junit: '**/build/test-results/**/TEST-*.xml'",
)
MAVEN: Final = Recipe(
    image=f"maven:3-eclipse-temurin-{DEFAULT_VERSIONS['java']}",
    build=("mvn --batch-mode --no-transfer-progress -DskipTests package",),
    build_cache="~/.m2/repository",
    test=("mvn --batch-mode --no-transfer-progress verify",),
    reports="junit: '**/target/*-reports/TEST-*.xml'",
)
