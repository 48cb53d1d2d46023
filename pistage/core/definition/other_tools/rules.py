"""Helpers for writing porting rules.

A porting rule handles one key of another CI tool's file: it reports how the key must change for Pistage, and returns
the replacement. The replacements form a draft of the pipeline file, which is checked but never run.

For example, a rule for `dir` may call `key.is_called("workdir", hint, key.value)`. That reports "'dir' is called
'workdir' here", and returns `{"workdir": key.value}`.

`ON_MAIN` and `IN_REPOSITORY` are shared pieces of hints.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_hints import IN_REPOSITORY, ON_MAIN
from pistage.core.definition.keys.levels import COMMANDS
from pistage.core.values.nodes import (
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    is_null,
    shortened,
    walk_nodes,
)
from pistage.value import Frozen, replace

Entries = dict[str, Node]
_CODE: Final = "unknown-key"


class ForeignKey(Frozen, kw_only=False):
    """A key in another tool's file, as passed to a porting rule.

    `at` is the node of the key itself, and `owner` is the mapping that contains it.

    Each method is named after what it tells the user: the key `is_called` something else, it `changes`, or it
    `is_condition`. Each reports that as an error, and returns the entries that replace the key.
    """

    at: ScalarNode
    value: Node
    owner: MapNode
    report: DocumentReport

    @property
    def text(self) -> str:
        """Return this key's value as a string, or "" if the value is a list or a mapping."""
        return text_at(self.value)

    def is_called(self, name: str, hint: str, value: Node | None = None) -> Entries:
        """Report that this key of another CI tool is called `name` in Pistage.

        If `value` is given, return it under the new name, so that it is checked as part of the ported pipeline.
        """
        self.report.error(self.at, _CODE, f"'{shortened(self.at.text)}' is called '{name}' here", hint)
        return {} if value is None else {name: value}

    def changes(self, hint: str, why: str = "is not supported here") -> Entries:
        """Report that this key of another CI tool cannot be used as written, with the reason `why` and the fix `hint`.

        Return no replacement entries, so the ported pipeline omits the key.
        """
        self.report.error(self.at, _CODE, f"'{shortened(self.at.text)}' {why}", hint)
        return {}

    def is_condition(self, condition: str | None, notes: Iterable[str] = ()) -> Entries:
        """Report that this key of another CI tool must be rewritten as a Pistage `when` condition, and return the
        replacement entry.

        `condition` is the translated condition, or None if the user must translate it by hand.
        """
        hint = f"write when: {quoted(condition)}" if condition else f"rewrite it, for example {ON_MAIN}"
        why = "has a different syntax in Pistage" if self.at.text == "when" else "is called 'when' in Pistage"
        self.changes("; ".join((hint, *notes)), why)
        return {"when": text_node(self.value, condition)} if condition else {}


Rule = Callable[[ForeignKey], Entries]


def unsupported_key(hint: str) -> Rule:
    """Build the porting rule for a key of another CI tool that Pistage does not support.

    The rule reports the key with `hint`, and drops it.
    """
    return lambda key: key.changes(hint)


def ported(node: Node, rules: Mapping[str, Rule], report: DocumentReport) -> Node:
    """Port a mapping from another CI tool's file to Pistage, using `rules`, which has a conversion function per key.

    Keys without a rule are copied unchanged, and are later checked as in any pipeline file.
    """
    if not isinstance(node, MapNode):
        return node
    made = replace(node, entries={}, keys={})
    for name, value in node.entries.items():
        at = node.keys[name]
        if name not in rules:
            entries = {name: value}
        elif is_null(value):
            entries = ForeignKey(at, value, node, report).changes("remove it")
        else:
            entries = rules[name](ForeignKey(at, value, node, report))
        made.entries.update(entries)
        made.keys.update(dict.fromkeys(entries, at))  # errors about the new keys point at the original key
    return made


def ported_step(node: Node, rules: Mapping[str, Rule], report: DocumentReport) -> Node:
    """Port a step of another CI tool to Pistage, using `rules`, which has a conversion function per key.

    A step that is left without a command gets `run: true`, so that its other keys can still be checked.
    """
    step = ported(node, rules, report)
    if isinstance(step, MapNode) and not any(step.get(key) for key in COMMANDS):
        return with_entries(step, {"run": text_node(step, "true")})
    return step


def with_entries(node: MapNode, entries: Mapping[str, Node]) -> MapNode:
    """Return a copy of the mapping with `entries` added."""
    keys = {name: node.keys.get(name) or text_node(value, name) for name, value in entries.items()}
    return replace(node, entries={**node.entries, **entries}, keys={**node.keys, **keys})


def map_node(at: SourcePosition, entries: Mapping[str, Node]) -> MapNode:
    """Create a mapping node at the source position `at`."""
    return with_entries(MapNode(entries={}, keys={}, line=at.line, column=at.column, path=at.path), entries)


def list_node(at: SourcePosition, items: Iterable[Node]) -> ListNode:
    """Create a list node at the source position `at`."""
    return ListNode(items=tuple(items), line=at.line, column=at.column, path=at.path)


def text_node(at: SourcePosition, text: str) -> ScalarNode:
    """Create a string node at the source position `at`."""
    return ScalarNode(text=text, line=at.line, column=at.column, path=at.path)


def node_at(node: Node | None, *keys: str) -> Node | None:
    """Return the node at the path `keys`, or None."""
    for key in keys:
        node = node.get(key) if isinstance(node, MapNode) else None
    return node


def text_at(node: Node | None, *keys: str) -> str:
    """Follow `keys` through nested YAML mappings, and return the text found there, or "" if it is no scalar."""
    found = node_at(node, *keys)
    return found.text if isinstance(found, ScalarNode) else ""


def items_of(node: Node | None) -> tuple[Node, ...]:
    """Return the items of a list. A single value counts as a list of one item."""
    if node is None:
        return ()
    return node.items if isinstance(node, ListNode) else (node,)


def texts_of(node: Node | None) -> list[str]:
    """Return the scalar items of a list as strings. A single scalar counts as a list of one item."""
    return [item.text for item in items_of(node) if isinstance(item, ScalarNode)]


def lines_of(node: Node) -> Node:
    """Flatten all commands in `node` into one list, in the form that `run` accepts.

    `run` must not be empty, so without commands the list has the shell's `true`, which does nothing.
    """
    scalars = (one for one in walk_nodes(node) if isinstance(one, ScalarNode))
    lines = [text_node(one, one.text) for one in scalars if one.text.strip()]
    return list_node(node, lines or [text_node(node, "true")])


def quoted(text: str) -> str:
    """Quote `text` if necessary, so that it is valid as a YAML value."""
    # YAML gives a meaning to some first characters, to ": " (a mapping) and to " #" (a comment).
    has_yaml_syntax = re.search(r"^['\"\[{*&!|>%@`]|: | #", text)
    return json.dumps(text, ensure_ascii=False) if has_yaml_syntax else text


def listed(texts: Iterable[str]) -> str:
    """Format strings as a YAML flow list, such as `[a, b]`."""
    items = (
        text if re.fullmatch(r"[A-Za-z_/][\w./-]*", text) else json.dumps(text, ensure_ascii=False) for text in texts
    )
    return f"[{', '.join(items)}]"


def any_of(conditions: Iterable[str | None]) -> str | None:
    """Join conditions with `or`. None stands for a condition that could not be translated.

    The result is None if any condition is None, or if there are no conditions.
    """
    parts = list(conditions)
    return None if None in parts or not parts else " or ".join(map(str, parts))


def all_of(conditions: Iterable[str | None]) -> str | None:
    """Join conditions with `and`. None is treated as in `any_of`."""
    parts = list(conditions)
    if None in parts or not parts:
        return None
    if len(parts) == 1:
        return str(parts[0])
    return " and ".join(f"({part})" if " or " in part else part for part in map(str, parts))


def is_branch(name: str) -> str | None:
    """Return the condition that the run is on the branch `name`, or None if `name` is a pattern."""
    return f".git.branch == '{name}'" if re.fullmatch(r"\w[\w./-]*", name) else None


def ask_for_events(at: SourcePosition, tool: str, events: str, report: DocumentReport) -> None:
    """Report that a ported file needs an `on` key.

    The original CI tool, `tool`, runs it on `events` by default, whereas Pistage needs explicit triggers.
    """
    hint = f"write on: {{{events}}}, and {IN_REPOSITORY}. Each task then starts with the files of the commit"
    report.error(at, "no-event", f"unlike {tool}, Pistage needs 'on' to run this file on Git events", hint)


def workdir(key: ForeignKey) -> Entries:
    """Convert another CI tool's working directory key to Pistage's `workdir`, and report the change.

    A path relative to the repository root becomes an absolute path under /workspace.
    """
    path = key.text
    if not path.startswith("/"):
        relative = path.removeprefix("./")
        path = f"/workspace/{relative}".removesuffix("/.")
    if "$" in path:  # the path has a variable of the other tool, so the hint cannot offer it for copying
        return key.is_called(
            "workdir", "write it with an absolute path: workdir: /workspace/…", text_node(key.value, path)
        )
    return key.is_called("workdir", f"write workdir: {quoted(shortened(path, 200))}", text_node(key.value, path))
