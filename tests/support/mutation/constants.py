"""Follows an SQL constant through the imported modules: into their imports, derived constants and functions."""

from __future__ import annotations

import ast
import sys
from functools import cache
from pathlib import Path
from types import ModuleType

from tests.support.mutation.operators import assigned_name


class ConstantUses:
    """The `lines`, by file, that use a module's constant or one that is built from it."""

    def __init__(self, owner: ModuleType, name: str) -> None:
        self.lines: dict[str, set[int]] = {}
        self._owner, self._name = owner, name
        self._values = [(name, vars(owner)[name])]
        self._bindings: list[tuple[ModuleType, ast.stmt]] = []
        # `sys.modules` lists a module after those that it imports.
        for module in [one for key, one in sys.modules.items() if key.startswith("pistage.") and one.__file__]:
            source = _source_of(module)
            if module is owner or any(not one.startswith("_") and one in source for one, _ in self._values):
                for statement in ast.parse(source).body:
                    self._follow(module, statement)

    def rebind(self, mutated: ast.Module) -> bool:
        """Evaluate the constant and its dependents again. Return False if an object may retain the old value."""
        own = [(self._owner, one) for one in mutated.body if assigned_name(one) == self._name]
        for module, statement in own + self._bindings:
            exec(compile(ast.Module([statement], []), str(module.__file__), "exec"), vars(module))
        return all(isinstance(value, str | tuple | list | dict) for _, value in self._values)

    def _follow(self, module: ModuleType, statement: ast.stmt) -> None:
        nodes = (one for one in ast.walk(statement) if isinstance(one, ast.Name | ast.Attribute | ast.alias))
        if lines := {one.lineno for one in nodes if any(_value_of(one, module) is value for _, value in self._values)}:
            self.lines.setdefault(str(module.__file__), set()).update(lines)
            if name := assigned_name(statement):
                self._values.append((name, vars(module)[name]))
            if name or isinstance(statement, ast.ImportFrom):
                self._bindings.append((module, statement))


def _value_of(node: ast.AST, module: ModuleType) -> object:
    match node:
        case ast.Name(name, ast.Load()) | ast.alias(name, None) | ast.alias(_, str(name)):
            return vars(module).get(name)
        case ast.Attribute(left, name) if isinstance(other := _value_of(left, module), ModuleType):
            return vars(other).get(name)
    return None


@cache
def _source_of(module: ModuleType) -> str:
    return Path(str(module.__file__)).read_text(encoding="utf-8")
