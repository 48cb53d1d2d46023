"""The part of the YAML parser that reads flow collections: `[a, b]` and `{a: b}`, on one or several lines."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import ListNode, MapNode, Node, Path, ScalarNode, SourcePosition, UnreadableError
from pistage.core.values.scalars import ScalarKind, kind_of
from pistage.core.values.yaml.anchors import NAME as ANCHOR
from pistage.core.values.yaml.anchors import merge, merge_in_order
from pistage.core.values.yaml.repairs import missing_blank, unquoted_template
from pistage.core.values.yaml.rows import QUOTE_IT, match_end, skip_blanks
from pistage.core.values.yaml.scalars import ScalarReader

#: One line of a plain (unquoted) scalar. It ends at a comma, a bracket, a `:` that ends a key, or a `#` after a blank.
_PLAIN: Final = re.compile(
    r"(?>(?:[^:#,\[\]{}]++"  # ordinary characters,
    r"|:(?=[^ \t,\[\]{}])"  # or a `:` inside a word, as in `12:30`,
    r"|(?<![ \t])#)*)"  # or a `#` inside a word, as in `C#`
)
#: A key without a space after its colon, as in `{a:1}`. A URL does not match.
_NO_BLANK: Final = re.compile(r"[\w-]+:(?!//)(?=\S)")
#: A tag before a list, as in `!reference [`.
_TAG_OF_LIST: Final = re.compile(r"![\w!]+ *(?=\[)")
#: A `:`, `?` or `-` is an indicator, and not part of a scalar, if one of these follows it. "" is the end of the line.
_AFTER_INDICATOR: Final = frozenset((" ", "\t", "", ",", "[", "]", "{", "}"))
_NOT_PLAIN: Final = frozenset("&*!|>%@`#")  # a plain scalar cannot start with one of these
# A line that starts with one of these does not continue a plain scalar.
_ENDS_SCALAR: Final = frozenset(("", ",", "[", "]", "{", "}", "#"))


class FlowReader(ScalarReader):
    """The part of the YAML parser that reads flow collections: `[a, b]` and `{a: b}`.

    Each method parses from the current position, and moves that position past the value. The position is character `at`
    of line `n`, whose text is `row`. Both count from 0, whereas the `line` and `column` of a node count from 1.
    `path / key` extends a path. A value `is_closed` unless it is an unquoted scalar, which has no closing mark.
    `bounds.node` and `bounds.depth` enforce the document's limits on size and nesting.
    """

    def flow(self, path: Path, depth: int) -> ListNode | MapNode:
        """Parse the flow list or mapping at the current position, at nesting level `depth`."""
        place = self.place(path)
        self.bounds.node(place.line, place.column)
        self.bounds.depth(depth, place)
        if self.row[self.at] == "{":
            return self._flow_mapping(place, path, depth)
        return self._flow_list(place, path, depth)

    def tagged(self, path: Path, depth: int) -> ScalarNode:
        """Report a YAML tag, such as `!reference`, as an error, because tags are not supported.

        If the tag is on a list, as in GitLab's `!reference [.job, script]`, and errors are being collected, return a
        placeholder node so that parsing can continue.
        """
        place = self.place(path)
        fault = self.refused(path)
        tag = _TAG_OF_LIST.match(self.row, self.at)
        if tag is None:
            raise fault
        is_reference = tag[0].rstrip() == "!reference"
        if is_reference:
            fault.hint = "copy the referenced value here, or give it an anchor and write *NAME"
        self.bounds.refuse(fault)  # raises, unless errors are being collected
        self.at = tag.end()
        listed = self.flow(path, depth)
        rows: tuple[str, ...] = ()  # the reference's target, such as (".job", "script"), for `pistage import`
        if is_reference and isinstance(listed, ListNode):
            rows = tuple(item.text if isinstance(item, ScalarNode) else "" for item in listed.items)
        return ScalarNode(text="", rows=rows, is_unknown=True, line=place.line, column=place.column, path=path)

    def refuse_second_anchor(self, behind_first: int, path: Path) -> None:
        """Raise `UnreadableError` if a second anchor follows on this line."""
        at = skip_blanks(self.row, behind_first)
        if self.row.startswith("&", at) and ANCHOR.match(self.row, at):
            raise self.fault("a value can have only one anchor", "remove this one, or quote the value", path, at=at)

    def _flow_mapping(self, place: SourcePosition, path: Path, depth: int) -> MapNode:
        start_line = self.n
        entries: dict[str, Node] = {}
        keys: dict[str, ScalarNode] = {}
        self.at += 1  # the opening brace
        while (char := self._next_char()) != "}":
            if not char:
                raise self._unclosed("}", start_line, path)
            self._entry(path, depth + 1, entries, keys)
            merge_in_order(entries, keys, self.bounds)
            char = self._next_char()
            if char == ",":
                self.at += 1
            elif char != "}":
                raise self._unclosed("}", start_line, path)
        self.at += 1  # the closing brace
        node = MapNode(line=place.line, column=place.column, path=path, entries=entries, keys=keys)
        merge(node, self.bounds)
        return node

    def _flow_list(self, place: SourcePosition, path: Path, depth: int) -> ListNode:
        start_line = self.n
        items: list[Node] = []
        self.at += 1  # the opening bracket
        while (char := self._next_char()) != "]":
            if not char:
                raise self._unclosed("]", start_line, path / len(items))
            items.append(self._item(path / len(items), depth + 1))
            char = self._next_char()
            if char == ",":
                self.at += 1
            elif char != "]":
                raise self._unclosed("]", start_line, path / len(items))
        self.at += 1  # the closing bracket
        return ListNode(line=place.line, column=place.column, path=path, items=tuple(items))

    def _item(self, path: Path, depth: int) -> Node:
        """Parse an item of a flow list. An item `key: value` is a mapping without braces."""
        place = self.place(path)
        has_explicit_key = self._skip_indicator("?")  # as in `[? key: value]`
        if not has_explicit_key:
            node, is_closed = self._node(path, depth)
            if not self._is_colon(is_closed):
                return node
            if not isinstance(node, ScalarNode):
                raise self.bounds.no_key(node)
            self.at = place.column - 1  # the scalar was a key, so parse it again as one
            self.n = place.line - 1
            self.row = self.rows[self.n]
        entries: dict[str, Node] = {}
        keys: dict[str, ScalarNode] = {}
        self.bounds.depth(depth, place)
        self._entry(path, depth + 1, entries, keys)
        return MapNode(line=place.line, column=place.column, path=path, entries=entries, keys=keys)

    def _entry(self, path: Path, depth: int, entries: dict[str, Node], keys: dict[str, ScalarNode]) -> None:
        """Parse `key: value`, or a key alone, whose value is null. Add it to `entries` and `keys`."""
        self._skip_indicator("?")
        node, is_closed = self._node(path, depth)
        if not isinstance(node, ScalarNode):
            raise self.bounds.no_key(node)
        key = ScalarNode(text=node.text, kind=node.kind, line=node.line, column=node.column, path=path / node.text)
        is_unquoted = not is_closed
        if is_unquoted:
            self.check_key(key.text, path, at=key.column - 1)
        self.bounds.key(key, keys)
        value_path = key.path
        has_value = self._is_colon(is_closed)
        if has_value:
            self.at += 1
        elif is_unquoted and (found := _NO_BLANK.match(key.text)):  # `{a:1}` is read as the single key "a:1"
            self.remarks.append(missing_blank(key, found[0]))
        if not has_value or self._next_char() in (",", "}", "]"):
            entries[key.text] = ScalarNode(
                text="", kind=ScalarKind.NULL, line=self.n + 1, column=self.at + 1, path=value_path
            )
        else:
            value, _ = self._node(value_path, depth)
            entries[key.text] = value

    def _node(self, path: Path, depth: int) -> tuple[Node, bool]:
        """Parse one value inside `[...]` or `{...}`.

        Return its node, and a flag that is false only for an unquoted scalar.

        The caller needs the flag to recognize keys. After an unquoted scalar, a `:` must be followed by a space. After
        other values it need not be, as in `{"a":1}`.
        """
        row = self.row
        at = self.at
        char = row[at : at + 1]
        if row.startswith("{{", at):
            return self.template(path, in_flow=True), True
        if char in ("[", "{"):
            return self.flow(path, depth), True
        if char in ("&", "*") and (name := ANCHOR.match(row, at)):
            return self._named(name, path, depth), True
        if char == "!":
            return self.tagged(path, depth), True
        line, column = self.n + 1, at + 1
        self.bounds.node(line, column)
        if char in ('"', "'"):
            text = self.quoted(path)
            return ScalarNode(text=text, line=line, column=column, path=path), True
        if char in (",", "]", "}", ""):
            raise self.fault("a value is expected here", "write a value, or close the open bracket", path)
        if char in _NOT_PLAIN or (char == "-" and row[at + 1 : at + 2] in _AFTER_INDICATOR):
            raise self.refused(path)
        text = self._plain(path)
        return ScalarNode(text=text, kind=kind_of(text), line=line, column=column, path=path), False

    def _named(self, name: re.Match[str], path: Path, depth: int) -> Node:
        """Parse an alias, or an anchor with its value."""
        place = self.place(path)
        self.at = name.end()
        if name[0].startswith("*"):
            return self.anchors.node(name["name"], place, depth)
        self._next_char()  # moves to the anchored value
        self.refuse_second_anchor(self.at, path)
        node, _ = self._node(path, depth)
        self.anchors.add(name["name"], node)
        return node

    def _plain(self, path: Path) -> str:
        """Parse an unquoted scalar. A line break in it becomes a space, and each empty line a newline."""
        place = self.place(path)
        parts = list[str]()
        while True:
            row = self.row
            start_line = self.n
            end = match_end(_PLAIN, row, self.at)
            parts.append(row[self.at : end].rstrip(" \t"))
            self.at = end
            self.has_comment = False
            ends_within_line = end < len(row)
            if ends_within_line or not self._move_to_continuation():
                return self.seen("".join(parts), place)  # `seen` strips invisible characters from both ends
            empty_lines = self.n - start_line - 1
            parts.append("\n" * empty_lines if empty_lines > 0 else " ")

    def _move_to_continuation(self) -> bool:
        """Move to the next line with content, and return whether it continues an unquoted scalar.

        It does not if it starts with punctuation, or if a comment comes before it.
        """
        if self._next_char() in _ENDS_SCALAR or self._is_colon(is_closed=False):
            return False
        return not self.has_comment

    def _next_char(self) -> str:
        """Skip whitespace, comments and line breaks. Return the next character, or "" at the end.

        Set `has_comment` if a comment was skipped.
        """
        while True:
            at = skip_blanks(self.row, self.at)
            if at < len(self.row):
                starts_comment = self.row[at] == "#" and (at == 0 or self.row[at - 1] in " \t")
                if not starts_comment:
                    self.at = at
                    return self.row[at]
                self.has_comment = True
            if self.n + 1 >= len(self.rows):
                self.at = at
                return ""
            self.n = self.n + 1
            self.at = 0
            self.row = self.rows[self.n]

    def _skip_indicator(self, sign: str) -> bool:
        """Skip the indicator `sign` if it is at the current position, and return whether it was."""
        char = self.row[self.at : self.at + 1]
        following = self.row[self.at + 1 : self.at + 2]
        if char != sign or following not in _AFTER_INDICATOR:
            return False
        self.at += 1
        self._next_char()
        return True

    def _is_colon(self, is_closed: bool) -> bool:
        """Return whether a `:` follows that turns the value just parsed into a key."""
        return self._next_char() == ":" and (is_closed or self.row[self.at + 1 : self.at + 2] in _AFTER_INDICATOR)

    def template(self, path: Path, *, in_flow: bool) -> ScalarNode:
        """Parse a YAML value that starts with an unquoted `{{` as a string, and warn that it needs quotes.

        Strict YAML would read such a template as a mapping.
        """
        place = self.place(path)
        repair = unquoted_template(place, self.row, in_flow=in_flow)
        if repair is None:
            message = "a value starts with an unquoted '{{', which YAML reads as a mapping"
            raise UnreadableError("unquoted-template", message, "put the value in quotes", place)
        self.bounds.node(place.line, place.column)
        self.remarks.append(repair)
        text = self.row[self.at : repair.end]
        self.at = repair.end
        return ScalarNode(text=text, line=place.line, column=place.column, path=path)

    def _unclosed(self, closer: str, start_line: int, path: Path) -> UnreadableError:
        char = self.row[self.at : self.at + 1]
        if char == ":":
            return self.fault("a ',' is missing before this key", f"{QUOTE_IT} if the ':' belongs to it", path)
        if char and char not in "]}":
            return self.fault("a ',' is missing before this value", "write one between two values", path)
        message = f"expected ',' or '{closer}' in the brackets opened on line {start_line + 1}"
        return self.fault(message, f"close it with '{closer}'", path)
