"""Which secrets the agent's own log must not show: those of the attempt in whose task a record is written."""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pistage.agent.logs.masking import Masks

# Weak, because a connection that an attempt has opened keeps its context, and the secrets are to go with the attempt.
_MASKS: Final[ContextVar[weakref.ref[Masks] | None]] = ContextVar("masks", default=None)


def use(masks: Masks) -> None:
    """Mask what this task logs from here on, and the tasks that it starts, for as long as the caller keeps `masks`."""
    _MASKS.set(weakref.ref(masks))


def masked(text: str) -> str:
    """A text for the log, without the secrets of the current task."""
    masks = reference() if (reference := _MASKS.get()) else None
    return masks.in_text(text) if masks else text
