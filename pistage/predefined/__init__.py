"""Predefined: the shipped actions, examples and systemd units, read from the wheel, or from the checkout's `conf/`."""

from __future__ import annotations

import re
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path

from pistage.errors import Code, PistageError, closest_match

_SUFFIXES = (".yaml", ".json")
_NAME = re.compile(r"^name: *(.+?) *$", re.MULTILINE)
#: What an example begins with says what it shows: a comment, or in JSON the description.
_ABOUT = re.compile(r'\A(?:# (.+\n(?:# .+\n)*)|.*?"description": "(.+?)")', re.DOTALL)


class Example:
    """A definition to copy and change: the `name` by which it is asked for, its file's name, and what it shows."""

    __slots__ = ("about", "file", "name", "text")

    def __init__(self, file: str, text: str) -> None:
        self.file, self.text = file, text
        self.name = Path(file).stem
        found = _ABOUT.match(text)
        assert found is not None, "an example does not say what it shows"
        self.about = " ".join((found[1] or found[2]).replace("\n# ", " ").split()).partition(". ")[0].rstrip(".")


@cache
def predefined_actions() -> dict[str, str]:
    """Name -> document of every action that can be used without being registered."""
    return {_name_of(text): text for text in _texts("actions").values()}


def example(name: str) -> Example:
    """The example called `name`, or by its file's name; PistageError if there is none."""
    known = examples()
    for one in known:
        if name in (one.name, one.file):
            return one
    near = closest_match(name, [one.name for one in known])
    hint = f"did you mean {near!r}?" if near else f"there are {', '.join(one.name for one in known)}"
    raise PistageError(Code.NOT_FOUND, f"no example {name!r}", hint=hint)


@cache
def examples() -> tuple[Example, ...]:
    """All examples, by name."""
    return tuple(Example(file, text) for file, text in _texts("examples").items())


def deployment_file(name: str) -> str:
    """The text of a file of `conf/deploy` that pyproject.toml ships."""
    return (_directory("deploy") / name).read_text(encoding="utf-8")


def _texts(kind: str) -> dict[str, str]:
    """By the names of the files."""
    found = sorted(_directory(kind).iterdir(), key=lambda file: file.name)
    return {file.name: file.read_text(encoding="utf-8") for file in found if file.name.endswith(_SUFFIXES)}


def _directory(kind: str) -> Traversable:
    shipped = files(__name__) / kind
    return shipped if shipped.is_dir() else Path(__file__).parents[2] / "conf" / kind


def _name_of(text: str) -> str:
    """Our own documents give their name plainly on a line of its own."""
    found = _NAME.search(text)
    assert found is not None, "a predefined action has no name"
    return found[1]
