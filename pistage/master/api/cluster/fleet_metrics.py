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
from pistage.wire import STARTING, STOPPING
from pistage.wire.metrics import LABEL_SETS_MAX, Histogram, Metric, Samples

_TASK_LABELS: Final = ("queue", "project", "agent")
_RATE_LIMIT_LABELS: Final = ("project", "provider", "installation")
_BUCKETS_S: Final = (0.25, 1, 5, 15, 30, 60, 120, 300, 600, 1800, 3600, 14400, 86400)
#: The name of the histogram for each kind of timing that the state machine reports.
_TIMES: Final = {"wait": "pistage_task_wait_seconds", "duration": "pistage_task_duration_seconds"}
#: For each metric name suffix: the database column, the divisor that converts it to the unit, and the help text.
_RESOURCES: Final = {
    "slots": ("slots", 1, "Slots"),
    "cpus": ("cpus_milli", 1000, "CPUs"),
    "memory_bytes": ("memory_bytes", 1, "Memory"),
}
#: The kinds of resource usage, each with its help text and labels. Each kind produces one metric for every entry of
#: `_RESOURCES`.
_USES: Final = {
    "used": ("reserved by tasks", _TASK_LABELS),
    "offered": ("that agents offer", ("projects",)),
    "label_used": ("reserved on the agents with a label", ("label",)),
    "label_offered": ("that the agents with a label offer", ("label",)),
}
#: For each suffix of `pistage_demand_`: the key in `WaitingWork`, the divisor that converts it, and the help text.
_DEMANDS: Final[dict[str, tuple[Literal["tasks", "cpus_milli", "memory_bytes"], int, str]]] = {
    "tasks": ("tasks", 1, "Tasks"),
    "cpus": ("cpus_milli", 1000, "CPUs of the tasks"),
    "memory_bytes": ("memory_bytes", 1, "Memory of the tasks"),
}
#: Maps the normal reasons why an agent refuses work, as opposed to faults, to a status label. The keys are the agents'
#: messages, because released agents send no reason code. "" means that the agent does not refuse work.
_ORDINARY: Final = {"": "accepting", STARTING: "starting", STOPPING: "stopping"}
_STATUSES: Final = (*_ORDINARY.values(), "draining", "spent", "disconnected", "refusing")

#: The arguments of `Metric` are: the meaning, what to watch for ("" if nothing), the labels, and a histogram's buckets.
FLEET_METRICS: Final = {
    _TIMES["wait"]: Metric(
        "Time that tasks waited for an agent.", "A rising 90th percentile", _TASK_LABELS, _BUCKETS_S
    ),
    _TIMES["duration"]: Metric(
        "Time from assignment to an agent until the attempt ended.", "", _TASK_LABELS, _BUCKETS_S
    ),
    # For example, `pistage_used_cpus`: "CPUs reserved by tasks."
    **{
        f"pistage_{use}_{resource}": Metric(f"{subject} {meaning}.", labels=labels)
        for use, (meaning, labels) in _USES.items()
        for resource, (_column, _divisor, subject) in _RESOURCES.items()
    },
    **{
        f"pistage_demand_{name}": Metric(f"{subject} that wait only for a machine.", labels=("project", "agent"))
        for name, (_key, _divisor, subject) in _DEMANDS.items()
    },
    "pistage_demand_wait_seconds": Metric(
        "Age of the oldest task that waits only for a machine.",
        "More than a machine needs to boot",
        ("project", "agent"),
    ),
    "pistage_follower_lag_entries": Metric(
        "Committed Raft log entries that a follower has not stored yet.", "Over 1,000 for minutes", ("master",)
    ),
    "pistage_follower_silent_seconds": Metric(
        "Time since a follower last answered the leader.", "More than a minute", ("master",)
    ),
    "pistage_agents_up": Metric(
        "Agents that are not lost, by whether they accept tasks.", "Any `refusing`", ("status",)
    ),
    "pistage_repositories_failing": Metric(
        "1 for each repository that is `unreadable`, or `stopped` because its owner lost their role.",
        "Any series",
        ("project", "repository", "reason"),
    ),
    "pistage_provider_requests_limit": Metric(
        "Requests that a Git provider allows a token or App installation in one period.", labels=_RATE_LIMIT_LABELS
    ),
    "pistage_provider_requests_remaining": Metric(
        "Requests that remain of a Git provider's rate limit.", "Below a tenth of the limit", _RATE_LIMIT_LABELS
    ),
    "pistage_provider_token_expiry_seconds": Metric(
        "Time until a Git provider's token or clone token expires, if the provider reports it.",
        "Less than a week",
        ("project", "provider", "token"),
    ),
    "pistage_outgoing_failing": Metric(
        "1 for each destination for which a worker's latest attempt failed. Followers report only `vault`.",
        "Any series",
        ("worker", "project", "destination"),
    ),
    "pistage_backup_age_seconds": Metric(
        "Time since the last complete backup ended. Absent before the first.", "More than your backup interval"
    ),
}


class FleetMetrics:
    """Collects the cluster-wide Prometheus metrics in `FLEET_METRICS`, such as the number of agents that are up.

    The cost of a collection grows with the number of agents and repositories, but not with the number of runs.
    """

    def __init__(self, replica: Replica, sessions: Sessions) -> None:
        self._replica = replica
        self._sessions = sessions
        self._histograms = {name: Histogram(FLEET_METRICS[name]) for name in _TIMES.values()}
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
        for one in found:
            since = one.ready_at
            if one.limited_task is not None:
                first_found_at = at_last_scrape.get(one.limited_task, now)
                since = max(since, first_found_at)
                self._unblocked_at[one.limited_task] = since
            labels = (one.project, _selector_of(one.demand))
            ages[labels] = max(ages[labels], (now - since) / 1000)
        # The number of series is limited. Other metrics sum their excess into one series, but a sum of ages has no
        # meaning, so only the oldest are reported.
        oldest_first = sorted(ages.items(), key=lambda item: -item[1])
        return {"pistage_demand_wait_seconds": oldest_first[:LABEL_SETS_MAX]}

    def _follower_values(self, urls: Mapping[str, str]) -> dict[str, Samples]:
        """Return how far each follower lags, and how long it has been silent. `urls` maps masters' ids to URLs."""
        replica = self._replica
        leadership = self._replica.node.leadership
        lag_entries: list[tuple[tuple[str, ...], float]] = []
        silent_seconds: list[tuple[tuple[str, ...], float]] = []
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
            for one in outcome.timings:
                labels = (one.queue, one.project, agent_label(one.demand))
                self._histograms[_TIMES[one.kind]].observe(labels, one.elapsed_ms / 1000, now_s=time.monotonic())

    def _status_of(self, agent: Row) -> str:
        if agent["is_draining"]:
            return "draining"
        if not self._sessions.is_connected(agent["id"]):
            return "disconnected"
        if agent["once"] == "spent":  # a one-task agent that has had its task
            return "spent"
        return _ORDINARY.get(self._sessions.refusal_of(agent["id"]), "refusing")


def demand_values(found: Iterable[Shortage]) -> dict[str, Samples]:
    """Return Prometheus gauge samples that measure the tasks that are ready to run but lack an agent."""
    items = waiting_work(found)
    values: dict[str, Samples] = {}
    for name, (key, divisor, _subject) in _DEMANDS.items():
        samples: list[tuple[tuple[str, ...], float]] = []
        for one in items:
            labels = (one["project"], ",".join(one["agent"]))
            samples.append((labels, one[key] / divisor))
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
    """Return the metrics of `_USES`: how much of each resource tasks have reserved, and how much agents offer."""
    values: dict[str, Samples] = {}
    by_label = _by_label(agents)
    # Agents that are not limited to projects have the label "". That series is reported even if it has no agents.
    by_projects: defaultdict[str, list[str]] = defaultdict(list, {"": []})
    for agent in agents:
        by_projects[_projects_label(agent["projects"])].append(agent["id"])
    for resource, (column, unit, _subject) in _RESOURCES.items():
        used = defaultdict[str, float](float)  # by agent id
        by_task = defaultdict[tuple[str, ...], float](float)  # the same amounts, by the values of `_TASK_LABELS`
        for row in reservations:
            used[row["agent_id"]] += row[column]
            by_task[row["queue"], row["project"], agent_label(row["demand"])] += row[column]
        # An agent that accepts no work offers only what it is using, so offered minus used is the available capacity.
        offered: dict[str, float] = {}  # by agent id
        for agent in agents:
            is_accepting = statuses[agent["id"]] == "accepting"
            offered[agent["id"]] = agent[column] if is_accepting else used[agent["id"]]
        values[f"pistage_used_{resource}"] = [(labels, amount / unit) for labels, amount in sorted(by_task.items())]
        values[f"pistage_offered_{resource}"] = _sums(by_projects, offered, unit)
        values[f"pistage_label_used_{resource}"] = _sums(by_label, used, unit)
        values[f"pistage_label_offered_{resource}"] = _sums(by_label, offered, unit)
    return values


def _sums(groups: Mapping[str, list[str]], amounts: Mapping[str, float], unit: int) -> Samples:
    """Return one sample for each group of agent ids: the sum of those agents' `amounts`, divided by `unit`."""
    return [((name,), sum(amounts[agent_id] for agent_id in ids) / unit) for name, ids in groups.items()]


def _projects_label(projects_json: str | None) -> str:
    """Format an agent's assigned projects as a metric label. It is "" if the agent is not limited to projects."""
    if projects_json is None:
        return ""
    names = ",".join(sorted(json.loads(projects_json)))
    return names or "(none)"


def _by_label(agents: Iterable[Row]) -> dict[str, list[str]]:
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
