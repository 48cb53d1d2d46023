"""Routes of a master's health, and its metrics in the text format of Prometheus."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Mapping
from typing import Final, Literal

from aiohttp import web

from pistage.config.services import MasterConfig
from pistage.core.model import State
from pistage.errors import Code, PistageError
from pistage.master.agents.sessions import Sessions
from pistage.master.api.declaration import TEXT, By, Route, summary
from pistage.master.group.clock import MasterClock
from pistage.master.group.replica import Replica
from pistage.master.output.sealer import Sealer
from pistage.master.state.queries import cluster_queries
from pistage.master.triggers.inbox import Inbox
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, Mutable

_STATES: Final[dict[Literal["run", "task", "agent"], Iterable[str]]] = {
    "run": State,
    "task": State,
    "agent": ("up", "lost"),
}


class Metric(Frozen, kw_only=False):
    """The description of a metric, for `/metrics` and the manual."""

    meaning: str
    watch_for: str = ""


METRICS: Final = {
    "pistage_applied_index": Metric("Last Raft log index applied by this master.", "A master that stays behind"),
    "pistage_runs": Metric("Number of runs, by the label `state`.", "More failures than usual"),
    "pistage_tasks": Metric("Number of tasks, by the label `state`.", "Many `queued` tasks while few are `running`"),
    "pistage_agents": Metric("Number of agents, by the label `state` (`up` or `lost`).", "Any lost agent"),
    "pistage_leading": Metric("1 on the leader, 0 on other masters.", "A sum other than 1 for a minute"),
    "pistage_disk_free_bytes": Metric("Free space in this master's data directory.", "A value near `disk_free_min`"),
    "pistage_clock_offset_seconds": Metric("Clock offset of this master.", "More than a second"),
    "pistage_agents_clock_offset_max_seconds": Metric("Largest clock offset of any agent.", "More than a second"),
    "pistage_deliveries_waiting": Metric("Webhook deliveries waiting for a leader.", "Above 0 for minutes"),
    "pistage_output_sealed_total": Metric("Attempts whose logs this master has compressed since it started."),
    "pistage_output_damaged": Metric("Attempts whose logs on this master are damaged and not yet repaired.", "Above 0"),
}


def metric_type(name: str) -> str:
    """The Prometheus type of a metric; by convention, only the names of counters end in `_total`."""
    return "counter" if name.endswith("_total") else "gauge"


class HealthHandlers(Mutable, kw_only=False):
    """Handlers of /livez, /readyz and /metrics."""

    replica: Replica
    settings: MasterConfig
    clock: MasterClock
    sessions: Sessions
    inbox: Inbox
    sealer: Sealer

    @Route("GET", "/livez", Permission.PUBLIC, By.THIS_MASTER, answers={200: TEXT})
    @summary("Answer 200 while the process runs.")
    async def livez(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    @Route("GET", "/readyz", Permission.PUBLIC, By.THIS_MASTER, answers={200: TEXT})
    @summary("Answer 200 while changes can be made, else 503.")
    async def readyz(self, request: web.Request) -> web.Response:
        if not self.replica.is_serving:
            raise PistageError(Code.UNAVAILABLE, "this master cannot make changes now")
        return web.Response(text="ok\n")

    @Route("GET", "/metrics", Permission.OPERATOR, By.THIS_MASTER, answers={200: TEXT})
    @summary("Show metrics in the Prometheus text format.")
    async def metrics(self, request: web.Request) -> web.Response:
        return web.Response(text=await self._metrics_text(), content_type="text/plain")

    async def _metrics_text(self) -> str:
        async with self.replica.reader.snapshot() as snapshot:
            metrics = [_metric("pistage_applied_index", await snapshot.applied_index())]
            for table, states in _STATES.items():
                # Report zero for states without a row: an alert on a missing metric never fires.
                counts = dict.fromkeys(map(str, states), 0) | await cluster_queries.counts_by_state(snapshot, table)
                metrics.append(_metric(f"pistage_{table}s", counts))
        free, agents_ms = shutil.disk_usage(self.settings.data_dir).free, self.sessions.clock_offset_max_ms
        metrics += [
            _metric("pistage_leading", int(self.replica.is_leading)),
            _metric("pistage_disk_free_bytes", free),
            _metric("pistage_clock_offset_seconds", self.clock.offset_ms / 1000),
            _metric("pistage_agents_clock_offset_max_seconds", agents_ms / 1000),
            _metric("pistage_deliveries_waiting", self.inbox.count),
            _metric("pistage_output_sealed_total", self.sealer.sealed_count),
            _metric("pistage_output_damaged", len(self.sealer.damaged)),
        ]
        return "".join(metrics)


def _metric(name: str, value: float | Mapping[str, int]) -> str:
    """The lines of a metric with one value, or one for each state."""
    samples = {f'{{state="{state}"}}': n for state, n in value.items()} if isinstance(value, Mapping) else {"": value}
    lines = [f"# HELP {name} {METRICS[name].meaning}", f"# TYPE {name} {metric_type(name)}"]
    return "\n".join([*lines, *(f"{name}{labels} {number}" for labels, number in samples.items()), ""])
