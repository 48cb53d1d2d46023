"""The `import` command, which converts GitHub Actions workflows, GitLab CI files and crontabs.

Each outcome is an "item", a dict that is also the command's JSON output. It has the `source` that was read, and one of:

- `file`: the pipeline file that was written. `is_kept` is set if it already existed with this content.
- `error`: why the source could not be read, or the result could not be written.
- `is_only_called`: the workflow was skipped, because it is converted together with a workflow that calls it.
- `is_dropped`: the whole source was dropped. Its `remarks` say why.
"""

from __future__ import annotations

import os
import shlex
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli.arguments.wildcards import expand_wildcards
from pistage.cli.editor_schema import SCHEMA_FILE, EditorSchema
from pistage.cli.local.tree_paths import DIRECTORY, find_tree_root, relative_path, require_tree_root
from pistage.cli.screen import stdio, terminal
from pistage.core import limits
from pistage.core.values.text import NoTextError, decode_text
from pistage.errors import Code, PistageError
from pistage.file_status import is_file
lazy from pistage.cli.local.working_tree import UNIGNORE, list_ignored
lazy from pistage.importers.crontab import CronMachine
lazy from pistage.importers.importing import import_foreign_file

if TYPE_CHECKING:
    from pistage.importers.importing import ImportedFile

_Item = dict[str, Any]

#: The fields of `ImportedFile` that list what the user still has to provide, each with its label in the summary.
_TO_PROVIDE: Final = {
    "actions": "actions to rewrite",
    "secrets": "secrets to set",
    "variables": "variables to check",
    "permissions": "agent settings to turn on",
    "environments": "environments whose protection rules were not imported",
}


def importable_files(top: Path) -> list[Path]:
    """Return the GitHub Actions workflows and the GitLab CI file in a working tree."""
    workflows = sorted(file for file in (top / ".github/workflows").glob("*") if file.suffix in {".yml", ".yaml"})
    return [file for file in (*workflows, top / ".gitlab-ci.yml") if is_file(file)]


@click.command(
    "import",
    help="""Convert GitHub Actions workflows, GitLab CI files and crontabs to pipeline files.

    Without a FILE, converts .github/workflows/ and .gitlab-ci.yml of the working tree. `-` reads standard input. The
    results go to .pistage/, and those of a crontab to the current directory. Existing files are never overwritten.
    As with `pistage init`, the first line of each file points editors to the JSON Schema.

    Whatever cannot be converted becomes a `todo`, which fails its task and is an error in `lint`. The output ends with
    a list of what is left, by file. The exit code is 1 if a `todo` is left, and 2 if a file could not be read or
    written.
    """,
)
@click.argument(
    "files", nargs=-1, type=click.Path(dir_okay=False, allow_dash=True), metavar="[FILE]...", callback=expand_wildcards
)
@click.option(
    "--to", type=click.Path(file_okay=False, path_type=Path), metavar="DIRECTORY", help="Write the files here."
)
@click.option("--system", "is_system", is_flag=True, help="Each line of the crontab names a user, as in /etc/crontab.")
@click.option(
    "--image", default="", metavar="IMAGE", help="Run GitHub's jobs in this image, without the default tools."
)
@stdio.result_option
def import_verb(files: tuple[str, ...], to: Path | None, is_system: bool, fmt: str = "table", image: str = "") -> None:
    names = files or tuple(relative_path(file) for file in importable_files(require_tree_root()))
    if not names:
        message = "this working tree has neither .github/workflows/ nor .gitlab-ci.yml"
        raise PistageError(Code.NOT_FOUND, message, hint="name a FILE, or start with pistage init")
    items: list[_Item] = []
    schema = EditorSchema()
    for name in names:
        try:
            items += _convert(name, to, schema, is_system=is_system, image=image)
        except PistageError as error:
            items.append({"source": name, "error": error.message + (f": {error.hint}" if error.hint else "")})
    items = _without_repeats(items)
    _mark_ignored([item for item in items if "file" in item])
    _print_outcomes(items)
    _print_summary(items)
    stdio.print_result({"items": items}, fmt=fmt)
    if any("error" in item for item in items):
        raise click.exceptions.Exit(2)
    if any(map(_count_todos, items)):
        raise click.exceptions.Exit(1)


def _without_repeats(items: list[_Item]) -> list[_Item]:
    """List a called workflow once, even if it was also named as a source, or has several callers."""
    converted_sources = {Path(item["source"]).name for item in items if "file" in item}
    listed_files = set()
    unique = []
    for item in items:
        if item.get("is_only_called") and Path(item["source"]).name in converted_sources:
            continue
        if "file" in item:
            if item["file"] in listed_files:
                continue
            listed_files.add(item["file"])
        unique.append(item)
    return unique


def _count_todos(item: _Item) -> int:
    return sum(note["kind"] == "todo" for note in item.get("remarks", ()))


def _convert(name: str, to: Path | None, schema: EditorSchema, *, is_system: bool, image: str) -> list[_Item]:
    """Convert the file `name`, write the results, and return their items."""
    file = Path(name)
    top = find_tree_root(file.parent) or find_tree_root(Path()) or Path.cwd()
    is_system = is_system or file.absolute() == Path("/etc/crontab") or file.absolute().parent.name == "cron.d"
    machine = CronMachine(host=socket.gethostname(), timezone=_timezone(), is_system=is_system)
    origin = "standard input" if name == "-" else name.replace(os.sep, "/")
    destination = _Destination(to=to, top=top, main_stem="ci" if name == "-" else file.stem.lstrip("."))
    imported_files = import_foreign_file(
        _read_source(name),
        origin,
        read=partial(_read_referenced_file, top),
        machine=machine,
        image=image,
        is_free=destination.is_free,
    )
    items: list[_Item] = []
    for imported in imported_files:
        if not imported.text:
            items.append(_unconverted_item(imported, origin))
        elif _is_called_workflow(imported) and "error" in items[0]:
            continue  # its caller, which is the first item, could not be written
        else:
            items.append(_save(imported, origin, destination, schema))
    return items


class _Destination:
    """Chooses the paths of the pipeline files that are converted from one source.

    `to` is the value of `--to`, and `top` is the root of the working tree. `main_stem` names the main pipeline of a CI
    file. Only called workflows and crontab entries bring a `name` of their own.
    """

    def __init__(self, *, to: Path | None, top: Path, main_stem: str) -> None:
        self._to = to
        self._top = top
        self._main_stem = main_stem

    def path_of(self, imported: ImportedFile) -> Path:
        is_cron_entry = imported.name and not _is_called_workflow(imported)
        default_directory = Path() if is_cron_entry else self._top / DIRECTORY
        stem = imported.name or self._main_stem
        return Path(relative_path((self._to or default_directory) / f"{stem}.yaml"))

    def has_same_file(self, imported: ImportedFile) -> bool:
        """Return whether the file already exists with this content."""
        with suppress(OSError, ValueError):
            _schema_line, _, body = self.path_of(imported).read_text(encoding="utf-8").partition("\n")
            return body == imported.text
        return False

    def is_free(self, imported: ImportedFile) -> bool:
        """Return whether no other content occupies the file's path."""
        return not os.path.lexists(self.path_of(imported)) or self.has_same_file(imported)


def _is_called_workflow(imported: ImportedFile) -> bool:
    return bool(imported.source)


def _save(imported: ImportedFile, origin: str, destination: _Destination, schema: EditorSchema) -> _Item:
    """Write one converted file, and return its item. `origin` names the source that the user has imported."""
    is_called = _is_called_workflow(imported)
    target = destination.path_of(imported)
    source = imported.source or origin
    if is_called and destination.has_same_file(imported):
        return _file_item(imported, source, target) | {"is_kept": True}
    if problem := _write_pipeline(target, imported.text, schema, is_called=is_called):
        return {"source": source, "error": problem}
    return _file_item(imported, source, target)


def _unconverted_item(imported: ImportedFile, source: str) -> _Item:
    """Return the item of a source that was skipped or dropped."""
    why = "is_only_called" if imported.is_only_called else "is_dropped"
    return {"source": source, why: True, "remarks": _remarks_of(imported), "secrets": []}


def _file_item(imported: ImportedFile, source: str, target: Path) -> _Item:
    """Return the item of a source whose pipeline file is at `target`."""
    still_to_provide = {key: list(getattr(imported, key)) for key in _TO_PROVIDE}
    return {"source": source, "file": str(target), "remarks": _remarks_of(imported), **still_to_provide}


def _remarks_of(imported: ImportedFile) -> list[dict[str, Any]]:
    return [{"kind": note.kind, "line": note.at.line, "message": note.message} for note in imported.remarks]


def _write_pipeline(target: Path, text: str, schema: EditorSchema, *, is_called: bool) -> str | None:
    """Write a pipeline file whose first line points to the JSON Schema. Return an error message, or None."""
    if is_called:  # it is written to a subdirectory, and uses the schema file of its caller
        return _create_file(target, schema.line.replace(f"={SCHEMA_FILE}", f"=../{SCHEMA_FILE}") + text)
    problem = _create_file(target, schema.line + text)
    if not problem:
        schema.provide_for(target)
    return problem


def _read_source(name: str) -> str:
    try:
        with sys.stdin.buffer if name == "-" else Path(name).open("rb") as stream:
            content = stream.read(limits.DOCUMENT_BYTES_MAX + 1)
        if len(content) > limits.DOCUMENT_BYTES_MAX:
            raise PistageError(Code.INVALID, f"{name} is too large to be converted", hint="split it up")
        return decode_text(content)
    except OSError as error:
        raise PistageError(Code.USAGE, f"cannot read {name}: {error.strerror}") from None
    except NoTextError as error:
        raise PistageError(Code.USAGE, f"line {error.line} of {name} {error.message}", hint=error.hint) from None


def _read_referenced_file(top: Path, path: str) -> str | None:
    """Read a file that another CI system's configuration refers to, for `pistage import`.

    Return None if `path` is unreadable or outside the working tree at `top`.
    """
    with suppress(PistageError, OSError, ValueError, RuntimeError):
        file = (top / path).resolve()
        if file.is_relative_to(top) and is_file(file):
            return _read_source(str(file))
    return None


def _timezone() -> str:
    """Return this machine's time zone, which its cron daemon uses for the times in a crontab."""
    with suppress(OSError):
        return str(Path("/etc/localtime").readlink()).partition("zoneinfo/")[2] or "UTC"
    return "UTC"


def _create_file(file: Path, text: str) -> str | None:
    """Write a new file. Return an error message if that fails, otherwise None."""
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("x", encoding="utf-8", newline="\n") as stream:
            stream.write(text)
    except OSError as error:
        if isinstance(error, FileExistsError) and os.path.lexists(file):
            return f"{file} already exists and was not changed: remove it, or use --to DIRECTORY"
        return f"cannot write {file}: {error.strerror}"
    return None


def _mark_ignored(items: list[_Item]) -> None:
    """Set each item's `is_ignored` to whether Git ignores its file. An ignored file is never pushed, and never runs."""
    for item in items:
        file = Path(item["file"]).resolve()
        item["is_ignored"] = False
        with suppress(PistageError):  # Git is missing, or refuses the tree
            top = find_tree_root(file.parent)
            item["is_ignored"] = bool(top and list_ignored(top, str(file)))


def _print_outcomes(items: list[_Item]) -> None:
    for item in items:
        if "error" in item:
            outcome = f"error: {item['error']}"
        elif item.get("is_only_called"):
            outcome = f"skipped {item['source']}: it only runs when it is called, so import a workflow that calls it"
        elif "file" in item:
            verb = "kept" if item.get("is_kept") else "wrote"
            outcome = f"{verb} {shlex.quote(item['file'])}"
        else:
            outcome = f"dropped {item['source']}"
        stdio.print_message(terminal.clean(outcome))
        for remark in item.get("remarks", ()):
            place = f"{item['source']}:{remark['line']}" if remark["line"] else item.get("file", item["source"])
            stdio.print_message(terminal.clean(f"  {place}: {remark['kind']}: {remark['message']}"))


def _print_summary(items: list[_Item]) -> None:
    written = [item for item in items if "file" in item]
    lines = []
    for item in items:
        if work := list(_remaining_work(item)):
            lines.append(f"  {item.get('file', item['source'])}")
            lines += [f"    {line}" for line in work]
    dropped = [item["source"] for item in items if item.get("is_dropped")]
    if dropped:
        lines.append(f"  dropped workflows: {', '.join(dropped)}")
    if lines:
        for line in ("", "What is left:", *lines):
            stdio.print_message(terminal.clean(line))
    secrets = sorted({name for item in written for name in item["secrets"]})
    if secrets:
        stdio.print_message("Store the secrets; --repo and --branch restrict who gets them:")
        stdio.print_message("\n".join(f"  pistage secret set {name}" for name in secrets))
    if todo_count := sum(map(_count_todos, written)):
        stdio.print_message(f"{todo_count} left to do: edit each `todo`, then check with pistage lint")
    elif written:
        stdio.print_message(f"Next: {_next_step(written)}")


def _next_step(written: list[_Item]) -> str:
    """Suggest how to try the written files. No file is named, because any one of them might publish or deploy."""
    top = find_tree_root(Path())
    if top is not None and all(Path(item["file"]).resolve().is_relative_to(top / DIRECTORY) for item in written):
        return "pistage run"  # it starts only the files of a push or a pull request
    return "review each file, and then submit it with pistage run FILE"


def _remaining_work(item: _Item) -> Iterator[str]:
    """Yield one line of the summary for each thing that the user still has to do about an item."""
    if "error" in item:
        yield "not converted: see the error above"
    if item.get("is_ignored"):
        yield f"Git ignores this file, so no push would run it: {UNIGNORE}"
    if todos := _count_todos(item):
        yield f"todos: {todos}"
    yield from (f"{label}: {', '.join(item[key])}" for key, label in _TO_PROVIDE.items() if item.get(key))
