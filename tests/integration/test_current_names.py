"""Tests that the repository uses only the current names of renamed modules, classes and functions.

The former names remain as aliases in `pistage.former`. They are for users' programs, not for the source, scripts or
tests.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pistage.client
from tests.support.cases import assert_none
from tests.support.paths import ROOT

#: These files implement or test the aliases.
EXEMPT = re.compile(r"pistage/former/|pistage/__init__\.py|tests/released/|scripts/moves\.py|.*/test_move\.py")
NAMING_NODES = {ast.Import, ast.ImportFrom, ast.Name, ast.arg, ast.Attribute}
FILES = [
    file
    for folder in ("pistage", "scripts", "tests")
    for file in sorted((ROOT / folder).rglob("*.py"))
    if file != Path(__file__) and not EXEMPT.match(str(file.relative_to(ROOT)))
]


def test_nothing_uses_a_former_name() -> None:
    assert_none(
        f"{file.relative_to(ROOT)} uses {name}" for file in FILES for name in names_in(file) if not is_current(name)
    )


def test_check_distinguishes_former_names_from_current_names() -> None:
    assert is_current("pistage.agent.housekeeping.log_errors")
    assert not is_current("pistage.agent.chores.log_errors")
    assert not is_current("pistage.agent.directory.held")
    assert not is_current("pistage.former.record.Record")


def names_in(file: Path) -> Iterator[str]:
    """Yield the dotted names that a file imports from Pistage, or reads as attributes of what it imports."""
    tree = ast.parse(file.read_text(encoding="utf-8"))
    nodes = [node for node in ast.walk(tree) if type(node) in NAMING_NODES]
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "pistage"
        for alias in node.names
    }
    yield from imported.values()
    rebound = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    rebound |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    for node in nodes:
        match node:
            case ast.Import(names=aliases):
                yield from (alias.name for alias in aliases if alias.name.startswith("pistage."))
            case ast.Attribute(value=ast.Name(id=owner), attr=name) if owner in imported and owner not in rebound:
                if is_module(imported[owner]):
                    yield f"{imported[owner]}.{name}"


@cache
def is_module(name: str) -> bool:
    path = ROOT / name.replace(".", "/")
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()


def is_current(name: str) -> bool:
    module, _, member = name.rpartition(".")
    if name.startswith("pistage.former"):
        return False
    if is_module(name) or (module == "pistage.client" and member in pistage.client.__all__):
        return True
    if not is_module(module) or member not in vars(import_module(module)):
        return False
    found = vars(import_module(module))[member]
    return not (isinstance(found, ModuleType) and found.__name__ == name)  # left there by the import of an alias
