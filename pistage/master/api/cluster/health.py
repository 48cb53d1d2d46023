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
from pistage.value import Mutable

_STATES: Final[dict[Literal["run", "task", "agent"], Iterable[str]]] = {
    "run": State,
    "task": State,
    "agent": ("up", "lost"),
}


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
            metrics = [_metric("applied_index", "How far the state of this master is.", await snapshot.applied_index())]
            for table, states in _STATES.items():
                # Report zero for states without a row: an alert on a missing metric never fires.
                counts = dict.fromkeys(map(str, states), 0) | await cluster_queries.counts_by_state(snapshot, table)
                metrics.append(_metric(f"{table}s", f"The {table}s by their state.", counts))
        free, agents_ms = shutil.disk_usage(self.settings.data_dir).free, self.sessions.clock_offset_max_ms
        metrics += [
            _metric("leading", "1 on the master that leads, else 0.", int(self.replica.is_leading)),
            _metric("disk_free_bytes", "Free space where this master keeps its data.", free),
            _metric("clock_offset_seconds", "How far this master's clock is off.", self.clock.offset_ms / 1000),
            _metric("agents_clock_offset_max_seconds", "How far the worst clock of an agent is off.", agents_ms / 1000),
            _metric("deliveries_waiting", "Deliveries of webhooks that wait for a leader.", self.inbox.count),
            _metric("output_sealed_total", "Attempts whose output was compressed.", self.sealer.sealed_count),
            _metric("output_damaged", "Attempts whose logs on this master are damaged.", len(self.sealer.damaged)),
        ]
        return "".join(metrics)


def _metric(name: str, meaning: str, value: float | Mapping[str, int]) -> str:
    """The lines of a metric with one value, or one for each state. Prometheus tells counters by their names."""
    name, kind = f"pistage_{name}", "counter" if name.endswith("_total") else "gauge"
    samples = {f'{{state="{state}"}}': n for state, n in value.items()} if isinstance(value, Mapping) else {"": value}
    lines = [f"# HELP {name} {meaning}", f"# TYPE {name} {kind}"]
    return "\n".join([*lines, *(f"{name}{labels} {number}" for labels, number in samples.items()), ""])
