"""The `init` and `example ls|show|copy` commands, which create starter pipeline files."""

from __future__ import annotations

import shlex
from pathlib import Path

import click

from pistage.cli import completion
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.local.tree_paths import DIRECTORY, find_tree_root, relative_path
from pistage.cli.screen import stdio
from pistage.errors import Code, PistageError
from pistage.file_status import is_dir
from pistage.platforms import IS_WINDOWS
from pistage.predefined import example, examples
lazy from pistage.cli.commands.imports import importable_files
lazy from pistage.cli.editor_schema import EditorSchema
lazy from pistage.cli.local.init_templates import definition_of, starters_for

_FIRST = "hello"
_FIRST_FILE = "pipeline.yaml"
_ABOUT_CI = "# Each task starts with the files of the repository in /workspace."
_REQUIREMENT = "needs WSL 2" if IS_WINDOWS else "no server needed"


@click.command(
    "init",
    help="""Create a starter pipeline file. Existing files are never overwritten.

    In a Git working tree, the file is .pistage/ci.yaml at the root and runs the tests of the project's languages.
    Elsewhere, or if DIRECTORY is not the root of a working tree, the file is pipeline.yaml.

    The first line points editors to the JSON Schema: on the configured server if that needs no private CA, or else in
    pistage.schema.json, which is written next to the file.
    """,
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path), required=False, metavar="[DIRECTORY]")
def init_verb(directory: Path | None) -> None:
    top = find_tree_root(directory or Path())
    if top is not None and (directory is None or directory.resolve() == top):
        rows = _init_tree(top)
    else:
        rows = _init_directory(directory or Path())
    width = max(map(len, rows))
    for command, about in rows.items():
        stdio.print_message(f"  {command:{width}}  {about}")


def _init_directory(directory: Path) -> dict[str, str]:
    """Write a starter pipeline.yaml into `directory`. Return suggested next commands with their descriptions."""
    _make_directory(directory)
    file = directory / _FIRST_FILE
    _write_with_schema(file, example(_FIRST).text, otherwise="name another directory: pistage init DIRECTORY")
    name = _quoted(file)
    stdio.print_message(f"wrote {name}. Next:")
    return {
        f"pistage run {name}": f"runs it; {_REQUIREMENT}",
        f"pistage plan {name}": "shows what would run",
        "pistage example ls": "lists more examples",
    }


def _init_tree(top: Path) -> dict[str, str]:
    """Write a starter .pistage/ci.yaml in a working tree. Return suggested next commands with their descriptions."""
    starters = starters_for(top)
    file = Path(relative_path(top / DIRECTORY / "ci.yaml"))
    _make_directory(file.parent)
    _write_with_schema(file, f"{_ABOUT_CI}\n{definition_of(starters)}", otherwise="`pistage run` runs it")
    markers = ", ".join(one.marker for one in starters)
    for one in starters:
        if one.recipe and not one.recipe.test:
            stdio.print_message(f"note: found no test command, so the task '{one.task}' runs no tests")
        if one.recipe and one.recipe.note:
            stdio.print_message(f"note: {one.recipe.note}")
    purpose = f" for {markers}" if markers else ""
    stdio.print_message(f"wrote {_quoted(file)}{purpose}; check its commands. Next:")
    is_inside_tree = find_tree_root(Path()) == top
    file_argument = "" if is_inside_tree else f" {_quoted(file)}"
    rows = {
        f"pistage run{file_argument}": f"runs it on your working tree; {_REQUIREMENT}",
        f"pistage plan{file_argument}": "shows what would run",
        "pistage repo add --help": "explains how to run it on every push",
    }
    if importable_files(top):
        # Suggest removing ci.yaml first: `import` never overwrites a file, and many workflows are named ci.yml.
        enter = "" if is_inside_tree else f" && cd {_quoted(top)}"
        rows[f"rm {_quoted(file)}{enter} && pistage import"] = "converts your GitHub or GitLab pipelines instead"
    return rows


example_verb = CommandGroup("example", help="List, show and copy example pipelines.")


@example_verb.command("ls", help="List the examples.")
@stdio.format_option()
def list_examples(fmt: str) -> None:
    items = [{"name": one.name, "file": one.file, "about": one.about} for one in examples()]
    columns: dict[str, stdio.Cell] = {
        "NAME": lambda one: str(one["name"]),
        "DESCRIPTION": lambda one: str(one["about"]),
    }
    stdio.print_items(items, columns, fmt=fmt, name="name")


@example_verb.command("show", help="Print an example.")
@click.argument("name", shell_complete=completion.complete_example)
@stdio.result_option
def show_example(name: str, fmt: str = "table") -> None:
    one = example(name)
    shown = {"name": one.name, "file": one.file, "about": one.about, "text": one.text}
    stdio.print_result(shown, fmt=fmt, text=one.text.removesuffix("\n"))


@example_verb.command(
    "copy",
    help="""Copy an example to a file.

    FILE may be a directory. By default the example is written to the current directory under its own name. Existing
    files are never overwritten.
    """,
)
@click.argument("name", shell_complete=completion.complete_example)
@click.argument("file", type=click.Path(path_type=Path), required=False, metavar="[FILE]")
@stdio.result_option
def copy_example(name: str, file: Path | None, fmt: str = "table") -> None:
    chosen = example(name)
    if file is None:
        target = Path(chosen.file)
    elif is_dir(file):
        target = file / chosen.file
    else:
        target = file
    _write(target, chosen.text, otherwise=f"name another file: pistage example copy {chosen.name} FILE")
    stdio.print_message(f"wrote {_quoted(target)}; to run it: pistage run {_quoted(target)}")
    stdio.print_result({"name": chosen.name, "file": str(target)}, fmt=fmt)


def _make_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise PistageError(Code.USAGE, f"cannot create {directory}: {error.strerror}") from None


def _write_with_schema(file: Path, text: str, *, otherwise: str) -> None:
    schema = EditorSchema()
    _write(file, schema.line + text, otherwise=otherwise)
    schema.provide_for(file)


def _write(file: Path, text: str, *, otherwise: str) -> None:
    """Write a new file. If it already exists, raise PistageError `conflict` with `otherwise` as the hint."""
    try:
        with file.open("x", encoding="utf-8", newline="\n") as stream:
            stream.write(text)
    except FileExistsError:
        raise PistageError(Code.CONFLICT, f"{file} already exists and was not changed", hint=otherwise) from None
    except OSError as error:
        raise PistageError(Code.USAGE, f"cannot write {file}: {error.strerror}") from None


def _quoted(file: Path) -> str:
    return shlex.quote(str(file))
