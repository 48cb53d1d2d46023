"""What a Python project declares that its tests need, in any of the usual places."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import astuple, dataclass, replace
from typing import Final

#: The text of a file of the project, or None if there is none.
Read = Callable[[str], str | None]

_FILES: Final = ("requirements-{}.txt", "requirements_{}.txt", "{}-requirements.txt", "{}_requirements.txt")
_FILES_BELOW: Final = ("requirements/{}.txt", "{}/requirements.txt")


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredForTests:
    """Each text is one word for a shell."""

    extras: tuple[str, ...]
    groups: tuple[str, ...]  # of PEP 735, or of Poetry
    files: tuple[str, ...]
    packages: tuple[str, ...] = ()  # from lists that no installer reads

    @property
    def rest(self) -> str:
        """The arguments of `pip install` for what a lock file does not cover."""
        return " ".join([*(f"-r {file}" for file in self.files), *self.packages, "pytest"])


def declared_for_tests(read: Read) -> DeclaredForTests:
    """What is named after tests; without that, what is named after development; without that, what tox installs."""
    project = parsed(tomllib.loads, read("pyproject.toml"))
    groups = {*table_at(project, "dependency-groups"), *table_at(project, "tool", "poetry", "group")}
    extras = {*table_at(project, "project", "optional-dependencies"), *table_at(project, "tool", "poetry", "extras")}
    for text in (read("setup.cfg") or "", read("setup.py") or ""):
        # A wrong guess costs a warning of pip.
        extras.update(re.findall(r"""(?m)(?:^|["'(, ])(\w+)["']?]? *[:=]""", text) if "extras_require" in text else ())
    for names in (("test", "tests", "testing"), ("dev", "develop", "development")):
        files = (pattern.format(name) for name in names for pattern in (*_FILES, *_FILES_BELOW))
        found = DeclaredForTests(
            extras=tuple(name for name in names if name in extras),
            groups=tuple(name for name in names if name in groups),
            files=tuple(file for file in files if read(file) is not None),
            packages=_plain(one for name in names for one in _listed_for(name, project, read("setup.py") or "")),
        )
        if any(astuple(found)):
            return found
    tox = _list_at(project, "tool", "tox", "env_run_base", "deps") + _tox_packages(read("tox.ini") or "")
    return replace(found, packages=_plain(tox))


def parsed(loads: Callable[[str], object], text: str | None) -> object:
    """None for a broken file: the install will say what is wrong with it."""
    try:
        return loads(text or "")
    except (ValueError, RecursionError):
        return None


def table_at(document: object, *keys: str) -> dict[str, object]:
    """The mapping at these keys of a JSON or TOML document; empty if anything else is there."""
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document if isinstance(document, dict) else {}


def _list_at(document: object, *keys: str) -> list[object]:
    found = table_at(document, *keys[:-1]).get(keys[-1])
    return found if isinstance(found, list) else []


def _listed_for(name: str, project: object, setup: str) -> Iterator[object]:
    """What Hatch, PDM, Rye, uv and setuptools have under that name, in lists of their own."""
    tool = table_at(project, "tool")
    for environment in (name, f"hatch-{name}", *(["default"] if name == "dev" else [])):
        for key in ("dependencies", "extra-dependencies"):
            yield from _list_at(tool, "hatch", "envs", environment, key)
    yield from _list_at(tool, "pdm", "dev-dependencies", name)
    yield from _list_at(tool, "rye", f"{name}-dependencies") + _list_at(tool, "uv", f"{name}-dependencies")
    if name == "dev" and (listed := re.search(r"(?ms)\btests_require *= *\[(.*?)] *(?:[,)#]|$)", setup)):
        yield from (text for _, text in re.findall(r"""#.*|(["'])(.*?)\1""", listed[1]))


def _plain(requirements: Iterable[object]) -> tuple[str, ...]:
    """Those without a condition or a substitution."""
    texts = (one for one in requirements if isinstance(one, str))
    return tuple(dict.fromkeys(shlex.quote(one) for one in texts if re.fullmatch(r"(?a)\w[-\w.,*<>=!~\[\] ]*", one)))


def _tox_packages(text: str) -> list[object]:
    """The `deps` of all environments."""
    section = text.partition("[testenv]\n")[2].partition("\n[")[0]
    deps = re.search(r"(?m)^deps *=(.*(\n[ \t].*)*)", section)
    return [line.partition("#")[0].strip() for line in (deps[1].splitlines() if deps else ())]
