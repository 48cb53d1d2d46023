"""Generates the starter `.pistage/ci.yaml` for `pistage init` from the build files at the root of a project.

A marker file shows which tool a project uses, and a `Recipe` has the image and the commands for that tool. For example,
`go.mod` selects `recipes.go`, and gives a task named "go". `top` is always the project's root directory.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from pistage.cli.local import recipes
from pistage.cli.local.python_dependencies import Read
from pistage.cli.local.recipes import Recipe
from pistage.core import limits
from pistage.core.plans.tools import tools_line
from pistage.file_status import is_file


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


class _Detector(NamedTuple):
    """A rule for recognizing a kind of project. `task`, `marker` and `has` are as in `StarterTask`."""

    task: str
    marker: str
    recipe: Recipe | Callable[[Read], Recipe]  # a function derives the recipe from the project's files
    has: str = ""


#: For each task name, the first detector that matches is used.
_LANGUAGE_DETECTORS: Final[tuple[_Detector, ...]] = (
    _Detector("python", "uv.lock", recipes.uv),
    _Detector("python", "poetry.lock", recipes.poetry),
    _Detector("python", "pyproject.toml", recipes.poetry, has=r"\[tool\.poetry[].]"),
    _Detector("python", "pyproject.toml", recipes.pip, has=r"\[(project|build-sys)"),
    _Detector("python", "setup.py", recipes.pip),
    _Detector("python", "requirements.txt", partial(recipes.pip, is_package=False)),
    _Detector("node", "pnpm-lock.yaml", partial(recipes.node, tool="pnpm")),
    _Detector("node", "yarn.lock", partial(recipes.node, tool="yarn")),
    _Detector("node", "package-lock.json", recipes.node),
    _Detector("node", "package.json", recipes.node),
    _Detector("go", "go.mod", recipes.go),
    _Detector("rust", "Cargo.toml", recipes.cargo),
    _Detector("java", "gradlew", recipes.gradle),
    _Detector("java", "pom.xml", recipes.maven),
    _Detector("ruby", "Gemfile", recipes.bundler),
    _Detector("php", "composer.json", recipes.composer),
)
#: Matches a Makefile rule with the target `{}`, such as `test:` or `lint test: build`, but not `test := value`.
_MAKE_RULE: Final = r"([-\w]+ +)*{}( +[-\w]+)* *:(?!:*=)"
#: These apply only if none of `_LANGUAGE_DETECTORS` matches.
_MAKE_DETECTORS: Final[tuple[_Detector, ...]] = (
    *(
        _Detector(
            "make",
            "Makefile",
            Recipe(image="gcc:14", build=("make",), test=(f"make {target}",)),
            has=_MAKE_RULE.format(target),
        )
        for target in ("test", "check", "tests")
    ),
    _Detector("make", "Makefile", Recipe(image="gcc:14", build=("make",))),
)
#: The placeholder for a project that nothing else matches.
_PLACEHOLDER_TASK: Final = StarterTask(
    "test", "", "alpine", ("ls", 'echo "write the commands that test this project here"')
)
_IMAGE_TASK: Final = StarterTask("image", "Dockerfile", "", ())
_FILE_HEADER: Final = """\
name: CI
on: {push: true, pull_request: true}
tasks:
"""
_RELEASE_EXAMPLE: Final = """\
  # release:  # needs a login: pistage registry login registry.example.org --push
  #   needs: [NEEDS]
  #   when: .git.event == 'push' and .git.branch == .git.default_branch
  #   publish: {image: '{{ .needs.image.outputs.image }}', tags: 'registry.example.org/app:{{ .git.commit }}'}
"""


def starters_for(top: Path) -> list[StarterTask]:
    """Return a starter task for each language of the project and for its Dockerfile, or else a placeholder task."""
    image = [_IMAGE_TASK] if _IMAGE_TASK.fits(top) else []
    chosen = _first_matches(top, _LANGUAGE_DETECTORS)
    if len(chosen) > 1 and not _has_python_tests(top):
        # Beside another language, this file probably only lists tools, such as those that build the documentation.
        chosen = [starter for starter in chosen if starter.marker != "requirements.txt"]
    language_starters = _merged_into_make_task(top, chosen) if chosen else _first_matches(top, _MAKE_DETECTORS)
    return [*language_starters, *image] or [_PLACEHOLDER_TASK]


def definition_of(starters: list[StarterTask]) -> str:
    """Return the YAML of a pipeline file with these tasks."""
    release = ""
    if _IMAGE_TASK in starters:
        release = _RELEASE_EXAMPLE.replace("NEEDS", ", ".join(starter.task for starter in starters))
    return _FILE_HEADER + "".join(f"  {line}\n" for starter in starters for line in _yaml_lines_of(starter)) + release


def _has_python_tests(top: Path) -> bool:
    """Return whether the project has a file `*test*.py`, at most three directories deep."""
    return any(any(top.glob("*/" * depth + "*test*.py")) for depth in range(4))


def _first_matches(top: Path, detectors: tuple[_Detector, ...]) -> list[StarterTask]:
    """Return a starter for each task name, from the first of its `detectors` that matches the project."""
    starter_by_task: dict[str, StarterTask] = {}
    for detector in detectors:
        starter = _starter_of(detector, partial(_read, top))
        if starter.fits(top):
            starter_by_task.setdefault(starter.task, starter)
    return list(starter_by_task.values())


def _merged_into_make_task(top: Path, starters: list[StarterTask]) -> list[StarterTask]:
    """Replace the tasks by one that runs `make test`, if the target exists and one container can have all languages."""
    # The last starter provides the image, and the languages of the others are added to that image as `tools`. That
    # works only for Python and Node.js, which is why their detectors come first. It does not work in PHP's image, which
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
    detector = _Detector(task, main.marker, recipes.with_make(main.recipe, added, target), has=main.has)
    return [_starter_of(detector, partial(_read, top))]


def _has_make_target(top: Path, target: str) -> bool:
    return _has_line(top, "Makefile", _MAKE_RULE.format(target))


def _has_line(top: Path, name: str, pattern: str) -> bool:
    """Return whether the file `name` exists, and one of its lines starts with a match of `pattern`."""
    text = _read(top, name)
    return text is not None and re.search(f"(?m)^{pattern}", text) is not None


def _read(top: Path, name: str) -> str | None:
    with suppress(OSError):
        if is_file(top / name):
            with (top / name).open(encoding="utf-8-sig", errors="replace") as file:
                return file.read(limits.MIB)
    return None


def _starter_of(detector: _Detector, read: Read) -> StarterTask:
    """Build the starter task of `detector` for the project whose files `read` returns."""
    recipe = detector.recipe if isinstance(detector.recipe, Recipe) else detector.recipe(read)
    existing_locks = tuple(lock for lock in recipe.locks if lock != detector.marker and read(lock) is not None)
    recipe = replace(recipe, locks=existing_locks)
    return StarterTask(
        task=detector.task,
        marker=detector.marker,
        image=recipe.image,
        commands=(*recipe.install, *recipe.build, *recipe.test),
        cached=recipe.install_cache or recipe.build_cache,
        has=detector.has,
        recipe=recipe,
    )


def _starter_for_empty_marker(detector: _Detector) -> StarterTask:
    """Return the starter task for a project whose only file is the detector's marker, with no content."""
    files = {detector.marker: ""}
    return _starter_of(detector, files.get)


def _yaml_lines_of(starter: StarterTask) -> Iterator[str]:
    recipe = starter.recipe or Recipe(image=starter.image, test=starter.commands)
    yield f"{starter.task}:"
    if starter == _IMAGE_TASK:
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
                fallback = "" if name == recipe.exactly_cached_step else ", fallback: true"
                yield f"      cache: {{paths: [{cached}], key: {starter.task}-{name}, files: [{files}]{fallback}}}"
            yield "      run: |"
            yield from (f"        {command}" for command in commands)


#: For tests: the plainest starter task of each detector.
STARTERS: Final = tuple(map(_starter_for_empty_marker, _LANGUAGE_DETECTORS))
LAST_STARTERS: Final = tuple(map(_starter_for_empty_marker, _MAKE_DETECTORS))
