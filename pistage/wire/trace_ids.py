"""The ids of traces and spans. Agents and masters of all versions derive them alike, so the rule must never change."""

from __future__ import annotations

import hashlib


def trace_id_of(run_id: str) -> str:
    """The id of a run's trace: 16 bytes, in hex."""
    return hashlib.sha256(run_id.encode()).hexdigest()[:32]


def span_id_of(owner_id: str, part: str | int = "") -> str:
    """The span id of a run or an attempt, or of a part of it: a task by position, a step by id. 8 bytes, in hex."""
    return hashlib.sha256(f"{owner_id}/{part}".encode()).hexdigest()[:16]


def traceparent_of(run_id: str, attempt_id: str, step_id: str) -> str:
    """The W3C Trace Context that makes other spans children of a step's span. It is always sampled."""
    return f"00-{trace_id_of(run_id)}-{span_id_of(attempt_id, step_id)}-01"
