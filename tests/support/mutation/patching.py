"""Applies a mutant to a module that is already imported, which is much cheaper than importing Pistage again."""

from __future__ import annotations

import ast
import gc
import importlib
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType

from tests.support.mutation.operators import SourceEdit, string_constants


class LoadedModule:
    """An imported module and its functions, including those behind decorators. `path` is relative to the checkout."""

    def __init__(self, path: Path) -> None:
        self.source, self.file = path.read_bytes(), str(path.resolve())
        self._module = importlib.import_module(".".join(path.with_suffix("").parts).removesuffix(".__init__"))
        gc.unfreeze()  # `get_objects` omits frozen objects
        functions = (one for one in gc.get_objects() if type(one) is FunctionType)
        self._functions = [one for one in functions if one.__code__.co_filename == self.file]
        gc.freeze()

    def mutate(self, edit: SourceEdit) -> None:
        """Replace the module's code and string constants. This cannot be undone, so call it in a forked child."""
        tree = ast.parse(edit.applied_to(self.source))
        mutated = {_identity(code): code for code in _code_in(compile(tree, self.file, "exec", dont_inherit=True))}
        for function in self._functions:
            if function.__code__.co_name != "<lambda>":  # several may share a line
                function.__code__ = mutated.get(_identity(function.__code__), function.__code__)
        for name, value in string_constants(tree):
            setattr(self._module, name, eval(compile(ast.Expression(value), self.file, "eval"), vars(self._module)))


def _identity(code: CodeType) -> tuple[str, int, tuple[str, ...]]:
    return code.co_qualname, code.co_firstlineno, code.co_freevars


def _code_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _code_in(constant)
