"""Tracks which pipeline file keys, and which pairs of keys, the generator covers.

A new key must be generated, or be added to `LEFT_OUT` with a reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import combinations
from random import Random

from pistage.core.definition.document.declaration import KeyPlacement, KeySpec
from tests.support.ci_simulator.generated import generator
from tests.support.ci_simulator.generated.models import Document, GeneratedPipeline, action_document

_LEVELS = {"pipeline": KeyPlacement.DEFINITION, "task": KeyPlacement.TASK, "step": KeyPlacement.STEP}
_REASONS = {
    "`--calls` puts all the generated tasks into one.": "call",
    "It only describes the pipeline to readers.": "description title todo step.name",
    "It is another spelling of a generated key.": "uses task.cache",
    "It is another way to write a step's command, and the simulated agent runs only `run`.": """
        args command compat entrypoint file language requirements script settings shell stdin""",
    "It configures containers, which the simulated agent does not have.": """
        from step.image networks services shm_size user volumes workdir workspace""",
    "It depends on the timing or repetition of processes, which the simulated agent does not have.": """
        async cleanup_timeout step.on step.retry on_partition timeout""",
    "It only affects placement, which the fleet simulator covers.": "agent priority queue queue_timeout resources",
    "It depends on the duration of tasks, which the fleet simulator of waits covers.": "run_timeout",
    "It grants access, which the simulator of guards covers.": "id_tokens provider_token secrets",
    "It skips without a proof, which the oracle forbids; test_pushed_changes.py has its random histories.": "changed",
    "It does not affect verdicts, outputs or artifacts.": "notify",
    "It belongs to pipeline JSON, which a repository cannot contain.": """
        json._class json._id json.alias json.authConfig json.command json.crontab json.dependencies json.entryPoint
        json.environment json.environmentString json.finished json.finishedPipeliens json.id json.image
        json.isAvailable json.networks json.nextPipelines json.onFailure json.onSuccess json.pipelineTasks json.runOnce
        json.runningPipelines json.startNode json.steps json.timezone json.volumes json.workingDir""",
}
#: The reason by key. A prefix limits the entry to one level, if the key is generated at another one.
LEFT_OUT = {name: reason for reason, names in _REASONS.items() for name in names.split()}
#: Pairs that Pistage rejects in one task. They meet in a task and a task that it needs, or a pipeline that it follows.
INCOMPATIBLE = {
    *(frozenset(("split", other)) for other in ("checkout", "deploys", "retires")),
    *(frozenset(("reuse", other)) for other in ("approve", "deploys", "retires", "build", "publish", "docker")),
    *(frozenset(("wait", other)) for other in ("deploys", "retires", "reuse")),
    frozenset(("deploys", "retires")),
    *(
        frozenset(("after", other))
        for other in ("checkout", "dep", "deploys", "effects", "on", "paths", "retires", "schedule", "split", "with")
    ),
}


class KeyCoverage:
    """The keys in the first pipelines of some seeds."""

    def __init__(self, seeds: Iterable[int]) -> None:
        self.written: set[tuple[str, str]] = set()  # levels and names
        self._together: set[frozenset[str]] = set()  # in one task, its steps and action, and the top of its file
        self._adjacent: set[frozenset[str]] = set()
        for rng in map(Random, seeds):
            upstream = self._add(generator.generate_contents(rng).files[0], set())
            self._add(generator.generate_follower(rng), upstream)
            upstream = self._add(generator.generate_splitting_contents(rng).files[0], set())
            self._add(generator.with_splits(generator.generate_follower(rng), rng), upstream)
            splitting = generator.generate_splitting_contents(rng).files[0]
            self._add(generator.generate_follower(rng), self._add(generator.with_previews(splitting, rng), set()))

    def missing_pairs(self) -> list[list[str]]:
        """Return the pairs of generated keys that never meet."""
        pairs = _pairs({name for _, name in self.written})
        return sorted(map(sorted, pairs - self._together - (INCOMPATIBLE & self._adjacent)))

    def unlisted(self, keys: Iterable[KeySpec]) -> list[str]:
        """Return the keys that are neither generated nor left out."""
        return [names[0] for names in self._not_generated(keys) if LEFT_OUT.keys().isdisjoint(names)]

    def stale_entries(self, keys: Iterable[KeySpec]) -> list[object]:
        """Return the entries of `LEFT_OUT` and `INCOMPATIBLE` that are not needed."""
        needed = {name for names in self._not_generated(keys) for name in names}
        return [*sorted(LEFT_OUT.keys() - needed), *(INCOMPATIBLE & self._together)]

    def _not_generated(self, keys: Iterable[KeySpec]) -> Iterator[list[str]]:
        """Yield the names by which `LEFT_OUT` may list each key that is never generated."""
        generated = {name for _, name in self.written}
        for key in keys:
            levels = [level for level, place in _LEVELS.items() if key.places & place]
            if not any((level, key.name) in self.written for level in levels):
                plain = [key.name] if levels and key.name not in generated else []
                yield [*plain, *(f"{level}.{key.name}" for level in levels or ["json"])]

    def _add(self, pipeline: GeneratedPipeline, upstream: set[str]) -> set[str]:
        document = pipeline.document()
        self.written |= {("pipeline", name) for name in document}
        keys = {name: self._add_task(task) | document.keys() for name, task in document["tasks"].items()}
        for task in pipeline.tasks:
            self._together |= _pairs(keys[task.name])
            earlier = upstream.union(*(keys[name] for name in task.all_needs))
            self._adjacent |= {frozenset((one, other)) for one in keys[task.name] for other in earlier}
        return set().union(*keys.values())

    def _add_task(self, task: Document) -> set[str]:
        written = {("task", name) for name in task} | {("step", name) for step in task["steps"] for name in step}
        if ("step", "dep") in written:
            written |= {("pipeline", name) for name in action_document("")}
        self.written |= written
        return {name for _, name in written}


def _pairs(names: Iterable[str]) -> set[frozenset[str]]:
    return set(map(frozenset, combinations(names, 2)))
