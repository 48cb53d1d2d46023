"""Writes an imported pipeline as readable YAML: a fixed key order, short collections inline, and scripts as blocks.

As in the YAML specification, *block* style puts one item on each line, and *flow* style is `[a, b]` or `{a: b}`.
`is_inside` is True for a value within a flow collection, where more characters need quotes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from pistage.core.values.scalars import ScalarKind, kind_of
from pistage.importers.conversion import Draft
from pistage.value import Frozen

#: The draft key that holds the original source of a `todo`. It is written as a comment.
ORIGINAL: Final = "#"
#: The order in which keys are written. `#` is `ORIGINAL`, and `x-` stands for every key that defines an anchor.
_ORDER: Final = """name description todo # on schedule inputs dep call with concurrency needs when changed paths deploys
    approve may_fail matrix fail_fast max_parallel agent image user tools pull docker compat shell checkout workspace
    timeout retry on_partition services workdir env secrets provider_token files cache build run steps x- tasks outputs
    artifacts reports""".split()  # noqa: SIM905 - as a list it would fill a screen
_WIDTH: Final = 100
#: A string that may need no quotes: it starts like a word or a path, and does not end with a space or a colon.
_PLAIN: Final = re.compile(r"(?:[^\W\d]|[./]\w|\./|~/)[^\n]*(?<![\s:])")
_YAML_1_1_BOOLEAN: Final = re.compile(r"y|n|yes|no|on|off", re.IGNORECASE)  # editors treat these as booleans


class Anchored(Frozen, kw_only=False):
    """A value that is written once, as a YAML anchor under the draft's key `x-NAME`, and elsewhere as an alias.

    A step that equals `value` also becomes an alias.
    """

    name: str
    value: Any


def yaml_of(draft: Draft, comments: list[str]) -> str:
    """Render a draft as a pipeline file, with `comments` at the top."""
    tasks = dict(draft.get("tasks", {}))
    if "todo" in draft:
        if "run" in draft:  # a pipeline that is a single script first becomes a task
            tasks["main"] = {"steps": [{"run": draft["run"]}]}
        tasks = _blocked_by_todo(tasks, draft["todo"])
        draft = draft | {"todo": None, "run": ""}  # `_ordered` drops keys with empty values
    anchors = [one for one in draft.values() if isinstance(one, Anchored)]
    tasks = {name: _ordered(_with_steps(task, anchors)) for name, task in tasks.items()}
    lines = (*map(_comment, comments), *_block(_ordered(draft | {"tasks": tasks})))
    return "".join(f"{line}\n" for line in lines)


def _blocked_by_todo(tasks: dict[str, Any], todo: Any) -> dict[str, Any]:
    """Add a first task with the pipeline's `todo`, and make the tasks without dependencies need that task.

    A `todo` marks something that was not converted, and must keep the pipeline from running. It has that effect only
    in place of a command, so it needs a task of its own.
    """
    candidates = ["todo", *(f"{name}-todo" for name in tasks)]
    todo_name = next(name for name in candidates if name not in tasks)
    blocked = {name: task | {"needs": task.get("needs") or [todo_name]} for name, task in tasks.items()}
    return {todo_name: {"todo": todo}} | blocked


def _with_steps(task: Draft, anchors: list[Anchored]) -> Draft:
    """Prepare an imported task for writing as YAML.

    If it has a `todo` note about something that was not converted, the note becomes its first step.
    """
    todos = [{"todo": task["todo"], ORIGINAL: task.get(ORIGINAL)}] if "todo" in task else []
    steps = [_written_step(one, anchors) for one in (*todos, *task.get("steps", ()))]
    return task | {"todo": None, ORIGINAL: None, "steps": steps}


def _written_step(step: Draft, anchors: list[Anchored]) -> Draft | Anchored:
    for anchor in anchors:
        if anchor.value == step:
            return anchor
    return _ordered(step)


def _ordered(draft: Draft) -> Draft:
    """Sort the keys and drop those with empty values. Also trim `run`, and unwrap a `todo` list with one item."""
    if isinstance(draft.get("run"), str):  # blank lines around a script have no effect, and would require quoting
        script = draft["run"].strip("\n")
        draft = draft | {"run": f"{script}\n" if "\n" in script else script}
    keys = sorted((key for key, value in draft.items() if value not in ({}, [], None, "")), key=_position)
    ordered = {key: draft[key] for key in keys}
    if len(ordered.get("todo", ())) == 1:
        ordered["todo"] = ordered["todo"][0]
    return ordered


def _position(key: str) -> int:
    return _ORDER.index("x-" if key.startswith("x-") else key)


def _comment(text: str) -> str:
    return f"# {''.join(char if char.isprintable() else ' ' for char in text)}".rstrip()


def _block(value: Any) -> Iterator[str]:
    """Yield the lines of a mapping or a list in YAML block style."""
    return _block_list(value) if isinstance(value, list) else _block_mapping(value)


def _block_list(items: list[Any]) -> Iterator[str]:
    for item in items:
        if isinstance(item, str) and "\n" in item and _fits_block(item):
            lines = [_block_indicator(item), *item.splitlines()]
        elif _is_long(item):
            lines = list(_block(item))
        else:
            lines = [_flow(item, is_inside=False)]
        first, *rest = lines
        yield f"- {first}"
        yield from _indented(rest)


def _block_mapping(mapping: Mapping[str, Any]) -> Iterator[str]:
    for key, item in mapping.items():
        name = "on" if key == "on" else _scalar(key, is_inside=True)  # `_scalar` would quote `on` as a boolean
        if key == ORIGINAL:
            yield from map(_comment, _block(item) if isinstance(item, dict) else [_flow(item)])
        elif isinstance(item, Anchored) and key == f"x-{item.name}":  # the anchor's definition
            yield from _block_entry(key, f"{name}: &{item.name}", item.value)
        else:
            yield from _block_entry(key, f"{name}:", item)


def _block_entry(key: str, prefix: str, value: Any) -> Iterator[str]:
    """Yield the lines of one entry of a mapping. `prefix` is the text before the value, such as `image:`."""
    if isinstance(value, str) and _fits_block(value):
        yield f"{prefix} {_block_indicator(value)}"
        yield from _indented(value.splitlines())
    elif _is_long(value) or _is_always_block(key, value):
        yield prefix
        yield from _indented(_block(value))
    else:
        yield f"{prefix} {_flow(value, is_inside=False)}"


def _block_indicator(text: str) -> str:
    return "|" if text.endswith("\n") else "|-"


def _is_always_block(key: str, value: Any) -> bool:
    return key in {"tasks", "steps", "run"} and isinstance(value, Mapping | list) and bool(value)


def _indented(lines: Iterator[str] | list[str]) -> Iterator[str]:
    return (f"  {line}" if line else line for line in lines)


def _is_long(value: Any) -> bool:
    """Return whether a value needs block style: it is a task or step, or too wide to follow its key on one line."""
    if isinstance(value, Mapping) and value.keys() & {"steps", "run", "build", "dep", "todo"}:
        return True
    return isinstance(value, Mapping | list) and len(_flow(value)) > _WIDTH - 20  # leaves room for indentation and key


def _fits_block(text: str) -> bool:
    """Return whether to write a string as a literal block (`|`).

    That helps if it has several lines, or is long and has both kinds of quote. It is avoided if the string has
    unprintable characters, starts with whitespace or ends in a blank line, because a plain `|` may not preserve those.
    """
    is_printable = text.replace("\n", "").replace("\t", "").isprintable()
    ends_in_line_of_blanks = re.search(r"\n[ \t]+\n?\Z", text) is not None
    has_both_quotes = "'" in text and '"' in text
    is_worth_it = "\n" in text.strip() or (len(text) > 40 and has_both_quotes)
    if not is_printable or ends_in_line_of_blanks or not is_worth_it:
        return False
    return not text[0].isspace() and not text.endswith("\n\n")


def _flow(value: Any, *, is_inside: bool = True) -> str:
    if isinstance(value, Anchored):
        return f"*{value.name}"
    if isinstance(value, Mapping):
        entries = ", ".join(f"{_flow(key)}: {_flow(item)}" for key, item in value.items())
        return "{" + entries + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_flow, value))}]"
    return _scalar(value, is_inside=is_inside) if isinstance(value, str) else json.dumps(value)


def _scalar(text: str, *, is_inside: bool) -> str:
    """Write a string without quotes if YAML reads it back unchanged, and otherwise in the quotes that suit it best."""
    if not text.isprintable():
        return '"' + "".join(map(_double_quoted, text)) + '"'
    # Inside a flow collection, any bracket, comma, `:`, `?` or `#` needs quotes. Elsewhere only ": " and " #" do.
    syntax = r"[][{},:?#]" if is_inside else r": | #"
    has_yaml_syntax = re.search(syntax, text) or _YAML_1_1_BOOLEAN.fullmatch(text)
    # The second pattern matches durations such as `30s`. It leaves out e, o and x, which occur in YAML's numbers.
    is_word = _PLAIN.fullmatch(text) or re.fullmatch(r"\d+[a-df-np-wyz]", text)
    if is_word and kind_of(text) is ScalarKind.TEXT and not has_yaml_syntax:
        return text
    if "'" in text and not re.search(r'["\\]', text):  # double quotes need no escapes here
        return f'"{text}"'
    return "'" + text.replace("'", "''") + "'"


def _double_quoted(char: str) -> str:
    """Return a character as it is written in a YAML string in double quotes."""
    if char.isprintable() or char < " ":
        return json.dumps(char, ensure_ascii=False)[1:-1]  # YAML accepts JSON's escapes; the slice drops the quotes
    return f"\\U{ord(char):08x}"
