"""Data types for skipping a task by reusing an earlier result that had the same inputs.

They hold a task's `reuse` settings, and the inputs that an agent reports for the task's reuse key.
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core import limits
from pistage.value import Frozen, field


class Reuse(Frozen):
    """A task's `reuse` settings, which let the task be skipped if an earlier result had the same inputs.

    A result can be reused for `for_s` seconds after it was produced. `paths` selects the repository files that are
    checked out. With `is_fresh`, the task runs regardless of earlier results, but still stores its result for later
    runs.
    """

    paths: tuple[str, ...] = ("**",)
    for_s: float = limits.REUSE_DEFAULT_S
    is_fresh: bool = False  # set by the user who starts the run, never by a pipeline file


class ObservedInputs(Frozen):
    """The files and container images that an attempt really used, as reported by its agent.

    They may differ from those that the leader assumed when it computed the key for reusing the task's result.
    """

    files: str = ""  # digest of the attempt's copy of a working tree
    # Maps each image name to the image that was used: `NAME@DIGEST`, or the ID of a local image. The task's `tools` are
    # listed here too. For those, it maps the hash that identifies an installation to the name of its cached copy.
    images: Mapping[str, str] = field(default_factory=dict)
