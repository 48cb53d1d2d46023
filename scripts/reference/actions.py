"""The page of the predefined actions, made from their files: what each does, its inputs and its example."""

from __future__ import annotations

import re
from collections.abc import Iterator

from pistage.core.definition import declared_inputs, form_schema
from pistage.core.definition.inputs import Input, InputType
from pistage.core.definition.templates.values import Number, Value
from pistage.predefined import predefined_actions
from scripts.reference.markdown import cell, code, prose, sentence, table

#: A paragraph of the comment that a file begins with, and a parameter that one describes.
_PARAGRAPH = re.compile(r"(?:^#   .*\n)+", re.MULTILINE)
_DESCRIBED = re.compile(r"^(\w+)  +(.*(?:\n  .*)*)", re.MULTILINE)


def actions() -> str:
    """A table of all, and a section for each."""
    about = {name: _about(text) for name, text in predefined_actions().items()}
    rows = [(f"[{name}](#{name.lower().replace(' ', '-')})", cell(_first(said))) for name, said in about.items()]
    sections = (_section(name, text, about[name]) for name, text in predefined_actions().items())
    return "\n\n".join([table(("Action", "Description"), *rows), *sections])


def example_of(text: str) -> str:
    """The definition in an action's comment; "" if there is none."""
    return next((one for one in _paragraphs(text) if one.startswith("name: ")), "")


def _section(name: str, text: str, about: str) -> str:
    image = re.search(r"^image: (\S+)$", text, re.MULTILINE)
    assert image is not None, "a predefined action has no image"
    parts = [
        f"## {name}",
        f"{prose(about)} It runs in `{image[1]}`.{_effects(text)}",
        table(("Input", "Default", "Description"), *_inputs(text)),
    ]
    if example := example_of(text):
        parts.append(f"<!-- planned only: tests of the actions run them -->\n```yaml\n{example}```")
    return "\n\n".join(parts)


def _effects(text: str) -> str:
    """Return a sentence on whether a task that calls the action can have `reuse`; "" if it always can."""
    declared = re.search(r'^effects: "?(.+?)"?$', text, re.MULTILINE)
    assert declared is not None, "a predefined action does not declare its effects"
    if declared[1] == "false":
        return ""
    return " It rules out `reuse`" + ("." if declared[1] == "true" else f" if `{declared[1]}`.")


def _about(text: str) -> str:
    return _marked(sentence(str(form_schema(text)["description"])))


def _marked(text: str) -> str:
    """The text with the names of environment variables as code."""
    return re.sub(r"(`[^`]*`)|\b([A-Z][A-Z0-9_]{7,})", lambda found: found[1] or f"`{found[2]}`", text)


def _first(text: str) -> str:
    return re.split(r"(?<=\w\w\.) ", text)[0]


def _paragraphs(text: str) -> list[str]:
    comment = text[: text.index("\nname: ") + 1]
    return [re.sub(r"^#   ", "", found, flags=re.MULTILINE) for found in _PARAGRAPH.findall(comment)]


def _inputs(text: str) -> Iterator[tuple[str, str, str]]:
    if (declared := declared_inputs(text)) is not None:
        for one in declared.entries.values():
            default = "required" if one.is_required else _shown(one.default)
            yield code(one.name), default, cell(_marked(sentence(one.description + _values(one))))
        return
    # Older ones describe their parameters in the comment: with `inputs` they would refuse others, which they ignore.
    schema = form_schema(text)
    defaults = schema["properties"]
    assert isinstance(defaults, dict)
    described = {
        name: said for part in _paragraphs(text) for name, said in _DESCRIBED.findall(part) if name in defaults
    }
    for name, default in defaults.items():
        shown = _shown(default["default"]) if "default" in default else "required"
        yield code(name), shown, cell(_marked(sentence(described[name].removesuffix("; required"))))


def _shown(value: Value) -> str:
    match value:
        case None | "" | []:
            return ""
        case bool():
            return code(str(value).lower())
        case Number():
            return code(value.text)
        case _:
            return code(str(value))


def _values(one: Input) -> str:
    return (
        f" ({', '.join(f'`{option}`' for option in one.domain.options)})" if one.domain.type is InputType.ENUM else ""
    )
