"""The form of `call` that names a file of another repository, and what the planner needs to know about that file."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, level_of
from pistage.core.definition.document.fields import check_keys, scalar_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.repository.files import path_of
from pistage.core.repositories.commits import DIRECTORY
from pistage.core.values.nodes import MapNode
from pistage.value import Frozen

REMOTE_FILE: Final = level_of(
    "'call'",
    KeySpec("repository", "The name of a repository of the project.", schemas.name(), example="org/ci"),
    KeySpec("file", "The path of the file within `.pistage/`.", schemas.name(), example="lib/test.yaml"),
    KeySpec("ref", "A branch, a tag, or a full commit ID.", schemas.name(), example="v1"),
)
_HINT: Final = "write call: {repository: org/ci, file: lib/test.yaml, ref: v1}, without templates"


class RemoteFile(Frozen, kw_only=False):
    """A file of a connected repository. `path` starts at the root of the repository."""

    repository: str
    ref: str
    path: str

    @property
    def name(self) -> str:
        return f"{self.repository}@{self.ref}:{self.path.removeprefix(f'{DIRECTORY}/')}"


class CalledCommit(Frozen):
    """The commit that a ref was resolved to, with its pipeline files by path."""

    id: str
    files: Mapping[str, bytes]
    is_private: bool


class WithheldCommit(Frozen):
    """Stands for a commit that a remote run may not read, because its repository is not public. The call is skipped."""


#: The commit, or the reason why the run is refused.
ResolvedRef = CalledCommit | WithheldCommit | str
#: Takes a repository and a ref.
CalledCommits = Callable[[str, str], ResolvedRef]


def is_commit_id(ref: str) -> bool:
    """Return whether `ref` is a full commit ID. It then never means a branch or tag of that name."""
    return re.fullmatch("[0-9a-f]{40}", ref) is not None


def remote_file_field(report: DocumentReport, node: MapNode) -> RemoteFile | None:
    """Read a `call` that is a mapping. Return None after reporting an error."""
    check_keys(report, node, REMOTE_FILE)
    texts = {key.name: scalar_field(report, node.get(key.name), key.name) or "" for key in REMOTE_FILE.declared}
    for key, text in texts.items():
        if problem := _problem_of_value(text):
            report.error(node.get(key) or node, "bad-value", f"the '{key}' of the call {problem}", _HINT)
            return None
    return RemoteFile(texts["repository"], texts["ref"], path_of(texts["file"].removeprefix(f"{DIRECTORY}/")))


def _problem_of_value(text: str) -> str | None:
    if not text:
        return "is missing"
    if "{{" in text:
        return "has a template"
    return problem_of_name(text)
