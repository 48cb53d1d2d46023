"""Digests ("fingerprints") of task definitions, which show whether a task changed between two runs.

Path filters (`paths`) use this comparison when they decide whether a task can be skipped.
"""

from __future__ import annotations

from typing import Annotated, Final

from pistage.core.field_versions import Since
from pistage.core.paths.matrix_values import has_matrix_values
from pistage.value import Frozen

#: The `task` value of the fingerprint for the pipeline-level `paths` in `on`.
WHOLE_FILE: Final = ""


class Fingerprint(Frozen):
    """A record of a task's definition and `paths` filter, used to decide whether a later run can skip the task.

    The definition is stored as a digest. The task's input files are the files in the run's commit that match `paths`. A
    fingerprint can also cover a whole pipeline file instead of one task.
    """

    task: str
    definitions: tuple[str, ...]  # one digest for each task that the fingerprint covers
    # Empty for a task that is never skipped itself, but reads the outputs of tasks that can be skipped.
    paths: Annotated[tuple[str, ...], Since(6, has_matrix_values)] = ()
    relies_on: str = ""  # for a skipped task, the ID of the run in which it passed
    selecting: Annotated[tuple[str, ...], Since(6)] = ()  # the patterns of `paths` that select files in the commit
    has_changed: Annotated[bool, Since(6)] = False  # the task has the key `changed`


class UnchangedJobs(Frozen):
    """The jobs of a matrix that `paths` skips while its other jobs run.

    A job is skipped if its values turn `paths` into one of the lists in `patterns`.
    """

    paths: tuple[str, ...]
    patterns: tuple[tuple[str, ...], ...]
    passed_in: str  # the title of the run in which the matrix last passed
