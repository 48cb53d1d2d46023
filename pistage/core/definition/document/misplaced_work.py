"""Detection of indentation mistakes that move a command or a guard (`when`, `needs`, ...) to where it has no effect.

The command or guard can end up under an unknown key, in a free-form mapping such as `env`, or in a multi-line string
(see `keys_in_text`). A free-form mapping can contain any name, so quotes around a key say that it is
intended there. For example, this defines a variable named `when`, and the step runs unconditionally:

    - run: ./deploy
      env:
        STAGE: production
        when: .git.branch == 'main'

`WORK` has the keys that define what runs, such as `run` and `steps`. `GUARDS` has those that decide whether it runs:
`when`, `needs`, `approve`, `paths`, `changed`, and `deploys` and `retires`, which deploy to or remove an environment.

`report.slip` reports an error when a file is submitted, and a warning in a stored file. By default
it appends "; it is ignored" to the warning. This module passes `effect=""` to omit that, because the misplaced text is
still used, for example as a variable.

`report.source` is the file's raw text. If it is None, the checks that need the layout of the text find nothing.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core.definition.document.declaration import NOTE, Level
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.keys_in_text import NESTED_KEY, check_keys_in_text
from pistage.core.definition.document.unknown_keys import GUARDS, WORK
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_null, shortened

#: The code of a diagnostic about repository events outside the top-level `on`.
MISPLACED_EVENT: Final = "misplaced-event"
_EVENTS: Final = frozenset({"push", "pull_request"})
#: Mappings in which the author chooses the key names. In any other mapping, a misplaced key is caught because its value
#: is invalid there.
_FREE_FORM_KEYS: Final = ("env", "environment", "secrets", "with", "settings", "matrix", "artifacts", "files", "agent")
#: Keys whose value is free text.
_FREE_TEXT_KEYS: Final = frozenset({"description", "todo", "title", "message", "stdin"})
#: Keys that are reported inside any free-form mapping, such as `with`. Other keys, such as `image`, are too common as
#: parameter or setting names.
_SUSPECT_IN_ANY_MAPPING: Final = GUARDS | {"run", "dep", "concurrency", "schedule", "after", "on"}
#: The free-form mappings in which any pipeline key is reported.
_VARIABLE_MAPPINGS: Final = frozenset({"env", "environment", "secrets"})
#: A value of `when` that is clearly a condition: a keyword such as `always`, or an expression that starts with a
#: reference such as `.git.branch`. `not`, `{{` and `(` may come before the reference.
_CONDITION: Final = re.compile(r"(success|failure|always|false)$|(not |\{\{ ?|\()*\.[^\W\d][\w.]*( |$)")


def find_work(report: DocumentReport, outer: ScalarNode, value: Node) -> ScalarNode | None:
    """Return the first key, at any depth of `value`, that is a command or a guard such as `when`.

    `outer` is the key whose value is searched. Return None if there is no such key.

    Custom `x-` keys are skipped. So is a YAML anchor that is used elsewhere through an alias, because it takes effect
    there, and is only defined here.
    """
    if isinstance(value, ListNode):
        for item in value.items:
            if found := find_work(report, outer, item):
                return found
        return None
    if not isinstance(value, MapNode):
        return None
    for name, item in value.entries.items():
        if is_null(item) or re.match(NOTE, name):  # `NOTE` matches `x-` keys and `$schema`
            continue
        if _is_command(name, value) or is_guard(report, name, item):
            # An alias of this value repeats `item`. An alias of the whole mapping also repeats the mapping's keys.
            is_used_elsewhere = any(_is_aliased(report, outer, one) for one in (item, *value.keys.values()))
            if not is_used_elsewhere:
                return value.keys[name]
        elif found := find_work(report, outer, item):
            return found
    return None


def is_guard(report: DocumentReport, name: str, value: Node) -> bool:
    """Return whether a mapping entry appears to be a guard, which is a key such as `when` that restricts when a task
    runs.

    This is stricter than `name in GUARDS`, because the value must be plausible for that guard too. For example,
    `when: nightly` may be ordinary data. `paths` and `changed` never count, because any value of theirs may be.
    """
    if name == "when":
        return isinstance(value, ScalarNode) and _CONDITION.match(value.text) is not None
    if name == "needs":
        return report.source is not None and any(word in report.source.task_names for word in _list_words(value))
    return name in {"approve", "deploys", "retires"} and not is_null(value) and not isinstance(value, ListNode)


def has_events(key: str, value: Node) -> bool:
    """Return whether an unknown top-level key looks like a mistyped trigger: an event such as `push` that belongs under
    `on`, or a misspelling of `on`.
    """
    resembles_on = len(key) <= 3 and re.search("[noNO]", key) is not None  # such as `no`, `in` or `onn`
    return key in _EVENTS or (resembles_on and _names_event(value))


def check_values(report: DocumentReport, node: MapNode, level: Level) -> None:
    """Report keys that are indented too far, and have become part of the value of a known key.

    `level` describes what `node` is, such as a step or a task, and which keys it may have.
    """
    if level.what == "a step":
        _check_last_key_of_step(report, node, level)
    for key, value in node.entries.items():
        if key in level.keys:
            _check_value(report, node, key, value, level)


def _check_value(report: DocumentReport, node: MapNode, key: str, value: Node, level: Level) -> None:
    if key not in _FREE_TEXT_KEYS:
        _check_joined_items(report, key, value)
    elif misplaced_key := find_work(report, node.keys[key], value):  # free text cannot contain a command or a guard
        _report_nested(report, misplaced_key, key)
        return
    if isinstance(value, ScalarNode) and key in {"run", "script", "description", "message"}:
        check_keys_in_text(report, key, value)
    elif isinstance(value, MapNode) and key in _FREE_FORM_KEYS:
        if key == "with" and node.get("dep") is not None:
            return  # the called action chooses these names
        for mapping in _free_form_mappings(key, value):
            _check_free_form_mapping(report, key, mapping, level)


def _check_last_key_of_step(report: DocumentReport, step: MapNode, level: Level) -> None:
    """Warn if a step ends with a key that has no value. A key such as `build:` may be the name of the next task."""
    last = next(reversed(step.entries), "")
    if last in level.keys and _is_blank(step.entries[last]):
        hint = "remove it; if it is the name of a task, indent it less"
        report.warn(step.keys[last], NESTED_KEY, f"'{last}' at the end of a step has no value", hint)


def _free_form_mappings(key: str, value: MapNode) -> list[MapNode]:
    """Return the free-form mapping `value`, and for a matrix also the rows of its `include` and `exclude`."""
    mappings = [value]
    if key == "matrix":
        for rows in (value.get("include"), value.get("exclude")):
            if isinstance(rows, ListNode):
                mappings += [row for row in rows.items if isinstance(row, MapNode)]
    return mappings


def _check_free_form_mapping(report: DocumentReport, parent: str, mapping: MapNode, level: Level) -> None:
    """Report the keys of the enclosing `level` that were accidentally indented into a mapping such as `env`."""
    # The first entry is taken as intended, because the mapping would be empty without it.
    for name, value in list(mapping.entries.items())[1:]:
        key = mapping.keys[name]
        looks_like_task = parent in {"with", "settings"} and find_work(report, key, value) is not None
        is_pipeline_key = name in level.keys or name in GUARDS or name in {"run", "dep"}
        if not (looks_like_task or is_pipeline_key):
            continue
        if not _may_be_misindented(report, name, key):
            continue
        if name == "on" and _names_event(value) and level.what == "a pipeline file":
            _report_nested(report, key, parent, code=MISPLACED_EVENT)
        elif looks_like_task or name in _SUSPECT_IN_ANY_MAPPING or parent in _VARIABLE_MAPPINGS:
            _report_nested(report, key, parent)


def _may_be_misindented(report: DocumentReport, name: str, key: ScalarNode) -> bool:
    """Return whether a key of a free-form mapping may be there by accident.

    The key is intended if it is quoted or inline, or if the file uses its name as a variable or parameter.
    """
    source = report.source
    return source is not None and source.starts_line(key) and name.lower() not in source.references


def _report_nested(report: DocumentReport, key: ScalarNode, parent: str, *, code: str = NESTED_KEY) -> None:
    message = f"'{shortened(key.text)}' is inside '{parent}', so it is only a name there"
    hint = "indent it less" + ("; if the name is intended, put it in quotes" if parent in _FREE_FORM_KEYS else "")
    if parent == "artifacts" and key.text in {"when", "paths"}:
        hint = (
            "an artifact's options go under its name: artifacts: {report: {paths: report.html, when: always}};"
            f" for the task's own '{key.text}', move it out of 'artifacts'"
        )
    report.slip(key, code, message, hint, effect="")


def _check_joined_items(report: DocumentReport, key: str, value: Node) -> None:
    """Report list items that YAML has joined into one string because of their indentation or a missing dash.

    The `rows` of an unquoted scalar are the lines of the file that YAML has joined. For example:

        - a
          - b    # the item is "a - b"
        - c
          d      # the item is "c d"

    Outside a list, only a later line with a dash is reported.
    """
    hint = "start each item with '- ' in the same column; if one string is intended, put it in quotes"
    items = value.items if isinstance(value, ListNode) else (value,)
    for item in items:
        if isinstance(item, ScalarNode) and len(item.rows) > 1:
            message = f"{len(item.rows)} lines of '{key}' are read as one string: {shortened(item.text)}"
            has_dash = any(row.startswith("- ") for row in item.rows[1:])  # a later line looks like an item of its own
            is_in_list = item is not value
            if has_dash or (is_in_list and key != "run"):  # `check_shell_text` handles multi-line commands
                report.slip(item, "joined-items", message, hint, effect="")


def _is_command(name: str, holder: MapNode) -> bool:
    """Return whether the key `name` defines something to run, so that its mapping `holder` is a step or a task."""
    value = holder.entries[name]
    if name == "settings":  # a plugin step needs no command
        return "image" in holder.entries
    if name in {"steps", "tasks", "pipelineTasks"}:  # the last is a key of JSON pipeline files
        return not isinstance(value, ScalarNode)
    # GitHub's `defaults: {run: {shell: bash}}` has no command.
    return name in WORK | {"commands"} and not isinstance(value, MapNode)


def _is_blank(node: Node) -> bool:
    return isinstance(node, ScalarNode) and is_null(node) and not node.text


def _names_event(value: Node) -> bool:
    words = value.keys if isinstance(value, MapNode) else _list_words(value)
    return any(word in _EVENTS for word in words)


def _list_words(value: Node) -> list[str]:
    items = value.items if isinstance(value, ListNode) else (value,)
    return [item.text for item in items if isinstance(item, ScalarNode)]


def _is_aliased(report: DocumentReport, outer: ScalarNode, node: Node) -> bool:
    """Return whether `node` is a YAML anchor that is defined under the key `outer` and reused elsewhere through an
    alias.
    """
    if report.source is None:
        return False
    is_defined_earlier = (node.line, node.column) < (outer.line, outer.column)  # so `outer` has only an alias of it
    if is_defined_earlier:
        return False
    # If `outer` itself is repeated through an alias, so is everything under it. Only further uses count.
    return report.source.count_uses(node) > report.source.count_uses(outer)
