"""Move or rename files and folders of this checkout, and rewrite all that names them.

    scripts/move LIST          or: echo 'pistage/core/ids.py pistage/core/values/' | scripts/move -

Each line of the list is one of these; `#` starts a comment.

    OLD NEW            a file or a folder, and its new path; a line for a file overrides the line for its folder
    OLD... FOLDER/     files or folders that go into a folder under their own names
    FOLDER/: TEXT      the docstring of a new package

Imports, dotted names and paths are rewritten in every file that Git tracks, but for the records of releases. Released
modules get their lines in pistage/former/names.txt. Commit the result with nothing else.
"""

from __future__ import annotations

import argparse
import ast
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

TABLE = Path("pistage/former/names.txt")
RELEASED = Path("tests/released")
#: These name modules as they once were.
UNTOUCHED = re.compile(rf"{TABLE}|{RELEASED}/(test_names\.py|.*(?<!\.py))|scripts/moves\.py|.*/test_move\.py")
DOTTED = re.compile(r"(?<![\w./-])(?:pistage|tests|scripts)(?:\.\w+)+")
SLASHED = re.compile(r"(?<![\w-])(?:pistage|tests|scripts)(?:/[\w.-]*[\w-])+")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("list", help="a file, or - for standard input")
    source = parser.parse_args().list
    tracked = git("ls-files", "-z").split("\0")[:-1]
    moves = read_moves(sys.stdin.read() if source == "-" else Path(source).read_text(), tracked)
    for file in tracked:
        if not UNTOUCHED.fullmatch(file):
            rewrite(Path(file), moves)
    move_files(moves)
    write_table(moves)
    git("add", "--all")
    for check in (["check", "--select", "I", "--fix"], ["format"]):
        subprocess.run([sys.executable, "-m", "ruff", *check, "--quiet"], check=True)
    git("add", "--all")
    print(f"moved {len(moves.files)} files")


@dataclass(frozen=True)
class Moves:
    """What goes where. `modules` has every module of the checkout, also those that stay."""

    files: dict[str, str]
    folders: dict[str, str]
    modules: dict[str, str]
    docstrings: dict[str, str]

    def dotted(self, name: str) -> str:
        """The new form of a module's name, or of a name inside a module."""
        module = name
        while module and module not in self.modules:
            module = module.rpartition(".")[0]
        return self.modules.get(module, module) + name[len(module) :]

    def text(self, text: str) -> str:
        text = DOTTED.sub(lambda found: self.dotted(found[0]), text)
        return SLASHED.sub(lambda found: self.files.get(found[0]) or self.folders.get(found[0], found[0]), text)


def read_moves(text: str, tracked: list[str]) -> Moves:
    asked: dict[str, str] = {}
    docstrings: dict[str, str] = {}
    for line in text.splitlines():
        if described := re.fullmatch(r"(\S+)/: (.+)", line.strip()):
            docstrings[described[1]] = described[2]
        elif words := line.partition("#")[0].split():
            *olds, new = words
            if not olds or (len(olds) > 1 and not new.endswith("/")):
                sys.exit(f"error: expected OLD NEW or OLD... FOLDER/, got: {line}")
            asked |= {old.rstrip("/"): new + Path(old).name if new.endswith("/") else new for old in olds}
    files: dict[str, str] = {}
    for old, new in sorted(asked.items(), key=lambda pair: len(pair[0])):
        inside = [file for file in tracked if file == old or file.startswith(f"{old}/")]
        if not inside:
            sys.exit(f"error: Git tracks no {old}")
        files |= {file: new + file[len(old) :] for file in inside}
    after = {file: files.get(file, file) for file in tracked}
    if twice := [file for file, count in Counter(after.values()).items() if count > 1]:
        sys.exit(f"error: several files would be {', '.join(twice)}")
    folders = {str(folder) for file in after.values() for folder in Path(file).parents}
    if hidden := [file for file in after.values() if file.endswith(".py") and file.removesuffix(".py") in folders]:
        sys.exit(f"error: a folder of the same name would hide {', '.join(hidden)}")
    return Moves(
        files={old: new for old, new in files.items() if old != new},
        folders={old: new for old, new in asked.items() if old not in after},
        modules={module_of(old): module_of(new) for old, new in after.items() if old.endswith(".py")},
        docstrings=docstrings,
    )


def module_of(file: str) -> str:
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def rewrite(file: Path, moves: Moves) -> None:
    try:
        before = file.read_bytes().decode()
    except UnicodeDecodeError:
        return
    after = "".join(python_pieces(before, moves)) if file.suffix == ".py" else moves.text(before)
    if after != before:
        file.write_bytes(after.encode())
    if str(file) in moves.files and "__file__" in before:
        print(f"look at its use of __file__: {moves.files[str(file)]}")


def python_pieces(source: str, moves: Moves) -> Iterator[str]:
    """The new text of a module. A module that it imports under a name that changes is called by the new one."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.module in moves.modules]
    renamed = renamed_modules(imports, nodes, moves)
    edits: list[tuple[ast.stmt | ast.expr, str]] = [(node, import_text(node, moves, renamed)) for node in imports]
    edits += [(node, renamed[node.id]) for node in nodes if isinstance(node, ast.Name) and node.id in renamed]
    raw, done = source.encode(), 0  # columns count bytes
    starts = [0, *(found.end() for found in re.finditer(b"\n", raw))]
    for node, text in sorted(edits, key=lambda edit: (edit[0].lineno, edit[0].col_offset)):
        assert node.end_lineno is not None and node.end_col_offset is not None
        start, end = starts[node.lineno - 1] + node.col_offset, starts[node.end_lineno - 1] + node.end_col_offset
        yield moves.text(raw[done:start].decode())
        yield text or raw[start:end].decode()
        done = end
    yield moves.text(raw[done:].decode())


def renamed_modules(imports: list[ast.ImportFrom], nodes: list[ast.AST], moves: Moves) -> dict[str, str]:
    """Old and new names of imported modules, where neither name means anything else in the file."""
    bound = Counter(name for node in nodes for name in names_bound(node))
    used = {node.id for node in nodes if isinstance(node, ast.Name)} | set(bound)
    renamed: dict[str, str] = {}
    for node in imports:
        for alias in node.names:
            new = moves.modules.get(f"{node.module}.{alias.name}", alias.name).rpartition(".")[2]
            if alias.asname is None and bound[alias.name] == 1 and new not in used:
                renamed[alias.name] = new
                used.add(new)
    return renamed


def names_bound(node: ast.AST) -> Iterable[str]:
    match node:
        case ast.alias():
            return [node.asname or node.name]
        case ast.Name(ctx=ast.Store()):
            return [node.id]
        case ast.arg():
            return [node.arg]
    name = getattr(node, "name", None)  # of functions, classes, exceptions and patterns
    return [name] if isinstance(name, str) else []


def import_text(node: ast.ImportFrom, moves: Moves, renamed: dict[str, str]) -> str:
    """The statements that replace an import; "" if it stays."""
    wanted: dict[str, list[str]] = {}
    for alias in node.names:
        module, _, name = moves.dotted(f"{node.module}.{alias.name}").rpartition(".")
        called = alias.asname or renamed.get(alias.name, alias.name)
        is_reexported = alias.asname == alias.name
        wanted.setdefault(module, []).append(name if name == called and not is_reexported else f"{name} as {called}")
    keyword = "lazy from" if node.is_lazy else "from"
    lines = [f"{keyword} {module} import {', '.join(names)}" for module, names in wanted.items()]
    return "" if lines == [ast.unparse(node)] else ("\n" + " " * node.col_offset).join(lines)


def move_files(moves: Moves) -> None:
    contents = {new: (Path(old).read_bytes(), Path(old).stat().st_mode) for old, new in moves.files.items()}
    for old in moves.files:
        Path(old).unlink()
    for new, (content, mode) in contents.items():
        Path(new).parent.mkdir(parents=True, exist_ok=True)
        Path(new).write_bytes(content)
        Path(new).chmod(mode)
    old_packages = {folder for old in moves.files for folder in Path(old).parents[:-1]}
    for folder in sorted(old_packages, reverse=True):
        remove_if_unused(folder)
    for old, new in moves.files.items():
        if new.endswith(".py") and module_of(old).rpartition(".")[0] in moves.modules:
            for folder in Path(new).parents[:-2]:
                if not (folder / "__init__.py").exists():
                    docstring = moves.docstrings.get(str(folder))
                    (folder / "__init__.py").write_text(f'"""{docstring}"""\n' if docstring else "")


def remove_if_unused(folder: Path) -> None:
    """Remove a folder that has only bytecode and an empty `__init__.py` left: Python would take it for a package."""
    left = [one for one in folder.rglob("*") if one.is_file()]
    if all(one.suffix == ".pyc" or (one.name == "__init__.py" and not one.read_text()) for one in left):
        subprocess.run(["rm", "-rf", "--", folder], check=True)


def write_table(moves: Moves) -> None:
    released = {line.split()[0] for record in RELEASED.glob("names-*.txt") for line in record.read_text().splitlines()}
    table: dict[str, list[str]] = {}
    for former, *words in map(str.split, TABLE.read_text().splitlines()):
        table.setdefault(former, [])  # a removed package has a line without words
        for word in words:
            # A released module stays importable, and only by that name does it have its own former names.
            place = word.rpartition("=")[2].partition(":")[0]
            is_moved_back = place != former and moves.modules.get(place) == former  # two lines would form a circle
            table[former].append(word if place in released and not is_moved_back else moves.text(word))
    for module in released:
        if moves.modules.get(module, module) != module:
            table.setdefault(module, []).insert(0, moves.modules[module])
    TABLE.write_text("".join(" ".join([former, *dict.fromkeys(table[former])]) + "\n" for former in sorted(table)))


def git(*words: str) -> str:
    return subprocess.run(["git", *words], check=True, capture_output=True, text=True).stdout


if __name__ == "__main__":
    main()
