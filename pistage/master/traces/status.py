"""Counters of the trace export, for the metrics endpoint."""

from __future__ import annotations

from pistage.value import Mutable


class ExportStatus(Mutable):
    """Spans sent and dropped since this master started, and whether its last export request as the leader failed."""

    spans_sent: int = 0
    spans_dropped: int = 0
    is_failing: bool = False
