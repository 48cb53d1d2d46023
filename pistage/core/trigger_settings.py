"""The settings of webhooks and downstream (`after`) triggers, as they are stored in the replicated state."""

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
    """Return the reason why parameters from an API client cannot be stored for a later run, or None if they can."""
    level = [parameters]  # all values at the current nesting depth; `below` collects their children
    for _ in range(limits.DOCUMENT_DEPTH_MAX):
        below: list[object] = []
        for value in level:
            match value:
                case int() if not -(2**63) <= value < 2**64:
                    return "a number of more than 64 bits cannot be stored: write it as a string"
                case float() if not isfinite(value):
                    return f"{value} cannot be stored, since JSON has no such number: write it as a string"
                case list() | tuple():
                    below.extend(value)
                case Mapping():
                    below.extend(value.values())
        if not below:
            return None
        level = below
    return f"a value nested deeper than {limits.DOCUMENT_DEPTH_MAX} levels cannot be stored: write it as a string"


class Webhook(Frozen):
    """The settings of a webhook: which deliveries start a run, and with which parameters.

    A delivery is one HTTP request to the webhook, with a JSON payload.

    - `inputs` maps each input of the pipeline to a path in the payload, as in `{"commit": "head_commit.id"}`.
    - `parameters` are fixed values that every run gets in addition.
    - `when` maps paths in the payload to their accepted values, as in `{"ref": ("refs/heads/main",)}`. A delivery
      starts a run only if every path has an accepted value.
    - `events` lists the events that start a run, such as "push". If it is empty, every event does.
    - `window_ms` is how long duplicate deliveries are detected, and how far a delivery's timestamp may be off.
    - `untrusted` marks the runs as untrusted: always, never, or when a path in the payload has one of the listed
      values.
    - If `changes` is set, a push starts a run only if it changes a file that matches one of these patterns.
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
    """The result that an upstream run must have to trigger a downstream pipeline."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"  # includes lost runs
    ENDED = "ended"  # any result, including cancelled


class After(Frozen):
    """A downstream trigger: an entry of `after`, which starts a run whenever a run of `pipeline` finishes in `state`.

    For a pipeline in a repository, only runs of the default branch count, unless `branches` or `tags` has patterns.
    """

    pipeline: str
    state: Ending = Ending.SUCCEEDED
    branches: Annotated[tuple[str, ...], Since(4)] = ()
    tags: Annotated[tuple[str, ...], Since(4)] = ()

    def is_met_by(self, state: State) -> bool:
        """Return whether an upstream run that finished in `state` satisfies this trigger."""
        match self.state:
            case Ending.SUCCEEDED:
                return state is State.SUCCEEDED
            case Ending.FAILED:
                return state in {State.FAILED, State.LOST}
            case Ending.ENDED:
                return state.is_terminal


class AfterRule(Frozen):
    """The downstream (`after`) triggers of a pipeline, and the parameters of the runs that they start."""

    afters: tuple[After, ...]
    parameters: Mapping[str, Any] = field(default_factory=dict)
    written: Annotated[str, Since(2)] = ""  # the parameters as written: see `core.values.parameters.to_stored`
