"""API routes for a master's health checks and Prometheus metrics."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from typing import Final, Literal

from aiohttp import web

from pistage.config.services import MasterConfig
from pistage.core.model import State
from pistage.errors import Code, PistageError
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.agents.sessions import Sessions
from pistage.master.api.cluster.fleet_metrics import FLEET_METRICS, FleetMetrics, demand_values
from pistage.master.api.cluster.outgoing import OutgoingWorkers
from pistage.master.api.declaration import TEXT, By, Route, summary
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.replica import Replica
from pistage.master.logs.compactor import LogCompactor
from pistage.master.repositories.forge_monitor import ForgeMonitor
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.disk_usage import DiskMeter
from pistage.master.state.queries import cluster_queries, history_queries
from pistage.master.traces.status import ExportStatus
from pistage.master.triggers.webhook_inbox import WebhookInbox
from pistage.master.web.permissions import Permission
from pistage.value import Mutable, field
from pistage.wire.metrics import METRICS_CONTENT_TYPE, Metric, Samples, metrics_text

#: The possible states of the rows of each table. They give the metrics `pistage_runs`, `_tasks` and `_agents`.
_STATES: Final[dict[Literal["run", "task", "agent"], Iterable[str]]] = {
    "run": State,
    "task": State,
    "agent": ("up", "lost"),
}

#: The arguments of `Metric` are: the meaning, what to watch for, and the names of the labels.
METRICS: Final = {
    "pistage_applied_index": Metric("Last Raft log index applied by this master."),
    "pistage_unapplied_entries": Metric(
        "Committed Raft log entries that this master has not applied yet.", "Over 1,000 for minutes"
    ),
    "pistage_runs": Metric("Number of runs, by the label `state`.", "More failures than usual", ("state",)),
    "pistage_tasks": Metric(
        "Number of tasks, by the label `state`.", "Many `queued` tasks while few are `running`", ("state",)
    ),
    "pistage_agents": Metric("Number of agents, by the label `state` (`up` or `lost`).", "Any lost agent", ("state",)),
    "pistage_leading": Metric("1 on the leader, 0 on other masters.", "A sum other than 1 for a minute"),
    "pistage_disk_free_bytes": Metric("Free space in this master's data directory.", "A value near `disk_free_min`"),
    "pistage_disk_size_bytes": Metric("Size of the file system of this master's data directory."),
    "pistage_disk_used_bytes": Metric(
        "Space used in this master's data directory, by the label `kind`.", "Steady growth", ("kind",)
    ),
    "pistage_runs_to_compact": Metric("Finished runs that wait for history compaction.", "Growth over hours"),
    "pistage_clock_offset_seconds": Metric("Clock offset of this master.", "More than a second"),
    "pistage_agents_clock_offset_max_seconds": Metric("Largest clock offset of any agent.", "More than a second"),
    "pistage_deliveries_waiting": Metric("Webhook deliveries waiting for a leader.", "Above 0 for minutes"),
    "pistage_output_sealed_total": Metric("Attempts whose logs this master has compressed since it started."),
    "pistage_output_damaged": Metric("Attempts whose logs on this master are damaged and not yet repaired.", "Above 0"),
    "pistage_trace_export_failing": Metric("1 on the leader if its last export of traces failed.", "1 for minutes"),
    "pistage_trace_spans_sent_total": Metric("Spans that the collector accepted from this master."),
    "pistage_trace_spans_dropped_total": Metric(
        "Spans that were rejected, or not exported within a day.", "Any increase"
    ),
}


class HealthHandlers(Mutable, kw_only=False):
    """The liveness, readiness and metrics routes: /livez, /readyz and /metrics."""

    replica: Replica
    settings: MasterConfig
    clock: MasterClock
    sessions: Sessions
    inbox: WebhookInbox
    sealer: LogCompactor
    disk_meter: DiskMeter
    trace_status: ExportStatus = field(default_factory=ExportStatus)
    dispatcher: Dispatcher | None = None
    outgoing: OutgoingWorkers | None = None
    remotes: Remotes | None = None
    _fleet: FleetMetrics | None = None

    def __post_init__(self) -> None:
        self._fleet = FleetMetrics(self.replica, self.sessions)

    @Route("GET", "/livez", Permission.PUBLIC, By.THIS_MASTER, answers={200: TEXT})
    @summary("Return 200 while the process is running.")
    async def livez(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    @Route("GET", "/readyz", Permission.PUBLIC, By.THIS_MASTER, answers={200: TEXT})
    @summary("Return 200 if this master can accept changes, otherwise 503.")
    async def readyz(self, request: web.Request) -> web.Response:
        if not self.replica.is_serving:
            raise PistageError(Code.UNAVAILABLE, "this master cannot make changes now")
        return web.Response(text="ok\n")

    @Route("GET", "/metrics", Permission.METRICS, By.THIS_MASTER, answers={200: TEXT})
    @summary("Show metrics in the Prometheus text format.")
    async def metrics(self, request: web.Request) -> web.Response:
        text = metrics_text(METRICS | FLEET_METRICS, await self._values())
        return web.Response(text=text, headers={"Content-Type": METRICS_CONTENT_TYPE})

    async def _values(self) -> dict[str, Samples]:
        assert self._fleet is not None
        async with self.replica.reader.snapshot() as snapshot:
            values: dict[str, Samples] = {"pistage_applied_index": await snapshot.applied_index()}
            for table, states in _STATES.items():
                # Report zero for states without a row: an alert on a missing metric never fires.
                counts = dict.fromkeys(map(str, states), 0) | await cluster_queries.counts_by_state(snapshot, table)
                values[f"pistage_{table}s"] = [((state,), count) for state, count in counts.items()]
            values["pistage_runs_to_compact"] = await history_queries.compaction_backlog(snapshot)
            values |= await self._fleet.values(snapshot)
        if self.dispatcher is not None:
            shortages = await self.dispatcher.load_shortages() or ()
            values |= demand_values(shortages) | self._fleet.wait_values(shortages)
        if self.outgoing is not None:
            failures = await self.outgoing.load_failures()
            # A metric has a limited number of series, which go to its first samples. The worker with the most failures
            # therefore comes last, so that it cannot use up the series of the other workers.
            workers = sorted(failures, key=lambda worker: len(failures[worker]))
            values["pistage_outgoing_failing"] = [
                ((worker, one["project"], one["name"]), 1) for worker in workers for one in failures[worker]
            ]
        if self.remotes is not None and self.replica.is_leading:
            values |= await ForgeMonitor(self.replica, self.remotes).load_samples()
        if usage := await self.disk_meter.usage():
            values["pistage_disk_used_bytes"] = [((kind,), size) for kind, size in usage["used_bytes"].items()]
        disk = shutil.disk_usage(self.settings.data_dir)
        return values | {
            "pistage_unapplied_entries": max(0, self.replica.node.commit - self.replica.applied_index),
            "pistage_leading": self.replica.is_leading,
            "pistage_disk_free_bytes": disk.free,
            "pistage_disk_size_bytes": disk.total,
            "pistage_clock_offset_seconds": self.clock.offset_ms / 1000,
            "pistage_agents_clock_offset_max_seconds": self.sessions.clock_offset_max_ms / 1000,
            "pistage_deliveries_waiting": self.inbox.count,
            "pistage_output_sealed_total": self.sealer.sealed_count,
            "pistage_output_damaged": len(self.sealer.damaged),
            "pistage_trace_export_failing": self.trace_status.is_failing,
            "pistage_trace_spans_sent_total": self.trace_status.spans_sent,
            "pistage_trace_spans_dropped_total": self.trace_status.spans_dropped,
        }
