"""The table of the metrics that a master serves."""

from __future__ import annotations

from pistage.master.api.cluster.health import METRICS
from pistage.wire.metrics import metric_type
from scripts.reference.markdown import cell, code, table


def metrics() -> str:
    rows = (
        (code(name), metric_type(name, one), cell(one.meaning), cell(one.watch_for)) for name, one in METRICS.items()
    )
    return table(("Metric", "Type", "Description", "Watch for"), *rows)
