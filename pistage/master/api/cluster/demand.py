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
    groups: dict[tuple[str, tuple[str, ...], tuple[int, int, int]], list[Shortage]] = {}
    for shortage in found:
        selectors = tuple(sorted(map(constraint_text, shortage.demand.constraints)))
        agent_size = amounts_of(shortage.demand.whole)  # the CPU, memory and GPUs that the agent must have in total
        groups.setdefault((shortage.project, selectors, agent_size), []).append(shortage)
    items = []
    for project, selectors, agent_size in sorted(groups):
        items.append(_total_of(groups[project, selectors, agent_size], project, selectors, agent_size))
    return sorted(items, key=lambda one: -one["tasks"])


def _total_of(
    group: Iterable[Shortage], project: str, selectors: tuple[str, ...], agent_size: tuple[int, int, int]
) -> WaitingWork:
    """Add up the tasks and resources of the shortages that share this project, label selectors and agent size."""
    total = WaitingWork(
        project=project,
        agent=list(selectors),
        agent_size=dict(zip(("cpus_milli", "memory_bytes", "gpus"), agent_size, strict=True)),
        tasks=0,
        agents=0,
        tasks_of_running_runs=0,
        cpus_milli=0,
        memory_bytes=0,
        gpus=0,
    )
    for shortage in group:
        cpus_milli, memory_bytes, gpus = amounts_of(shortage.demand.resources)
        total["tasks"] += shortage.tasks
        total["agents"] += shortage.tasks - shortage.followers  # a follower shares the agent of another waiting task
        total["tasks_of_running_runs"] += shortage.begun
        total["cpus_milli"] += shortage.tasks * cpus_milli
        total["memory_bytes"] += shortage.tasks * memory_bytes
        total["gpus"] += shortage.tasks * gpus
    return total


def _labels_of(request: web.Request) -> dict[str, str]:
    pairs = ",".join(request.query.getall("labels")).split(",")
    labels = labels_in(pair for pair in pairs if pair.strip())
    if not all(is_label(key) and is_label_value(value) for key, value in labels.items()):
        raise PistageError(Code.USAGE, "?labels= must be the labels of an agent", hint="write ?labels=os=linux,zone=a")
    return labels
