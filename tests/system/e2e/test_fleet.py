"""End-to-end test of scheduling hundreds of mixed tasks on three masters and five agents, two of which share an engine.

The agents' own journals must show that each task ran on a matching agent and that no agent exceeded its capacity.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.journal.entries import Journal, JournalEntry
from pistage.agent.journal.segment import Segment
from pistage.core.commands import Accepted, Finished, StepStarted
from tests.support.e2e.fleets import Fleet, a_fleet, all_ended, attempts_of, connected
from tests.support.e2e.processes import until
from tests.support.master.fakes import Api

pytestmark = [pytest.mark.engine]

GIB = 1 << 30
Amounts = dict[str, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """An agent's startup settings. `capacity` gives the same amounts as the API reports them."""

    runtime: str = "host"
    labels: str = ""
    cpus: float
    memory_gib: int
    gpus: int = 0
    slots: int

    def flags(self, name: str) -> list[str]:
        sizes = ["--cpus", str(self.cpus), "--memory", f"{self.memory_gib}Gi", "--slots", str(self.slots)]
        labels = ["--labels", ",".join(filter(None, (f"me={name}", self.labels)))]
        return [*sizes, *labels, "--gpus", str(self.gpus), "--stop-grace", "1s"]

    @property
    def capacity(self) -> Amounts:
        return {
            "cpus_milli": round(self.cpus * 1000),
            "memory_bytes": self.memory_gib * GIB,
            "gpus": self.gpus,
            "slots": self.slots,
        }


OFFERS = {
    "d1": Offer(runtime="docker", labels="engine,disk=ssd", cpus=2, memory_gib=2, slots=5),
    "d2": Offer(runtime="docker", labels="engine,disk=hdd", cpus=1, memory_gib=1, slots=4),
    "h1": Offer(labels="zone=a,tier=fast", cpus=4, memory_gib=4, slots=8),
    "h2": Offer(labels="zone=b", cpus=2, memory_gib=2, gpus=2, slots=6),
    "h3": Offer(labels="zone=b,spot=true", cpus=1.5, memory_gib=1, slots=4),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """A batch of identical runs. `fits` lists the agents whose labels and capacity match."""

    count: int
    fits: str
    script: str = "true"
    groups: int = 1
    keys: dict[str, Any] = field(default_factory=dict)

    @property
    def document(self) -> dict[str, Any]:
        base = {"name": "Mixed", "retry": 0, **self.keys}
        step = {"image": "busybox", "run": self.script}
        if self.groups == 1:
            return base | step
        return base | {"uses": {f"group {n}": [step] for n in range(self.groups)}}


def needs(cpus: float, memory: str = "16Mi", gpus: int = 0) -> dict[str, Any]:
    return {"cpus": cpus, "memory": memory, "gpus": gpus}


KINDS = [
    Kind(count=10, fits="d1 d2", keys={"agent": "engine", "resources": needs(0.5, "128Mi")}),
    Kind(count=10, fits="d1", keys={"agent": "disk=ssd", "resources": needs(1, "512Mi")}),
    Kind(count=10, fits="d2", keys={"agent": "engine, disk!=ssd", "resources": needs(0.3, "256Mi")}),
    Kind(count=40, fits="h1", script="sleep 0.2", keys={"agent": "tier=fast", "resources": needs(1.5, "1Gi")}),
    Kind(count=15, fits="h2 h3", script="sleep 0.05", groups=4, keys={"agent": "zone=b", "resources": needs(0.25)}),
    Kind(
        count=60,
        fits="h1 h2",
        script="sleep 0.1",
        keys={"agent": ["zone in [a, b]", "!spot"], "resources": needs(0.5, "600Mi")},
    ),
    Kind(count=25, fits="h2", script="sleep 0.1", keys={"resources": needs(0.2, gpus=1)}),
    Kind(count=5, fits="h2", script="sleep 0.2", keys={"resources": needs(0.1, gpus=2)}),
    Kind(count=20, fits="h1", script="sleep 0.1", keys={"resources": needs(3)}),
    Kind(count=10, fits="d1 d2 h1 h2 h3", script="sleep 0.05", keys={"resources": needs(0.1)}),
] * 2
TASKS = sum(kind.count * kind.groups for kind in KINDS)


@pytest.mark.nightly("tests/system/scheduler_simulator/test_seeds.py")
async def test_tasks_run_on_matching_agents_within_their_capacity(tmp_path: Path, engine: Any) -> None:
    async with a_fleet(tmp_path, masters=3, socket=engine.socket) as (fleet, api):
        for name, offer in OFFERS.items():
            fleet.start_agent(*offer.flags(name), name=name, runtime=offer.runtime)
        await connected(api, *OFFERS)
        keepers = await keep_journals(api)
        kind_of = await submit_all(fleet, api)
        runs = await all_ended(api, list(kind_of))
        journals = {name: read_journal(fleet.data(name) / "journal", tmp_path / f"copy of {name}") for name in OFFERS}
        for run_id in keepers:
            await api.call("POST", f"/api/v1/runs/{run_id}/cancel")

        told = {attempt_id: (name, entry) for name in OFFERS for attempt_id, entry in journals[name].items()}
        assert len(told) == sum(map(len, journals.values())) == TASKS + len(OFFERS), "each is in one journal"
        places = Counter[str]()
        for run in runs:
            kind = kind_of[run["id"]]
            assert len(run["tasks"]) == kind.groups
            for task in run["tasks"]:
                (attempt,) = task["attempts"]
                name, entry = told[attempt["id"]]
                places[name] += 1
                assert name in kind.fits.split(), (name, kind)
                assert (attempt["agent_name"], attempt["agent_id"]) == (name, fleet.agent_id(name))
                assert (attempt["fence"], attempt["state"]) == (entry.assign.fence, "succeeded")
                assert ends_of(entry) == ["succeeded"] and len(starts_of(entry)) == 1
        print("tasks", dict(places))
        await nothing_too_much(api, journals)
        await all_ended(api, keepers)


async def nothing_too_much(api: Api, journals: dict[str, dict[str, JournalEntry]]) -> None:
    """Assert that no agent ever exceeded its capacity, and that some reached it, without which the test proves
    nothing.
    """
    _, listed = await api.call("GET", "/api/v1/agents")
    offered = {item["name"]: item["capacity"] for item in listed["items"]}
    fullest: Amounts = dict.fromkeys(("cpus_milli", "memory_bytes", "gpus", "slots"), 0)
    for name, offer in OFFERS.items():
        assert offered[name] == offer.capacity
        peak = peak_of(journals[name])
        print(name, {key: f"{peak[key]} of {offer.capacity[key]}" for key in peak})
        assert all(peak[key] <= offer.capacity[key] for key in peak), name
        for key in peak:
            fullest[key] += peak[key] == offer.capacity[key] > 0
    assert fullest["cpus_milli"] and fullest["gpus"] and fullest["slots"], "nothing was ever full"


def peak_of(entries: dict[str, JournalEntry]) -> Amounts:
    """Return the peak use of each resource, counting an attempt from its acceptance until it finished."""
    moments = sorted(moment for entry in entries.values() for moment in moments_of(entry))
    now = {"cpus_milli": 0, "memory_bytes": 0, "gpus": 0, "slots": 0}
    peak = dict(now)
    # Within a millisecond, finishes sort first, because they free capacity for starts.
    for _, sign, cpus, memory, gpus in moments:
        for key, amount in zip(now, (cpus, memory, gpus, 1), strict=True):
            now[key] += sign * amount
            peak[key] = max(peak[key], now[key])
    return peak


def moments_of(entry: JournalEntry) -> Iterator[tuple[int, int, int, int, int]]:
    want = entry.assign.task.resources
    amounts = (want.cpus_milli or 0, want.memory_bytes or 0, want.gpus)
    for event in entry.events:
        if isinstance(event, Accepted | Finished):
            yield event.at, 1 if isinstance(event, Accepted) else -1, *amounts


def ends_of(entry: JournalEntry) -> list[str]:
    return [str(event.result.state) for event in entry.events if isinstance(event, Finished)]


def starts_of(entry: JournalEntry) -> list[StepStarted]:
    return [event for event in entry.events if isinstance(event, StepStarted)]


async def keep_journals(api: Api) -> list[str]:
    """Start a run on each agent that lasts until it is cancelled.

    A journal is emptied only when it has no live attempt.
    """
    kept = {"name": "Keeper", "image": "busybox", "run": "sleep 600", "retry": 0, "resources": needs(0.1)}
    run_ids = [(await api.submit(json.dumps(kept | {"agent": f"me={name}"})))["id"] for name in OFFERS]

    async def run_all() -> bool:
        return all([attempts_of(await api.run(run_id)) for run_id in run_ids])

    await until(run_all)
    return run_ids


def read_journal(directory: Path, copy: Path) -> dict[str, JournalEntry]:
    """Return every attempt in an agent's journal, including finished and acknowledged ones."""
    journal, entries = Journal(copy), dict[str, JournalEntry]()
    (file,) = directory.glob("*.journal")
    (copy / file.name).with_suffix(".copy").write_bytes(file.read_bytes())
    segment = Segment((copy / file.name).with_suffix(".copy"))
    for record in segment.records:
        match record:
            case [str(attempt_id), "whole", *_]:
                entry = JournalEntry.of_record(journal, record)
                assert entry is not None and attempt_id not in entries
                entries[attempt_id] = entry
            case [str(attempt_id), kind, *_] if kind != "dropped":
                entries[attempt_id].replay(record)
    segment.close()
    journal.close()
    return entries


async def submit_all(fleet: Fleet, api: Api) -> dict[str, Kind]:
    """Submit half of each kind as a batch and the rest individually, rotating through the masters.

    Return each run's kind.
    """
    masters = [Api(api.session, fleet.urls[name]) for name in fleet.founders]
    kind_of: dict[str, Kind] = {}

    async def submit(turn: int, kind: Kind) -> None:
        text, half = json.dumps(kind.document), kind.count // 2
        body = {"definition": text, "runs": [{}] * half}
        status, made = await masters[turn % 3].call("POST", "/api/v1/runs/batch", json=body)
        assert status == 201, made
        singles = [(await masters[(turn + n) % 3].submit(text))["id"] for n in range(kind.count - half)]
        kind_of.update(dict.fromkeys([*(run["id"] for run in made["items"]), *singles], kind))

    await asyncio.gather(*(submit(turn, kind) for turn, kind in enumerate(KINDS)))
    return kind_of
