"""Records stored text: `python tests/released/stored_text.py CHECKOUT >tests/released/stored-text-NAME.json`.

This is the text that the state machine can store or digest. The script finds the sentences in `core/machine`, and in
the definitions of other modules that these reach by name. This overestimates, because a class counts with all its
methods. Hints are left out, since they are not digested.
"""

import ast
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

Name = tuple[str, str]  # a module, and a name in it
SQL = re.compile(r"\b(SELECT|INSERT|UPDATE|DELETE|WHERE|AND|OR|JOIN|PRAGMA|IS|SET|SAVEPOINT|RELEASE|ROLLBACK|BY|AS)\b")


def modules_of(root: Path) -> dict[str, ast.Module]:
    return {
        ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): ast.parse(file.read_bytes())
        for file in (root / "pistage/core").rglob("*.py")
    }


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yield the string literals below `node`, except docstrings, hints and the messages of assertions."""
    match node:
        case ast.Constant(str(text)):
            yield text
        case ast.Expr(ast.Constant()) | ast.keyword(arg="hint") | ast.Assign(targets=[ast.Name("hint")]) | ast.Assert():
            pass
        case _:
            for child in ast.iter_child_nodes(node):
                yield from strings_in(child)


def reachable_text(root: Path) -> list[str]:
    defined: dict[Name, ast.stmt] = {}
    imported: dict[Name, Name] = {}
    for module, tree in modules_of(root).items():
        for node in tree.body:
            match node:
                case ast.FunctionDef(name) | ast.ClassDef(name) | ast.AnnAssign(ast.Name(name)):
                    defined[module, name] = node
                case ast.Assign([ast.Name(name)]):
                    defined[module, name] = node
                case ast.ImportFrom(str(source), aliases):
                    imported |= {(module, alias.asname or alias.name): (source, alias.name) for alias in aliases}
    reached = [name for name in defined if name[0].startswith("pistage.core.machine")]
    seen = set(reached)
    for module, name in reached:
        for used in names_used(module, defined[module, name], imported):
            if used in defined and used not in seen:
                seen.add(used)
                reached.append(used)
    found = {text for name in reached for text in strings_in(defined[name])}
    return sorted(text for text in found if re.search("[a-z] [a-z]", text) and not SQL.search(text))


def names_used(module: str, definition: ast.stmt, imported: dict[Name, Name]) -> Iterator[Name]:
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(ast.Name(owner), attribute) if (module, owner) in imported:
                name = (".".join(imported[module, owner]), attribute)
            case ast.Name(identifier):
                name = (module, identifier)
            case _:
                continue
        while name in imported and imported[name] != name:
            name = imported[name]
        yield name


if __name__ == "__main__":
    print(json.dumps(reachable_text(Path(sys.argv[1])), indent=0))
