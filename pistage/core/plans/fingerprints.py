"""Task fingerprints, with which path filters (`paths`) compare a plan's tasks with those of another run."""

from __future__ import annotations

from typing import Annotated, Final

from pistage.core.field_versions import Since
from pistage.value import Frozen

#: The `task` value of the fingerprint for the pipeline-level `paths` in `on`.
WHOLE_FILE: Final = ""


class Fingerprint(Frozen):
    """The digest of a task's definition, or of a whole pipeline file, with its path filter.

    Its input files are the files in the run's commit that match `paths`.
    """

    task: str
    definitions: tuple[str, ...]  # one digest for each task that the fingerprint covers
    paths: tuple[str, ...] = ()  # empty for a task that is never skipped but reads outputs of tasks that may be
    relies_on: str = ""  # for a skipped task, the ID of the run in which it passed
    selecting: Annotated[tuple[str, ...], Since(6)] = ()  # the patterns of `paths` that select files in the commit
