"""What a plan says about reusing the result of a task, and what an agent reports about the inputs that it found."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core import limits
from pistage.value import Frozen, field


class Reuse(Frozen):
    """An earlier result with the same inputs replaces the task, for `for_s` after that result was made.

    `paths` select the files of its checkout. A task that `is_fresh` reads no result, and still leaves one.
    """

    paths: tuple[str, ...] = ("**",)
    for_s: float = limits.REUSE_DEFAULT_S
    is_fresh: bool = False  # set by who starts the run, never by a definition


class ObservedInputs(Frozen):
    """The inputs of an attempt that may have changed since the leader made its key."""

    files: str = ""  # the digest of its copy of a working tree
    images: Mapping[str, str] = field(default_factory=dict)  # by name: `NAME@DIGEST`, or the id of a local image
