"""End-to-end tests of a master with a damaged disk: it names the damage and the repair command, and then rejoins."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import nightly
from tests.support.e2e.masters import Asking, Masters, asking


def flip(path: Path) -> None:
    """Flip one bit at a random position in the file."""
    at = random.Random(str(path)).randrange(path.stat().st_size)
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 0x01]))


def halve(path: Path) -> None:
    with path.open("r+b") as file:
        file.truncate(path.stat().st_size // 2)


def state_of(data: Path) -> Path:
    return next(data.glob("state/*/state.db"))


def log_of_state(data: Path) -> Path:
    return state_of(data).with_name("state.db-wal")


#: Ways to damage the data directory of a stopped or killed master, each with the error that it then reports.
DAMAGES: dict[str, tuple[Callable[[Path], None], str]] = {
    "a byte of raft.db": (lambda data: flip(data / "raft.db"), "raft.db is damaged"),
    "a byte of state.db": (lambda data: flip(state_of(data)), "state.db is damaged"),
    "half of raft.db": (lambda data: halve(data / "raft.db"), "raft.db is damaged"),
    "half of state.db": (lambda data: halve(state_of(data)), "state.db is damaged"),
    "the state": (lambda data: shutil.rmtree(data / "state"), "state.db is gone"),
    "raft.db": (lambda data: (data / "raft.db").unlink(), "raft.db is damaged: it is missing"),
    "everything": (shutil.rmtree, "already belongs to a cluster"),
    "a byte of raft.db-wal": (lambda data: flip(data / "raft.db-wal"), "raft.db is damaged: its last "),
    "raft.db-wal": (lambda data: (data / "raft.db-wal").unlink(), "raft.db is damaged: its last "),
}
ONE_OF_EACH_KIND = ("a byte of raft.db", "half of state.db", "everything", "raft.db-wal")


class Lasting:
    """Three masters shared by all tests in this module.

    Each test leaves them healthy; they are replaced after a failure.
    """

    def __init__(self, factory: pytest.TempPathFactory) -> None:
        self._factory = factory
        self._group: Masters | None = None

    def group(self) -> Masters:
        if self._group is None:
            self._group = Masters(self._factory.mktemp("group"))
            for name in self._group.founders:
                self._group.serve(name)
        return self._group

    def end(self) -> None:
        if self._group is not None:
            self._group.stop_all()
            self._group = None


@pytest.fixture(scope="module")
def lasting(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lasting]:
    made = Lasting(tmp_path_factory)
    yield made
    made.end()


@pytest.fixture
def group(request: pytest.FixtureRequest, lasting: Lasting) -> Iterator[Masters]:
    failed = request.session.testsfailed
    yield lasting.group()
    if request.session.testsfailed > failed:
        lasting.end()


async def kill_with_a_log(masters: Masters, ask: Asking, log: Callable[[Path], Path], of: str | None = None) -> str:
    """Kill the master `of`, or the leader, while its write-ahead log `log` is not empty. Return its name."""
    for _ in range(20):
        await ask.settled(3)
        await ask.submit(20)
        name = of or await ask.leader()
        masters.kill(name)
        if log(masters.data(name)).stat().st_size > 0:
            return name
        masters.serve(name)  # a checkpoint had just emptied the log
    raise AssertionError("it was empty each time")


async def comes_back(masters: Masters, ask: Asking, name: str) -> dict[str, Any]:
    """Rejoin the master with one command, wait until it votes, and return the leader's view of the cluster."""
    code, said = await masters.offline("join", name)
    assert code == 0, said
    assert "now start it" in said
    masters.serve(name)
    return await ask.voting(3)


def ids(view: dict[str, Any]) -> dict[str, str]:
    return {master["url"]: master["id"] for master in view["masters"]}


@pytest.mark.parametrize("damage", DAMAGES if nightly.IS_NIGHTLY else ONE_OF_EACH_KIND)
async def test_damaged_master_reports_the_damage_and_rejoins_with_one_command(group: Masters, damage: str) -> None:
    spoil, named = DAMAGES[damage]
    async with asking(group) as ask:
        before = ids(await ask.settled(3))
        await ask.submit(20)
        name = group.founders[list(DAMAGES).index(damage) % 3]  # rotate through the masters, leader or not
        others = [one for one in group.founders if one != name]
        if "wal" in damage:
            await kill_with_a_log(group, ask, lambda data: data / "raft.db-wal", name)
        else:
            assert group.stop(name) == 0
        spoil(group.data(name))
        async with ask.steady_load(*others):
            said = await group.refused(name)
            assert named in said
            assert str(group.data(name)) in said
            assert "pistage cluster join" in said
            after = ids(await comes_back(group, ask, name))
        assert {url for url, node_id in after.items() if node_id != before[url]} == {group.urls[name]}
        await ask.all_is_there()


async def test_master_recovers_from_a_damaged_state_wal(group: Masters) -> None:
    """This simulates a power loss: the state is then out of date, and the master replays raft.db to catch up."""
    async with asking(group) as ask:
        for spoil in (flip, halve, Path.unlink):
            name = await kill_with_a_log(group, ask, log_of_state)
            spoil(log_of_state(group.data(name)))
            group.serve(name)
            await ask.all_is_there()
