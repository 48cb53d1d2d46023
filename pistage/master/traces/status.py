"""What the metrics show of the export of traces."""

from __future__ import annotations

from pistage.value import Mutable


class ExportStatus(Mutable):
    """Counts since this master started, and whether its last request as the leader failed."""

    spans_sent: int = 0
    spans_dropped: int = 0
    is_failing: bool = False
