"""Chaos trials for logs: steps print known bytes during a fault, and every byte is then verified on every master.

Nothing may be lost or duplicated. The step's final report, each master's responses and each master's files must match
the printed bytes, and the masters' indexes must be identical.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiohttp

from tests.support.chaos import disks
from tests.support.chaos.cluster import Group, Shape, until
from tests.support.chaos.faults import Scene, caught_up
from tests.support.chaos.network import Namespaces
from tests.support.e2e import output_programs
from tests.support.e2e.log_checks import (
    STREAMS,
    Gap,
    gaps_in,
    wrong_as_reported,
    wrong_but_for_gaps,
    wrong_in_files,
    wrong_when_read,
    wrong_when_shown,
)
from tests.support.e2e.output_programs import Program, printed_by

DOCKER: Final = "a1"
HOST: Final = "a2"
RUNTIMES: Final = {
    DOCKER: ("--runtime", "docker", "--labels", "me=a1"),
    HOST: ("--runtime", "host", "--allow-host-runtime", "--ignore-images", "--labels", "me=a2"),
}
#: The lease outlasts every partition, so agents keep running.
SHAPE: Final = Shape(
    agents=2,
    master_flags=("--lease", "90s", "--heartbeat", "1s"),
    agent_flags=("--slots", "16", "--cpus", "16", "--memory", "8Gi", "--stop-grace", "1s", "--drain-timeout", "0s"),
    runtimes=RUNTIMES,
)
SMALL_DISK_MB: Final = 2_000
#: A held step creates this file in the root directory of its container, and does not exit until it is removed.
HOLD_FILE: Final = "pistage-holds-this-step"
_BEGINS_WITHIN_S = 240.0
_ENDS_WITHIN_S = 400.0
_ALIKE_WITHIN_S = 240.0
_QUIET_S = 2.0  # duration of output after the fault


@dataclass(frozen=True, slots=True)
class Work:
    """A program and where it runs."""

    program: Program
    agent: str
    is_shared: bool = False

    def definition(self, *, is_held: bool = False) -> dict[str, Any]:
        """Return the pipeline. If `is_held`, a step in its own container exits only once `HOLD_FILE` is gone."""
        wanted = {"agent": f"me={self.agent}"}
        if is_held and self.agent == DOCKER and not self.is_shared:
            wanted["run"] = f"touch /{HOLD_FILE}\n{self.program.script}\nwhile [ -e /{HOLD_FILE} ]; do sleep 0.1; done"
        return (self.program.shared() if self.is_shared else self.program.own()) | wanted

    @property
    def title(self) -> str:
        where = "host" if self.agent == HOST else "shared container" if self.is_shared else "own container"
        return f"{self.program.title}, {where}"


def works(seconds: float) -> list[Work]:
    """Return programs that print for a little longer than `seconds`."""
    bursts = round((seconds + _QUIET_S) * 10)
    steady, flood = output_programs.at_length(bursts), output_programs.flood(bursts)
    return [
        *(Work(one, DOCKER) for one in (steady, flood)),
        *(Work(one, DOCKER, is_shared=True) for one in (steady, flood)),
        *(Work(one, HOST) for one in (steady, flood)),
    ]


# --- what is done ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Harm:
    """A fault.

    `do` injects it for a given time and repairs it; `seconds` is its full duration, and `costs` explains allowed log
    gaps. If `holds_steps` is true, steps in their own containers cannot exit until `do` releases them.
    """

    about: str
    do: Callable[[Scene, float], Awaitable[None]]
    seconds: float
    costs: str = ""
    holds_steps: bool = False


async def _kill_agent(scene: Scene, seconds: float) -> None:
    scene.group.kill(DOCKER)
    await asyncio.sleep(seconds)
    scene.group.start(DOCKER)


async def _kill_leader(scene: Scene, seconds: float) -> None:
    leader = await scene.group.leader()
    scene.group.kill(leader)
    await asyncio.sleep(seconds)
    scene.group.start(leader)


async def _kill_follower(scene: Scene, seconds: float) -> None:
    follower = await scene.follower()
    assert follower is not None
    scene.group.kill(follower)
    await asyncio.sleep(seconds)
    scene.group.start(follower)


async def _fill_leader(scene: Scene, seconds: float) -> None:
    await _lead(scene, _small(scene))
    await _fill(scene, seconds)


async def _fill_follower(scene: Scene, seconds: float) -> None:
    small = _small(scene)
    await _lead(scene, next(name for name in scene.group.masters if name != small))
    await _fill(scene, seconds)


async def _fill(scene: Scene, seconds: float) -> None:
    small = _small(scene)
    ballast = scene.group.data_dir(small) / "ballast"
    try:
        await asyncio.to_thread(disks.fill, ballast)
        free = shutil.disk_usage(ballast.parent).free
        scene.say(f"the disk of {small} is full ({free:,} B left), led by {await scene.leader()}")
        await asyncio.sleep(seconds)
    finally:
        ballast.unlink(missing_ok=True)


def _small(scene: Scene) -> str:
    return next(name for name in scene.group.masters if scene.group.data_dir(name).is_mount())


async def _lead(scene: Scene, name: str) -> None:
    """Make this master the leader."""

    async def leads() -> bool:
        if await scene.leader() == name:
            return True
        await scene.group.verb("cluster", "transfer", scene.group.urls[name])
        return False

    await until(leads, 240.0)


async def _cut_agent(scene: Scene, seconds: float) -> None:
    await _cut(scene, DOCKER, seconds)


async def _cut_leader(scene: Scene, seconds: float) -> None:
    await _cut(scene, await scene.group.leader(), seconds)


async def _cut(scene: Scene, name: str, seconds: float) -> None:
    network = scene.network
    assert isinstance(network, Namespaces), "cuts need the namespaces"
    network.isolate(name)
    await asyncio.sleep(seconds)
    network.heal()


AGENT_KILLED: Final = Harm("the agent is killed -9", _kill_agent, 10.0)
LEADER_KILLED: Final = Harm("the leader is killed -9", _kill_leader, 5.0)
FOLLOWER_AWAY: Final = Harm("a follower is away", _kill_follower, 60.0)
LEADER_FULL: Final = Harm("the leader's disk is full", _fill_leader, 20.0)
FOLLOWER_FULL: Final = Harm("a follower's disk is full", _fill_follower, 20.0)
AGENT_CUT: Final = Harm("the agent is cut off", _cut_agent, 30.0)
LEADER_CUT: Final = Harm("the leader is cut off", _cut_leader, 30.0)
HARMS: Final = (AGENT_KILLED, LEADER_KILLED, FOLLOWER_AWAY, LEADER_FULL, FOLLOWER_FULL, AGENT_CUT, LEADER_CUT)


# --- one trial -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """The result of one fault: the bytes printed and the bytes missing according to the gaps (0 for a gap of unknown
    size).

    Times are seconds from the first submission until the last run finished, and until all replicas were identical.
    """

    about: str
    printed: int
    gaps: Sequence[Gap]
    ended_s: float
    alike_s: float
    wrong: Sequence[str]


async def trial(scene: Scene, harm: Harm, seconds: float, todo: Sequence[Work] = ()) -> Trial:
    """Inject and repair a fault while programs print, then check that every master has the complete logs."""
    group = scene.group
    await until(group.is_whole, 240.0)
    began = time.monotonic()
    todo = todo or works(seconds)
    run_ids = [await submit(group, work.definition(is_held=harm.holds_steps)) for work in todo]
    for run_id in run_ids:
        await until(lambda run_id=run_id: _has_printed(group, run_id), _BEGINS_WITHIN_S)  # type: ignore[misc]
    scene.say(f"{harm.about} for {seconds:g} s")
    await harm.do(scene, seconds)
    scene.say("mended")
    runs = [await ended(group, run_id) for run_id in run_ids]
    ended_s = time.monotonic() - began
    for name in group.masters:
        await caught_up(group, name, 240.0)
    wrong = [f"{run['id']} {run['state']}: {run['reason']}" for run in runs if run["state"] != "succeeded"]
    wrong += await _until_alike(group, run_ids)
    alike_s = time.monotonic() - began
    gaps: list[Gap] = []
    for run, work in zip(runs, todo, strict=True):
        look = partial(_wrong_with, group, run, work.program, harm.costs, gaps)
        wrong += [f"{work.title}: {what}" for what in await _within_one_term(group, look)]
    for what in wrong:
        scene.fail(f"{harm.about}: {what}")
    printed = sum(printed_by(work.program, stream).length for work in todo for stream in STREAMS)
    found = Trial(about=harm.about, printed=printed, gaps=gaps, ended_s=ended_s, alike_s=alike_s, wrong=wrong)
    scene.say(told(found))
    return found


def told(one: Trial) -> str:
    outcome = f"{len(one.wrong)} WRONG" if one.wrong else "all there, once, everywhere"
    if one.gaps and not one.wrong:
        missing = sum(gap.length for gap in one.gaps)
        outcome = f"all else there, once, everywhere; {len(one.gaps)} gaps, of {missing:,} B that are known"
    times = f"ended {one.ended_s:5.1f} s, alike {one.alike_s:5.1f} s"
    return f"{one.about:28} {one.printed:>13,} B printed, {times}: {outcome}"


async def submit(group: Group, definition: dict[str, Any]) -> str:
    """Submit a run and return its id. An election can interrupt the request, so it is repeated as a client does."""
    request = {"json": definition, "headers": {"Idempotency-Key": secrets.token_hex()}, "timeout_s": 20.0}
    for _ in range(3):
        if run := await group.call(await group.leader(), "POST", "/api/v1/runs", **request):
            return str(run["id"])
    raise AssertionError(f"{definition['name']} is not taken")


async def _has_printed(group: Group, run_id: str) -> bool:
    path = f"/api/v1/runs/{run_id}/logs?limit=1"
    return bool(await group.call(await group.leader(), "GET", path, timeout_s=10.0))


async def ended(group: Group, run_id: str) -> dict[str, Any]:
    """Wait until the run finishes, and return it from the current leader."""

    async def over() -> dict[str, Any] | None:
        run = await group.call(await group.leader(), "GET", f"/api/v1/runs/{run_id}", timeout_s=10.0)
        return run if run and run["finished_at"] else None

    return dict(await until(over, _ENDS_WITHIN_S))


async def _until_alike(group: Group, run_ids: Sequence[str]) -> list[str]:
    """Wait until every master has the same records of these runs."""

    def are_alike() -> bool:
        return all(len({_records(group, name, run_id) for name in group.masters}) == 1 for run_id in run_ids)

    try:
        await until(are_alike, _ALIKE_WITHIN_S)
    except AssertionError:
        return [f"the masters' copies do not become alike within {_ALIKE_WITHIN_S:g} s"]
    return []


def _records(group: Group, name: str, run_id: str) -> bytes:
    path = logs_dir(group, name, run_id) / "index"
    return path.read_bytes() if path.exists() else b""


def logs_dir(group: Group, name: str, run_id: str) -> Path:
    """Return the directory in which a master stores the run's logs."""
    return group.data_dir(name) / "logs" / run_id


async def _within_one_term(group: Group, look: Callable[[], Awaitable[list[str]]]) -> list[str]:
    """Return the result of `look`, repeating it if an election (common on a busy machine) disrupts its reads."""

    async def term() -> int | None:
        return max((one["term"] for one in (await group.statuses()).values()), default=None)

    while True:
        before = await until(term, 240.0)
        try:
            return await look()
        except aiohttp.ClientPayloadError:
            await group.leader()
            if await until(term, 240.0) == before:
                raise


async def _wrong_with(group: Group, run: dict[str, Any], program: Program, costs: str, gaps: list[Gap]) -> list[str]:
    attempts = [(attempt["state"], attempt["reason"]) for task in run["tasks"] for attempt in task["attempts"]]
    if [state for state, _ in attempts] != ["succeeded"]:
        return [f"its attempts are {attempts}"]
    assert group.http is not None
    directories = {name: logs_dir(group, name, run["id"]) for name in group.masters}
    if costs:
        wrong = await asyncio.to_thread(wrong_but_for_gaps, directories, run, program, costs)
        if not wrong:
            found = await asyncio.to_thread(gaps_in, directories[group.masters[0]], run)
            wrong += await wrong_when_shown(group.http, group.urls[group.masters[0]], run, found)
            gaps += [gap for of_stream in found.values() for gap in of_stream]
        return wrong
    wrong = wrong_as_reported(run, program)
    wrong += await wrong_when_read(group.http, group.urls[await group.leader()], run, program)
    for url in group.urls.values():
        wrong += await wrong_when_read(group.http, url, run, program, stale="1")  # read the master's own replica
    return wrong + await asyncio.to_thread(wrong_in_files, directories, run, program)
