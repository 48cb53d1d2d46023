"""Finds commands and guards that wrong indentation has moved to a place where they have no effect.

Such a place is an unknown key, a mapping of free names such as `env`, or a multi-line string.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Final

from pistage.core.definition.document.declaration import NOTE, Level
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.unknown_keys import GUARDS, WORK
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, is_null, shortened

#: The code of a finding about repository events outside the top-level `on`.
MISPLACED_EVENT: Final = "misplaced-event"
_NESTED: Final = "nested-key"
_EVENTS: Final = frozenset({"push", "pull_request"})
#: Mappings whose keys the author chooses. The other ones reject a misplaced key because of its value.
_FREE_NAMES: Final = ("env", "environment", "secrets", "with", "settings", "matrix", "artifacts", "files")
_VARIABLES: Final = frozenset({"env", "environment", "secrets"})
_TEXTS: Final = frozenset({"description", "todo", "title", "message", "stdin"})
#: Keys whose value is prose, even if it starts like a command.
_PROSE: Final = re.compile(r"comment|note|doc|desc|summary|help|usage|example|purpose|reason|label|tag|name", re.I)
_COMMAND: Final = re.compile(
    r"""\.\.?/\S+(\.sh|\.py|\ .*|/[\w-]+)?$ | [\w./-]+\.sh\b | [a-z][\w./-]*\ (.*\ )?(&&|\|\|?|--?[a-z][\w=-]*)(\ |$)
    | (make|pytest|tox|mypy)$
    | (echo|exit|cd|test|sh|bash|make|python3?|pytest|pip|uv|ruff|mypy|npm|npx|yarn|pnpm|node|go|cargo|mvn|gradle
       |docker|git|curl|kubectl|helm|terraform)\ """,
    re.VERBOSE,
)
_KEY_LINE: Final = re.compile(r"^ *(- +)?(\w+):(?: (.*)|$)", re.MULTILINE)
#: Parts of a script that are data: here-documents and quoted strings.
_DATA: Final = re.compile(
    r"""<<-?\ *\\?['"]?(\w+).*?(?:^\s*\1$|\Z) | \\. | \#[^\n]* | '[^']*(?:'|\Z) | "(?:\\.|[^"\\])*"?""",
    re.VERBOSE | re.MULTILINE | re.DOTALL,
)


def describe_work(report: DocumentReport, key: ScalarNode, value: Node) -> str | None:
    """Describe the command or guard in the value of an ignored key. Return None if there is none."""
    if (found := _find_work(report, key, value)) is not None:
        return f"'{found.text}' on line {found.line}"
    items = value.items if isinstance(value, ListNode) else (value,)
    has_command = any(isinstance(item, ScalarNode) and _COMMAND.match(item.text[:200]) for item in items)
    return "a command" if has_command and not _PROSE.search(key.text) and not _is_aliased(report, key, value) else None


def has_events(key: str, value: Node) -> bool:
    """Check whether a key that is not the top-level `on` is a repository event, or a misspelled or misplaced `on`."""
    items = value.keys.values() if isinstance(value, MapNode) else getattr(value, "items", (value,))
    return key in _EVENTS or (len(key) <= 3 and any(getattr(item, "text", "") in _EVENTS for item in items))


def check_values(report: DocumentReport, node: MapNode, level: Level) -> None:
    """Report keys that are indented too far, and have become part of the value of a known key."""
    last = next(reversed(node.entries), "")
    if level.what == "a step" and last in level.keys and _is_blank(node.entries[last]):
        hint = "remove it; if it is the name of a task, indent it less"
        report.warn(node.keys[last], _NESTED, f"'{last}' at the end of a step has no value", hint)
    for key, value in node.entries.items():
        if key not in level.keys:
            continue
        if key not in _TEXTS:
            _check_items(report, key, value)
        if key in _TEXTS and (found := _find_work(report, node.keys[key], value)):
            _report_nested(report, found, key, is_error=True)
        elif isinstance(value, ScalarNode) and key in {"run", "script", "description", "message"}:
            _check_lines(report, key, value)
        elif isinstance(value, MapNode) and key in _FREE_NAMES and not (key == "with" and node.get("dep")):
            for names in (value, *_matrix_rows(value)) if key == "matrix" else (value,):
                _check_names(report, key, names, level)


def is_misplaced(report: DocumentReport, key: ScalarNode, value: Node) -> bool:
    """Check whether an entry in a mapping of free names looks like a guard, a step or a task."""
    return key.text in {*GUARDS, "run", "dep"} or _find_work(report, key, value) is not None


def _check_names(report: DocumentReport, parent: str, names: MapNode, level: Level) -> None:
    source = report.source
    for name, value in names.entries.items():
        key = names.keys[name]
        if source is None or (parent == "matrix" and name in {"include", "exclude"}):
            continue
        is_event = name == "on" and has_events(name, value)
        is_work = is_event or (not is_null(value) and is_misplaced(report, key, value))
        is_setting = name in level.keys and (parent in _VARIABLES or name in {"concurrency", "schedule", "after", "on"})
        if (is_work or is_setting) and not source.is_quoted(key) and name.lower() not in source.references:
            is_plausible = name == "paths" and parent in {"with", "settings", "artifacts"}
            if is_plausible and name == next(iter(names.entries)):
                continue  # a key that is indented too far follows another entry
            code = MISPLACED_EVENT if is_event else _NESTED
            _report_nested(report, key, parent, is_error=is_work and not is_plausible, code=code)


def _report_nested(
    report: DocumentReport, key: ScalarNode, parent: str, *, is_error: bool, code: str = _NESTED
) -> None:
    message = f"'{shortened(key.text)}' is inside '{parent}', so it is only a name there"
    hint = "indent it less" + ("; if the name is intended, put it in quotes" if parent in _FREE_NAMES else "")
    if is_error:
        report.slip(key, code, message, hint, effect="")
    else:
        report.warn(key, code, message, hint)


def _check_lines(report: DocumentReport, key: str, value: ScalarNode) -> None:
    """Report a key that has become a line of a block scalar. Only in a shell script is that certainly a mistake."""
    if report.source is None or not _KEY_LINE.search(value.text) or not report.source.is_block(value):
        return
    text = _DATA.sub(lambda data: re.sub(".", "_", data[0]), value.text) if key in {"run", "script"} else value.text
    for found in _KEY_LINE.finditer(text):
        is_work = found[2] in GUARDS | WORK
        # In Python and JavaScript, `name: value` is common, but rarely the last line or without a value.
        is_unusual = key == "run" or found[1] or not found[3] or not text[found.end() :].strip()
        if is_work or (is_unusual and found[2] in report.lint_report.homes):
            at = SourcePosition(line=value.line + 1 + text.count("\n", 0, found.start()), path=value.path)
            note = partial(report.slip, effect="") if is_work and key == "run" else report.warn
            note(at, _NESTED, f"'{found[2]}:' is a line of the text of '{key}', not a key", "indent it less")
            return


def _check_items(report: DocumentReport, key: str, value: Node) -> None:
    """Report list items that YAML has joined into one string because of their indentation or a missing dash."""
    hint = "start each item with '- ' in the same column; if one string is intended, put it in quotes"
    for item in value.items if isinstance(value, ListNode) else (value,):
        if isinstance(item, ScalarNode) and len(item.rows) > 1:
            message = f"{len(item.rows)} lines of '{key}' are read as one string: {shortened(item.text)}"
            if any(row.startswith("- ") for row in item.rows[1:]):
                report.slip(item, "joined-items", message, hint, effect="")
            elif item is not value and key != "run":  # `check_shell_text` knows how commands continue
                report.warn(item, "joined-items", message, hint)


def _is_blank(node: Node) -> bool:
    return isinstance(node, ScalarNode) and is_null(node) and not node.text


def _matrix_rows(matrix: MapNode) -> Iterator[MapNode]:
    for rows in (matrix.get("include"), matrix.get("exclude")):
        yield from (row for row in getattr(rows, "items", ()) if isinstance(row, MapNode))


def _find_work(report: DocumentReport, outer: ScalarNode, value: Node) -> ScalarNode | None:
    """Find the first command or guard at any depth of `value`, except in custom keys and in templates for aliases."""
    if isinstance(value, ListNode):
        return next(filter(None, (_find_work(report, outer, item) for item in value.items)), None)
    if not isinstance(value, MapNode):
        return None
    for name, item in value.entries.items():
        if is_null(item) or re.match(NOTE, name):
            continue
        # GitHub's `defaults: {run: {shell: bash}}` has no command.
        is_work = (name in WORK or name in GUARDS) and not (name == "run" and isinstance(item, MapNode))
        if is_work and not any(_is_aliased(report, outer, one) for one in (item, *value.keys.values())):
            return value.keys[name]
        if not is_work and (found := _find_work(report, outer, item)):
            return found
    return None


def _is_aliased(report: DocumentReport, outer: ScalarNode, node: Node) -> bool:
    """Check whether `node` is written inside the key `outer`, and an alias uses it somewhere else."""
    if report.source is None or (node.line, node.column) < (outer.line, outer.column):
        return False
    return report.source.count_uses(node) > report.source.count_uses(outer)
