"""Rules for the keys of another tool: each says what has to change, and gives what stands there after the change."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_hints import IN_REPOSITORY, ON_MAIN
from pistage.core.definition.keys.levels import COMMANDS
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, below, is_null, shortened
from pistage.value import Frozen, replace

Entries = dict[str, Node]
_CODE: Final = "unknown-key"


class ForeignKey(Frozen, kw_only=False):
    """A key of another tool, with its value and the mapping that has it."""

    at: ScalarNode
    value: Node
    owner: MapNode
    report: DocumentReport

    @property
    def text(self) -> str:
        """The value, if it is a single one."""
        return text_at(self.value)

    def is_called(self, name: str, hint: str, value: Node | None = None) -> Entries:
        """Say what the key is called here. Its `value` is checked under that name, if one is given."""
        self.report.error(self.at, _CODE, f"'{shortened(self.at.text)}' is called '{name}' here", hint)
        return {} if value is None else {name: value}

    def changes(self, hint: str, why: str = "is not supported here") -> Entries:
        """Say that the key cannot stay as it is."""
        self.report.error(self.at, _CODE, f"'{shortened(self.at.text)}' {why}", hint)
        return {}

    def is_condition(self, condition: str | None, notes: Iterable[str] = ()) -> Entries:
        """Say what the key is as a `when`; `condition` is None if it has to be written anew."""
        hint = f"write when: {quoted(condition)}" if condition else f"write it anew, for example {ON_MAIN}"
        why = "has another form here" if self.at.text == "when" else "is called 'when' here"
        self.changes("; ".join((hint, *notes)), why)
        return {"when": text_node(self.value, condition)} if condition else {}


Rule = Callable[[ForeignKey], Entries]


def called(name: str, hint: str) -> Rule:
    """The rule for a key that only has another name here."""
    return lambda key: key.is_called(name, hint, key.value)


def gone(hint: str) -> Rule:
    """The rule for a key that has no place here."""
    return lambda key: key.changes(hint)


def ported(node: Node, rules: Mapping[str, Rule], report: DocumentReport) -> Node:
    """A mapping after its rules. Keys that have none stay, and are checked as those of any definition."""
    if not isinstance(node, MapNode):
        return node
    made = replace(node, entries={}, keys={})
    for name, value in node.entries.items():
        at = node.keys[name]
        if name in rules and is_null(value):
            ForeignKey(at, value, node, report).changes("remove it")
        else:
            entries = rules[name](ForeignKey(at, value, node, report)) if name in rules else {name: value}
            made.entries.update(entries)
            made.keys.update(dict.fromkeys(entries, at))
    return made


def ported_step(node: Node, rules: Mapping[str, Rule], report: DocumentReport) -> Node:
    """A step after its rules. It runs something in any case, so that the rest of it is checked."""
    step = ported(node, rules, report)
    if isinstance(step, MapNode) and not any(step.get(key) for key in COMMANDS):
        return with_entries(step, {"run": text_node(step, "true")})
    return step


def with_entries(node: MapNode, entries: Mapping[str, Node]) -> MapNode:
    """The mapping with these entries, too."""
    keys = {name: node.keys.get(name) or text_node(value, name) for name, value in entries.items()}
    return replace(node, entries={**node.entries, **entries}, keys={**node.keys, **keys})


def map_node(at: SourcePosition, entries: Mapping[str, Node]) -> MapNode:
    """A mapping that stands where `at` does."""
    return with_entries(MapNode(entries={}, keys={}, line=at.line, column=at.column, path=at.path), entries)


def list_node(at: SourcePosition, items: Iterable[Node]) -> ListNode:
    """A list that stands where `at` does."""
    return ListNode(items=tuple(items), line=at.line, column=at.column, path=at.path)


def text_node(at: SourcePosition, text: str) -> ScalarNode:
    """A text that stands where `at` does."""
    return ScalarNode(text=text, line=at.line, column=at.column, path=at.path)


def node_at(node: Node | None, *keys: str) -> Node | None:
    """What stands below these keys."""
    for key in keys:
        node = node.get(key) if isinstance(node, MapNode) else None
    return node


def text_at(node: Node | None, *keys: str) -> str:
    """The single value below these keys; "" if there is none."""
    found = node_at(node, *keys)
    return found.text if isinstance(found, ScalarNode) else ""


def items_of(node: Node | None) -> tuple[Node, ...]:
    """The items of a list, or the one value that stands in its place."""
    return () if node is None else node.items if isinstance(node, ListNode) else (node,)


def texts_of(node: Node | None) -> list[str]:
    """The texts of a list, or the one that stands in its place."""
    return [item.text for item in items_of(node) if isinstance(item, ScalarNode)]


def lines_of(node: Node) -> Node:
    """All commands in a value as one list, as `run` takes them."""
    lines = [text_node(one, one.text) for one in below(node) if isinstance(one, ScalarNode) and one.text.strip()]
    return list_node(node, lines or [text_node(node, "true")])


def quoted(text: str) -> str:
    """A text as it can stand behind a key."""
    return json.dumps(text, ensure_ascii=False) if re.search(r"^['\"\[{*&!|>%@`]|: | #", text) else text


def listed(texts: Iterable[str]) -> str:
    """Texts as a list in brackets."""
    items = (
        text if re.fullmatch(r"[A-Za-z_/][\w./-]*", text) else json.dumps(text, ensure_ascii=False) for text in texts
    )
    return f"[{', '.join(items)}]"


def any_of(conditions: Iterable[str | None]) -> str | None:
    """A condition that holds if one of these does; None if one of them is None, or there is none."""
    parts = list(conditions)
    return None if None in parts or not parts else " or ".join(map(str, parts))


def all_of(conditions: Iterable[str | None]) -> str | None:
    """A condition that holds if all of these do; None as for `any_of`."""
    parts = list(conditions)
    if None in parts or not parts:
        return None
    return " and ".join(f"({part})" if " or " in str(part) and len(parts) > 1 else str(part) for part in parts)


def is_branch(name: str) -> str | None:
    """The condition for a branch; None for a pattern."""
    return f".git.branch == '{name}'" if re.fullmatch(r"\w[\w./-]*", name) else None


def ask_for_events(at: SourcePosition, events: str, report: DocumentReport) -> None:
    """Report a file that the other tool starts by these events, though it does not say so."""
    hint = f"write on: {{{events}}}, and {IN_REPOSITORY}. Each task then begins with the files of the commit"
    report.error(at, "no-event", "pushes start this file there, and here only those that 'on' names", hint)


def workdir(key: ForeignKey) -> Entries:
    """The rule for a directory below that of the repository."""
    path = key.text if key.text.startswith("/") else f"/workspace/{key.text.removeprefix('./')}".removesuffix("/.")
    if "$" in path:
        return key.is_called(
            "workdir", "write it with an absolute path: workdir: /workspace/…", text_node(key.value, path)
        )
    return key.is_called("workdir", f"write workdir: {quoted(shortened(path, 200))}", text_node(key.value, path))
