"""Type-checked readers for individual values of a pipeline file, which report invalid values as diagnostics.

Each function returns None after an error. It also returns None, without an error, for a value that is still unknown
because its template needs a missing parameter.

`label` is the name of a value in messages, such as "concurrency.limit". A `Level` is a kind of mapping, such as a task
or a step, with the keys that it accepts. `level.what` is its name in messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from enum import StrEnum

from pistage.core import limits
from pistage.core.definition.document.declaration import NOTE, Level
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_hints import hint_for_value
from pistage.core.definition.document.misplaced_work import MISPLACED_EVENT, check_values, find_work, has_events
from pistage.core.definition.document.names import HINT, problem_of_name, with_plain_spaces
from pistage.core.definition.document.units import split_command_line
from pistage.core.definition.document.unknown_keys import explain_unknown_key
from pistage.core.plans.engine_strings import Alphabet
from pistage.core.values.durations import seconds_of
from pistage.core.values.nodes import (
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    describe_text,
    is_null,
    is_true,
    shortened,
)
from pistage.core.values.scalars import ScalarKind, kind_of
from pistage.core.values.text import strip_invisible
from pistage.errors import closest_match


def describe_node(node: Node) -> str:
    """Describe a node for an error message, such as "a list" or "the number 3"."""
    match node:
        case MapNode():
            return "a mapping"
        case ListNode():
            return "a list"
        case ScalarNode(kind=ScalarKind.NULL):
            return "nothing"
        case ScalarNode(kind=ScalarKind.TEXT):
            return describe_text(node.text)
        case ScalarNode(kind=ScalarKind.BOOLEAN):
            return f"the boolean {node.text}"
        case ScalarNode():
            return f"the number {node.text}"


def wrong_kind(report: DocumentReport, node: Node, label: str, expected: str, hint: str) -> None:
    """Report that the value of `label` has the wrong type. A value in another tool's form gets its own hint."""
    hint = hint_for_value(label, node) or hint
    report.error(node, "wrong-kind", f"{label} must be {expected}, not {describe_node(node)}", hint)


def _quoting(node: Node) -> str:
    return f"quote it: '{shortened(node.text, 40)}'" if isinstance(node, ScalarNode) else "write a single string there"


def text_field(report: DocumentReport, node: Node | None, label: str) -> str | None:
    """Read a non-empty string."""
    if node is None or _is_unknown(node):
        return None
    if not isinstance(node, ScalarNode) or node.kind is not ScalarKind.TEXT:
        wrong_kind(report, node, label, "a string", _quoting(node))
        return None
    if not node.text.strip():
        report.error(node, "empty", f"{label} is empty", f"write a value, or remove '{label}'")
        return None
    return node.text


def check_unused_text(report: DocumentReport, node: Node | None, label: str) -> None:
    """Warn about an invalid string that this run does not use. In a run that uses it, `text_field` would reject it."""
    is_valid = isinstance(node, ScalarNode) and node.kind is ScalarKind.TEXT and bool(node.text.strip())
    if node is None or is_valid:
        return
    is_blank = isinstance(node, ScalarNode) and (node.kind is ScalarKind.NULL or not node.text.strip())
    hint = f"write a value, or remove '{label}'" if is_blank else _quoting(node)
    report.warn(node, "wrong-kind", f"{label} must be a non-empty string", hint)


def scalar_field(report: DocumentReport, node: Node | None, label: str) -> str | None:
    """Read any scalar as a string, as needed for environment variables, where numbers and booleans are strings."""
    if node is None or _is_unknown(node):
        return None
    if not isinstance(node, ScalarNode):
        wrong_kind(report, node, label, "a single value", "write one string, number or boolean")
        return None
    if node.kind is ScalarKind.BOOLEAN:
        return "true" if is_true(node) else "false"
    return "" if node.kind is ScalarKind.NULL else node.text


def boolean_field(report: DocumentReport, node: Node | None, label: str, default: bool = False) -> bool:
    """Read `true` or `false`. Return `default` if the value is absent, unknown or invalid."""
    if node is None or _is_unknown(node):
        return default
    if not isinstance(node, ScalarNode) or node.kind is not ScalarKind.BOOLEAN:
        is_quoted = isinstance(node, ScalarNode) and kind_of(node.text) is ScalarKind.BOOLEAN
        hint = "write it without quotes" if is_quoted else "write true or false"
        wrong_kind(report, node, label, "true or false", hint)
        return default
    return is_true(node)


def count_field(report: DocumentReport, node: Node | None, label: str, most: int, least: int = 0) -> int | None:
    """Read an integer from `least` to `most`."""
    if node is None or _is_unknown(node):
        return None
    text = strip_invisible(node.text) if isinstance(node, ScalarNode) else ""
    if text.isascii() and text.isdigit() and len(text) < 10:  # a huge number is rejected without converting it
        number = int(text)
        if least <= number <= most:
            return number
    hint = f"for example, write {least}" if least else "write digits only"
    wrong_kind(report, node, label, f"a whole number from {least} to {most}", hint)
    return None


def choice_field[E: StrEnum](report: DocumentReport, node: Node | None, label: str, choices: type[E]) -> E | None:
    """Read one of the values of the enum `choices`."""
    if node is None or _is_unknown(node):
        return None
    known = [choice.value for choice in choices]
    if isinstance(node, ScalarNode) and strip_invisible(node.text) in known:
        return choices(strip_invisible(node.text))
    near = closest_match(node.text, known) if isinstance(node, ScalarNode) else None
    expected = f"{', '.join(known[:-1])} or {known[-1]}"
    wrong_kind(report, node, label, expected, f"did you mean '{near}'?" if near else "write one of them")
    return None


def measure_field[T](
    report: DocumentReport,
    node: Node | None,
    label: str,
    parse: Callable[[str], T | None],
    *,
    expected: str,
    sample: str,
) -> T | None:
    """Read a quantity, such as a memory size, by applying `parse` to a scalar's text.

    If `parse` returns None, report an error and return None. The error describes what was `expected`, and shows
    `sample` as a valid example.
    """
    if node is None or _is_unknown(node):
        return None
    value = None
    if isinstance(node, ScalarNode) and node.kind not in (ScalarKind.NULL, ScalarKind.BOOLEAN):
        value = parse(strip_invisible(node.text))
    if value is None:
        wrong_kind(report, node, label, expected, f"for example, write {sample}")
    return value


def duration_field(report: DocumentReport, node: Node | None, label: str) -> float | None:
    """Read a duration and return it in seconds. It must be positive and at most limits.TASK_TIMEOUT_MAX_S."""

    def parse(text: str) -> float | None:
        seconds = seconds_of(text)
        return seconds if seconds is not None and 0 < seconds <= limits.TASK_TIMEOUT_MAX_S else None

    return measure_field(
        report, node, label, parse, expected="a duration up to 7d: 90s, 10m, 1h30m or a number of seconds", sample="10m"
    )


def user_field(report: DocumentReport, node: Node | None, label: str = "user") -> str | None:
    """Read a container user: a name or a number, optionally with a group."""
    text = scalar_field(report, node, label)
    if text is None or node is None:
        return None
    if not text or not Alphabet.USER.allows(text) or len(text) > 100:
        report.error(
            node, "bad-user", f"'{shortened(text)}' is not a valid user", "write a name or a number, as in 1000:1000"
        )
        return None
    return text


def command_line_field(report: DocumentReport, node: Node | None, label: str) -> tuple[str, ...] | None:
    """Read a command line, given as a list of arguments or as a string that is split as a shell would split it."""
    if node is None or _is_unknown(node):
        return None
    if isinstance(node, ListNode):
        words = [scalar_field(report, item, f"an argument of {label}") for item in node.items]
        return _if_all_valid(words)
    text = text_field(report, node, label)
    words_of_text = None if text is None else split_command_line(text)
    if text is not None and words_of_text is None:
        report.error(node, "bad-command", f"{label} has an unclosed quote", "close it, or write a list of arguments")
    return words_of_text


def map_field(
    report: DocumentReport,
    node: Node | None,
    label: str,
    expected: str = "a mapping",
    hint: str = "write 'name: value' lines below it",
) -> MapNode | None:
    """Return the node if it is a mapping, and report an error if it has another type."""
    if node is None or isinstance(node, MapNode):
        return node
    if not _is_unknown(node):
        wrong_kind(report, node, label, expected, hint)
    return None


def list_field(report: DocumentReport, node: Node | None, label: str, expected: str = "a list") -> tuple[Node, ...]:
    """Return the items of a list node, or an empty tuple if the node is absent or not a list."""
    if node is None:
        return ()
    if isinstance(node, ListNode):
        return node.items
    if not _is_unknown(node):
        wrong_kind(report, node, label, expected, "write '- …' lines below it")
    return ()


def strings_field(report: DocumentReport, node: Node | None, label: str) -> tuple[str, ...] | None:
    """Read a string or a list of strings. Return None if the node is absent or any item is invalid or unknown."""
    if node is None or _is_unknown(node):
        return None
    if isinstance(node, ListNode):
        texts = [text_field(report, item, f"a line of {label}") for item in node.items]
        if not texts:
            report.error(node, "empty", f"{label} is empty", f"write a value, or remove '{label}'")
            return None
        return _if_all_valid(texts)
    if not isinstance(node, ScalarNode) or node.kind is not ScalarKind.TEXT:
        wrong_kind(report, node, label, "a string or a list of strings", _quoting(node))
        return None
    text = text_field(report, node, label)
    return None if text is None else (text,)


def name_field(report: DocumentReport, node: Node | None, owner: SourcePosition, label: str = "name") -> str | None:
    """Read a name, which must be one line of at most limits.NAME_CHARS_MAX characters.

    If the name is missing, the error points to `owner`, the position of the enclosing mapping.
    """
    if node is None or (isinstance(node, ScalarNode) and node.kind is ScalarKind.NULL):
        report.error(node or owner, "no-name", f"'{label}' is missing", f"add '{label}: …'")
        return None
    text = text_field(report, node, label)
    if text is not None and (problem := problem_of_name(text)):
        report.error(node, "bad-name", f"{label} {problem}", HINT)
        return None
    return None if text is None else with_plain_spaces(text)


def check_keys(report: DocumentReport, node: MapNode, level: Level) -> None:
    """Report the keys of a mapping that are not valid at `level`, as slips (see `DocumentReport.slip`).

    `check_values` then reports keys that are indented too far, and so have become part of a valid key's value.
    """
    found = unknown_keys_in(node, level)
    for key in found[: limits.FINDINGS_MAX]:
        _report_unknown_key(report, node, key, level)
    if len(found) > limits.FINDINGS_MAX:  # the remaining keys are unchecked and might contain commands
        message = f"{level.what} has more than {limits.FINDINGS_MAX} unknown keys"
        # The empty `effect` keeps a warning from ending in "; it is ignored".
        report.slip(node, "unknown-key", message, "start the names of custom keys with 'x-'", effect="")
    check_values(report, node, level)


def unknown_keys_in(node: MapNode, level: Level) -> list[str]:
    """Return the keys of a mapping that are neither valid at `level` nor custom keys, such as `x-note`."""
    return [key for key in node.keys if key not in level.keys and not re.match(NOTE, key)]


def with_canonical_keys(report: DocumentReport, node: MapNode, spellings: Iterable[tuple[str, ...]]) -> MapNode:
    """Return a copy of the mapping in which every alias is replaced by its canonical key.

    Each tuple in `spellings` lists the spellings of one key, with the canonical one first. Using two spellings of the
    same key is an error.
    """
    canonical_of = {spelling: row[0] for row in spellings for spelling in row}
    entries: dict[str, Node] = {}
    keys: dict[str, ScalarNode] = {}
    for key, item in node.entries.items():
        name = canonical_of.get(key, key)
        # A spelling with a null value counts as absent: it neither replaces the other one nor conflicts with it.
        if name in entries and is_null(item):
            continue
        if name in entries and not is_null(entries[name]):
            report.error(
                node.keys[key], "repeated-key", f"'{keys[name].text}' and '{key}' are the same key", "keep one of them"
            )
            continue
        entries[name] = item
        keys[name] = node.keys[key]
    return MapNode(entries=entries, keys=keys, line=node.line, column=node.column, path=node.path)


def _report_unknown_key(report: DocumentReport, node: MapNode, key: str, level: Level) -> None:
    value = node.entries[key]
    # `homes` says where each key belongs, such as "a task or a step", for the message about a misplaced key.
    explanation = explain_unknown_key(key, level, _summary_of(value), report.lint_report.homes)
    unrecognized = f"the key '{shortened(key)}' is not recognized in {level.what}"
    # `work` is a key inside the value that shows a wrong indentation: a command such as `run`, or a guard.
    work = find_work(report, node.keys[key], value) if explanation.is_unexplained else None
    if work:
        hint = "correct its indentation or its name; to keep it as a note, start its name with 'x-'"
        message = f"{unrecognized}, but contains '{work.text}' on line {work.line}"
        report.slip(node.keys[key], explanation.code, message, hint)
    elif has_events(key, value) and level.what == "a pipeline file":
        hint = "events belong in the top-level 'on', as in on: {push: main}"
        report.slip(node.keys[key], MISPLACED_EVENT, unrecognized, hint)
    elif level.is_pipeline and is_null(value):  # programs that write JSON include the fields that are not set
        report.warn(node.keys[key], explanation.code, explanation.message, explanation.hint)
    else:
        add_finding = report.error if explanation.was_never_accepted else report.slip
        add_finding(node.keys[key], explanation.code, explanation.message, explanation.hint)


def _is_unknown(node: Node) -> bool:
    return isinstance(node, ScalarNode) and node.is_unknown


def _if_all_valid(texts: list[str | None]) -> tuple[str, ...] | None:
    """Return the parsed items of a list, or None if any of them is None."""
    if None in texts:
        return None
    return tuple(text for text in texts if text is not None)


def _summary_of(value: Node) -> str:
    """Summarize a value for `explain_unknown_key`.

    A scalar gives its text, any list gives "[", and a mapping with the keys `a` and `b` gives "{a b".
    """
    if isinstance(value, ScalarNode):
        return value.text
    return "{" + " ".join(value.keys) if isinstance(value, MapNode) else "["
