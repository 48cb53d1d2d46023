"""Chaos trials that partition, pause or kill a busy agent, and time the end of the old execution and the start of the
new.

Each trial runs one task on one of two agents. With `on_partition: kill`, the old execution's last sign of life precedes
the new one's start, as long as the agent is alive; with `continue`, both run. In every case only one result counts.
"""

from __future__ import annotations

import asyncio
import json
import statistics
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from pistage.client import Client
from tests.support.chaos import witness
from tests.support.chaos.faults import Scene
from tests.support.chaos.group import TOKEN, Shape, until
from tests.support.chaos.witness import Signs, now_s

LEASE_S: Final = 1.0
SHAPE: Final = Shape(
    agents=2,
    master_flags=("--lease", f"{LEASE_S:g}s", "--heartbeat", "200ms"),
    agent_flags=("--slots", "4", "--drain-timeout", "0s"),
)
_STARTS_WITHIN_S = 120.0
_ENDS_WITHIN_S = 120.0
_BOTH_RUN_S = 0.3  # the old execution must outlast the new one's start by this much to count as overlapping


# --- what is done to the agent ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Harm:
    """An agent fault. `do` injects it and `mend` repairs it; `overlaps` means that the agent cannot act meanwhile."""

    about: str
    do: Callable[[Scene, str], Awaitable[None]]
    mend: Callable[[Scene, str], Awaitable[None]]
    overlaps: bool = False


async def _both_ways(scene: Scene, agent: str) -> None:
    _network(scene).isolate(agent)


async def _mute(scene: Scene, agent: str) -> None:
    for master in scene.group.masters:
        _network(scene).cut(agent, master)


async def _deaf(scene: Scene, agent: str) -> None:
    for master in scene.group.masters:
        _network(scene).cut(master, agent)


async def _from_leader(scene: Scene, agent: str) -> None:
    leader = await scene.group.leader()
    _network(scene).cut(agent, leader)
    _network(scene).cut(leader, agent)


async def _with_leader(scene: Scene, agent: str) -> None:
    """Partition the agent and the leader from all other nodes."""
    near = [await scene.group.leader(), agent]
    for far in [*scene.group.masters, *scene.group.agents]:
        for one in near:
            if far not in near:
                _network(scene).cut(far, one)
                _network(scene).cut(one, far)


async def _heal(scene: Scene, agent: str) -> None:
    _network(scene).heal()


async def _stop_a_little(scene: Scene, agent: str) -> None:
    """Pause the agent for longer than its lease but shorter than the leader's timeout."""
    scene.group.pause(agent)
    await asyncio.sleep(scene.chance.uniform(1.2, 2.0) * LEASE_S)
    scene.group.resume(agent)


async def _stop(scene: Scene, agent: str) -> None:
    scene.group.pause(agent)


async def _go_on(scene: Scene, agent: str) -> None:
    scene.group.resume(agent)


async def _kill_while_cut(scene: Scene, agent: str) -> None:
    _network(scene).isolate(agent)
    await asyncio.sleep(scene.chance.uniform(0.0, 0.3))
    scene.group.kill(agent)
    await asyncio.sleep(scene.chance.uniform(0.0, 0.3))
    scene.group.start(agent)


async def _nothing(scene: Scene, agent: str) -> None:
    pass


def _network(scene: Scene) -> Any:
    assert scene.network is not None, "cuts need the namespaces"
    return scene.network


CUTS: Final = (
    Harm("both ways", _both_ways, _heal),
    Harm("agent is not heard", _mute, _heal),
    Harm("agent hears nothing", _deaf, _heal),
    Harm("from the leader only", _from_leader, _heal),
    Harm("with the leader", _with_leader, _heal),
)
STOPPED_A_LITTLE: Final = Harm("SIGSTOP < patience", _stop_a_little, _nothing)
STOPPED: Final = Harm("SIGSTOP > patience", _stop, _go_on, overlaps=True)
KILLED: Final = Harm("kill -9, started, cut", _kill_while_cut, _heal)


# --- one trial -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """A trial's timings in seconds: from the fault to the old execution's last sign and the new one's start, and from
    the repair to the old one's end.
    """

    kind: str
    old_s: float
    new_s: float
    removed_s: float | None = None

    @property
    def gap_s(self) -> float:
        """Return the time from the old execution's last sign to the new one's start; negative if they overlapped."""
        return self.new_s - self.old_s


class _Course:
    """Follows one task from its submission to its final result."""

    def __init__(self, scene: Scene, client: Client, directory: Path) -> None:
        self._scene, self._group, self._client = scene, scene.group, client
        self._directory = directory
        self._run_id = ""

    async def begin(self, on_partition: str, *, is_stubborn: bool) -> Signs:
        """Submit the task, and return its signs of life once it runs."""
        self._directory.mkdir(parents=True)
        definition = {
            "name": "Witness",
            "image": "busybox",
            "run": witness.script(self._directory, is_stubborn=is_stubborn),
            "on_partition": on_partition,
            "retry": {"limit": 3, "on": "lost", "backoff": {"initial": "10ms"}},  # retry as soon as possible
        }
        run = await self._client.submit_run({"definition": json.dumps(definition)})
        self._run_id = run["id"]
        return await self.execution(0)

    async def execution(self, number: int) -> Signs:
        """Wait for the execution with this zero-based number, and return its signs."""

        def there() -> Signs | None:
            found = witness.seen(self._directory)
            return found[number] if len(found) > number else None

        found: Signs = await until(there, _STARTS_WITHIN_S)
        return found

    def now(self, signs: Signs) -> Signs:
        """Return the current signs of the same execution."""
        return next(one for one in witness.seen(self._directory) if one.fence == signs.fence)

    def tell_to_end(self, signs: Signs) -> None:
        witness.tell_to_end(self._directory, signs.fence)

    async def gone(self, signs: Signs) -> None:
        await until(lambda: not signs.is_alive, _ENDS_WITHIN_S)

    async def ended(self) -> None:
        """Wait until the run finishes."""
        await until(self._is_over, _ENDS_WITHIN_S)

    async def _is_over(self) -> bool:
        return (await self._client.fetch_run(self._run_id))["finished_at"] is not None

    async def settle(self, old: Signs, new: Signs) -> None:
        """Check after recovery that one result counts, lost attempts stay lost, and no process or journal entry
        remains.
        """
        await self.ended()
        await until(self._group.is_whole, 240.0)
        await until(lambda: not any(one.is_alive for one in witness.seen(self._directory)), _ENDS_WITHIN_S)
        await until(lambda: not any(self._group.journal_bytes(agent) for agent in self._group.agents), _ENDS_WITHIN_S)
        run = await self._client.fetch_run(self._run_id)
        attempts = [(one["fence"], one["state"]) for one in run["tasks"][0]["attempts"]]
        if run["state"] != "succeeded" or attempts != [(old.fence, "lost"), (new.fence, "succeeded")]:
            self._scene.fail(f"run {self._run_id} is {run['state']}, its attempts {attempts}: not one lost, one good")
        if (fences := [one.fence for one in witness.seen(self._directory)]) != [old.fence, new.fence]:
            self._scene.fail(f"run {self._run_id} was carried out under the fences {fences}")


async def kill_trial(scene: Scene, client: Client, directory: Path, harm: Harm) -> Trial:
    """Check `on_partition: kill`: if the agent can act, the old execution stops before the new one starts."""
    course = _Course(scene, client, directory)
    is_stubborn = scene.chance.random() < 0.5
    old = await course.begin("kill", is_stubborn=is_stubborn)
    # A random point between two heartbeats, and between two heartbeat checks.
    await asyncio.sleep(scene.chance.uniform(0.1, 1.2))
    harmed_s = now_s()
    await harm.do(scene, old.agent)
    new = await course.execution(1)
    if harm.overlaps:
        await asyncio.sleep(_BOTH_RUN_S + scene.chance.random())
        if not old.is_alive:
            scene.fail(f"{harm.about}: the old execution ended although its agent was stopped")
    mended_s = now_s()
    await harm.mend(scene, old.agent)
    await course.gone(old)
    course.tell_to_end(new)
    await course.settle(old, new)
    last_s = course.now(old).last_s
    trial = Trial(
        kind=harm.about,
        old_s=last_s - harmed_s,
        new_s=new.started_s - harmed_s,
        removed_s=last_s - mended_s if harm.overlaps else None,
    )
    if trial.gap_s <= 0 and not harm.overlaps:
        scene.fail(
            f"{harm.about}: the new execution started {-1000 * trial.gap_s:.0f} ms before the old one's last sign"
        )
    scene.say(f"{harm.about}: {old.agent}{', TERM not heeded' if is_stubborn else ''}: {_told(trial)}")
    return trial


CONTINUED: Final = ("old ends first", "old still runs", "new ends first")


async def continue_trial(scene: Scene, client: Client, directory: Path, harm: Harm, order: str) -> Trial:
    """Check `on_partition: continue`: both executions run, and the new one's result counts however and whenever the old
    one ends.
    """
    course = _Course(scene, client, directory)
    old = await course.begin("continue", is_stubborn=scene.chance.random() < 0.5)
    await asyncio.sleep(scene.chance.uniform(0.1, 1.2))
    harmed_s = now_s()
    await harm.do(scene, old.agent)
    new = await course.execution(1)
    await asyncio.sleep(_BOTH_RUN_S)
    if not (old.is_alive and new.is_alive):
        scene.fail(f"{order}: of two executions that may overlap one has ended")
    if order == CONTINUED[0]:
        course.tell_to_end(old)
        await course.gone(old)
    elif order == CONTINUED[2]:
        course.tell_to_end(new)
        await course.ended()
    mended_s = now_s()
    await harm.mend(scene, old.agent)
    await course.gone(old)
    removed_s = now_s() - mended_s
    if order != CONTINUED[2]:
        # Its result has been rejected by then.
        await until(lambda: not scene.group.journal_bytes(old.agent), _ENDS_WITHIN_S)
        course.tell_to_end(new)
    await course.settle(old, new)
    trial = Trial(
        kind=f"continue: {order}",
        old_s=course.now(old).last_s - harmed_s,
        new_s=new.started_s - harmed_s,
        removed_s=None if order == CONTINUED[0] else removed_s,
    )
    if trial.gap_s > -_BOTH_RUN_S:
        scene.fail(f"{order}: the two executions do not overlap: {_told(trial)}")
    scene.say(f"{trial.kind}, {harm.about}: {old.agent}: {_told(trial)}")
    return trial


def _told(trial: Trial) -> str:
    return f"old until {trial.old_s:.3f} s, new from {trial.new_s:.3f} s after it, gap {1000 * trial.gap_s:.0f} ms" + (
        f", old gone {1000 * trial.removed_s:.0f} ms after the mending" if trial.removed_s is not None else ""
    )


# --- all of them -----------------------------------------------------------------------------------------------------


async def measure(scene: Scene, trials: int) -> list[str]:
    """Run `trials` partitions with `kill`, cycling through the kinds, and a fifth as many of each other fault.

    Return the table.
    """
    others = max(1, trials // 5)
    harms = [CUTS[n % len(CUTS)] for n in range(trials)]
    harms += [one for one in (STOPPED_A_LITTLE, STOPPED, KILLED) for _ in range(others)]
    orders = [CONTINUED[n % len(CONTINUED)] for n in range(max(len(CONTINUED), others))]
    done: list[Trial] = []
    root = scene.group.directory / "witnesses"
    async with Client(list(scene.group.urls.values()), TOKEN, first_patience_s=30.0, patience_s=30.0) as client:
        for number, harm in enumerate(harms):
            done.append(await kill_trial(scene, client, root / f"kill-{number}", harm))
        for number, order in enumerate(orders):
            harm = scene.chance.choice(CUTS)
            done.append(await continue_trial(scene, client, root / f"continue-{number}", harm, order))
    return table(done, cuts=trials)


def table(done: Sequence[Trial], *, cuts: int) -> list[str]:
    """Format the minimum, median and maximum of each kind in milliseconds, plus a row for the first `cuts` trials
    together.
    """
    kinds = dict.fromkeys(trial.kind for trial in done)
    rows = [(kind, [trial for trial in done if trial.kind == kind]) for kind in kinds]
    rows.insert(len(CUTS), ("all of these cuts", list(done[:cuts])))
    head = ("ms: least/median/most", "n", "harm to old's last", "harm to new's start", "gap", "mended to old's end")
    return [_line(head)] + [
        _line(
            (
                kind,
                str(len(trials)),
                *(
                    _spread(times)
                    for times in (
                        [one.old_s for one in trials],
                        [one.new_s for one in trials],
                        [one.gap_s for one in trials],
                        [one.removed_s for one in trials if one.removed_s is not None],
                    )
                ),
            )
        )
        for kind, trials in rows
        if trials
    ]


def _line(cells: Sequence[str]) -> str:
    kind, count, *rest = cells
    return f"{kind:26}{count:>4}" + "".join(f"{cell:>23}" for cell in rest)


def _spread(seconds: Sequence[float]) -> str:
    if not seconds:
        return "-"
    return "/".join(f"{1000 * one:.0f}" for one in (min(seconds), statistics.median(seconds), max(seconds)))
