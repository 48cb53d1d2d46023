"""Generates the starter `.pistage/ci.yaml` for `pistage init` from the build files at the root of a project."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from pistage.cli.local import recipes
from pistage.cli.local.python_dependencies import Read
from pistage.cli.local.recipes import Recipe
from pistage.core import limits
from pistage.core.plans.tools import tools_line


@dataclass(frozen=True, slots=True)
class StarterTask:
    """A template for the task that `pistage init` generates for one kind of project.

    The template applies if the project contains the file `marker`, and a line of that file starts with a match of the
    regular expression `has`.

    If there is a `recipe`, it defines the steps, and `image`, `commands` and `cached` only summarize it. The steps'
    caches are keyed by the content of `marker` and of the files in `recipe.locks`.
    """

    task: str
    marker: str
    image: str
    commands: tuple[str, ...]
    cached: str = ""  # paths to cache, keyed by the content of `marker`
    has: str = ""
    recipe: Recipe | None = None  # splits the commands into steps; without it they form one step

    def fits(self, top: Path) -> bool:
        return _has_line(top, self.marker, self.has)


#: Task name, marker file, `has` pattern and recipe. For each task name, the first matching row is used.
_Row = tuple[str, str, str, Recipe | Callable[[Read], Recipe]]
_ROWS: Final[tuple[_Row, ...]] = (
    ("python", "uv.lock", "", recipes.uv),
    ("python", "poetry.lock", "", recipes.poetry),
    ("python", "pyproject.toml", r"\[tool\.poetry[].]", recipes.poetry),
    ("python", "pyproject.toml", r"\[(project|build-sys)", recipes.pip),
    ("python", "setup.py", "", recipes.pip),
    ("python", "requirements.txt", "", partial(recipes.pip, is_package=False)),
    ("node", "pnpm-lock.yaml", "", partial(recipes.node, tool="pnpm")),
    ("node", "yarn.lock", "", partial(recipes.node, tool="yarn")),
    ("node", "package-lock.json", "", recipes.node),
    ("node", "package.json", "", recipes.node),
    ("go", "go.mod", "", recipes.go),
    ("rust", "Cargo.toml", "", recipes.cargo),
    ("java", "gradlew", "", recipes.gradle),
    ("java", "pom.xml", "", recipes.maven),
    ("ruby", "Gemfile", "", recipes.bundler),
    ("php", "composer.json", "", recipes.composer),
)
#: Matches a Makefile rule with the target `{}`, such as `test:` or `lint test: build`, but not `test := value`.
_RULE: Final = r"([-\w]+ +)*{}( +[-\w]+)* *:(?!:*=)"
#: Makefile recipes, used only if no row of `_ROWS` matches.
_LAST_ROWS: Final[tuple[_Row, ...]] = (
    *(
        ("make", "Makefile", _RULE.format(target), Recipe(image="gcc:14", build=("make",), test=(f"make {target}",)))
        for target in ("test", "check", "tests")
    ),
    ("make", "Makefile", "", Recipe(image="gcc:14", build=("make",))),
)
#: The placeholder for a project that nothing else matches.
_ANY: Final = StarterTask("test", "", "alpine", ("ls", 'echo "write the commands that test this project here"'))
_IMAGE: Final = StarterTask("image", "Dockerfile", "", ())
_TOP: Final = """\
name: CI
on: {push: true, pull_request: true}
tasks:
"""
_RELEASE: Final = """\
  # release:  # needs a login: pistage registry login registry.example.org --push
  #   needs: [NEEDS]
  #   when: .git.event == 'push' and .git.branch == .git.default_branch
  #   publish: {image: '{{ .needs.image.outputs.image }}', tags: 'registry.example.org/app:{{ .git.commit }}'}
"""


def starters_for(top: Path) -> list[StarterTask]:
    """Return a starter task for each language of the project and for its Dockerfile, or else a placeholder task."""
    image = [_IMAGE] if _IMAGE.fits(top) else []
    chosen = _first_matches(top, _ROWS)
    if len(chosen) > 1 and not _has_python_tests(top):
        # Beside another language, this file probably only lists tools, such as those that build the documentation.
        chosen = [one for one in chosen if one.marker != "requirements.txt"]
    language_starters = _with_make(top, chosen) if chosen else _first_matches(top, _LAST_ROWS)
    starters = [*language_starters, *image]
    return starters if starters else [_ANY]


def definition_of(starters: list[StarterTask]) -> str:
    """Return the YAML of a pipeline file with these tasks."""
    release = _RELEASE.replace("NEEDS", ", ".join(one.task for one in starters)) if _IMAGE in starters else ""
    return _TOP + "".join(f"  {line}\n" for one in starters for line in _lines_of(one)) + release


def _has_python_tests(top: Path) -> bool:
    """Return whether the project has a file `*test*.py`, at most three directories deep."""
    return any(any(top.glob("*/" * depth + "*test*.py")) for depth in range(4))


def _first_matches(top: Path, table: tuple[_Row, ...]) -> list[StarterTask]:
    chosen: dict[str, StarterTask] = {}
    for one in (_starter_of(row, partial(_read, top)) for row in table):
        if one.fits(top):
            chosen.setdefault(one.task, one)
    return [*chosen.values()]


def _with_make(top: Path, starters: list[StarterTask]) -> list[StarterTask]:
    """Replace the tasks by one that runs `make test`, if the target exists and one container can have all languages."""
    # The last starter provides the image, and the languages of the others are added to that image as `tools`. That
    # works only for Python and Node.js, which is why `_ROWS` lists them first. It does not work in PHP's image, which
    # has musl instead of glibc.
    *others, main = starters
    are_others_tools = all(one.task in {"python", "node"} for one in others)
    fit_one_image = not others or (are_others_tools and main.task != "php")
    # `check` is not considered: in a project with a language's own test command, it often only lints.
    target = next((one for one in ("test", "tests") if _has_make_target(top, one)), "")
    if not (fit_one_image and target and main.recipe):
        return starters
    # The merged task has only one marker. The other markers become `locks`, so that they still key its caches.
    added = [replace(one.recipe, locks=(one.marker, *one.recipe.locks)) for one in others if one.recipe]
    task = "test" if others else main.task
    row = (task, main.marker, main.has, recipes.with_make(main.recipe, added, target))
    return [_starter_of(row, partial(_read, top))]


def _has_make_target(top: Path, target: str) -> bool:
    return _has_line(top, "Makefile", _RULE.format(target))


def _has_line(top: Path, name: str, pattern: str) -> bool:
    """Return whether the file `name` exists, and one of its lines starts with a match of `pattern`."""
    text = _read(top, name)
    return text is not None and re.search(f"(?m)^{pattern}", text) is not None


def _read(top: Path, name: str) -> str | None:
    with suppress(OSError):
        if (top / name).is_file():
            with (top / name).open(encoding="utf-8-sig", errors="replace") as file:
                return file.read(limits.MIB)
    return None


def _starter_of(row: _Row, read: Read) -> StarterTask:
    task, marker, has, recipe_or_factory = row
    recipe = recipe_or_factory if isinstance(recipe_or_factory, Recipe) else recipe_or_factory(read)
    existing_locks = tuple(one for one in recipe.locks if one != marker and read(one) is not None)
    recipe = replace(recipe, locks=existing_locks)
    commands = (*recipe.install, *recipe.build, *recipe.test)
    cached = recipe.install_cache or recipe.build_cache
    return StarterTask(task, marker, recipe.image, commands, cached=cached, has=has, recipe=recipe)


def _starter_for_empty_marker(row: _Row) -> StarterTask:
    """Return the starter task for a project whose only file is the row's marker, with no content."""
    _task, marker, _has, _recipe = row
    files = {marker: ""}
    return _starter_of(row, files.get)


def _lines_of(starter: StarterTask) -> Iterator[str]:
    recipe = starter.recipe or Recipe(image=starter.image, test=starter.commands)
    yield f"{starter.task}:"
    if starter == _IMAGE:
        yield "  build: true"
        return
    yield f"  image: {starter.image}"
    if recipe.tools:
        yield f"  {tools_line(recipe.tools)}"
    if recipe.shell:
        yield f"  shell: {recipe.shell}"
    if recipe.reports:
        yield f"  reports: {{{recipe.reports}, strict: true}}"
    yield "  steps:"
    files = ", ".join((starter.marker, *recipe.locks))
    for name, commands, cached in (
        ("install", recipe.install, recipe.install_cache),
        ("build", recipe.build, recipe.build_cache),
        ("test", recipe.test, "" if starter.recipe else starter.cached),
    ):
        if commands:
            yield f"    - name: {name}"
            if cached:
                yield f"      cache: {{paths: [{cached}], key: {starter.task}-{name}, files: [{files}]}}"
            yield "      run: |"
            yield from (f"        {command}" for command in commands)


#: For tests: the plainest starter task of each row of `_ROWS`, and of each row of `_LAST_ROWS`.
STARTERS: Final = tuple(_starter_for_empty_marker(row) for row in _ROWS)
LAST_STARTERS: Final = tuple(_starter_for_empty_marker(row) for row in _LAST_ROWS)
