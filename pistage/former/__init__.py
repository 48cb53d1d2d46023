"""Backward compatibility: keeps the module paths and names of earlier releases importable after a move.

`names.txt`, which `scripts/move` writes, records the moves. Each line starts with an old module that was removed or
lost some names. Next come the modules that now contain those names, which may have moved again since. The line also
lists individual names: `Old=New` for a renamed name, `Old=module:New` for a moved name, and `old=module:` for a module
that the old module imported.

The modules in this package are shims for removed code, and no current code imports them. See
docs/internals/architecture.md.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


def install() -> None:
    """Install the import hook that makes former module paths and names importable."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


@cache
def _table() -> dict[str, list[str]]:
    """Load `names.txt`, which records where the names of earlier releases have moved.

    Each old module name maps to a list of the modules that replace it and of its renamed names.
    """
    table: dict[str, list[str]] = {}
    for line in Path(__file__).with_name("names.txt").read_text(encoding="ascii").splitlines():
        module, *words = line.split()
        table.setdefault(module, []).extend(words)
    return table


class _Finder:
    """An import finder that keeps the module paths of earlier releases importable, even if their files were removed.

    `names.txt` lists these modules.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("pistage.") or name not in _table():
            return None
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, others), None) or ModuleSpec(name, None, is_package=True)
        spec.loader = _Loader(spec.loader)  # type: ignore[assignment]  # importlib.abc is slow to import
        return spec


class _Loader:
    """An import loader that keeps a module's names from earlier releases working.

    It executes the real module, if that still exists, and adds a `__getattr__` that resolves the old names.
    """

    def __init__(self, own: Any) -> None:
        self._own = own

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)  # delegates access to sources and resources

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if self._own is not None:
            self._own.exec_module(module)
        vars(module)["__getattr__"] = partial(_find, module, vars(module).get("__getattr__"))


def _find(module: ModuleType, own: Callable[[str], Any] | None, name: str) -> Any:
    """Resolve a name that has moved out of `module` since an earlier release, so that old imports still work.

    This function is installed as the module's `__getattr__`, and returns the object from its current location. `own` is
    the module's original `__getattr__`, if any, and is tried first.
    """
    if name == "__path__":  # every `from module import name` looks for this
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    words = _table()[module.__name__]
    places = [word for word in words if "=" not in word]
    elsewhere = dict(word.split("=") for word in words if "=" in word)
    if name == "__all__":  # for `import *`
        names = [*vars(module), *elsewhere]
        for other in (import_module(place) for place in places if place != module.__name__):
            names += [*vars(other), *getattr(other, "__all__", ())]
        return [one for one in names if not one.startswith("_")]
    if own is not None:
        with suppress(AttributeError):
            return own(name)
    # The import system looks up special names on a module, and a submodule's name on its package before loading the
    # submodule. These lookups must fail normally.
    is_asked_by_import = name.startswith("__") or PathFinder.find_spec(name, vars(module).get("__path__", []))
    if not is_asked_by_import:
        inner = f"{module.__name__}.{name}"
        named_place, _, called = elsewhere.get(name, f"{inner}:" if inner in _table() else name).rpartition(":")
        if not called:
            return import_module(named_place)
        for place in [named_place] if named_place else places:
            if (place, called) != (module.__name__, name) and hasattr(import_module(place), called):
                return getattr(import_module(place), called)
    raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
