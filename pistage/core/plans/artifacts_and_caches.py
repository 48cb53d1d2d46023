"""Which files of a task are kept, for later tasks, later runs and people, and which ones it begins with."""

from __future__ import annotations

from enum import StrEnum

from pistage.value import Frozen


class KeepWhen(StrEnum):
    """After which end of its task an artifact is stored."""

    SUCCESS = "success"
    FAILURE = "failure"
    ALWAYS = "always"


class Artifact(Frozen):
    """Files that a task leaves under a name. `paths` and `exclude` are patterns below the workspace.

    With `every_s` it is also stored while steps run. With `is_resumed` the next attempt of the task, and its retry in
    another run, begin with the files. `keep_s` outlasts the retention of the run; None follows it.
    """

    name: str
    paths: tuple[str, ...]
    exclude: tuple[str, ...] = ()
    when: KeepWhen = KeepWhen.SUCCESS
    keep_s: float | None = None
    every_s: float | None = None
    is_resumed: bool = False
    may_be_missing: bool = False  # else the task fails if no file matches


class FilesFrom(Frozen):
    """The `artifact` of another `task` goes to `directory`, below the workspace, before the first step.

    Of a matrix each leg has a directory of its own there, named by its values.
    """

    directory: str
    task: str
    artifact: str


class Cache(Frozen):
    """Files of a step's container that later runs of the pipeline begin with.

    `paths` are patterns, absolute or below the step's working directory. They are put back before the step and stored
    after it, under `key` and the hash of the `files`, which are patterns in the same way. Without the same hash the
    newest of the same key is put back.
    """

    paths: tuple[str, ...]
    key: str
    files: tuple[str, ...] = ()


class ReportPaths(Frozen):
    """Patterns below the workspace for reports of tests (JUnit XML) and of coverage."""

    junit: tuple[str, ...] = ()
    coverage: tuple[str, ...] = ()
