"""Records a release's public names: `python tests/released/names.py CHECKOUT >tests/released/names-NAME.txt`."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path


def names_in(checkout: Path) -> Iterator[str]:
    """Yield one line for each module in a checkout, with its public functions, classes and constants."""
    for file in sorted((checkout / "pistage").rglob("*.py")):
        parts = file.relative_to(checkout).with_suffix("").parts
        module = ".".join(part for part in parts if part != "__init__")
        body = ast.parse(file.read_text(encoding="utf-8")).body
        found = {name for node in body for name in _names_of(node, is_package=file.name == "__init__.py")}
        yield " ".join([module, *sorted(name for name in found if not name.startswith("_") and name != "log")])


def _names_of(node: ast.stmt, *, is_package: bool) -> Iterator[str]:
    match node:
        case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
            yield node.name
        case ast.Assign(targets=targets):
            yield from (target.id for target in targets if isinstance(target, ast.Name))
        case ast.AnnAssign(target=ast.Name(id=name)):
            yield name
        case ast.ImportFrom(module=str(module), names=names) if is_package and module.startswith("pistage"):
            yield from (one.asname or one.name for one in names)


if __name__ == "__main__":
    print("\n".join(names_in(Path(sys.argv[1]))))
