"""Applies a mutant to a module that is already imported, which is much cheaper than importing Pistage again."""

from __future__ import annotations

import ast
import gc
import importlib
from collections.abc import Callable, Collection, Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from tests.support.mutation.constants import ConstantUses
from tests.support.mutation.operators import SourceEdit, edits_of


class LoadedModule:
    """An imported module and the `edits` of the given lines. `path` is relative to the checkout."""

    def __init__(self, path: Path, lines: Collection[int]) -> None:
        self._source, self._file = path.read_bytes(), str(path.resolve())
        self.edits = [edit for edit in edits_of(self._source) if not set(edit.lines).isdisjoint(lines)]
        module = importlib.import_module(".".join(path.with_suffix("").parts).removesuffix(".__init__"))
        self._uses = {name: ConstantUses(module, name) for name in {edit.constant for edit in self.edits} if name}
        self._functions = [one for one in _instances(FunctionType) if one.__code__.co_filename == self._file]
        self._original = list(_code_in(compile(self._source, self._file, "exec", dont_inherit=True)))

    def triggers(self, edit: SourceEdit) -> dict[str, set[int]]:
        """Return the lines, by file, through which a test can reach a mutant."""
        return self._uses[edit.constant].lines if edit.constant else {self._file: set(edit.trigger_lines)}

    def mutate(self, edit: SourceEdit) -> bool:
        """Replace the module's code or a constant. This cannot be undone, so call it in a forked child.

        Return False if the original remains somewhere: in a closure whose variables differ, or in lambdas on one line.
        """
        tree = ast.parse(edit.applied_to(self._source))
        if edit.constant:
            return self._uses[edit.constant].rebind(tree)
        mutated = list(_code_in(compile(tree, self._file, "exec", dont_inherit=True)))
        changed = [one for one in self._functions if one.__code__ not in mutated]
        for function in changed:
            identity = _identity(function.__code__)
            old, new = ([one for one in codes if _identity(one) == identity] for codes in (self._original, mutated))
            if len(old) == len(new) == 1:
                function.__code__ = new[0]
        return all(one.__code__ in mutated for one in changed)


def cache_clearers(files: Collection[str]) -> list[Callable[[], None]]:
    """Return `cache_clear` of each function in `files` that has `@cache` or `@lru_cache`."""
    caches = (one for one in _instances(type(cache(len))) if isinstance(one.__wrapped__, FunctionType))
    return [one.cache_clear for one in caches if one.__wrapped__.__code__.co_filename in files]


def _instances(kind: type) -> list[Any]:
    gc.unfreeze()  # `get_objects` omits frozen objects
    found = [one for one in gc.get_objects() if type(one) is kind]
    gc.freeze()
    return found


def _identity(code: CodeType) -> tuple[str, int, tuple[str, ...]]:
    return code.co_qualname, code.co_firstlineno, code.co_freevars


def _code_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _code_in(constant)
