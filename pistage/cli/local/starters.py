"""The first `.pistage/ci.yaml` of a project, by the files at the top of its tree."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pistage.core import limits


@dataclass(frozen=True, slots=True)
class FirstTask:
    """A `task` for projects that have the file `marker`, with a line that begins as `has` says."""

    task: str
    marker: str
    image: str
    commands: tuple[str, ...]
    cached: str = ""  # the paths of a cache, which belongs to the marker
    has: str = ""

    def fits(self, top: Path) -> bool:
        with suppress(OSError):
            if (top / self.marker).is_file():
                with (top / self.marker).open("rb") as file:
                    return re.search(f"(?m)^{self.has}".encode(), file.read(limits.MIB)) is not None
        return False


_PYTHON: Final = "python:3.13"
_PIP: Final = "~/.cache/pip"
_PYTEST: Final = "python -m pytest"
_NODE: Final = "node:22"
_NPM: Final = ("npm run --if-present build", "npm run --if-present test")
_JAVA: Final = "eclipse-temurin:21"
#: Of the rows of one task the first that fits counts.
STARTERS: Final = (
    FirstTask("python", "uv.lock", _PYTHON, ("pip install uv", "uv run --with pytest pytest"), f"{_PIP}, ~/.cache/uv"),
    FirstTask(
        "python",
        "poetry.lock",
        _PYTHON,
        ("pip install poetry", "poetry install", "poetry run pytest"),
        f"{_PIP}, ~/.cache/pypoetry",
    ),
    FirstTask(
        "python", "pyproject.toml", _PYTHON, ("pip install -e . pytest", _PYTEST), _PIP, r"\[(project|build-sys)"
    ),
    FirstTask("python", "setup.py", _PYTHON, ("pip install -e . pytest", _PYTEST), _PIP),
    FirstTask("python", "requirements.txt", _PYTHON, ("pip install -r requirements.txt pytest", _PYTEST), _PIP),
    FirstTask(
        "node", "pnpm-lock.yaml", _NODE, ("corepack enable", "pnpm install", *_NPM), "~/.cache/node, .pnpm-store"
    ),
    FirstTask("node", "yarn.lock", _NODE, ("corepack enable", "yarn install", "yarn test"), "~/.cache, ~/.yarn"),
    FirstTask("node", "package-lock.json", _NODE, ("npm ci", *_NPM), "~/.npm"),
    FirstTask("node", "package.json", _NODE, ("npm install", *_NPM), "~/.npm"),
    FirstTask("go", "go.mod", "golang:1", ("go vet ./...", "go test ./..."), "/go/pkg/mod, ~/.cache/go-build"),
    FirstTask("rust", "Cargo.toml", "rust:1", ("cargo test",), "/usr/local/cargo/registry, target"),
    FirstTask("java", "gradlew", _JAVA, ("./gradlew --no-daemon check",), "~/.gradle/caches, ~/.gradle/wrapper"),
    FirstTask("java", "pom.xml", "maven:3", ("mvn --batch-mode verify",), "~/.m2/repository"),
    FirstTask("ruby", "Gemfile", "ruby:3", ("bundle install", "bundle exec rake"), "/usr/local/bundle"),
    FirstTask("php", "composer.json", "composer:2", ("composer install", "vendor/bin/phpunit"), "/tmp/cache"),
)
#: For projects that have none of those, whose tools a Makefile would need.
LAST_STARTERS: Final = (
    FirstTask("make", "Makefile", "gcc:14", ("make", "make test"), has="test *:"),
    FirstTask("make", "Makefile", "gcc:14", ("make", "make check"), has="check *:"),
    FirstTask("make", "Makefile", "gcc:14", ("make",)),
)
_ANY: Final = FirstTask("test", "", "alpine", ("ls", 'echo "write the commands that test this project here"'))
_TOP: Final = """\
name: CI
on: {push: true, pull_request: true}
tasks:
"""


def starters_for(top: Path) -> list[FirstTask]:
    """One for each language of the project, and at least one."""
    for table in (STARTERS, LAST_STARTERS):
        chosen: dict[str, FirstTask] = {}
        for one in filter(lambda one: one.fits(top), table):
            chosen.setdefault(one.task, one)
        if chosen:
            return list(chosen.values())
    return [_ANY]


def definition_of(starters: list[FirstTask]) -> str:
    """The text of a definition with these tasks."""
    return _TOP + "".join(f"  {line}\n" for one in starters for line in _lines_of(one))


def _lines_of(starter: FirstTask) -> Iterator[str]:
    yield f"{starter.task}:"
    yield f"  image: {starter.image}"
    if starter.cached:
        yield f"  cache: {{paths: [{starter.cached}], key: {starter.task}, files: [{starter.marker}]}}"
    yield "  run: |"
    yield from (f"    {command}" for command in starter.commands)
