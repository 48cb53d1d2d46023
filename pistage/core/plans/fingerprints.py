"""What a plan records so that `paths` can compare its tasks with those of another run."""

from __future__ import annotations

from typing import Final

from pistage.value import Frozen

#: The `task` of the fingerprint for `paths` in `on`.
WHOLE_FILE: Final = ""


class Fingerprint(Frozen):
    """The definition of a task, or of a whole file. Its files are those of the run's commit that match `paths`."""

    task: str
    definitions: tuple[str, ...]  # a digest for each task that it stands for
    paths: tuple[str, ...] = ()  # empty for a task that is never skipped, but reads outputs of tasks that may be
    relies_on: str = ""  # if it is skipped: the id of the run in which it passed
