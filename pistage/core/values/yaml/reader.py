"""The top level of the YAML parser: block mappings and lists by indentation, and document markers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.values.nodes import ListNode, MapNode, Node, Path, ScalarNode, SourcePosition, UnreadableError
from pistage.core.values.scalars import ScalarKind
from pistage.core.values.text import INVISIBLE, describe_character, position_after
from pistage.core.values.yaml.anchors import NAME as ANCHOR
from pistage.core.values.yaml.anchors import merge, merge_in_order
from pistage.core.values.yaml.flow_collections import FlowReader
from pistage.core.values.yaml.repairs import RepairRemark, deeper_keys, repaired
from pistage.core.values.yaml.rows import BLANK, INDENT, skip_blanks
from pistage.value import Frozen

#: A single-line key, including its colon, which a blank or the end of the line must follow.
#: - The pattern's first line matches a quoted key: `"a \" b":` or `'it''s':`.
#: - Its second line matches a plain key, which cannot start with a character of `_NOT_PLAIN`, except `-`, `?` or `:`
#:   before a non-blank. It may contain a colon before a non-blank, and `#` after one: `-a:`, `a:b:` and `c#:` are keys.
#: `(?>...)`, `++` and `*+` match like `(?:...)`, `+` and `*`, but never backtrack.
_KEY: Final = re.compile(
    r"""(?:"(?>(?:[^"\\]|\\.)*)"|'(?>(?:[^']|'')*)'"""
    r"""|(?![-?:](?:[ \t]|$))[^ \t,\[\]{}#&*!|>'"%@`](?>(?:[^:#]++|:(?=[^ \t])|(?<![ \t])#)*))[ \t]*+:(?=[ \t]|$)"""
)
#: The part of a line that precedes its value: indentation, any `- `, and a key that an invisible character follows.
_LINE_PREFIX: Final = re.compile(rf"^[ {INVISIBLE}]*(?:-[ {INVISIBLE}]+)*(?:[\w.-]+:[{INVISIBLE}]+)?", re.MULTILINE)
#: A table for `str.translate` that replaces invisible characters with spaces.
_TO_SPACES: Final = dict.fromkeys(map(ord, INVISIBLE), " ")
_DIRECTIVE: Final = re.compile(r"%[A-Z]+[ \t]")
_NO_PARENT: Final = -1  # the `parent_indent` of the root, so that every line counts as indented deeper
_MARKER_CHARS: Final = 3  # the length of `---` and of `...`
#: The characters that cannot start an unquoted scalar. `-`, `?` and `:` can, if no blank follows them.
_NOT_PLAIN: Final = frozenset("-?:,[]{}#&*!|>'\"%@`")


class YamlText(Frozen, kw_only=False):
    """The result of parsing a YAML document.

    `root` is None for an empty document. `remarks` are warnings. `normalised` is the repaired source, or None if it
    needed no repair.
    """

    root: Node | None
    remarks: Sequence[RepairRemark] = ()
    normalised: str | None = None


def read_all_yaml(text: str, *, merges_in_order: bool = False) -> tuple[list[Node], list[UnreadableError]]:
    """Parse all documents in `text` as leniently as other tools do.

    Return their roots, and the recoverable errors that `read_yaml` would have raised. Raise `UnreadableError` for any
    other error. With `merges_in_order`, merge keys work as in Ruby's parser, which GitLab uses.
    """
    reader = _Reader(text)
    reader.bounds.merges_in_order = merges_in_order
    return reader.read_all()


def read_yaml(text: str) -> YamlText:
    """Parse a YAML document. Raise `UnreadableError` if it is invalid.

    Text that was copied from web pages may have no-break spaces and similar characters where YAML needs spaces. They
    are treated as spaces if the document cannot be parsed otherwise.
    """
    try:
        return _Reader(text).read()
    except UnreadableError:
        with_spaces = text if text.isascii() else _LINE_PREFIX.sub(lambda found: found[0].translate(_TO_SPACES), text)
        if with_spaces == text:
            raise
    read = _Reader(with_spaces).read()
    at = next(at for at, char in enumerate(text) if with_spaces[at] != char)
    line, column = position_after(text[:at])
    message = f"expected a space, found {describe_character(text[at])}; treated as a space"
    warning = RepairRemark(
        place=SourcePosition(line=line, column=column), code="unseen-blank", message=message, hint="use a plain space"
    )
    return YamlText(read.root, (warning, *read.remarks), read.normalised or with_spaces)


def _is_indicator(row: str, at: int, signs: str) -> bool:
    """Return whether `row[at]` is one of `signs` and stands alone, as the `-` does in `- 1` but not in `-1`."""
    return row[at] in signs and row[at + 1 : at + 2] in BLANK


class _Reader(FlowReader):
    """The complete parser, which works by recursive descent. The base classes parse scalars, `[...]` and `{...}`.

    The position is character `at` of line `n`, whose text is `row`. Both count from 0, but the `line` and `column` of a
    node count from 1. Each method that parses a value leaves the position at the start of the next line with content,
    and `self.indent` is that line's indentation. A list or mapping continues while that equals its `block_indent`:

        steps:          # a mapping with `block_indent` 0
          - run: make   # a list with `block_indent` 2, whose item is a mapping with `block_indent` 4
            user: ci
        name: CI        # the indentation 0 ends the inner mapping and the list

    At the end of a document, `self.indent` is negative, which ends every open block.

    `path` is a value's location in the document, and `depth` is how deeply it is nested. `bounds.node` counts a node
    against the document's size limit, and `bounds.depth` checks the nesting limit. The inherited `fault`, `tabbed`,
    `colon` and `refused` build errors, and `end_row` checks that at most a comment follows a value.
    """

    def read(self) -> YamlText:
        root = self._read_document()
        self._check_end(root)
        return YamlText(root, tuple(self.remarks), repaired(self.rows, self.remarks))

    def read_all(self) -> tuple[list[Node], list[UnreadableError]]:
        faults = self.bounds.faults = []  # given a list, `bounds` collects recoverable errors instead of raising them
        roots: list[Node | None] = []
        while self.n < len(self.rows):
            roots.append(self._read_document())
            if not self._is_at_document_end():  # a line of this document is left over
                raise self._indentation_error(Path(), block_line=1)
            if self.row.startswith("---"):
                faults.append(self._second_document_error(self.place(Path())))
                self.n -= 1  # the next document starts with this marker
        return [root for root in roots if root is not None], faults

    def _is_at_document_end(self) -> bool:
        """Return whether the position is at the end of the text, or at a marker line, `---` or `...`."""
        return self.indent < 0

    def _second_document_error(self, at: SourcePosition) -> UnreadableError:
        message = "the file contains more than one YAML document"
        return UnreadableError("several-documents", message, "put each '---' part in its own file", at)

    def _read_document(self) -> Node | None:
        self.next_row()
        while self.indent == 0 and _DIRECTIVE.match(self.row):  # directives are ignored
            self.next_row()
        is_at_start_marker = self.row.startswith("---") and self._is_at_document_end()
        if is_at_start_marker:
            self.at = skip_blanks(self.row, _MARKER_CHARS)
            if self.at < len(self.row) and self.row[self.at] != "#":  # the value is on the marker's line
                return self._read_scalar_or_flow(parent_indent=_NO_PARENT, path=Path(), depth=0)
            self.next_row()
        if self._is_at_document_end():  # the document is empty
            return None
        return self._read_node(parent_indent=_NO_PARENT, path=Path(), depth=0)

    def _check_end(self, root: Node | None) -> None:
        """Reject anything after the document except its end marker."""
        if isinstance(root, ScalarNode):
            self._refuse_malformed_first_key(root)
        if not self._is_at_document_end():
            raise self._indentation_error(Path(), root.line if root is not None else 1)
        first_marker = self.place(Path())
        while self.n < len(self.rows):
            is_bare_marker = self._is_at_document_end() and skip_blanks(self.row, _MARKER_CHARS) >= len(self.row)
            if not is_bare_marker:
                raise self._second_document_error(first_marker)
            self.next_row()

    def _refuse_malformed_first_key(self, root: ScalarNode) -> None:
        """Raise an error if a document that was read as one scalar was probably meant to be a mapping.

        That is so if the scalar resembles a key, as `name:x` does, or if a key follows it at the same indentation.
        """
        root_n = root.line - 1
        root_at = root.column - 1
        malformed_key = self._malformed_key_error(root_n, Path())
        if malformed_key:
            raise malformed_key
        if _KEY.match(self.row, self.at) and self.indent == root_at:
            raise self.fault("expected ':' after a key", INDENT, Path(), n=root_n, at=root_at)

    # --- blocks --------------------------------------------------------------------------------------------------

    def _read_node(self, parent_indent: int, path: Path, depth: int) -> Node:
        """Parse a YAML list, mapping or scalar that starts at the beginning of a line or after a list item's `-`."""
        row = self.row
        at = self.at
        if _is_indicator(row, at, "-"):
            return self._read_list(at, path, depth)
        if _KEY.match(row, at) or _is_indicator(row, at, "?:"):
            return self._read_mapping(at, path, depth)
        if row[at] == "\t":  # a tab may precede a scalar, but must not indent a key or a list item
            self.at = skip_blanks(row, at)
            if _KEY.match(row, self.at) or row.startswith("- ", self.at):
                self.at = at
                raise self.tabbed(path)
        return self._read_scalar_or_flow(parent_indent, path, depth)

    def _read_list(self, block_indent: int, path: Path, depth: int) -> ListNode:
        place = self.place(path)
        self.bounds.node(place.line, place.column)
        self.bounds.depth(depth, place)
        items: list[Node] = []
        # The first item may start in the middle of a line, as in `- - a`, so its indentation is not checked.
        while self.indent == block_indent or not items:
            if not _is_indicator(self.row, self.at, "-"):
                break
            self.at += 1  # the `-`
            items.append(self._read_after_indicator(block_indent, path / len(items), depth + 1))
        if self.indent > block_indent:
            raise self._indentation_error(path / len(items), place.line)
        return ListNode(line=place.line, column=place.column, path=path, items=tuple(items))

    def _read_mapping(self, block_indent: int, path: Path, depth: int) -> MapNode:
        place = self.place(path)
        self.bounds.node(place.line, place.column)
        self.bounds.depth(depth, place)
        node = MapNode(line=place.line, column=place.column, path=path, entries={}, keys={})
        is_list_item = self.row[:block_indent].strip() == "-"
        self._read_entries(node, block_indent, depth + 1)
        # `before` is the index of the last line that was parsed.
        has_only_first_line = len(node.entries) == 1 and self.before == node.line - 1
        if self.indent > block_indent and is_list_item and has_only_first_line:
            self._read_overindented_entries(node, block_indent, depth + 1)
        if self.indent > block_indent:
            raise self._indentation_error(path, place.line)
        merge(node, self.bounds)  # applies a `<<` key, whose entries do not override those of the mapping
        return node

    def _read_entries(self, node: MapNode, block_indent: int, depth: int) -> None:
        """Parse consecutive mapping entries that start at `block_indent`, beginning with the current one."""
        entries = node.entries
        while True:
            if _is_indicator(self.row, self.at, "?"):
                self._read_explicit_entry(node, block_indent, depth)
            else:
                key = self._read_key(node)
                entries[key.text] = self._read_after_key(block_indent, key.path, depth)
                # Only with `merges_in_order`, this applies a `<<` key at once, so that it overrides the keys above it.
                merge_in_order(entries, node.keys, self.bounds)
            if self.indent != block_indent:
                return

    def _read_overindented_entries(self, node: MapNode, block_indent: int, depth: int) -> None:
        """Recover from the mistake of indenting the keys after a list item's first key too far, and warn about it.

        They are parsed into `node` as siblings of its first key. For example:

            - run: "make"
                user: ci
        """
        first = self.n
        indent = self.indent
        if not _KEY.match(self.row, self.at):
            return
        self._read_entries(node, indent, depth)
        if self.indent > block_indent:
            # The next line is still indented too far, so this repair does not explain the document. Go back to the
            # first over-indented line, at which the caller then reports an error.
            self.n = first
            self.row = self.rows[first]
            self.at = indent
            return
        (first_key, *_) = node.keys.values()
        place = SourcePosition(line=node.line, column=node.column, path=node.path)
        repair = deeper_keys(place, first_key.text, self.rows, first=first, end=self.n, shift=indent - block_indent)
        self.remarks.append(repair)
        if self.indent == block_indent:
            self._read_entries(node, block_indent, depth)

    def _read_key(self, node: MapNode) -> ScalarNode:
        """Parse a key and its `:`."""
        row = self.row
        at = self.at
        found = _KEY.match(row, at)
        if found is None:
            raise self._missing_key_error(node)
        if row[at] in "\"'":
            text = self.quoted(node.path)
            self.at = found.end()
        else:
            text = row[at : found.end() - 1].rstrip(" \t")
            self.at = found.end()
            self.check_key(text, node.path, at)
        return self._add_key(text, node, self.place(node.path, at))

    def _add_key(self, text: str, node: MapNode, place: SourcePosition) -> ScalarNode:
        """Create the node of a key, check it against the limits, and add it to the `keys` of the mapping `node`."""
        key = ScalarNode(text=text, line=place.line, column=place.column, path=node.path / text)
        self.bounds.node(key.line, key.column)
        self.bounds.key(key, node.keys)  # adds the key, after checking that it is neither repeated nor empty
        return key

    def _read_explicit_entry(self, node: MapNode, block_indent: int, depth: int) -> None:
        """Parse an explicit key after `?`, and its value after a `:` on a separate line."""
        place = self.place(node.path)
        self.at += 1  # the `?`
        key_node = self._read_after_indicator(block_indent, node.path, depth)
        if not isinstance(key_node, ScalarNode):
            raise self.bounds.no_key(key_node)
        key = self._add_key(key_node.text, node, place)
        if self.indent == block_indent and _is_indicator(self.row, block_indent, ":"):
            self.at += 1  # the `:`
            node.entries[key.text] = self._read_after_indicator(block_indent, key.path, depth)
        else:
            node.entries[key.text] = self._null_node(self.at, key.path)

    def _read_after_indicator(self, block_indent: int, path: Path, depth: int, *, has_anchor: bool = False) -> Node:
        """Parse the value after a list item's `-`, or after the `?` or `:` of an explicit mapping entry.

        The position is just past that indicator. Unlike after a key, a list or mapping may start on the same line.
        """
        at = skip_blanks(self.row, self.at)
        if self.row.startswith("&", at) and (anchor := ANCHOR.match(self.row, at)):
            if _KEY.match(self.row, skip_blanks(self.row, anchor.end())):
                message = f"'{anchor[0].strip()}' would apply only to the key after it"
                raise self.fault(message, "write the keys on the lines below it", path, at=at)
            self.refuse_second_anchor(anchor.end(), path)
            self.at = anchor.end()
            node = self._read_after_indicator(block_indent, path, depth, has_anchor=True)
            self.anchors.add(anchor["name"], node)
            return node
        if at < len(self.row) and self.row[at] != "#":
            self.at = at
            return self._read_node(block_indent, path, depth)
        # The rest of the line is empty, so the value is on the next lines, or is null.
        null = self._null_node(self.at, path)
        self.next_row()
        if self.indent <= block_indent:
            return null
        if self._begins_with_anchor(path, is_second=has_anchor):
            return self._read_after_indicator(block_indent, path, depth)
        return self._read_node(block_indent, path, depth)

    def _read_after_key(self, block_indent: int, path: Path, depth: int, *, has_anchor: bool = False) -> Node:
        """Parse the value that follows a YAML key, either on the same line or on the lines below.

        `block_indent` is the indentation of the key.
        """
        row = self.row
        at = skip_blanks(row, self.at)
        if row.startswith("&", at) and (anchor := ANCHOR.match(row, at)):
            self.refuse_second_anchor(anchor.end(), path)
            self.at = anchor.end()
            node = self._read_after_key(block_indent, path, depth, has_anchor=True)
            self.anchors.add(anchor["name"], node)
            return node
        if at < len(row) and row[at] != "#":
            self.at = at
            return self._read_scalar_or_flow(block_indent, path, depth)
        # The rest of the line is empty, so the value is on the next lines, or is null.
        null = self._null_node(self.at, path)
        self.next_row()
        if self.indent > block_indent:
            if self._begins_with_anchor(path, is_second=has_anchor):
                return self._read_after_key(block_indent, path, depth)
            return self._read_node(block_indent, path, depth)
        # A list may be as indented as its key.
        if self.indent == block_indent and _is_indicator(self.row, self.at, "-"):
            return self._read_list(block_indent, path, depth)
        return null

    def _begins_with_anchor(self, path: Path, *, is_second: bool) -> bool:
        """Return whether the next token is a YAML anchor on a value (`&a text`), not on a key (`&a key: text`).

        `is_second` means that the value already has an anchor, so that a further anchor is an error.
        """
        anchor = ANCHOR.match(self.row, self.at) if self.row.startswith("&", self.at) else None
        if anchor is None or _KEY.match(self.row, skip_blanks(self.row, anchor.end())):
            return False
        if is_second:
            self.refuse_second_anchor(self.at, path)
        return True

    def _read_scalar_or_flow(self, parent_indent: int, path: Path, depth: int) -> Node:
        """Parse a scalar or a flow collection, and advance to the next line."""
        row = self.row
        at = self.at
        char = row[at]
        line = self.n + 1
        if char in "[{":
            return self._read_bracketed(path, depth)
        if char == "!":
            # A tag is an error. `tagged` returns only if errors are being collected and the tag is on a list in `[]`.
            node: Node = self.tagged(path, depth)
            self.end_row(path, closed="']'")
            return node
        if char == "*" and (alias := ANCHOR.match(row, at)):
            node = self.anchors.node(alias["name"], self.place(path), depth)
            self.at = alias.end()
            self.end_row(path, closed="alias")
            return node
        self.bounds.node(line, at + 1)
        if char not in _NOT_PLAIN or (char in "-?:" and row[at + 1 : at + 2] not in BLANK):
            return self.plain(parent_indent, path)
        if char in "\"'":
            text = self.quoted(path)
            self.end_row(path, closed="quotes")
        elif char in "|>":
            text = self.block(parent_indent, path)
        else:
            raise self.refused(path)
        return ScalarNode(text=text, line=line, column=at + 1, path=path)

    def _read_bracketed(self, path: Path, depth: int) -> Node:
        """Parse `[...]`, `{...}` or an unquoted template `{{ ... }}`, and advance to the next line."""
        if self.row.startswith("{{", self.at):
            template = self.template(path, in_flow=False)
            self.next_row()
            return template
        closer = "]" if self.row[self.at] == "[" else "}"
        node = self.flow(path, depth)
        next_at = skip_blanks(self.row, self.at)
        if self.row.startswith(":", next_at):  # the collection is used as a key
            raise self.bounds.no_key(node)
        self.end_row(path, closed=f"'{closer}'")
        return node

    def _null_node(self, at: int, path: Path) -> ScalarNode:
        self.bounds.node(self.n + 1, at + 1)
        return ScalarNode(text="", kind=ScalarKind.NULL, line=self.n + 1, column=at + 1, path=path)

    # --- errors --------------------------------------------------------------------------------------------------

    def _indentation_error(self, path: Path, block_line: int) -> UnreadableError:
        """Build the error for a line whose indentation matches no enclosing block."""
        if self.row[self.at] == "\t":
            return self.tabbed(path)
        found = _KEY.match(self.row, self.at)
        if found is not None:
            colon_at = found.end() - 1
            child_path = path / ""  # `colon` reports its error at the parent of the path that it gets
            # The real cause may be a malformed key on the previous line.
            return self._malformed_key_error(self.before, path) or self.colon(child_path, colon_at)
        return self.fault(f"this line does not match the block that starts on line {block_line}", INDENT, path)

    def _missing_key_error(self, node: MapNode) -> UnreadableError:
        """Build the error for a line in a mapping that does not start with a key."""
        row = self.row
        at = self.at
        if row[at] == "\t":
            return self.tabbed(node.path)
        if row[at] in "&*!":
            return self.refused(node.path)
        if row[at] == ":":
            return UnreadableError("bad-key", "a key is empty", "write a key before the ':'", self.place(node.path))
        if _is_indicator(row, at, "-"):
            message = f"found a list item among the keys of the mapping that starts on line {node.line}"
            return self.fault(message, INDENT, node.path)
        return self._malformed_key_error(self.n, node.path) or self.fault("expected ':' after a key", INDENT, node.path)

    def _malformed_key_error(self, n: int, path: Path) -> UnreadableError | None:
        """Build the error for a line that resembles a key but is not one in YAML. Return None for other lines."""
        found = _ALMOST_KEY.match(self.rows[n])
        if found is None:
            return None
        at = found.start("sign")
        if found["sign"] == ":":
            return self.fault(f"a space is missing after '{found['key']}:'", "add a space", path, n=n, at=at + 1)
        return self.fault(
            f"expected ':', found {describe_character(found['sign'])}",
            "write a ':' and a space",
            path,
            n=n,
            at=at,
        )


#: A key whose colon lacks its space (`name:x`), or is `=` or a character that only looks like a colon.
_ALMOST_KEY: Final = re.compile(r" *(?:- +)*(?P<key>[\w-]+) *(?P<sign>:(?=[^ \t])|[\uff1a\u2236\ufe55=])")
