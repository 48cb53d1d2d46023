"""Finds the test dependencies of a Python project, in pyproject.toml, setup files, requirements files or tox.ini."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import astuple, dataclass
from typing import Final

#: Reads a file of the project by its relative path, and returns None if it does not exist.
Read = Callable[[str], str | None]

_TEST_NAMES: Final = ("test", "tests", "testing")
_DEV_NAMES: Final = ("dev", "develop", "development")
_FILES: Final = ("requirements-{}.txt", "requirements_{}.txt", "{}-requirements.txt", "{}_requirements.txt")
_FILES_BELOW: Final = ("requirements/{}.txt", "{}/requirements.txt")


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredTestDependencies:
    """The test dependencies that a Python project declares. Each string is safe to use as one shell word."""

    extras: tuple[str, ...]
    groups: tuple[str, ...]  # PEP 735 dependency groups, or Poetry groups
    files: tuple[str, ...]
    # Packages to install by name, because installers do not read the lists that declare them.
    packages: tuple[str, ...] = ()

    @property
    def rest(self) -> str:
        """Return the `pip install` arguments for the dependencies that a lock file does not cover."""
        return " ".join([*(f"-r {file}" for file in self.files), *self.packages, "pytest"])


def declared_for_tests(read: Read) -> DeclaredTestDependencies:
    """Find a project's test dependencies.

    Prefer extras, groups and files with a name like "test". Fall back to names like "dev", then to tox's `deps`.
    """
    project = parse_or_none(tomllib.loads, read("pyproject.toml"))
    groups = {*table_at(project, "dependency-groups"), *table_at(project, "tool", "poetry", "group")}
    extras = {*table_at(project, "project", "optional-dependencies"), *table_at(project, "tool", "poetry", "extras")}
    for text in (read("setup.cfg") or "", read("setup.py") or ""):
        extras.update(_guess_extras(text))
    for names in (_TEST_NAMES, _DEV_NAMES):
        files = (pattern.format(name) for name in names for pattern in (*_FILES, *_FILES_BELOW))
        found = DeclaredTestDependencies(
            extras=tuple(name for name in names if name in extras),
            groups=tuple(name for name in names if name in groups),
            files=tuple(file for file in files if read(file) is not None),
            packages=_plain_requirements(
                one for name in names for one in _listed_for(name, project, read("setup.py") or "")
            ),
        )
        if any(astuple(found)):  # some field is not empty
            return found
    tox = _list_at(project, "tool", "tox", "env_run_base", "deps") + _tox_packages(read("tox.ini") or "")
    return DeclaredTestDependencies(extras=(), groups=(), files=(), packages=_plain_requirements(tox))


def parse_or_none(loads: Callable[[str], object], text: str | None) -> object:
    """Parse `text` with `loads`. Return None if it is malformed, since the install step will report the error."""
    try:
        return loads(text or "")
    except ValueError, RecursionError:
        return None


def table_at(document: object, *keys: str) -> dict[str, object]:
    """Return the mapping at this key path in a JSON or TOML document, or an empty one if there is no mapping."""
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document if isinstance(document, dict) else {}


def _guess_extras(setup: str) -> list[str]:
    """Return the names that may be extras in the text of a setup.cfg or setup.py.

    If the file mentions `extras_require`, every key in it is returned. A wrong guess only causes a warning from pip.
    """
    if "extras_require" not in setup:
        return []
    # The pattern finds `test` in `test =`, `"test":` and `extras["test"] =`.
    return re.findall(r"""(?m)(?:^|["'(, ])(\w+)["']?]? *[:=]""", setup)


def _list_at(document: object, *keys: str) -> list[object]:
    found = table_at(document, *keys[:-1]).get(keys[-1])
    return found if isinstance(found, list) else []


def _listed_for(name: str, project: object, setup: str) -> Iterator[object]:
    """Yield the dependencies in a Python project's dependency group `name`, such as "test" or "dev".

    This reads the tool-specific configuration of Hatch, PDM, Rye, uv and setuptools.
    """
    tool = table_at(project, "tool")
    hatch_environments = [name, f"hatch-{name}"]
    if name == "dev":
        hatch_environments.append("default")
    for environment in hatch_environments:
        for key in ("dependencies", "extra-dependencies"):
            yield from _list_at(tool, "hatch", "envs", environment, key)
    yield from _list_at(tool, "pdm", "dev-dependencies", name)
    yield from _list_at(tool, "rye", f"{name}-dependencies") + _list_at(tool, "uv", f"{name}-dependencies")
    if name == "dev":
        yield from _tests_require(setup)


def _tests_require(setup: str) -> Iterator[str]:
    """Yield the strings in the list `tests_require = [...]` of a setup.py, and "" for each comment in the list."""
    # The list ends at a bracket before `,`, `)`, `#` or the end of a line, so that the bracket in "coverage[toml]" does
    # not end it.
    listed = re.search(r"(?ms)\btests_require *= *\[(.*?)] *(?:[,)#]|$)", setup)
    if listed:
        # The pattern matches either a comment or a quoted string. That way, quotes inside a comment are skipped.
        yield from (text for _, text in re.findall(r"""#.*|(["'])(.*?)\1""", listed[1]))


def _plain_requirements(requirements: Iterable[object]) -> tuple[str, ...]:
    """Return the requirements that have no environment marker or substitution, shell-quoted and deduplicated."""
    texts = (one for one in requirements if isinstance(one, str))
    # The pattern accepts a name with extras and versions, such as `coverage[toml]>=7,<8`.
    return tuple(dict.fromkeys(shlex.quote(one) for one in texts if re.fullmatch(r"(?a)\w[-\w.,*<>=!~\[\] ]*", one)))


def _tox_packages(text: str) -> list[object]:
    """Return the `deps` of the `[testenv]` section of a tox.ini, which apply to all tox environments."""
    _, _, after_header = text.partition("[testenv]\n")
    section, _, _ = after_header.partition("\n[")
    deps = re.search(r"(?m)^deps *=(.*(\n[ \t].*)*)", section)  # the value continues on indented lines
    return [line.partition("#")[0].strip() for line in (deps[1].splitlines() if deps else ())]
