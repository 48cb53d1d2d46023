"""The API route that reports to autoscalers which tasks are waiting only for an agent."""

from __future__ import annotations

from collections.abc import Iterable

from aiohttp import web

from pistage.api_types.cluster import FleetDemand, WaitingWork
from pistage.config.converters import labels_in
from pistage.core.definition.document.units import is_label, is_label_value
from pistage.core.demand import constraint_text, is_met
from pistage.core.scheduler.demand import Shortage
from pistage.core.scheduler.projects import amounts_of
from pistage.errors import Code, PistageError
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.api.declaration import By, Route, summary
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable


class DemandHandlers(Mutable, kw_only=False):
    """The route /api/v1/demand, which reports to autoscalers how many tasks are waiting only for an agent."""

    dispatcher: Dispatcher

    @Route("GET", "/api/v1/demand", Permission.AUTOSCALER, By.LEADER_READ, query="labels", answers={200: FleetDemand})
    @summary("""Count the tasks that wait only for a machine, by project, label selectors and size. With
    ?labels=KEY=VALUE,… only those that an agent with exactly these labels could take.""")
    async def demand(self, request: web.Request) -> web.Response:
        found = await self.dispatcher.load_shortages(is_detailed=True)
        if found is None:  # reporting zero would scale the fleet down
            raise PistageError(
                Code.UNAVAILABLE, "the demand is unknown until a leader has loaded the queue", hint="try again"
            )
        if "labels" in request.query:
            labels = _labels_of(request)
            found = [one for one in found if all(is_met(each, labels) for each in one.demand.constraints)]
        return http.answer(FleetDemand(tasks=sum(one.tasks for one in found), items=waiting_work(found)))


def waiting_work(found: Iterable[Shortage]) -> list[WaitingWork]:
    """Group the tasks that are waiting for an agent by project, label selectors and required agent size.

    Each group has its total task count and resources. The group with the most tasks comes first.
    """
    sums: dict[tuple[str, tuple[str, ...], tuple[int, int, int]], list[int]] = {}
    for one in found:
        key = (one.project, tuple(sorted(map(constraint_text, one.demand.constraints))), amounts_of(one.demand.whole))
        reserved = (one.tasks * each for each in amounts_of(one.demand.resources))
        amounts = (one.tasks, one.followers, one.begun, *reserved)
        sums[key] = [total + each for total, each in zip(sums.get(key, [0] * len(amounts)), amounts, strict=True)]
    items = [
        WaitingWork(
            project=project,
            agent=list(agent),
            agent_size=dict(zip(("cpus_milli", "memory_bytes", "gpus"), size, strict=True)),
            tasks=tasks,
            agents=tasks - followers,
            tasks_of_running_runs=begun,
            cpus_milli=cpus_milli,
            memory_bytes=memory_bytes,
            gpus=gpus,
        )
        for (project, agent, size), (tasks, followers, begun, cpus_milli, memory_bytes, gpus) in sorted(sums.items())
    ]
    return sorted(items, key=lambda one: -one["tasks"])


def _labels_of(request: web.Request) -> dict[str, str]:
    pairs = ",".join(request.query.getall("labels")).split(",")
    labels = labels_in(pair for pair in pairs if pair.strip())
    if not all(is_label(key) and is_label_value(value) for key, value in labels.items()):
        raise PistageError(Code.USAGE, "?labels= must be the labels of an agent", hint="write ?labels=os=linux,zone=a")
    return labels
