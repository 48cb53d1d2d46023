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
_SQL: Final = re.compile(rb"\b(?:SELECT|UPDATE|DELETE)\b")
_SQL_CONDITION: Final = re.compile(
    rb"\b(?:WHERE|AND) ((?:NOT )?[a-z_.]+(?: (?:[!<>]?=|[<>]|IS NOT|IS) (?:[\w.:?]+|'\w*'))?)"
    rb"(?=\s*(?:AND|OR|GROUP|LIMIT|[)\"]))"
)


@dataclass(frozen=True, kw_only=True, order=True)
class SourceEdit:
    """A mutant: `new` replaces `old` at a byte offset. A test reaches it by running one of `trigger_lines`."""

    offset: int
    old: str
    new: str
    line: int
    trigger_lines: frozenset[int]

    @property
    def lines(self) -> range:
        return range(self.line, self.line + self.old.count("\n") + 1)

    def applied_to(self, source: bytes) -> bytes:
        """Return the mutated source. Every statement keeps its line number."""
        new = self.new if self.new == "break" else "(" + self.new + "\n" * self.old.count("\n") + ")"
        return source[: self.offset] + new.encode() + source[self.offset + len(self.old.encode()) :]


def edits_of(source: bytes) -> list[SourceEdit]:
    """Return the mutants of a module in source order, except on lines with `# pragma: no mutate`."""
    tree, lines = ast.parse(source), source.splitlines(keepends=True)
    starts = [0, 0, *accumulate(map(len, lines))]
    edits = set()
    for node, parent, triggers in _mutable_nodes(tree):
        assert node.end_lineno is not None and node.end_col_offset is not None
        start, end = starts[node.lineno] + node.col_offset, starts[node.end_lineno] + node.end_col_offset
        found = [(start, source[start:end].decode(), new) for new in _replacements(node, parent)]
        if isinstance(node, ast.Constant | ast.JoinedStr) and _SQL.search(source, start, end):
            conditions = _SQL_CONDITION.finditer(source, start, end)
            found += [(one.start(1), one[1].decode(), f"{one[1].decode()} OR 1") for one in conditions]
        for offset, old, new in found:
            line = source.count(b"\n", 0, offset) + 1
            # Removing `super()` changes a function's closure, which cannot be patched.
            if _EXEMPTION not in lines[line - 1] and "super()" not in old:
                edits.add(SourceEdit(offset=offset, old=old, new=new, line=line, trigger_lines=triggers))
    return sorted(edits)


def string_constants(tree: ast.Module) -> Iterator[tuple[str, ast.expr]]:
    """Yield the name and expression of each string constant of a module."""
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                if isinstance(value, ast.JoinedStr) or (isinstance(value, ast.Constant) and type(value.value) is str):
                    yield name, value


_Place = tuple[ast.expr | ast.stmt, ast.AST, frozenset[int]]  # a node, its parent and its trigger lines


def _mutable_nodes(tree: ast.Module) -> Iterator[_Place]:
    for name, value in string_constants(tree):
        yield value, tree, _lines_using(name, tree)
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for statement in function.body:
                yield from _descendants(statement, function, statement.lineno)


def _lines_using(constant: str, tree: ast.Module) -> frozenset[int]:
    """Return the lines that use a string constant, or another one that is built from it."""
    names = {constant}
    for name, value in string_constants(tree):
        if any(isinstance(node, ast.Name) and node.id in names for node in ast.walk(value)):
            names.add(name)
    return frozenset(node.lineno for node in ast.walk(tree) if isinstance(node, ast.Name) and node.id in names)


def _descendants(node: ast.AST, parent: ast.AST, statement_line: int) -> Iterator[_Place]:
    if node in (getattr(parent, "annotation", None), getattr(parent, "returns", None)):
        return
    match node:
        case (
            ast.Assert() | ast.pattern() | ast.Expr(ast.Call(ast.Name("assert_never") | ast.Attribute(ast.Name("log"))))
        ):
            return
        case ast.stmt():
            statement_line = node.lineno
    if isinstance(node, ast.expr | ast.stmt):
        yield node, parent, frozenset(range(statement_line, (node.end_lineno or node.lineno) + 1))
    if not isinstance(node, ast.JoinedStr):  # Python 3.11 has no reliable positions inside an f-string
        for child in ast.iter_child_nodes(node):
            yield from _descendants(child, node, statement_line)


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
