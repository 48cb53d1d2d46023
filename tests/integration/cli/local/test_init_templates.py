"""Tests of the starter pipeline that `pistage init` generates from the files of a project.
tests/system/cli/local/test_real_toolchains.py runs these pipelines with real toolchains.
"""

import json
from pathlib import Path
from random import Random

import pytest

from pistage.cli.local.init_templates import LAST_STARTERS, STARTERS, StarterTask, definition_of, starters_for
from pistage.core.definition import lint_pipeline
from tests.support import nightly
from tests.support.core.definition.commits import a_commit, of_pull_request, plan_at
from tests.support.core.definition.documents import plan_of
from tests.support.paths import ROOT

PROJECT = "[project]\n"
EXTRAS = "[project.optional-dependencies]\n"
GROUPS = "[dependency-groups]\n"
TOX = "[tox]\n[testenv]\ndeps =\n  mock>=4 # why\n  py27: old\n  -r{toxinidir}/a.txt\n  a[b]\ncommands = c\n"


def package(test: str, **more: object) -> dict[str, str]:
    return {"package.json": json.dumps({"scripts": {"test": test}, **more})}


CHOICES = [
    ({"pyproject.toml": "[tool.ruff]\n", "requirements.txt": ""}, "pip install -r requirements.txt pytest"),
    ({"pyproject.toml": "# ours\n[project]\n", "requirements.txt": ""}, "pip install -e . pytest"),
    ({"pyproject.toml": f"{PROJECT}{EXTRAS}docs = []\ndev = []"}, "pip install -e '.[dev]' pytest"),
    ({"pyproject.toml": f"{PROJECT}{EXTRAS}dev = []\n{GROUPS}tests = []"}, "pip install -e . --group tests pytest"),
    ({"pyproject.toml": f"\ufeff{PROJECT}{EXTRAS}test = []".replace("\n", "\r\n")}, "pip install -e '.[test]' pytest"),
    ({"setup.py": "more = {'testing': []}\nsetup(extras_require=more)"}, "pip install -e '.[testing]' pytest"),
    ({"setup.py": "", "setup.cfg": "[options.extras_require]\ntest =\n  a"}, "pip install -e '.[test]' pytest"),
    ({"setup.py": "setup(cmdclass={'test': Test})"}, "pip install -e . pytest"),
    ({"setup.py": "", "requirements-dev.txt": "a"}, "pip install -e . -r requirements-dev.txt pytest"),
    ({"setup.py": "", "test-requirements.txt": "a==1 --hash=sha256:0"}, "pip install -r test-requirements.txt"),
    ({"setup.py": "", "tox.ini": TOX}, "pip install -e . 'mock>=4' 'a[b]' pytest"),
    (
        {"uv.lock": "", "pyproject.toml": f"{PROJECT}{EXTRAS}test = []\n{GROUPS}test = []"},
        "uv sync --locked --extra test --group test",
    ),
    ({"pyproject.toml": "[build-system]\n[tool.poetry.group.test]\noptional = true"}, "poetry install --with test"),
    (package("tsc && vitest run"), "npm run test -- --reporter=default --reporter=junit --outputFile=junit.xml"),
    (package("vitest run && tsd"), "npm run test"),
    (package("node --test --test-reporter=dot"), "npm run test"),
    (package("cd web && node --test"), "npm run test"),
    (
        package("node --test && tsd"),
        "NODE_OPTIONS='--test-reporter=spec --test-reporter-destination=stdout"
        " --test-reporter=junit --test-reporter-destination=junit.xml' npm run test",
    ),
    (package("jest"), "npm run test"),
    (
        package("TZ=UTC jest", devDependencies={"jest-junit": "16"}) | {"yarn.lock": ""},
        "JEST_JUNIT_OUTPUT_FILE=junit.xml yarn run test --reporters=default --reporters=jest-junit",
    ),
    ({"package.json": '{"scripts": {"build": "tsc"}}', "pnpm-lock.yaml": ""}, "pnpm run build"),
    ({"Gemfile": "", ".rspec": ""}, "bundle exec rspec"),
    ({"Makefile": "all:\n\tcc a.c\ncheck: all\n"}, "make check"),
    ({"Makefile": "test := a\nall check tests: b\n"}, "make check"),
    ({"setup.py": "setup(tests_require=[\n'a[b]', # 'c'\n'd'], name='e')"}, "pip install -e . 'a[b]' d pytest"),
    ({"pyproject.toml": f"{PROJECT}[tool.hatch.envs.default]\ndependencies = ['a']"}, "pip install -e . a pytest"),
    ({"pyproject.toml": f"{PROJECT}[tool.pdm.dev-dependencies]\ntest = ['a', 1]"}, "pip install -e . a pytest"),
    ({"pyproject.toml": f"{PROJECT}[tool.uv]\ndev-dependencies = ['a']"}, "pip install -e . a pytest"),
    ({"pyproject.toml": f"{PROJECT}[tool.tox.env_run_base]\ndeps = ['a']"}, "pip install -e . a pytest"),
    ({"composer.json": "{}", "phpunit.xml.dist": "<phpunit/>"}, "vendor/bin/phpunit --log-junit junit.xml"),
    ({"composer.json": '{"require-dev": {"pestphp/pest": "3"}}'}, "vendor/bin/pest --log-junit junit.xml tests"),
    ({"setup.py": "", "tox.ini": TOX}, "tox -e py"),
    ({"setup.py": "", "tox.ini": "[testenv]\n[testenv:lint]\ncommands = c\n"}, "python -m pytest --junitxml=junit.xml"),
    ({"uv.lock": "", "manage.py": "import django"}, "uv run --no-sync python manage.py test"),
    ({"requirements.txt": "pytest-django", "manage.py": "import django"}, "python -m pytest --junitxml=junit.xml"),
    (
        {"uv.lock": "", "manage.py": "import django", "conftest.py": ""},
        "uv run --no-sync python -m pytest --junitxml=junit.xml",
    ),
    ({"poetry.lock": "", "Makefile": "test:\n"}, "poetry run make test"),
    ({"Gemfile": "", "Makefile": "check:\n"}, "bundle exec rake"),
    ({"go.mod": "", "requirements.txt": "mkdocs"}, "go mod download"),
    (package("bun test") | {"bun.lock": ""}, "bun run test"),
    ({"composer.json": '{"scripts": {"test": "phpunit"}}'}, "composer test"),
    ({}, "ls"),
]


def starter_for(top: Path, files: dict[str, str]) -> StarterTask:
    top.mkdir(exist_ok=True)
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text, encoding="utf-8")
    (starter,) = starters_for(top)
    assert lint_pipeline(definition_of([starter]), actions=None).findings == (), files
    return starter


@pytest.mark.parametrize(("files", "command"), CHOICES)
def test_the_content_of_a_file_chooses_the_commands(files: dict[str, str], command: str, tmp_path: Path) -> None:
    assert command in starter_for(tmp_path, files).commands


@pytest.mark.parametrize(
    ("files", "image"),
    [
        ({"setup.py": "", ".python-version": "3.12.4\n"}, "python:3.12"),
        ({"setup.py": "", ".python-version": "my-venv\n"}, "python:3.13"),
        ({"pyproject.toml": f"{PROJECT}requires-python = '>=3.9, <3.12'"}, "python:3.11"),
        ({"pyproject.toml": f"{PROJECT}requires-python = '>=3.14'"}, "python:3.14"),
        ({"pyproject.toml": f"{PROJECT}requires-python = '~=3.12.0'"}, "python:3.12"),
        ({"pyproject.toml": "[tool.poetry.dependencies]\npython = '^3.9'"}, "python:3.13"),
        ({"package.json": "", ".nvmrc": "v20.11.0\n"}, "node:20"),
        ({"package.json": "", ".nvmrc": "lts/*\n"}, "node:22"),
        ({"go.mod": "module a\n\ngo 1.22.3\n"}, "golang:1.22"),
        ({"go.mod": "module a\n\ngo 1.12\n"}, "golang:1.26"),
        ({"Cargo.toml": "", "rust-toolchain.toml": '[toolchain]\nchannel = "1.80.1"'}, "rust:1.80.1"),
        ({"Cargo.toml": ""}, "rust:1.96"),
        ({"Gemfile": "ruby '3.2.2'"}, "ruby:3.2.2"),
        ({"Gemfile": ""}, "ruby:3.4"),
        ({"pom.xml": "<maven.compiler.release>17</maven.compiler.release>"}, "maven:3-eclipse-temurin-17"),
        ({"pom.xml": "<source>1.6</source>"}, "maven:3-eclipse-temurin-8"),
        ({"pom.xml": ""}, "maven:3-eclipse-temurin-21"),
        ({"gradlew": "", "build.gradle": "sourceCompatibility = 11"}, "eclipse-temurin:11"),
        (
            {
                "gradlew": "",
                "build.gradle": "sourceCompatibility = 11",
                "gradle/wrapper/gradle-wrapper.properties": "distributionUrl=/gradle-9.1.0-bin.zip",
            },
            "eclipse-temurin:17",
        ),
    ],
)
def test_a_version_file_chooses_the_image(files: dict[str, str], image: str, tmp_path: Path) -> None:
    assert starter_for(tmp_path, files).image == image


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ("go.mod yarn.lock requirements.txt a_test.py", {"test": {"node": "22", "python": "3.13"}}),
        ("pom.xml", {"java": {"make": "*"}}),
        ("go.mod Cargo.toml", {"go": {}, "rust": {}}),
        ("composer.json package.json", {"node": {}, "php": {}}),
    ],
)
def test_make_target_gets_the_other_languages_as_tools(files: str, expected: object, tmp_path: Path) -> None:
    for name in ("Makefile", *files.split()):
        (tmp_path / name).write_text("test:\n")
    tasks = plan_of(definition_of(starters_for(tmp_path))).tasks
    assert {task.name: dict(task.first_step().tools) for task in tasks} == expected


def test_required_php_extensions_get_a_note(tmp_path: Path) -> None:
    starter = starter_for(tmp_path, {"composer.json": '{"require": {"php": "8", "ext-intl": "*"}}'})
    assert "requires ext-intl;" in starter.recipe.note


def test_cache_precedes_the_tests_and_is_keyed_by_existing_files(tmp_path: Path) -> None:
    text = definition_of([starter_for(tmp_path, {"setup.py": "", "requirements-dev.txt": ""})])
    before, tests = text.split("- name: test")
    assert "files: [setup.py, requirements-dev.txt]" in before and "cache" not in tests


def test_starter_task_without_a_template_is_one_step_with_a_cache() -> None:
    text = definition_of([StarterTask("zig", "build.zig", "zig", ("zig build", "zig test"), "~/.cache")])
    assert lint_pipeline(text, actions=None).findings == () and "paths: [~/.cache]" in text and text.count("run:") == 1


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 20)))
def test_damaged_project_files_inject_nothing_into_the_pipeline(seed: int, tmp_path: Path) -> None:
    chance = Random(seed)
    for number, (files, _) in enumerate(CHOICES):
        damaged = {}
        for name, text in files.items():
            at = chance.randint(0, len(text))
            piece = chance.choice(["{{ .evil }}", "$(evil)", "; evil", "\n", "'", "\0", "[" * 5000, "\x85", "= 1\n"])
            damaged[name] = text[:at] + piece + text[at + chance.randint(0, 3) :]
        assert "evil" not in definition_of([starter_for(tmp_path / str(number), damaged)])


@pytest.mark.parametrize("starter", [*STARTERS, *LAST_STARTERS], ids=lambda one: one.marker)
def test_every_starter_is_lint_clean_and_documented(starter: StarterTask) -> None:
    assert lint_pipeline(definition_of([starter]), actions=None).findings == ()
    assert f"`{starter.marker}`" in (ROOT / "docs/guides/local-runs.md").read_text(encoding="utf-8")


@pytest.mark.parametrize(("others", "tasks"), [((), ["image"]), (("go.mod",), ["go", "image"])])
def test_dockerfile_gets_a_build_task(tmp_path: Path, others: tuple[str, ...], tasks: list[str]) -> None:
    for name in ("Dockerfile", *others):
        (tmp_path / name).write_text("FROM scratch\n")
    plan = plan_of(definition_of(starters_for(tmp_path)))
    assert [(task.name, task.has_build) for task in plan.tasks] == [(name, name == "image") for name in tasks]


def test_the_suggested_release_publishes_only_the_default_branch_after_the_tests(tmp_path: Path) -> None:
    for name in ("Dockerfile", "go.mod"):
        (tmp_path / name).touch()
    text = definition_of(starters_for(tmp_path)).replace("\n  # ", "\n  ")
    for facts in ({}, {"branch": "topic"}, of_pull_request()):
        *others, release = plan_at(a_commit(text, default_branch="main", **facts)).tasks
        assert (release.skip_reason is None) == (not facts)
        assert release.checkout is None and {*release.needs} == {one.name for one in others}


def test_only_caches_of_installed_or_compiled_files_do_not_fall_back() -> None:
    lines = [line for starter in STARTERS for line in definition_of([starter]).splitlines() if "cache:" in line]
    exact = [line.partition("key: ")[2].partition(",")[0] for line in lines if "fallback: true" not in line]
    assert exact == ["rust-build", "ruby-install"]
