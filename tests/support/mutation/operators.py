"""Mutation operators: the small edits that are made to function bodies and SQL conditions."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

_EXEMPTION: Final = b"# pragma: no mutate"
_BOUNDARIES: Final = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
_OPPOSITES: Final = {"min": "max", "max": "min", "any": "all", "all": "any"}
_SQL: Final = re.compile(r"\b(?:SELECT|INSERT|UPDATE|DELETE FROM|WHERE|AND|IN|IS)\s")
_SQL_COMPARISON: Final = rb" (?:[!<>]?=|[<>]|IS NOT|IS) (?:[\w.:?]+|'\w*')"
_SQL_MEMBERSHIP: Final = rb' (?:NOT )?IN (?:\{\w*\}|\((?:[^()"]|\([^()"]*\))*\))'
_SQL_CONDITION: Final = re.compile(  # a lookahead, because a subquery has conditions of its own
    rb'\b(?:WHERE|AND) (?=((?:NOT )?\+?[a-z_.]+(?:%b|%b)?)\s*(?:AND|OR|GROUP|LIMIT|RETURNING|UNION|[)"]))'
    % (_SQL_COMPARISON, _SQL_MEMBERSHIP)
)


@dataclass(frozen=True, kw_only=True, order=True)
class SourceEdit:
    """A mutant: `new` replaces `old` at a byte offset.

    A test reaches it by running one of `trigger_lines`, or by using the module's `constant` that contains it.
    """

    offset: int
    old: str
    new: str
    line: int
    trigger_lines: frozenset[int]
    constant: str

    @property
    def lines(self) -> range:
        return range(self.line, self.line + self.old.count("\n") + 1)

    def applied_to(self, source: bytes) -> bytes:
        """Return the mutated source. Every statement keeps its line number."""
        padding = "\n" * (self.old.count("\n") - self.new.count("\n"))
        new = self.new if self.new == "break" else f"({self.new}{padding})"
        return source[: self.offset] + new.encode() + source[self.offset + len(self.old.encode()) :]


def edits_of(source: bytes) -> list[SourceEdit]:
    """Return the mutants of a module in source order, except those that `# pragma: no mutate` exempts."""
    lines = source.splitlines(keepends=True)
    starts = [0, 0, *accumulate(map(len, lines))]
    edits = set()
    for node, parent, statement, is_in_function in _places(source):
        assert node.end_lineno is not None and node.end_col_offset is not None
        start, end = starts[node.lineno] + node.col_offset, starts[node.end_lineno] + node.end_col_offset
        found = [(start, source[start:end].decode(), new) for new in _replacements(node, parent) if is_in_function]
        if _is_sql(node):
            conditions = _SQL_CONDITION.finditer(source, start, end)
            found += [(one.start(1), one[1].decode(), f"{one[1].decode()} OR 1") for one in conditions]
        for offset, old, new in found:
            line = source.count(b"\n", 0, offset) + 1
            triggers = frozenset(range(statement.lineno, node.end_lineno + 1))
            name = assigned_name(statement) if statement.col_offset == 0 else ""
            # Removing `super()` changes a function's closure, which cannot be patched.
            if _EXEMPTION not in lines[line - 1] and "super()" not in old:
                edits.add(SourceEdit(offset=offset, old=old, new=new, line=line, trigger_lines=triggers, constant=name))
    return sorted(edits)


def sql_lines(source: bytes) -> set[int]:
    """Return the numbers of the lines that contain SQL and are not exempt."""
    lines = source.splitlines()
    strings = (node for node, *_ in _places(source) if _is_sql(node))
    numbers = {number for one in strings for number in range(one.lineno, (one.end_lineno or one.lineno) + 1)}
    return {one for one in numbers if not re.search(rb'^[^"]*"""\W*$|' + _EXEMPTION, lines[one - 1])}


def assigned_name(statement: ast.stmt) -> str:
    """Return the variable that a statement assigns, or ""."""
    match statement:
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            return name
    return ""


def _is_sql(node: ast.AST) -> bool:
    if isinstance(node, ast.JoinedStr):
        return any(map(_is_sql, node.values))
    return isinstance(node, ast.Constant) and isinstance(node.value, str) and bool(_SQL.search(node.value))


_Place = tuple[ast.expr | ast.stmt, ast.AST, ast.stmt, bool]  # node, parent, statement, whether it is in a function


def _places(source: bytes) -> Iterator[_Place]:
    tree, lines = ast.parse(source), source.splitlines()
    for statement in tree.body:
        places = _descendants(statement, tree, statement, is_in_function=False)
        yield from (place for place in places if _EXEMPTION not in lines[_last_line(place[2]) - 1])


def _last_line(statement: ast.stmt) -> int:
    """Return the last line of a statement, or of its header if it has a body."""
    if isinstance(statement, ast.Match):
        return statement.subject.end_lineno or statement.lineno
    body: list[ast.stmt] = getattr(statement, "body", [])
    return max(statement.lineno, body[0].lineno - 1 if body else statement.end_lineno or 0)


def _descendants(node: ast.AST, parent: ast.AST, statement: ast.stmt, *, is_in_function: bool) -> Iterator[_Place]:
    if node in (getattr(parent, "annotation", None), getattr(parent, "returns", None)):
        return
    match node:
        case ast.Assert() | ast.pattern():
            return
        case ast.Expr(ast.Constant() | ast.Call(ast.Name("assert_never") | ast.Attribute(ast.Name("log")))):
            return
        case ast.stmt():
            statement = node
            is_in_function |= isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef)
    if isinstance(node, ast.expr | ast.stmt):
        yield node, parent, statement, is_in_function
    if not isinstance(node, ast.JoinedStr):  # f-strings are not mutated
        for child in ast.iter_child_nodes(node):
            yield from _descendants(child, node, statement, is_in_function=is_in_function)


def _replacements(node: ast.expr | ast.stmt, parent: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.expr):
        yield from _other_conditions(node, parent)
        yield from _other_values(node, parent)
    match node:
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete() | ast.Assign([ast.Subscript()]):
            yield "None"
        case ast.Continue():
            yield "break"


def _other_conditions(node: ast.expr, parent: ast.AST) -> Iterator[str]:
    """Drop an operand of `and` or `or`, or make a condition constant."""
    if isinstance(node, ast.BoolOp):
        for dropped in node.values:
            yield ast.unparse(ast.BoolOp(node.op, [one for one in node.values if one is not dropped]))
    elif isinstance(parent, ast.comprehension) and node in parent.ifs:
        yield "True"
    elif isinstance(parent, ast.If | ast.IfExp) and node is parent.test:
        has_binding = any(isinstance(one, ast.NamedExpr) for one in ast.walk(node))
        text = ast.unparse(node)
        yield from (f"{text} or True", f"{text} and False") if has_binding else ("True", "False")
    elif not isinstance(parent, ast.BoolOp):
        match node:
            case ast.Compare() | ast.UnaryOp(ast.Not()):
                yield from ("True", "False")


def _other_values(node: ast.expr, parent: ast.AST) -> Iterator[str]:
    if isinstance(parent, ast.Starred) and isinstance(parent.ctx, ast.Load):
        yield "[]"
    match node:
        case ast.Constant(bool(value)):
            yield str(not value)
        case ast.Compare(left, [operator], right) if type(operator) in _BOUNDARIES:
            yield ast.unparse(ast.Compare(left, [_BOUNDARIES[type(operator)]()], right))
        case ast.BinOp(kept, ast.Add() | ast.Sub() | ast.BitOr() | ast.BitAnd()):
            yield ast.unparse(kept)
        case ast.UnaryOp(ast.USub(), kept) | ast.Call(ast.Attribute(kept, "lower" | "upper" | "strip")):
            yield ast.unparse(kept)
        case ast.Call(ast.Name(name), arguments, keywords) if name in _OPPOSITES:
            yield ast.unparse(ast.Call(ast.Name(_OPPOSITES[name]), arguments, keywords))
        case ast.Call(function, [kept, *_]) if re.search(r"(reversed|masked|mask_\w+|in_text)$", ast.unparse(function)):
            yield ast.unparse(kept)
