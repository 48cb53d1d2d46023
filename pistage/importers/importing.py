"""Entry point of `pistage import`: converts another tool's file to pipeline files that pass `lint` or have a `todo`.

A `Draft` is the new pipeline as a dict. Its key `todo` lists what the user must still convert by hand. A `Conversion`
collects everything else about one source file: the remarks, the secrets, and the workflows that its jobs call.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import count
from typing import Final

from pistage.core import limits
from pistage.core.definition.other_tools.documents import OtherTool, tool_of
from pistage.core.definition.planner.planning import lint_pipeline
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import NOT_IN_THE_DOCUMENT, shortened
from pistage.errors import Code, PistageError
from pistage.importers.conversion import (
    CALLED,
    Conversion,
    ConversionRemark,
    Draft,
    FileReader,
    NotConvertedError,
    draft_by,
    read_foreign,
)
from pistage.importers.crontab import CronMachine, converted_crontab, is_crontab
from pistage.importers.github.workflow import converted_workflow
from pistage.importers.gitlab.documents import read_gitlab
from pistage.importers.gitlab.pipeline import converted_pipeline
from pistage.importers.writer import yaml_of
from pistage.value import Frozen, replace

_CRON_LINES_MAX: Final = 1_000
_LINT_TODOS_MAX: Final = 20
#: The quoted name that starts a `todo` about an action. It captures `owner/name` in `'owner/name@v1'`.
_ACTION: Final = re.compile(r"'((?:docker:/|[\w.-]+)/[^'@ ]+)")


class ImportedFile(Frozen):
    """A pipeline file that `pistage import` generated from another tool's file.

    `name` depends on where the pipeline comes from:
    - For the file that the user imports, `name` is empty, and the pipeline is named after that file.
    - For a crontab entry, `name` is derived from the entry's command.
    - For a GitHub workflow that another workflow calls, `name` is the new file's path without the suffix, such as
      `lib/build`. `source` is the path of the original workflow.

    `text` is empty if nothing was generated: either the whole file was dropped, or it is a workflow that only runs when
    another one calls it (`is_only_called`).

    The other fields say what the user must provide: `secrets`, values for `variables`, replacements for `actions`, and
    agents that have the settings `permissions`.
    """

    name: str
    text: str
    remarks: tuple[ConversionRemark, ...]
    secrets: tuple[str, ...]
    variables: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()
    permissions: tuple[str, ...] = ()
    source: str = ""
    is_only_called: bool = False


def import_foreign_file(
    text: str,
    origin: str,
    *,
    read: FileReader,
    machine: CronMachine,
    image: str = "",
    is_free: Callable[[ImportedFile], bool] = lambda _: True,
) -> list[ImportedFile]:
    """Convert `text`, the content of the file `origin`. Raise PistageError `invalid` if its format is unsupported.

    A crontab gives one file per entry. Otherwise the converted file comes first, followed by the workflows that it
    calls. `is_free` returns False if the name of such a called file is already used for other content, and the name
    then gets a number. `image` replaces GitHub's hosted runners.
    """
    if len(text) > limits.DOCUMENT_BYTES_MAX or (is_crontab(text) and text.count("\n") > _CRON_LINES_MAX):
        raise PistageError(Code.INVALID, f"{origin} is too large to be converted", hint="split it up")
    if ".github/workflows/" in origin and _has_only_comments(text):
        note = ConversionRemark(kind="dropped", at=NOT_IN_THE_DOCUMENT, message="the file has only comments")
        return [ImportedFile(name="", text="", remarks=(note,), secrets=())]
    if is_crontab(text):
        return _import_crontab(text, origin, machine)
    conversion = Conversion(read, origin=origin, image=image)
    try:
        root = read_gitlab(text, conversion)  # the tool is not known yet, and GitLab's rules are the more lenient ones
        tool = tool_of(root)
        if tool is OtherTool.GITHUB:  # read it again by stricter rules, because GitHub refuses repeated keys
            root = read_foreign(text)
    except NotConvertedError as error:
        raise PistageError(Code.INVALID, f"{origin} cannot be read: {error}") from None
    # A file with `include` counts as GitLab's even if it was not recognized, since its jobs may all be in other files.
    if tool is not OtherTool.GITHUB and tool is not OtherTool.GITLAB and "include" not in root.entries:
        message = f"{origin} is not a GitHub Actions workflow, a GitLab CI pipeline or a crontab"
        raise PistageError(Code.INVALID, message, hint="for other tools, pistage lint FILE lists the changes needed")
    converter = converted_workflow if tool is OtherTool.GITHUB else converted_pipeline
    draft = draft_by(converter, root, conversion)  # a failure of the converter becomes a `todo`
    if conversion.is_dropped:
        notes = tuple(one for one in conversion.remarks if one.kind == "dropped")
        return [ImportedFile(name="", text="", remarks=notes, secrets=(), is_only_called=conversion.is_only_called)]
    if tool is not OtherTool.GITHUB:
        return [_checked("", draft, conversion, origin)]
    called: dict[str, ImportedFile] = {}
    top_level = _with_calls("", draft, conversion, called, is_free)  # fills in `called`
    return [top_level, *called.values()]


def _has_only_comments(text: str) -> bool:
    lines = (line.strip() for line in text.splitlines())
    return all(not line or line.startswith("#") for line in lines)


def _import_crontab(text: str, origin: str, machine: CronMachine) -> list[ImportedFile]:
    """Convert each entry of a crontab to a file. A name that is already taken gets a number."""
    made = []
    names = set[str]()
    for draft, conversion in converted_crontab(text, machine):
        if draft["name"] in names:
            draft["name"] += f"-{len(names) + 1}"
        names.add(draft["name"])
        made.append(_checked(draft["name"], draft, conversion, origin))
    return made


def _with_calls(
    name: str,
    draft: Draft,
    conversion: Conversion,
    called: dict[str, ImportedFile],
    is_free: Callable[[ImportedFile], bool],
) -> ImportedFile:
    """Turn a converted workflow into a file. Add the files that it calls to `called`, once for each content.

    `name` is empty for the top-level workflow, and `lib/STEM` for a called one. A `call` is relative to the calling
    file, so it is `./lib/STEM.yaml` in the top-level workflow and `./STEM.yaml` in a called one.

    `CALLED` is the directory `lib`. `conversion.called` has the converted workflow that each task calls, by task name.
    `called` collects the finished files of the whole import, by file name.
    """
    for task, (callee_draft, callee) in conversion.called.items():
        file_name = callee.origin.rpartition("/")[2]
        stem = re.sub(r"[^\w.-]", "-", file_name.rpartition(".")[0], flags=re.ASCII)
        converted = _with_calls(f"{CALLED}/{stem}", callee_draft, callee, called, is_free)
        file = _with_free_name(replace(converted, source=callee.origin), called, is_free)
        called[file.name] = file
        if task in draft.get("tasks", ()):
            relative_name = file.name.removeprefix(f"{CALLED}/") if name else file.name
            draft["tasks"][task]["call"] = f"./{relative_name}.yaml"
    commit = _commit_for_lint(name, called)
    actions = _actions_to_replace(conversion)
    return replace(_checked(name, draft, conversion, conversion.origin, commit), actions=actions)


def _commit_for_lint(name: str, called: dict[str, ImportedFile]) -> Commit | None:
    """Make up a commit with the `called` files, because the linter resolves each `call` in a commit.

    Return None for a top-level workflow that calls nothing, which is checked without a commit.
    """
    files = {f".pistage/{one.name}.yaml": one.text.encode() for one in called.values()}
    checked_path = f".pistage/{name}-.yaml"  # a placeholder: only its directory matters, as the base of each `call`
    git = GitFacts(repository="", event=GitEvent.PUSH, commit="", file=checked_path)
    return Commit(git=git, files=files) if name or files else None


def _actions_to_replace(conversion: Conversion) -> tuple[str, ...]:
    """Return the names of the GitHub actions that were not converted and have a `todo`."""
    todos = (one.message for one in conversion.remarks if one.kind == "todo")
    matches = (_ACTION.match(message) for message in todos)
    return tuple(sorted({found[1] for found in matches if found}))


def _with_free_name(
    file: ImportedFile, called: dict[str, ImportedFile], is_free: Callable[[ImportedFile], bool]
) -> ImportedFile:
    """Add a number to the name of `file` if other content has that name."""
    candidate = file
    numbers = count(2)
    while True:
        is_taken = candidate.name in called and called[candidate.name].text != candidate.text
        if not is_taken and is_free(candidate):
            return candidate
        candidate = replace(file, name=f"{file.name}-{next(numbers)}")


def _checked(
    name: str, draft: Draft, conversion: Conversion, origin: str, commit: Commit | None = None
) -> ImportedFile:
    """Turn the result of an import into a pipeline file, with the conversion remarks as comments at the top.

    The result is linted first, and the errors are added to its `todo` key for the user to fix.
    """
    file_name = origin.rpartition("/")[2]
    stem = file_name.partition(".")[0]
    draft.setdefault("name", shortened(stem) or "CI")
    lint = lint_pipeline(yaml_of(draft, comments=[]), actions=None, commit=commit)
    errors = [one for one in lint.errors if one.code != "todo"]
    # Remove duplicate remarks. A dict keeps the last value of a key, so reversing makes it keep the earliest remark.
    notes = list({(one.kind, one.message): one for one in reversed(conversion.remarks)}.values())
    for error in errors[:_LINT_TODOS_MAX]:
        message = f"{error.path or 'the result'}: {error.message}" + (f" ({error.hint})" if error.hint else "")
        notes.append(ConversionRemark(kind="todo", at=NOT_IN_THE_DOCUMENT, message=message))
        draft.setdefault("todo", []).append(message)
    notes.sort(key=lambda one: (one.kind != "todo", one.kind, one.at.line))  # todos first
    comments = [f"Converted from {origin} by pistage import."]
    comments += (f"{one.kind.capitalize()}: {one.message}" for one in notes if one.kind != "todo")
    tasks = draft.get("tasks", {}).values()
    needed = {
        "allow_build": any(step.get("build") for task in tasks for step in task.get("steps", ())),
        "allow_docker": any(one.get("docker") for one in (draft, *tasks)),
    }
    return ImportedFile(
        name=name,
        text=yaml_of(draft, comments),
        remarks=tuple(notes),
        secrets=tuple(conversion.secrets),
        variables=tuple(conversion.variables),
        permissions=tuple(setting for setting, is_needed in needed.items() if is_needed),
    )
