"""Derives OpenTelemetry trace and span ids.

Agents and masters of all versions must derive the same ids, so the algorithm must never change.
"""

from __future__ import annotations

import hashlib


def trace_id_of(run_id: str) -> str:
    """Return the 16-byte id of a run's trace, in hex."""
    return hashlib.sha256(run_id.encode()).hexdigest()[:32]


def span_id_of(owner_id: str, part: str | int = "") -> str:
    """Return the OpenTelemetry span id (8 bytes, in hex) of the run or attempt with the id `owner_id`.

    With `part`, return that of a task in the run, given by position, or of a step in the attempt, given by id.
    """
    return hashlib.sha256(f"{owner_id}/{part}".encode()).hexdigest()[:16]


def traceparent_of(run_id: str, attempt_id: str, step_id: str) -> str:
    """Return the W3C Trace Context `traceparent` value for a step.

    Spans created with it become children of the step's span. Its "sampled" flag is always set.
    """
    return f"00-{trace_id_of(run_id)}-{span_id_of(attempt_id, step_id)}-01"
