"""The tables of the metrics that masters and agents serve."""

from __future__ import annotations

from pistage.agent.health import AGENT_METRICS
from pistage.master.api.cluster.fleet_metrics import FLEET_METRICS
from pistage.master.api.cluster.health import METRICS
from pistage.wire.metrics import Metric, metric_type
from scripts.reference.markdown import cell, code, table

_GROUPS = {"Every master": METRICS, "The leader": FLEET_METRICS, "Agents": AGENT_METRICS}
_HEAD = ("Metric", "Type", "Labels", "Description", "Watch for")


def metrics() -> str:
    return "\n\n".join(
        f"## {title}\n\n{table(_HEAD, *map(_row, group, group.values(), strict=True))}"
        for title, group in _GROUPS.items()
    )


def _row(name: str, one: Metric) -> tuple[str, ...]:
    return code(name), metric_type(name, one), ", ".join(map(code, one.labels)), cell(one.meaning), cell(one.watch_for)
