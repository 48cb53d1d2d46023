"""Masks secrets in the agent's own log. Each record is masked with the secrets of the attempt that logs it."""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pistage.agent.logs.masking import Masks

# The reference is weak, so that the secrets are freed with the attempt. A connection that the attempt opened retains a
# copy of the context variables, and may outlive the attempt.
_MASKS: Final[ContextVar[weakref.ref[Masks] | None]] = ContextVar("masks", default=None)


def use(masks: Masks) -> None:
    """Mask the secrets in `masks` in all further log messages of the current asyncio task and of the tasks that it
    starts.

    Only a weak reference is stored, so masking ends when the caller drops its reference to `masks`.
    """
    _MASKS.set(weakref.ref(masks))


def masked(text: str) -> str:
    """Return a log message with the secrets of the current asyncio task masked."""
    reference = _MASKS.get()
    masks = reference() if reference else None
    return masks.in_text(text) if masks else text
