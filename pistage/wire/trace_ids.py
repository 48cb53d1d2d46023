"""Derives OpenTelemetry trace and span ids.

Agents and masters of all versions must derive the same ids, so the algorithm must never change.
"""

from __future__ import annotations

import hashlib


def trace_id_of(run_id: str) -> str:
    """Return the 16-byte id of a run's trace, in hex."""
    return hashlib.sha256(run_id.encode()).hexdigest()[:32]


def span_id_of(owner_id: str, part: str | int = "") -> str:
    """Derive the OpenTelemetry span id (8 bytes, in hex) of a run, task, attempt or step.

    For a run or an attempt, pass its id as `owner_id`. For a task, pass the run's id, and the task's position in the
    run as `part`. For a step, pass the attempt's id, and the step's id as `part`.
    """
    return hashlib.sha256(f"{owner_id}/{part}".encode()).hexdigest()[:16]


def traceparent_of(run_id: str, attempt_id: str, step_id: str) -> str:
    """Return the W3C Trace Context `traceparent` value for a step.

    Spans created with it become children of the step's span. Its "sampled" flag is always set.
    """
    return f"00-{trace_id_of(run_id)}-{span_id_of(attempt_id, step_id)}-01"
