"""Runs Pistage and reports any monkey-patching of Python or libraries: `watched_program.py REPORT ARGUMENT…`."""

import dataclasses
import json
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType

#: Modules that are compared with their initial state at every import, because a patch may be undone before exit.
#: typing_extensions itself patches typing, so it is loaded first.
WATCHED = ("typing_extensions", "typing", "asyncio", "builtins", "dataclasses", "enum", "json", "re", "socket", "ssl")


def methods_of(kind: type) -> dict[str, str]:
    """Return the source file of each method of a class."""
    return {name: one.__code__.co_filename for name, one in vars(kind).items() if isinstance(one, FunctionType)}


def is_ours(value: object) -> bool:
    value = value.__func__ if isinstance(value, classmethod | staticmethod) else value
    if isinstance(value, FunctionType):  # use its globals, because `functools.wraps` copies `__module__`
        module = value.__globals__.get("__name__")
    elif isinstance(value, ModuleType):
        module = value.__name__
    else:
        module = (value if isinstance(value, type) else type(value)).__module__
    return str(module).partition(".")[0] == "pistage"


def classes_in(module: ModuleType) -> list[type]:
    return [one for one in list(vars(module).values()) if isinstance(one, type)]


def intrusions(modules: list[ModuleType]) -> Iterator[str]:
    """Yield the attributes that Pistage has put into other modules and their classes, and the private methods that it
    overrides.
    """
    for module in modules:
        if not is_ours(module):
            for owner in (module, *classes_in(module)):
                yield from (f"{owner.__name__}.{name}" for name, one in list(vars(owner).items()) if is_ours(one))
            continue
        for kind in filter(is_ours, classes_in(module)):
            inherited = {name for base in kind.__mro__ if not is_ours(base) for name in vars(base)}
            private = (name for name in methods_of(kind) if name.startswith("_") and not name.endswith("_"))
            yield from (
                f"{kind.__name__}.{name}" for name in private if name in inherited and is_ours(vars(kind)[name])
            )


def main(report: str, *argv: str) -> None:
    modules = [import_module(name) for name in WATCHED]
    first = [(owner, dict(vars(owner))) for module in modules for owner in (module, *classes_in(module))]
    replaced: set[str] = set()

    def compare() -> None:
        for owner, before in first:
            if vars(owner) != before:
                changed = (name for name, one in list(vars(owner).items()) if one is not before.get(name))
                replaced.update(f"{owner.__name__}.{name}" for name in changed if callable(getattr(owner, name)))

    sys.addaudithook(lambda event, _: compare() if event == "import" else None)
    try:
        import_module("pistage.__main__").main(argv)
    finally:
        compare()
        modules = [one for one in list(sys.modules.values()) if isinstance(one, ModuleType)]
        values = {
            kind for one in modules for kind in classes_in(one) if is_ours(kind) and dataclasses.is_dataclass(kind)
        }
        classes = {f"{kind.__module__}:{kind.__qualname__}": methods_of(kind) for kind in values}
        found = {"replaced": sorted(replaced | set(intrusions(modules))), "classes": classes}
        Path(report).write_text(json.dumps(found), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
