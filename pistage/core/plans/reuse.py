"""The result reuse settings of a task, and the inputs that an agent reports for its reuse key."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core import limits
from pistage.value import Frozen, field


class Reuse(Frozen):
    """A task's `reuse` settings: an earlier result with the same inputs replaces the task for `for_s` seconds.

    The period starts when that result was produced. `paths` selects the files of the checkout. With `is_fresh`, the
    task does not use an earlier result, but still stores its own.
    """

    paths: tuple[str, ...] = ("**",)
    for_s: float = limits.REUSE_DEFAULT_S
    is_fresh: bool = False  # set by the user who starts the run, never by a pipeline file


class ObservedInputs(Frozen):
    """The inputs that an attempt actually used, which may have changed since the leader computed its reuse key."""

    files: str = ""  # digest of the attempt's copy of a working tree
    images: Mapping[str, str] = field(default_factory=dict)  # by image name: `NAME@DIGEST`, or the ID of a local image
