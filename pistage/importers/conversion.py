"""Shared infrastructure for the converters of `pistage import`: conversion remarks, YAML accessors and condition
builders.

Conversion is default-deny. Each key of the original file is either converted, dropped for a reason that cannot change
whether the run succeeds, or turned into a `todo` that blocks its task.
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

#: A converted pipeline, task or step, in the form in which it will be written as YAML.
Draft = dict[str, Any]
#: How to handle a key: a function that converts it, a string with the reason to drop it, or None if it is read together
#: with another key.
KeyRule = Callable[[Node], object] | str | None
#: Returns the content of a file in the repository, or None if the file does not exist.
FileReader = Callable[[str], str | None]
#: The subdirectory for converted files that other pipelines call. Events, such as a push, never start a pipeline file
#: in a subdirectory.
CALLED: Final = "lib"
SECRET_LIKE: Final = re.compile(r"TOKEN|PASSW|PASS$|SECRET|(?:^|_)KEY$|CREDENTIAL|WEBHOOK", re.IGNORECASE)
# Limit on the work of one conversion, reached after a few seconds. One unit is one value visited or 100 characters.
_WORK_MAX: Final = 1_000_000
#: Health checks for official images, by a regular expression for the image's name. They connect to 127.0.0.1
#: explicitly. Otherwise they would reach the temporary server that the image runs during initialization.
_HEALTH: Final = {
    "postgres|postgis|pgvector": "pg_isready -h 127.0.0.1",
    "mysql": "mysqladmin ping -h 127.0.0.1",
    "redis": "redis-cli ping",
}
#: Shell keywords and programs that are followed by another command.
_WRAPPERS: Final = (
    "then|do|if|elif|else|while|until|sudo|exec|time|timeout|env|xargs|nohup|nice|eval|xvfb-run|(?:ba)?sh -c"
)
#: The end of a shell word: whitespace, `;`, `)`, a quote or the end of the text comes next.
_WORD_END: Final = r"""(?![^\s;)`"'])"""
#: A command whose arguments start no program on this machine, such as `echo docker` or `apt install docker`. It only
#: prints them, treats them as files or packages, or runs them elsewhere. The match ends before a command substitution
#: such as `$(docker ps)`, because that does start a program.
_INERT: Final = re.compile(
    # Group 1 is the program. A package manager counts only before an option, `install` or `add`.
    r"(?<![\w./-])(echo|printf|cd|ls|cp|mv|rm|mkdir|cat|grep|ssh"
    r"|(?:apt|apt-get|apk|yum|dnf|pip3?)(?= +(?:-|install|add)))"
    # Its arguments: single-quoted strings, double-quoted strings without a substitution, and unquoted characters.
    r"""[ \t](?:'[^']*'|"(?:\\.|[^"\\$`]|\$(?!\())*"|[^\n;&|`("'])*"""
)


class NotConvertedError(Exception):
    """Raised when a construct has no equivalent in Pistage.

    The message gives the reason and a remedy, and becomes a `todo`.
    """


class ConversionTooLargeError(Exception):
    """Raised when anchors, matrices or references expand a file beyond the work limit of a conversion."""


class ConversionRemark(Frozen):
    """A remark about something that `pistage import` could not convert exactly.

    `todo` needs manual work, `dropped` was omitted, and `changed` was converted with a difference that the author
    should know about.
    """

    kind: Literal["todo", "dropped", "changed"]
    at: SourcePosition
    message: str


class Conversion(Mutable, kw_only=False):
    """The state of one file's conversion: the remarks so far, the secrets that the file needs, and the work done.

    `secrets` and `variables` are dicts that serve as ordered sets of names.
    """

    read: FileReader = lambda _: None
    remarks: list[ConversionRemark] = field(default_factory=list)
    secrets: dict[str, None] = field(default_factory=dict)
    work: int = 0  # the units spent so far; see `_WORK_MAX`
    variables: dict[str, None] = field(default_factory=dict)  # the variables that the user may have to set
    environments: dict[str, None] = field(default_factory=dict)  # an ordered set of those that the file deploys to
    is_dropped: bool = False  # the whole file has no use here, and a remark says why
    has_idle_jobs: bool = False  # a job has work, but no agent or event for it
    is_only_called: bool = False  # the file is converted with each of its callers instead
    # The converted files that this file calls, by the name of the calling task.
    called: dict[str, tuple[Draft, Conversion]] = field(default_factory=dict)
    origin: str = ""  # the path of the file
    image: str = ""  # the user's replacement for GitHub's hosted runners

    def spend(self, work: int) -> None:
        """Charge `work` units to the import's budget, which stops a file from expanding without limit.

        Raise `ConversionTooLargeError` if the budget is exceeded.
        """
        self.work += work
        if self.work > _WORK_MAX:
            raise ConversionTooLargeError

    def todo(self, draft: Draft, at: SourcePosition, message: str) -> None:
        """Record a part of another tool's file that the import could not convert, for the user to fix.

        `message` is added to the `todo` key of `draft`, the generated pipeline, which cannot run until the key is
        resolved. The message is also added to the remarks shown to the user.
        """
        self.spend(len(draft.get("todo", ())))  # the cost of searching the list for a duplicate
        if message not in draft.setdefault("todo", []):
            draft["todo"].append(message)
            self.remarks.append(ConversionRemark(kind="todo", at=at, message=message))

    def drop(self, at: SourcePosition, message: str) -> None:
        self.remarks.append(ConversionRemark(kind="dropped", at=at, message=message))

    def change(self, at: SourcePosition, message: str) -> None:
        self.remarks.append(ConversionRemark(kind="changed", at=at, message=message))

    def note_environment(self, at: SourcePosition, name: str, provider: str) -> None:
        """Remark that an environment's protection rules are not imported, and say how to set them."""
        self.environments[shortened(name)] = None
        word = name if re.fullmatch(r"\w[\w./-]{0,99}", name) else "NAME"
        self.change(
            at,
            f"the environment '{shortened(name)}' has no URL and no protection rules, which are settings at {provider}:"
            f" run pistage environment set {word} --repo REPOSITORY --branch BRANCH --approved-by USER, and for each of"
            f" its secrets pistage secret set SECRET --environment {word}",
        )

    def secret(self, variable: str) -> str:
        """Return the name of the secret that should hold the value of `variable`, and record that the file needs this
        secret.
        """
        name = re.sub(r"[^a-z0-9]+", "-", variable.lower()).strip("-") or "secret"
        self.secrets[name] = None
        return name

    @contextmanager
    def attempt(self, draft: Draft, at: SourcePosition, label: str) -> Iterator[None]:
        """Catch a `NotConvertedError` in the `with` block, so that the rest of the file is still imported.

        The error is added to `draft`, the generated pipeline, as a `todo` note for the user to resolve.
        """
        try:
            yield
        except NotConvertedError as error:
            self.todo(draft, at, f"'{shortened(label)}': {error}")

    @contextmanager
    def keeping_reader(self) -> Iterator[None]:
        """Restore `read` after the `with` block, in which a job may move the repository's files to a directory."""
        read = self.read
        try:
            yield
        finally:
            self.read = read

    def apply(self, node: MapNode, rules: Mapping[str, KeyRule], draft: Draft, hints: Mapping[str, str]) -> None:
        """Convert each key of `node`, a mapping in another CI tool's file, with the key's rule in `rules`.

        A rule is either a function that converts the key's value, or a string with the reason for dropping the key.
        Rules are applied in the order of `rules`. A key without a rule becomes a `todo` note in `draft`, the generated
        pipeline, with a message from `hints`.
        """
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
    """Return `node` as a mapping, which is empty if the node is absent.

    If `known` keys are given, reject all other keys.
    """
    if node is None or is_null(node):
        return MapNode(entries={}, keys={})
    if not isinstance(node, MapNode):
        raise NotConvertedError("expected a mapping")
    if known:
        for name in node.entries:
            if name not in known:
                raise NotConvertedError(f"'{shortened(name)}' is not converted")
    return node


def as_text(node: Node | None) -> str:
    """Return a scalar as it is written in the file, or "" if it is absent."""
    if node is None:
        return ""
    if not isinstance(node, ScalarNode) or node.is_unknown:
        raise NotConvertedError("expected a single value")
    if is_null(node):
        return ""
    return node.text.lower() if node.kind is ScalarKind.BOOLEAN else node.text


def as_items(node: Node | None) -> tuple[Node, ...]:
    """Return the items of a list. A single value counts as a list of one item."""
    if node is None or is_null(node):
        return ()
    return node.items if isinstance(node, ListNode) else (node,)


def as_texts(node: Node | None) -> list[str]:
    """Return the items of a list of scalars as strings. A single scalar counts as a list of one item."""
    return [as_text(item) for item in as_items(node)]


def as_boolean(node: Node | None, *, default: bool = False) -> bool:
    """Return the value of a `true` or `false` scalar, or `default` if it is absent."""
    text = as_text(node)
    if text not in {"true", "false", ""}:
        raise NotConvertedError("expected true or false")
    return text == "true" if text else default


def escaped(text: str) -> str:
    """Escape template syntax in `text`, so that it renders literally regardless of what is appended to it."""
    if not is_template(text) and not text.endswith("{"):
        return text
    if "endraw" in text:
        # The text could end a raw block. Instead, replace each `{` that comes before `{`, `%` or the end of the text.
        return re.sub(r"\{(?=[{%]|\Z)", "{{ '{' }}", text)
    return f"{{% raw %}}{text}{{% endraw %}}"


def literal(text: str) -> str:
    """Quote `text` as a string literal for a template expression."""
    return f"'{text}'" if text.isprintable() and not re.search(r"['\\]", text) else json.dumps(text, ensure_ascii=False)


def both(conditions: Iterable[str]) -> str:
    """Combine conditions with `and`, simplifying constants and duplicates."""
    parts = [one for one in dict.fromkeys(conditions) if one != "true"]
    if "false" in parts:
        return "false"
    if not parts:
        return "true"
    if len(parts) == 1:
        return parts[0]
    return " and ".join(f"({one})" if " or " in one else one for one in parts)


def either(conditions: Iterable[str]) -> str:
    """Combine conditions with `or`, simplifying constants and duplicates."""
    parts = [one for one in dict.fromkeys(conditions) if one != "false"]
    if "true" in parts:
        return "true"
    return " or ".join(parts) or "false"


def negated(condition: str) -> str:
    """Return the negation of a condition."""
    # A single comparison of a name with a string or a list, such as `git.branch == 'main'`, gets the opposite operator.
    if found := re.fullmatch(r"([\w.]+(?: \| lower)?) (==|!=|in|not in) ('[^']*'|\[[^]]*\])", condition):
        name, operator, value = found.groups()
        opposite = {"==": "!=", "!=": "==", "in": "not in", "not in": "in"}[operator]
        return f"{name} {opposite} {value}"
    if condition == "true":
        return "false"
    if condition == "false":
        return "true"
    return f"not {atom(condition)}"


def among(expression: str, texts: Iterable[str]) -> str:
    """Return a condition that is true if `expression` equals one of the strings in `texts`."""
    listed = [literal(text) for text in dict.fromkeys(texts)]
    if len(listed) < 2:
        return f"{expression} == {listed[0]}" if listed else "false"
    return f"{expression} in [{', '.join(listed)}]"


def atom(expression: str) -> str:
    """Parenthesize `expression` if necessary, so that it can be the operand of any operator."""
    return f"({expression})" if " " in expression and not re.fullmatch("'[^']*'", expression) else expression


def health_of(image: str) -> str | None:
    """Return the health check command for a well-known service image, or None."""
    # Keep only the image's name: `docker.io/library/postgres:{{ version }}` becomes `postgres`.
    before_template, _, _ = image.partition("{")
    _, _, name_and_tag = before_template.rpartition("/")
    name, _, _ = name_and_tag.partition(":")
    return next((command for names, command in _HEALTH.items() if re.fullmatch(names, name)), None)


def has_command(script: str, names: str) -> bool:
    """Return whether a shell script starts a command with a program that matches the regular expression `names`.

    The command may follow a keyword, or a wrapper such as `sudo` or `timeout 300`.
    """
    # A command starts a line, or follows an operator or a wrapper.
    start = rf"(?:^|[;&|(`{{!]|\b(?:{_WRAPPERS})[ \t])[ \t]{{0,200}}"
    # Up to nine assignments (`A=1`), options (`-E`) or numbers (`300`) may come before its program.
    prefixes = r"(?:(?:\w{1,50}=|[-\d])\S{0,200} ){0,9}"
    # The program may be quoted, or in a `bin` directory.
    program = rf"""["']?(?:/[\w/]{{0,50}}bin/)?(?:{names}){_WORD_END}"""
    return re.search(f"(?m){start}{prefixes}{program}", local_commands(script)) is not None


def has_word(script: str, names: str) -> bool:
    """Return whether any word of a shell script that could start a program matches the regular expression `names`.

    Unlike `has_command`, this finds a program behind an unknown wrapper, as in `retry docker push`. The price is that
    it can mistake an argument for a program, as in `make docker`.
    """
    # The name must follow `bin/`, or else not be the tail of another word, path, variable or option.
    return re.search(rf"(?:(?<![\w./$-])|bin/)(?:{names}){_WORD_END}", local_commands(script)) is not None


def local_commands(script: str) -> str:
    """Return a shell script without its comments, and without the arguments that start no program on this machine."""
    script = re.sub(r"(?m)^[ \t]*#.*", "", script).replace("\\\n", " ")  # also joins continued lines
    # A here-document for `ssh` runs on the other machine. Remove everything from `ssh host <<EOF` to the line `EOF`, or
    # to the end of the script. The group is the delimiter.
    script = re.sub(r"""(?ms)\bssh [^\n<]{0,500}<<-? *["'\\]?(\w+).*?(?:^[ \t]*\1$|\Z)""", "ssh", script)
    return _INERT.sub(r"\1 ", script)  # keeps the program, and drops its arguments


def read_foreign(text: str) -> MapNode:
    """Parse the first YAML document in a file of another CI tool.

    YAML tags such as GitLab's `!reference` are accepted here, although Pistage's own files cannot contain them.
    """
    try:
        roots, faults = read_all_yaml(with_newlines(text.removeprefix("\ufeff")))
        for fault in faults:
            if fault.code != "tag":
                raise fault
    except UnreadableError as error:
        raise NotConvertedError(f"line {error.at.line}: {error.message}") from None
    return as_mapping(next(iter(roots), None))


Converter = Callable[[MapNode, Conversion], Draft]


def draft_by(converter: Converter, root: MapNode, conversion: Conversion) -> Draft:
    """Convert another CI tool's file with `converter`, and return the resulting pipeline as a dict.

    If the conversion fails or yields no tasks, the result has a `todo` key that explains why.
    """
    draft: Draft = {}
    try:
        with conversion.attempt(draft, root, "the file"):
            draft = converter(root, conversion)
    except ConversionTooLargeError:
        # Discard the partial results, and reset the budget, because `todo` spends from it too.
        conversion.remarks = []
        conversion.called = {}
        conversion.work = 0
        conversion.todo(draft, root, "the file is too large to be converted: split it up")
    if not draft.get("tasks") and "todo" not in draft and not conversion.is_dropped:
        conversion.todo(draft, root, "none of the jobs can run on Linux: delete this file, or write its tasks")
    return draft


def report_conversion(root: MapNode, report: DocumentReport, converter: Converter, what: str) -> Node:
    """Lint another CI tool's file by converting it as `pistage import` would, and reporting each problem of the
    conversion.

    Return an empty mapping, so that the caller has nothing left to check as a Pistage pipeline.
    """
    report.error(root, "no-dialect", f"this is {what}", "convert it with pistage import FILE")
    conversion = Conversion()
    draft_by(converter, root, conversion)
    for one in conversion.remarks:
        if one.kind == "todo":
            report.error(
                one.at,
                "todo",
                one.message,
                "pistage import leaves a 'todo', unless another file provides the missing part",
            )
        else:
            report.warn(one.at, one.kind, f"{one.kind} by pistage import: {one.message}")
    return as_mapping(None)
