"""Detection of indentation mistakes that move a command or a guard (`when`, `needs`, ...) to where it has no effect.

The command or guard can end up under an unknown key, in a free-form mapping such as `env`, or in a multi-line string.
Free-form mappings and strings can contain anything, so a key in them is an error only if it has no other plausible
meaning. For example, this defines a variable named `when`, and the step runs unconditionally:

    - run: ./deploy
      env:
        STAGE: production
        when: .git.branch == 'main'

`WORK` has the keys that define what runs, such as `run` and `steps`. `GUARDS` has those that decide whether it runs:
`when`, `needs`, `approve`, `paths`, `changed`, and `deploys` and `retires`, which deploy to or remove an environment.

`report.slip` reports a probable mistake: an error when a file is submitted, and a warning in a stored file. By default
it appends "; it is ignored" to the warning. This module passes `effect=""` to omit that, because the misplaced text is
still used, for example as a variable.

`report.source` is the file's raw text. If it is None, the checks that need the layout of the text find nothing.
"""

from __future__ import annotations

import re
from functools import partial
from itertools import accumulate
from math import inf
from typing import Final

from pistage.core.definition.document.declaration import NOTE, Level
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.shell_contexts import ShellReader
from pistage.core.definition.document.unknown_keys import GUARDS, WORK
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, is_null, shortened

#: The code of a diagnostic about repository events outside the top-level `on`.
MISPLACED_EVENT: Final = "misplaced-event"
_NESTED: Final = "nested-key"
_EVENTS: Final = frozenset({"push", "pull_request"})
#: Mappings in which the author chooses the key names. In any other mapping, a misplaced key is caught because its value
#: is invalid there.
_FREE_NAMES: Final = ("env", "environment", "secrets", "with", "settings", "matrix", "artifacts", "files", "agent")
#: Keys whose value is free text.
_TEXTS: Final = frozenset({"description", "todo", "title", "message", "stdin"})
#: Keys that get a warning inside any free-form mapping, such as `with`. Other keys, such as `image`, are too common as
#: parameter or setting names.
_SIGNIFICANT: Final = GUARDS | {"run", "dep", "concurrency", "schedule", "after", "on"}
#: A value of `when` that is clearly a condition: a keyword such as `always`, or an expression that starts with a
#: reference such as `.git.branch`. `not`, `{{` and `(` may come before the reference.
_CONDITION: Final = re.compile(r"(success|failure|always|false)$|(not |\{\{ ?|\()*\.[^\W\d][\w.]*( |$)")
#: A line that looks like a YAML key, such as `when: always`, or with `dash`, like `- run: make`.
_KEY_LINE: Final = re.compile(r" *(?P<dash>- +)?(?P<key>\w+):( |$)")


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
        if key not in level.keys:
            continue
        if key in _TEXTS:
            if found := find_work(report, node.keys[key], value):  # free text cannot contain a command or a guard
                _report_nested(report, found, key, is_error=True)
                continue
        else:
            _check_items(report, key, value)
        if isinstance(value, ScalarNode) and key in {"run", "script", "description", "message"}:
            _check_lines(report, key, value)
        elif isinstance(value, MapNode) and key in _FREE_NAMES:
            is_for_action = key == "with" and node.get("dep") is not None  # the action chooses these names
            if not is_for_action:
                for names in _mappings_of_names(key, value):
                    _check_names(report, key, names, level)


def _check_last_key_of_step(report: DocumentReport, step: MapNode, level: Level) -> None:
    """Warn if a step ends with a key that has no value. A key such as `build:` may be the name of the next task."""
    last = next(reversed(step.entries), "")
    if last in level.keys and _is_blank(step.entries[last]):
        hint = "remove it; if it is the name of a task, indent it less"
        report.warn(step.keys[last], _NESTED, f"'{last}' at the end of a step has no value", hint)


def _mappings_of_names(key: str, value: MapNode) -> list[MapNode]:
    """Return the free-form mapping `value`, and for a matrix also the rows of its `include` and `exclude`."""
    mappings = [value]
    if key == "matrix":
        for rows in (value.get("include"), value.get("exclude")):
            if isinstance(rows, ListNode):
                mappings += [row for row in rows.items if isinstance(row, MapNode)]
    return mappings


def _check_names(report: DocumentReport, parent: str, names: MapNode, level: Level) -> None:
    """Report pipeline keys that were accidentally indented into a free-form mapping such as `env`.

    For example, a `when` under `env` defines a variable instead of a condition. These keys are reported:

    - Under `env`, `environment` and `secrets`: any key of the enclosing `level`, any guard, `run` and `dep`.
    - In the other mappings: only those of them that are in `_SIGNIFICANT`.
    - Under `with` and `settings`, also a key whose value contains a command or a guard. It may be a whole task.

    A key must start its own line. The first entry is taken as intended, because the mapping would be empty without it.

    It is an error if repository events or a guard lose their effect, and otherwise a warning.
    """
    for name, value in list(names.entries.items())[1:]:
        key = names.keys[name]
        looks_like_task = parent in {"with", "settings"} and find_work(report, key, value) is not None
        is_pipeline_key = name in level.keys or name in GUARDS or name in {"run", "dep"}
        is_suspect = (looks_like_task or is_pipeline_key) and _may_be_misindented(report, name, key)
        if not is_suspect:
            continue
        if name == "on" and _names_event(value) and level.what == "a pipeline file":
            _report_nested(report, key, parent, is_error=True, code=MISPLACED_EVENT)
        elif looks_like_task or name in _SIGNIFICANT or parent in {"env", "environment", "secrets"}:
            # A plugin defines the names under `settings`, and may have a `when` of its own.
            loses_guard = parent != "settings" and is_guard(report, name, value)
            _report_nested(report, key, parent, is_error=loses_guard)


def _may_be_misindented(report: DocumentReport, name: str, key: ScalarNode) -> bool:
    """Return whether a key of a free-form mapping may be there by accident.

    The key is intended if it is quoted or inline, or if the file uses its name as a variable or parameter.
    """
    source = report.source
    return source is not None and source.starts_line(key) and name.lower() not in source.references


def _report_nested(
    report: DocumentReport, key: ScalarNode, parent: str, *, is_error: bool, code: str = _NESTED
) -> None:
    message = f"'{shortened(key.text)}' is inside '{parent}', so it is only a name there"
    hint = "indent it less" + ("; if the name is intended, put it in quotes" if parent in _FREE_NAMES else "")
    if parent == "artifacts" and key.text in {"when", "paths"}:
        hint = (
            "an artifact's options go under its name: artifacts: {report: {paths: report.html, when: always}};"
            f" for the task's own '{key.text}', move it out of 'artifacts'"
        )
    if is_error:
        report.slip(key, code, message, hint, effect="")
    else:
        report.warn(key, code, message, hint)


def _check_lines(report: DocumentReport, key: str, value: ScalarNode) -> None:
    """Report keys that were indented too far and became the last lines of a multi-line YAML string.

    An example is a `when:` line at the end of a `run` script. Similar lines inside a shell here-document are not
    reported, because the closing delimiter follows them. The start of a step in the middle of `run` gets a warning.

    It is an error only if a guard or a command key ends a `run` script, and the shell would certainly try to run it.
    """
    if report.source is None or ":" not in value.text or not report.source.is_block(value):
        return
    lines = value.text.split("\n")
    trailing_key = _first_trailing_key(lines, report)
    shell = ShellReader(value.text)
    offsets = [0, *accumulate(len(line) + 1 for line in lines)]  # where each line starts in the text
    suspect = trailing_key
    if suspect is None and key == "run":
        suspect = _first_step(lines, offsets, shell)
    if suspect is None:
        return
    line_index, name = suspect
    shell_would_run_it = _certainly_starts_command(value.text, offsets[line_index], shell)
    loses_guard_or_work = trailing_key is not None and name in GUARDS | WORK
    is_error = key == "run" and loses_guard_or_work and shell_would_run_it
    note = partial(report.slip, effect="") if is_error else report.warn
    place = SourcePosition(line=value.line + 1 + line_index, path=value.path)  # the text starts below the `|` or `>`
    note(place, _NESTED, f"'{name}:' is a line of the text of '{key}', not a key", "indent it less")


def _certainly_starts_command(script: str, offset: int, shell: ShellReader) -> bool:
    """Return whether the shell would run the line at `offset` as a command, and not read it as part of a string."""
    # The script's templates are not rendered yet. If one contains a `#`, `shell` may take the rest of that line for a
    # comment and miss a quote in it, so its answer is unreliable.
    if _has_hash_in_template(script[:offset]):
        return False
    return shell.starts_command(offset)


def _has_hash_in_template(text: str) -> bool:
    """Return whether `text` has a `#` between `{{` and `}}`."""
    templates = (part.partition("}}")[0] for part in text.split("{{")[1:])
    return any("#" in template for template in templates)


def _first_trailing_key(lines: list[str], report: DocumentReport) -> tuple[int, str] | None:
    """Find where a multi-line string stops being text and continues as YAML keys. Return that line's index and key.

    The line must look like a known key. Each later line must look like YAML too: it is a key, a list item, a comment or
    blank, or it is indented further, like a key's value. Any other line is "ordinary text".

    For the lines `make`, `when: always` and `timeout: 5m`, the result is (1, "when"). If `make test` followed them at
    the same indentation, the script would continue there, and the result would be None.
    """
    first = None
    text_depth = inf  # the least indentation of the ordinary text below the current line
    for at, line in reversed(list(enumerate(lines))):
        depth = len(line) - len(line.lstrip(" "))
        if found := _KEY_LINE.match(line):
            name = found["key"]
            # `homes` maps Pistage's keys to the places where they are valid: a file, a task or a step.
            is_known_key = name in report.lint_report.homes or name in GUARDS | WORK
            if depth < text_depth and is_known_key:
                first = at, name
        elif line.strip() and not line.lstrip().startswith(("- ", "#")):
            text_depth = min(text_depth, depth)
    return first


def _first_step(lines: list[str], offsets: list[int], shell: ShellReader) -> tuple[int, str] | None:
    """Return the index and the key of the first command that looks like the start of a step, such as `- run: |`."""
    for at, line in enumerate(lines):
        found = _KEY_LINE.match(line)
        if found is None or not found["dash"]:
            continue
        if found["key"] in WORK | {"name"} and shell.starts_command(offsets[at]):
            return at, found["key"]
    return None


def _check_items(report: DocumentReport, key: str, value: Node) -> None:
    """Report list items that YAML has joined into one string because of their indentation or a missing dash.

    The `rows` of an unquoted scalar are the lines of the file that YAML has joined. For example:

        - a
          - b    # an error: the item is "a - b"
        - c
          d      # a warning: the item is "c d"

    Outside a list, only a later line with a dash is reported, as a warning.
    """
    hint = "start each item with '- ' in the same column; if one string is intended, put it in quotes"
    items = value.items if isinstance(value, ListNode) else (value,)
    for item in items:
        if isinstance(item, ScalarNode) and len(item.rows) > 1:
            message = f"{len(item.rows)} lines of '{key}' are read as one string: {shortened(item.text)}"
            has_dash = any(row.startswith("- ") for row in item.rows[1:])  # a later line looks like an item of its own
            is_in_list = item is not value
            if has_dash and is_in_list:
                report.slip(item, "joined-items", message, hint, effect="")
            elif has_dash or (is_in_list and key != "run"):  # `check_shell_text` handles multi-line commands
                report.warn(item, "joined-items", message, hint)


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
