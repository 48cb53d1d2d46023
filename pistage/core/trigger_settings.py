"""Settings of triggers, in the form in which the state keeps them."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from math import isfinite
from typing import Annotated, Any, Final

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.core.model import State
from pistage.value import Frozen, field

WINDOW_DEFAULT_MS: Final = 24 * 3_600_000


def problem_of_stored(parameters: object) -> str | None:
    """Why parameters given by a program cannot be stored for a later run; None if they can."""
    level = [parameters]
    for _ in range(limits.DOCUMENT_DEPTH_MAX):
        below: list[object] = []
        for value in level:
            match value:
                case int() if not -(2**63) <= value < 2**64:
                    return "a number of more than 64 bits cannot be kept: write it as text"
                case float() if not isfinite(value):
                    return f"{value} cannot be kept, since JSON has no such number: write it as text"
                case list() | tuple():
                    below.extend(value)
                case Mapping():
                    below.extend(value.values())
        if not below:
            return None
        level = below
    return f"what is nested deeper than {limits.DOCUMENT_DEPTH_MAX} levels cannot be kept: write it as text"


class Webhook(Frozen):
    """Which deliveries of a webhook make a run, and with which parameters.

    `inputs` has an expression for each input; `parameters` are given to each run in addition. A delivery makes a run
    only if the value at each path of `when` is one of those listed, and its event is in `events`, unless that is empty.
    `window_ms` is how long repeated deliveries are recognised, and how far their timestamps may be off.
    `untrusted` says whether its runs are: always, never, or where a path has one of the values that are listed for it.
    With `changes` a push makes a run only if it changes a file that fits one of these patterns.
    """

    inputs: Mapping[str, str] = field(default_factory=dict)
    parameters: Mapping[str, Any] = field(default_factory=dict)
    written: Annotated[str, Since(2)] = ""  # the parameters as written: see `core.values.parameters.to_stored`
    when: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)
    events: tuple[str, ...] = ()
    window_ms: int = WINDOW_DEFAULT_MS
    untrusted: Annotated[bool | Mapping[str, tuple[Any, ...]], Since(2)] = False
    changes: Annotated[tuple[str, ...], Since(3)] = ()


class Ending(StrEnum):
    """Which ends of a run start the runs that come after it."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"  # or was lost
    ENDED = "ended"  # in any way, also cancelled


class After(Frozen):
    """A definition is run after each run of `pipeline` that ends in this way.

    Of a repository's pipeline the runs of the default branch count, unless there are patterns of `branches` or `tags`.
    """

    pipeline: str
    state: Ending = Ending.SUCCEEDED
    branches: Annotated[tuple[str, ...], Since(4)] = ()
    tags: Annotated[tuple[str, ...], Since(4)] = ()

    def is_met_by(self, state: State) -> bool:
        """Whether a run that ended in `state` matches."""
        match self.state:
            case Ending.SUCCEEDED:
                return state is State.SUCCEEDED
            case Ending.FAILED:
                return state in {State.FAILED, State.LOST}
            case Ending.ENDED:
                return state.is_terminal


class AfterRule(Frozen):
    """After which runs a definition is run, and the parameters for it."""

    afters: tuple[After, ...]
    parameters: Mapping[str, Any] = field(default_factory=dict)
    written: Annotated[str, Since(2)] = ""  # the parameters as written: see `core.values.parameters.to_stored`
