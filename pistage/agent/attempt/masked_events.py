"""Masks the events of an attempt as they leave it, when nothing decodes their texts any more."""

from __future__ import annotations

import json
from typing import Any, assert_never

from pistage.agent.attempt import results
from pistage.agent.logs.masking import Masks
from pistage.core import attempt_events as events
from pistage.core import limits
from pistage.core.attempt_events import AttemptEvent
from pistage.value import replace


def masked(event: AttemptEvent, masks: Masks) -> AttemptEvent:  # noqa: PLR0911 - one arm an event
    """The event without secrets in its texts. Outputs are not masked: one that has a secret was refused."""
    if not masks:
        return event
    match event:
        case events.Accepted():
            return replace(event, notes=_notes(event.notes, masks))
        case events.AttemptWaits():
            return replace(event, reason=_notes((event.reason,), masks)[0])
        case events.StepFinished() | events.StepHeld():
            return replace(event, result=results.masked(event.result, masks))
        case events.Finished():
            reports = masked_summary(event.reports, masks)
            result = results.masked(event.result, masks)
            return replace(event, result=result, reports=reports, notes=_notes(event.notes, masks))
        case events.StepStarted():
            return replace(event, note=masks.in_text(event.note))
        case (
            events.ArtifactStored()
            | events.CacheStored()
            | events.HoldEnded()
            | events.ShellOpened()
            | events.ImageResolved()
        ):
            return event  # their texts are of the plan or the masters, or hashes
        case _:
            assert_never(event)


def masked_summary(summary: str, masks: Masks) -> str:
    """The summary of reports without secrets."""
    return summary and json.dumps(_texts(json.loads(summary), masks), ensure_ascii=False)


def _notes(notes: tuple[str, ...], masks: Masks) -> tuple[str, ...]:
    return tuple(masks.in_text(note, is_cut=len(note) >= limits.REASON_CHARS_MAX) for note in notes)


def _texts(value: Any, masks: Masks) -> Any:
    """A value of JSON with its texts masked. Keys and numbers are ours."""
    if isinstance(value, dict):
        return {key: _texts(item, masks) for key, item in value.items()}
    if isinstance(value, list):
        return [_texts(item, masks) for item in value]
    return masks.in_text(value) if isinstance(value, str) else value
