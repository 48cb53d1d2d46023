"""The files that ship with Pistage: predefined actions, example pipelines and systemd units.

They are read from the wheel, or from `conf/` in a source checkout. See
docs/internals/decisions/0022-predefined-actions.md.
"""

from __future__ import annotations

import re
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path

from pistage.errors import Code, PistageError, closest_match

_SUFFIXES = (".yaml", ".json")
_NAME = re.compile(r"^name: *(.+?) *$", re.MULTILINE)
#: Matches an example's description: its leading comment, or the `description` key in JSON.
_ABOUT = re.compile(r'\A(?:# (.+\n(?:# .+\n)*)|.*?"description": "(.+?)")', re.DOTALL)


class Example:
    """An example pipeline file that users can copy, with its short name, file name, content and description."""

    __slots__ = ("about", "file", "name", "text")

    def __init__(self, file: str, text: str) -> None:
        self.file = file
        self.text = text
        self.name = Path(file).stem
        found = _ABOUT.match(text)
        assert found is not None, "an example has no description"
        description = (found[1] or found[2]).replace("\n# ", " ")
        first_sentence = " ".join(description.split()).partition(". ")[0]
        self.about = first_sentence.rstrip(".")


@cache
def predefined_actions() -> dict[str, str]:
    """Return the source of every predefined action by name. These actions need not be registered."""
    return {_name_of(text): text for text in _texts("actions").values()}


def example(name: str) -> Example:
    """Return the example with the given name or file name. Raise a `not_found` error if there is none."""
    known = examples()
    for one in known:
        if name in (one.name, one.file):
            return one
    near = closest_match(name, [one.name for one in known])
    hint = f"did you mean {near!r}?" if near else f"there are {', '.join(one.name for one in known)}"
    raise PistageError(Code.NOT_FOUND, f"no example {name!r}", hint=hint)


@cache
def examples() -> tuple[Example, ...]:
    """Return all examples, sorted by file name."""
    return tuple(Example(file, text) for file, text in _texts("examples").items())


def deployment_file(name: str) -> str:
    """Return the content of a file from `conf/deploy`. pyproject.toml must include that file in the wheel."""
    return (_directory("deploy") / name).read_text(encoding="utf-8")


def _texts(kind: str) -> dict[str, str]:
    """Read the YAML and JSON files in one of the directories that ship with Pistage, and return their text by file
    name.

    `kind` is the name of the directory.
    """
    found = sorted(_directory(kind).iterdir(), key=lambda file: file.name)
    return {file.name: file.read_text(encoding="utf-8") for file in found if file.name.endswith(_SUFFIXES)}


def _directory(kind: str) -> Traversable:
    shipped = files(__name__) / kind
    return shipped if shipped.is_dir() else Path(__file__).parents[2] / "conf" / kind


def _name_of(text: str) -> str:
    """Return a predefined action's name without parsing YAML. Shipped actions have it unquoted on its own line."""
    found = _NAME.search(text)
    assert found is not None, "a predefined action has no name"
    return found[1]
