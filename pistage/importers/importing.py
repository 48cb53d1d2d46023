"""Entry point of `pistage import`: converts another tool's file to pipeline files that pass `lint` or have a `todo`.

A `Draft` is the new pipeline as a dict. Its key `todo` lists what the user must still convert by hand. A `Conversion`
collects everything else about one source file: the remarks, the secrets, and the workflows that its jobs call.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import count
from typing import Final

from pistage.core import limits
from pistage.core.definition.other_tools.documents import OtherTool, tool_of
from pistage.core.definition.planner.planning import lint_pipeline
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import NOT_IN_THE_DOCUMENT, MapNode, shortened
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

    The other fields say what the user must provide: `secrets`, values for `variables`, replacements for `actions`,
    agents that have the settings `permissions`, and protection rules for `environments`.
    """

    name: str
    text: str
    remarks: tuple[ConversionRemark, ...]
    secrets: tuple[str, ...]
    variables: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()
    permissions: tuple[str, ...] = ()
    environments: tuple[str, ...] = ()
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
    root, is_github = _read_yaml(text, origin, conversion)
    converter = converted_workflow if is_github else converted_pipeline
    draft = draft_by(converter, root, conversion)  # a failure of the converter becomes a `todo`
    if conversion.is_dropped:
        notes = tuple(one for one in conversion.remarks if one.kind == "dropped")
        return [ImportedFile(name="", text="", remarks=notes, secrets=(), is_only_called=conversion.is_only_called)]
    if not is_github:
        return [_write_file("", draft, conversion, origin)]
    workflows = _WorkflowFiles(is_free)
    top_level = workflows.write("", draft, conversion)
    return [top_level, *workflows.called.values()]


def _read_yaml(text: str, origin: str, conversion: Conversion) -> tuple[MapNode, bool]:
    """Parse a file of GitHub Actions or GitLab CI. Return its root, and whether it is GitHub's."""
    try:
        root = read_gitlab(text, conversion)  # the tool is not known yet, and GitLab's rules are the more lenient ones
        tool = tool_of(root)
        if tool is OtherTool.GITHUB:  # read it again by stricter rules, because GitHub refuses repeated keys
            return read_foreign(text), True
    except NotConvertedError as error:
        raise PistageError(Code.INVALID, f"{origin} cannot be read: {error}") from None
    # A file with `include` counts as GitLab's even if it was not recognized, since its jobs may all be in other files.
    if tool is OtherTool.GITLAB or "include" in root.entries:
        return root, False
    message = f"{origin} is not a GitHub Actions workflow, a GitLab CI pipeline or a crontab"
    raise PistageError(Code.INVALID, message, hint="for other tools, pistage lint FILE lists the changes needed")


def _has_only_comments(text: str) -> bool:
    lines = (line.strip() for line in text.splitlines())
    return all(not line or line.startswith("#") for line in lines)


def _import_crontab(text: str, origin: str, machine: CronMachine) -> list[ImportedFile]:
    """Convert each entry of a crontab to a file. A name that is already taken gets a number."""
    files = []
    names = set[str]()
    for draft, conversion in converted_crontab(text, machine):
        if draft["name"] in names:
            draft["name"] += f"-{len(names) + 1}"
        names.add(draft["name"])
        files.append(_write_file(draft["name"], draft, conversion, origin))
    return files


class _WorkflowFiles:
    """Turns a converted GitHub workflow into a file, and collects the files of the workflows that it calls.

    The top-level workflow has the name "". A called one is named `lib/STEM`, where `lib` is the directory `CALLED`.
    """

    def __init__(self, is_free: Callable[[ImportedFile], bool]) -> None:
        self._is_free = is_free
        self.called: dict[str, ImportedFile] = {}  # by name

    def write(self, name: str, draft: Draft, conversion: Conversion) -> ImportedFile:
        """Return the file of one workflow, after adding the files that it calls to `called`."""
        for task, (callee_draft, callee_conversion) in conversion.called.items():
            callee = self._add_called(callee_draft, callee_conversion)
            if task in draft.get("tasks", ()):
                # A `call` is relative to the calling file: `./lib/STEM.yaml` at the top level, `./STEM.yaml` in `lib`.
                relative_name = callee.name.removeprefix(f"{CALLED}/") if name else callee.name
                draft["tasks"][task]["call"] = f"./{relative_name}.yaml"
        commit = self._commit_for_lint(name)
        actions = _actions_to_replace(conversion)
        return replace(_write_file(name, draft, conversion, conversion.origin, commit), actions=actions)

    def _add_called(self, draft: Draft, conversion: Conversion) -> ImportedFile:
        """Add the file of a called workflow, and return it. Its name gets a number if other content has that name."""
        file_name = conversion.origin.rpartition("/")[2]
        stem = re.sub(r"[^\w.-]", "-", file_name.rpartition(".")[0], flags=re.ASCII)
        name = f"{CALLED}/{stem}"
        file = replace(self.write(name, draft, conversion), source=conversion.origin)
        numbers = count(2)
        while not self._can_add(file):
            file = replace(file, name=f"{name}-{next(numbers)}")
        self.called[file.name] = file
        return file

    def _can_add(self, file: ImportedFile) -> bool:
        has_other_content = file.name in self.called and self.called[file.name].text != file.text
        return not has_other_content and self._is_free(file)

    def _commit_for_lint(self, name: str) -> Commit | None:
        """Make up a commit with the called files, because the linter resolves each `call` in a commit.

        Return None for a top-level workflow that calls nothing, which is checked without a commit.
        """
        files = {f".pistage/{file.name}.yaml": file.text.encode() for file in self.called.values()}
        checked_path = f".pistage/{name}-.yaml"  # a placeholder: only its directory matters, as the base of each `call`
        git = GitFacts(repository="", event=GitEvent.PUSH, commit="", file=checked_path)
        return Commit(git=git, files=files) if name or files else None


def _actions_to_replace(conversion: Conversion) -> tuple[str, ...]:
    """Return the names of the GitHub actions that were not converted and have a `todo`."""
    todos = (one.message for one in conversion.remarks if one.kind == "todo")
    matches = (_ACTION.match(message) for message in todos)
    return tuple(sorted({found[1] for found in matches if found}))


def _write_file(
    name: str, draft: Draft, conversion: Conversion, origin: str, commit: Commit | None = None
) -> ImportedFile:
    """Turn a draft into a pipeline file. Its lint errors become todos, and other remarks become comments at the top."""
    file_name = origin.rpartition("/")[2]
    stem = file_name.partition(".")[0]
    draft.setdefault("name", shortened(stem) or "CI")
    lint_messages = _lint_messages(draft, commit)
    remarks = _without_duplicates(conversion.remarks)
    for message in lint_messages:
        remarks.append(ConversionRemark(kind="todo", at=NOT_IN_THE_DOCUMENT, message=message))
        draft.setdefault("todo", []).append(message)
    remarks.sort(key=lambda remark: (remark.kind != "todo", remark.kind, remark.at.line))  # todos first
    comments = [f"Converted from {origin} by pistage import."]
    comments += (f"{remark.kind.capitalize()}: {remark.message}" for remark in remarks if remark.kind != "todo")
    return ImportedFile(
        name=name,
        text=yaml_of(draft, comments),
        remarks=tuple(remarks),
        secrets=tuple(conversion.secrets),
        variables=tuple(conversion.variables),
        permissions=_agent_permissions(draft),
        environments=tuple(conversion.environments),
    )


def _lint_messages(draft: Draft, commit: Commit | None) -> list[str]:
    """Lint a draft, and describe its first errors, apart from the todos that it already has."""
    lint = lint_pipeline(yaml_of(draft, comments=[]), actions=None, commit=commit)
    errors = [error for error in lint.errors if error.code != "todo"]
    messages = []
    for error in errors[:_LINT_TODOS_MAX]:
        hint = f" ({error.hint})" if error.hint else ""
        messages.append(f"{error.path or 'the result'}: {error.message}{hint}")
    return messages


def _without_duplicates(remarks: Sequence[ConversionRemark]) -> list[ConversionRemark]:
    """Return the earliest remark for each kind and message."""
    # A dict keeps the last value of a key, so the remarks are reversed.
    earliest = {(remark.kind, remark.message): remark for remark in reversed(remarks)}
    return list(earliest.values())


def _agent_permissions(draft: Draft) -> tuple[str, ...]:
    """Return the settings that an agent must have to run the pipeline."""
    tasks = draft.get("tasks", {}).values()
    permissions = []
    if any(step.get("build") for task in tasks for step in task.get("steps", ())):
        permissions.append("allow_build")
    if any(level.get("docker") for level in (draft, *tasks)):
        permissions.append("allow_docker")
    return tuple(permissions)
