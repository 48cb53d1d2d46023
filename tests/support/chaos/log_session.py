"""The `output` chaos session: runs every log fault at full length with its own engine, then the replica wipes."""

from __future__ import annotations

import random
from pathlib import Path

from tests.support.chaos import log_faults, log_loss
from tests.support.chaos.cluster import a_group
from tests.support.chaos.disks import small_disk
from tests.support.chaos.engines import a_live_engine
from tests.support.chaos.faults import Scene
from tests.support.chaos.monitor import Timeline
from tests.support.chaos.network import namespaces

_MASTERS = ("m1", "m2", "m3")


async def session(directory: Path, timeline: Timeline, seed: int, rounds: int) -> tuple[list[str], list[str]]:
    """Run the session, and return the report lines and the violations."""
    harmed, wiped = directory / "harmed", directory / "wiped"
    done: list[log_faults.Trial] = []
    problems: list[str] = []
    async with a_live_engine() as engine:
        with (
            small_disk(harmed / _MASTERS[-1], log_faults.SMALL_DISK_MB),
            namespaces([*_MASTERS, log_faults.DOCKER, log_faults.HOST]) as network,
        ):
            async with a_group(harmed, engine.shape(), network) as group:
                scene = Scene(group, random.Random(seed), timeline, network)
                for harm in (*log_faults.HARMS, engine.channel_harm(), *engine.harms()) * rounds:
                    done.append(await log_faults.trial(scene, harm, harm.seconds))
                problems += scene.problems
    for replicas in (1, 2):
        below = wiped / str(replicas)
        below.mkdir(parents=True)
        async with a_group(below, log_loss.shape(replicas)) as group:
            scene = Scene(group, random.Random(seed), timeline)
            done += [await log_loss.while_printing(scene, replicas) for _ in range(rounds)]
            await log_loss.after_the_end(scene)
            problems += scene.problems
    return [log_faults.told(one) for one in done], problems
