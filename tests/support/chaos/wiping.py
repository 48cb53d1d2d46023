"""Chaos trials of real log loss: every master that acknowledged the output is wiped, during or after the step."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from typing import Final

from tests.support.chaos.faults import Scene, caught_up
from tests.support.chaos.group import Group, Shape, until
from tests.support.chaos.output import HOST, SHAPE, Harm, Trial, Work, ended, submit, trial
from tests.support.e2e import printing
from tests.support.e2e.readback import wrong_where_lost

_WORKS: Final = (Work(printing.at_length(25), HOST), Work(printing.flood(25), HOST))


def shape(replicas: int) -> Shape:
    """Return a layout with three masters and no engine, in which `replicas` masters store a frame before it is
    acknowledged.
    """
    return replace(SHAPE, master_flags=(*SHAPE.master_flags, "--log-replicas", str(replicas)))


async def _wipe(scene: Scene, replicas: int) -> None:
    """Kill the masters with the most log records, delete their logs and restart them."""
    group = scene.group
    names = sorted(group.masters, key=lambda name: _records(group, name))[-replicas:]
    for name in names:
        group.running[name].kill()
    for name in names:
        group.kill(name)
        shutil.rmtree(group.data_dir(name) / "logs")
    scene.say(f"{' and '.join(names)} {'have' if len(names) > 1 else 'has'} lost all output")
    for name in names:
        group.start(name)


def _records(group: Group, name: str) -> int:
    return sum(path.stat().st_size for path in (group.data_dir(name) / "logs").glob("*/index"))


async def while_printing(scene: Scene, replicas: int) -> Trial:
    """Wipe the replicas while steps print, and check that the loss appears as a gap of known size."""

    async def do(scene: Scene, seconds: float) -> None:
        await asyncio.sleep(seconds)  # so that there is something to lose
        await _wipe(scene, replicas)

    harm = Harm(f"{replicas} of {replicas} copies are wiped", do, 1.0, costs="lost")
    found = await trial(scene, harm, harm.seconds, _WORKS)
    if not sum(gap.length for gap in found.gaps):
        scene.fail(f"{harm.about}: nothing was lost, so nothing is shown by this")
    return found


async def after_the_end(scene: Scene) -> None:
    """Wipe all replicas after the step has finished, and check that a read reports the missing output."""
    group, work = scene.group, Work(printing.both(20_000), HOST)
    run = await ended(group, await submit(group, work.definition()))
    await _wipe(scene, len(group.masters))
    await until(group.is_whole, 240.0)
    for name in group.masters:
        await caught_up(group, name, 60.0)
    assert group.http is not None
    wrong = await wrong_where_lost(group.http, group.urls[await group.leader()], run, work.program)
    for what in wrong:
        scene.fail(f"all copies are wiped after the end: {what}")
    scene.say(f"all copies are wiped after the end: {'WRONG' if wrong else 'what is lost is shown'}")
