"""Prometheus metrics for tasks, agents, repositories and backups.

Only the leader measures them, so that sums across masters are correct. The `Samples` of a metric are a single number,
a histogram, or a list of pairs of label values and a number, such as `[(("draining",), 2)]`.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from sqlite3 import Row
from typing import Final, Literal

from pistage.core import codec, limits
from pistage.core.bounded_cache import memoized
from pistage.core.changes import TaskId
from pistage.core.demand import Demand, constraint_text
from pistage.core.machine import Outcome
from pistage.core.scheduler.demand import Shortage
from pistage.master.agents.sessions import Sessions
from pistage.master.api.cluster.demand import waiting_work
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import cluster_queries
from pistage.value import Frozen
from pistage.wire import STARTING, STOPPING
from pistage.wire.metrics import LABEL_SETS_MAX, Histogram, LabelValues, Metric, Samples


class _Resource(Frozen):
    """A resource that agents offer and tasks reserve."""

    column: str  # in the rows of agents and reservations
    subject: str  # starts the help text
    divisor: int = 1  # converts the column's value to the metric's unit


class _Usage(Frozen):
    """A way to sum a resource. It gives one metric for each of the `_RESOURCES`."""

    predicate: str  # continues the help text
    labels: tuple[str, ...]


class _DemandMeasure(Frozen):
    """A measure of the tasks that wait only for a machine."""

    key: Literal["tasks", "cpus_milli", "memory_bytes"]  # in `WaitingWork`
    subject: str
    divisor: int = 1


_TASK_LABELS: Final = ("queue", "project", "agent")
_RATE_LIMIT_LABELS: Final = ("project", "provider", "installation")
_BUCKETS_S: Final = (0.25, 1, 5, 15, 30, 60, 120, 300, 600, 1800, 3600, 14400, 86400)
#: The name of the histogram for each kind of timing that the state machine reports.
_HISTOGRAM_NAMES: Final = {"wait": "pistage_task_wait_seconds", "duration": "pistage_task_duration_seconds"}
# The keys of the next three tables are parts of metric names: `pistage_USAGE_RESOURCE` and `pistage_demand_MEASURE`.
_RESOURCES: Final = {
    "slots": _Resource(column="slots", subject="Slots"),
    "cpus": _Resource(column="cpus_milli", subject="CPUs", divisor=1000),
    "memory_bytes": _Resource(column="memory_bytes", subject="Memory"),
}
_USAGES: Final = {
    "used": _Usage(predicate="reserved by tasks", labels=_TASK_LABELS),
    "offered": _Usage(predicate="that agents offer", labels=("projects",)),
    "label_used": _Usage(predicate="reserved on the agents with a label", labels=("label",)),
    "label_offered": _Usage(predicate="that the agents with a label offer", labels=("label",)),
}
_DEMAND_MEASURES: Final = {
    "tasks": _DemandMeasure(key="tasks", subject="Tasks"),
    "cpus": _DemandMeasure(key="cpus_milli", subject="CPUs of the tasks", divisor=1000),
    "memory_bytes": _DemandMeasure(key="memory_bytes", subject="Memory of the tasks"),
}
#: Maps the normal reasons why an agent refuses work, as opposed to faults, to a status label. The keys are the agents'
#: messages, because released agents send no reason code. "" means that the agent does not refuse work.
_STATUS_OF_REFUSAL: Final = {"": "accepting", STARTING: "starting", STOPPING: "stopping"}
_STATUSES: Final = (*_STATUS_OF_REFUSAL.values(), "draining", "spent", "disconnected", "refusing")

FLEET_METRICS: Final = {
    _HISTOGRAM_NAMES["wait"]: Metric(
        "Time that tasks waited for an agent.",
        watch_for="A rising 90th percentile",
        labels=_TASK_LABELS,
        buckets=_BUCKETS_S,
    ),
    _HISTOGRAM_NAMES["duration"]: Metric(
        "Time from assignment to an agent until the attempt ended.", labels=_TASK_LABELS, buckets=_BUCKETS_S
    ),
    # For example, `pistage_used_cpus`: "CPUs reserved by tasks."
    **{
        f"pistage_{usage_name}_{resource_name}": Metric(f"{resource.subject} {usage.predicate}.", labels=usage.labels)
        for usage_name, usage in _USAGES.items()
        for resource_name, resource in _RESOURCES.items()
    },
    **{
        f"pistage_demand_{name}": Metric(
            f"{measure.subject} that wait only for a machine.", labels=("project", "agent")
        )
        for name, measure in _DEMAND_MEASURES.items()
    },
    "pistage_demand_wait_seconds": Metric(
        "Age of the oldest task that waits only for a machine.",
        watch_for="More than a machine needs to boot",
        labels=("project", "agent"),
    ),
    "pistage_follower_lag_entries": Metric(
        "Committed Raft log entries that a follower has not stored yet.",
        watch_for="Over 1,000 for minutes",
        labels=("master",),
    ),
    "pistage_follower_silent_seconds": Metric(
        "Time since a follower last answered the leader.", watch_for="More than a minute", labels=("master",)
    ),
    "pistage_agents_up": Metric(
        "Agents that are not lost, by whether they accept tasks.", watch_for="Any `refusing`", labels=("status",)
    ),
    "pistage_repositories_failing": Metric(
        "1 for each repository that is `unreadable`, or `stopped` because its owner lost their role.",
        watch_for="Any series",
        labels=("project", "repository", "reason"),
    ),
    "pistage_provider_requests_limit": Metric(
        "Requests that a Git provider allows a token or App installation in one period.", labels=_RATE_LIMIT_LABELS
    ),
    "pistage_provider_requests_remaining": Metric(
        "Requests that remain of a Git provider's rate limit.",
        watch_for="Below a tenth of the limit",
        labels=_RATE_LIMIT_LABELS,
    ),
    "pistage_provider_token_expiry_seconds": Metric(
        "Time until a Git provider's token or clone token expires, if the provider reports it.",
        watch_for="Less than a week",
        labels=("project", "provider", "token"),
    ),
    "pistage_outgoing_failing": Metric(
        "1 for each destination for which a worker's latest attempt failed. Followers report only `vault`.",
        watch_for="Any series",
        labels=("worker", "project", "destination"),
    ),
    "pistage_backup_age_seconds": Metric(
        "Time since the last complete backup ended. Absent before the first.",
        watch_for="More than your backup interval",
    ),
}


class FleetMetrics:
    """Collects the cluster-wide Prometheus metrics in `FLEET_METRICS`, such as the number of agents that are up.

    The cost of a collection grows with the number of agents and repositories, but not with the number of runs.
    """

    def __init__(self, replica: Replica, sessions: Sessions) -> None:
        self._replica = replica
        self._sessions = sessions
        self._histograms = {name: Histogram(FLEET_METRICS[name]) for name in _HISTOGRAM_NAMES.values()}
        # For each waiting task that is subject to a limit or quota: when a scrape first found that it was let through.
        self._unblocked_at: dict[TaskId, int] = {}
        replica.on_applied(self._observe)

    async def values(self, snapshot: Snapshot) -> dict[str, Samples]:
        """Return the current values of the cluster-wide Prometheus metrics, by metric name.

        Only the leader measures these metrics. Any other master returns just its histograms, so that the observations
        from its own time as leader can still be scraped.
        """
        values: dict[str, Samples] = {**self._histograms}
        if not self._replica.is_leading:
            return values
        agents = await cluster_queries.offers(snapshot)
        reservations = await cluster_queries.reservations(snapshot)
        statuses = {agent["id"]: self._status_of(agent) for agent in agents}
        counts = Counter(statuses.values())
        values["pistage_agents_up"] = [((status,), counts[status]) for status in _STATUSES]
        failing = await cluster_queries.failing_repositories(snapshot)
        values["pistage_repositories_failing"] = [(labels, 1) for labels in failing]
        if backup_at := await cluster_queries.backup_at(snapshot):
            values["pistage_backup_age_seconds"] = max(0, self._replica.now_ms() - backup_at) / 1000
        urls = {row["id"]: row["url"] for row in await cluster_queries.masters(snapshot)}
        return values | self._follower_values(urls) | _usage_values(agents, reservations, statuses)

    def wait_values(self, found: Iterable[Shortage]) -> dict[str, Samples]:
        """Return how long the oldest task of each project and selector has waited only for a machine.

        The state does not record when a concurrency limit or quota released a task. Such a task therefore counts from
        the first scrape that finds it in `found`.
        """
        now = self._replica.now_ms()
        at_last_scrape = self._unblocked_at
        self._unblocked_at = {}  # forgets the tasks that are not found again
        ages: defaultdict[tuple[str, str], float] = defaultdict(float)
        for shortage in found:
            since = shortage.ready_at
            if shortage.limited_task is not None:
                first_found_at = at_last_scrape.get(shortage.limited_task, now)
                since = max(since, first_found_at)
                self._unblocked_at[shortage.limited_task] = since
            labels = (shortage.project, _selector_of(shortage.demand))
            ages[labels] = max(ages[labels], (now - since) / 1000)
        # The number of series is limited. Other metrics sum their excess into one series, but a sum of ages has no
        # meaning, so only the oldest are reported.
        oldest_first = sorted(ages.items(), key=lambda item: -item[1])
        return {"pistage_demand_wait_seconds": oldest_first[:LABEL_SETS_MAX]}

    def _follower_values(self, urls: Mapping[str, str]) -> dict[str, Samples]:
        """Return how far each follower lags, and how long it has been silent. `urls` maps masters' ids to URLs."""
        replica = self._replica
        leadership = self._replica.node.leadership
        lag_entries: list[tuple[LabelValues, float]] = []
        silent_seconds: list[tuple[LabelValues, float]] = []
        if leadership:
            for peer, progress in leadership.followers.items():
                labels = (urls.get(peer, peer),)
                lag_entries.append((labels, max(0, replica.node.commit - progress.match)))
                silent_seconds.append((labels, replica.elapsed_ms(progress.heard_tick) / 1000))
        return {"pistage_follower_lag_entries": lag_entries, "pistage_follower_silent_seconds": silent_seconds}

    def _observe(self, outcome: Outcome) -> None:
        """Add the waits and durations of tasks that one applied Raft log entry reports to the histograms."""
        # Count only entries from this master's own term, because an earlier leader may have counted the others.
        leadership = self._replica.node.leadership
        if leadership is not None and outcome.index >= leadership.first_index:
            for timing in outcome.timings:
                labels = (timing.queue, timing.project, agent_label(timing.demand))
                self._histograms[_HISTOGRAM_NAMES[timing.kind]].observe(
                    labels, timing.elapsed_ms / 1000, now_s=time.monotonic()
                )

    def _status_of(self, agent: Row) -> str:
        if agent["is_draining"]:
            return "draining"
        if not self._sessions.is_connected(agent["id"]):
            return "disconnected"
        if agent["once"] == "spent":  # a one-task agent that has had its task
            return "spent"
        return _STATUS_OF_REFUSAL.get(self._sessions.refusal_of(agent["id"]), "refusing")


def demand_values(found: Iterable[Shortage]) -> dict[str, Samples]:
    """Return Prometheus gauge samples that measure the tasks that are ready to run but lack an agent."""
    items = waiting_work(found)
    values: dict[str, Samples] = {}
    for name, measure in _DEMAND_MEASURES.items():
        samples: list[tuple[LabelValues, float]] = []
        for item in items:
            labels = (item["project"], ",".join(item["agent"]))
            samples.append((labels, item[measure.key] / measure.divisor))
        values[f"pistage_demand_{name}"] = samples
    return values


@memoized(2 * limits.MIB)
def agent_label(demand_json: str) -> str:
    """Format a task's requirements on agent labels as a sorted, comma-separated string.

    Metrics use it as the value of their `agent` label.
    """
    demand: Demand | None = codec.from_json_or_none(Demand, demand_json)
    return "" if demand is None else _selector_of(demand)


def _selector_of(demand: Demand) -> str:
    return ",".join(sorted(map(constraint_text, demand.constraints)))


def _usage_values(
    agents: Sequence[Row], reservations: Sequence[Row], statuses: Mapping[str, str]
) -> dict[str, Samples]:
    """Return the metrics of `_USAGES`: how much of each resource tasks have reserved, and how much agents offer."""
    values: dict[str, Samples] = {}
    agents_by_label = _agent_ids_by_label(agents)
    # Agents that are not limited to projects have the label "". That series is reported even if it has no agents.
    agents_by_projects: defaultdict[str, list[str]] = defaultdict(list, {"": []})
    for agent in agents:
        agents_by_projects[_projects_label(agent["projects"])].append(agent["id"])
    for name, resource in _RESOURCES.items():
        used_by_agent = defaultdict[str, float](float)
        used_by_task_labels = defaultdict[LabelValues, float](float)
        for row in reservations:
            used_by_agent[row["agent_id"]] += row[resource.column]
            used_by_task_labels[row["queue"], row["project"], agent_label(row["demand"])] += row[resource.column]
        # An agent that accepts no work offers only what it is using, so offered minus used is the available capacity.
        offered_by_agent: dict[str, float] = {}
        for agent in agents:
            is_accepting = statuses[agent["id"]] == "accepting"
            offered_by_agent[agent["id"]] = agent[resource.column] if is_accepting else used_by_agent[agent["id"]]
        divisor = resource.divisor
        used = sorted(used_by_task_labels.items())
        values[f"pistage_used_{name}"] = [(labels, amount / divisor) for labels, amount in used]
        values[f"pistage_offered_{name}"] = _sums(agents_by_projects, offered_by_agent, divisor)
        values[f"pistage_label_used_{name}"] = _sums(agents_by_label, used_by_agent, divisor)
        values[f"pistage_label_offered_{name}"] = _sums(agents_by_label, offered_by_agent, divisor)
    return values


def _sums(groups: Mapping[str, list[str]], amounts: Mapping[str, float], divisor: int) -> Samples:
    """Return one sample for each group of agent ids: the sum of those agents' `amounts`, divided by `divisor`."""
    return [((name,), sum(amounts[agent_id] for agent_id in ids) / divisor) for name, ids in groups.items()]


def _projects_label(projects_json: str | None) -> str:
    """Format an agent's assigned projects as a metric label. It is "" if the agent is not limited to projects."""
    if projects_json is None:
        return ""
    names = ",".join(sorted(json.loads(projects_json)))
    return names or "(none)"


def _agent_ids_by_label(agents: Iterable[Row]) -> dict[str, list[str]]:
    """Map each agent label, as `key=value`, to the ids of the agents with that label, for metrics.

    The `host` label is omitted, because it would add a metric series for every ephemeral agent.

    Only a limited number of series is exported, so the result is ordered by usefulness: keys with few distinct values
    come first. A key with a different value on every agent then cannot crowd out the other keys.
    """
    keys: dict[str, dict[str, list[str]]] = {}  # for example, {"zone": {"prod": [agent ids]}}
    for agent in agents:
        for key, value in json.loads(agent["labels"] or "{}").items():
            keys.setdefault(key, {}).setdefault(value, []).append(agent["id"])
    order = sorted(keys.keys() - {"host"}, key=lambda key: (len(keys[key]), key))
    return {f"{key}={value}": ids for key in order for value, ids in sorted(keys[key].items())}
