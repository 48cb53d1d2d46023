"""What the converters of `pistage import` share: the record of one conversion, and reading keys by default-deny.

Each key of the original is converted, dropped with a reason that cannot change the verdict, or becomes a `todo`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Literal

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.template import is_template
from pistage.core.values.nodes import (
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    UnreadableError,
    is_null,
    shortened,
)
from pistage.core.values.scalars import ScalarKind
from pistage.core.values.text import with_newlines
from pistage.core.values.yaml.reader import read_all_yaml
from pistage.value import Frozen, Mutable, field

#: A pipeline, a task or a step as it will be written.
Draft = dict[str, Any]
#: What converts a key; a reason to drop it; or None if it is read together with another key.
KeyRule = Callable[[Node], object] | str | None
#: The text of a file of the repository; None if there is none.
FileReader = Callable[[str], str | None]
SECRET_LIKE: Final = re.compile(r"TOKEN|PASSW|PASS$|SECRET|(?:^|_)KEY$|CREDENTIAL|WEBHOOK", re.IGNORECASE)
_WORK_MAX: Final = 1_000_000  # values looked at, and hundreds of characters: a few seconds
#: Health checks of official images. Without a host, the clients would be answered by the server that only initialises.
_HEALTH: Final = {
    "postgres|postgis|pgvector": "pg_isready -h 127.0.0.1",
    "mysql": "mysqladmin ping -h 127.0.0.1",
    "redis": "redis-cli ping",
}


class NotConvertedError(Exception):
    """Something has no equivalent. The message says why and what to do, and becomes a `todo`."""


class ConversionTooLargeError(Exception):
    """Anchors, matrices or references make more of a file than is converted."""


class ConversionRemark(Frozen):
    """What did not stay as it was. `changed` is converted, with a difference that its author should know."""

    kind: Literal["todo", "dropped", "changed"]
    at: SourcePosition
    message: str


class Conversion(Mutable, kw_only=False):
    """The remarks about one file, and the names of the secrets that it needs."""

    read: FileReader = lambda _: None
    remarks: list[ConversionRemark] = field(default_factory=list)
    secrets: dict[str, None] = field(default_factory=dict)
    work: int = 0

    def spend(self, work: int) -> None:
        """Count work; ConversionTooLargeError once there was too much."""
        self.work += work
        if self.work > _WORK_MAX:
            raise ConversionTooLargeError

    def todo(self, draft: Draft, at: SourcePosition, message: str) -> None:
        """Keep the draft from running."""
        self.spend(len(draft.get("todo", ())))
        if message not in draft.setdefault("todo", []):
            draft["todo"].append(message)
            self.remarks.append(ConversionRemark(kind="todo", at=at, message=message))

    def drop(self, at: SourcePosition, message: str) -> None:
        self.remarks.append(ConversionRemark(kind="dropped", at=at, message=message))

    def change(self, at: SourcePosition, message: str) -> None:
        self.remarks.append(ConversionRemark(kind="changed", at=at, message=message))

    def secret(self, variable: str) -> str:
        """The name under which the secret of this variable is to be stored."""
        name = re.sub(r"[^a-z0-9]+", "-", variable.lower()).strip("-") or "secret"
        self.secrets[name] = None
        return name

    @contextmanager
    def attempt(self, draft: Draft, at: SourcePosition, label: str) -> Iterator[None]:
        """Turn a NotConvertedError into a `todo` of the draft."""
        try:
            yield
        except NotConvertedError as error:
            self.todo(draft, at, f"'{shortened(label)}': {error}")

    def apply(self, node: MapNode, rules: Mapping[str, KeyRule], draft: Draft, hints: Mapping[str, str]) -> None:
        """Convert the keys in the order of their rules. A key without a rule is a `todo`, with its hint."""
        self.spend(len(node.entries))
        for name, rule in rules.items():
            if isinstance(rule, str) and name in node.entries:
                self.drop(node.keys[name], f"'{name}': {rule}")
            elif callable(rule) and (value := node.get(name)) is not None:
                with self.attempt(draft, node.keys[name], name):
                    rule(value)
        for name in (name for name in node.entries if name not in rules):
            self.todo(draft, node.keys[name], f"'{shortened(name)}': {hints.get(name, 'this key is not converted')}")


def as_mapping(node: Node | None, *known: str) -> MapNode:
    """A mapping, empty if it is absent. With `known` keys it may have no others."""
    if node is None or is_null(node):
        return MapNode(entries={}, keys={})
    if not isinstance(node, MapNode):
        raise NotConvertedError("expected a mapping")
    if known and (strange := [name for name in node.entries if name not in known]):
        raise NotConvertedError(f"'{shortened(strange[0])}' is not converted")
    return node


def as_text(node: Node | None) -> str:
    """A single value as it is written; "" if it is absent."""
    if node is not None and (not isinstance(node, ScalarNode) or node.is_unknown):
        raise NotConvertedError("expected a single value")
    return "" if node is None or is_null(node) else node.text.lower() if node.kind is ScalarKind.BOOLEAN else node.text


def as_items(node: Node | None) -> tuple[Node, ...]:
    """The items of a list, or the one value that stands in its place."""
    return () if node is None or is_null(node) else node.items if isinstance(node, ListNode) else (node,)


def as_texts(node: Node | None) -> list[str]:
    """The same for single values."""
    return [as_text(item) for item in as_items(node)]


def as_boolean(node: Node | None, *, default: bool = False) -> bool:
    """`true` or `false`."""
    if (text := as_text(node)) not in {"true", "false", ""}:
        raise NotConvertedError("expected true or false")
    return text == "true" if text else default


def escaped(text: str) -> str:
    """A template that renders to the text, whatever follows it."""
    if not is_template(text) and not text.endswith("{"):
        return text
    return re.sub(r"\{(?=[{%]|\Z)", "{{ '{' }}", text) if "endraw" in text else f"{{% raw %}}{text}{{% endraw %}}"


def literal(text: str) -> str:
    """A string in an expression."""
    return f"'{text}'" if text.isprintable() and not re.search(r"['\\]", text) else json.dumps(text, ensure_ascii=False)


def both(conditions: Iterable[str]) -> str:
    """The condition that all of these hold."""
    parts = [one for one in dict.fromkeys(conditions) if one != "true"]
    if "false" in parts or len(parts) < 2:
        return "false" if "false" in parts else next(iter(parts), "true")
    return " and ".join(f"({one})" if " or " in one else one for one in parts)


def either(conditions: Iterable[str]) -> str:
    """The condition that one of these holds."""
    parts = [one for one in dict.fromkeys(conditions) if one != "false"]
    return "true" if "true" in parts else " or ".join(parts) or "false"


def negated(condition: str) -> str:
    """The condition that this one does not hold."""
    if found := re.fullmatch(r"([\w.]+(?: \| lower)?) (==|!=|in|not in) ('[^']*'|\[[^]]*\])", condition):
        opposite = {"==": "!=", "!=": "==", "in": "not in", "not in": "in"}[found[2]]
        return f"{found[1]} {opposite} {found[3]}"
    return {"true": "false", "false": "true"}.get(condition, f"not {atom(condition)}")


def among(expression: str, texts: Iterable[str]) -> str:
    """The condition that the expression is one of the texts."""
    listed = [literal(text) for text in dict.fromkeys(texts)]
    if len(listed) < 2:
        return f"{expression} == {listed[0]}" if listed else "false"
    return f"{expression} in [{', '.join(listed)}]"


def atom(expression: str) -> str:
    """The expression as the operand of any operator."""
    return f"({expression})" if " " in expression and not re.fullmatch("'[^']*'", expression) else expression


def health_of(image: str) -> str | None:
    """The health check of a well-known service."""
    name = image.partition("{")[0].rpartition("/")[2].partition(":")[0]
    return next((command for names, command in _HEALTH.items() if re.fullmatch(names, name)), None)


def check_script(text: str) -> None:
    """Refuse a script that needs more of its machine than a container has."""
    if has_command(text, r"docker(?:-compose)?|podman"):
        raise NotConvertedError("steps have no Docker engine: use 'image', 'services' or dep: Build and Push Image")
    if has_command(text, "systemctl|snap"):
        raise NotConvertedError("containers have no systemd: use 'services'")


def has_command(script: str, names: str) -> bool:
    """Whether a script seems to start one of the programs."""
    start = r"(?:^|[;&|(`]|\b(?:then|do|if|sudo|exec|time)[ \t])[ \t]{0,200}(?:\w{1,50}=\S{0,200} ){0,9}"
    return re.search(rf"(?m){start}(?:{names})(?![^\s;)])", re.sub(r"(?m)^[ \t]*#.*", "", script)) is not None


def read_foreign(text: str) -> MapNode:
    """The one document of a file of another tool. Of YAML that Pistage refuses, it may have tags."""
    try:
        roots, faults = read_all_yaml(with_newlines(text.removeprefix("\ufeff")))
        for fault in (one for one in faults if one.code != "tag"):
            raise fault
    except UnreadableError as error:
        raise NotConvertedError(f"line {error.at.line}: {error.message}") from None
    return as_mapping(next(iter(roots), None))


Converter = Callable[[MapNode, Conversion], Draft]


def draft_by(converter: Converter, root: MapNode, conversion: Conversion) -> Draft:
    """The converted file. It has a `todo` unless it has work to do."""
    draft: Draft = {}
    try:
        with conversion.attempt(draft, root, "the file"):
            draft = converter(root, conversion)
    except ConversionTooLargeError:
        conversion.remarks, conversion.work = [], 0
        conversion.todo(draft, root, "the file is too large to be converted: split it up")
    if not draft.get("tasks") and "todo" not in draft:
        conversion.todo(draft, root, "no job is left that can run on Linux: delete this file, or write its tasks")
    return draft


def report_conversion(root: MapNode, report: DocumentReport, converter: Converter, what: str) -> Node:
    """For `lint`: report the remarks of a conversion. Nothing is left to check as a pipeline."""
    report.error(root, "no-dialect", f"this is {what}", "convert it with pistage import FILE")
    draft_by(converter, root, conversion := Conversion())
    for one in conversion.remarks:
        if one.kind == "todo":
            report.error(
                one.at, "todo", one.message, "pistage import leaves a 'todo', unless another file has what is missing"
            )
        else:
            report.warn(one.at, one.kind, f"{one.kind} by pistage import: {one.message}")
    return as_mapping(None)
