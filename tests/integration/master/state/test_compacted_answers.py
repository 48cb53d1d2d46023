"""History compaction changes no answer of a cluster that has used every feature."""

from pathlib import Path

import pytest

from tests.support.growth.compacted_answers import NEVER_S, changes_by_compaction
from tests.support.growth.features import surroundings, use_every_feature
from tests.support.growth.read_routes import read_routes
from tests.support.master.fakes import a_master

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")


async def test_every_read_route_answers_the_same_after_compaction(tmp_path: Path) -> None:
    async with surroundings(tmp_path) as around:
        async with a_master(tmp_path / "master", compact_after=NEVER_S, **around.settings) as api:
            await use_every_feature(api, around, tmp_path)
        changes, answered = await changes_by_compaction(tmp_path / "master", **around.settings)
    assert not changes, "\n".join(changes)
    assert answered == {route.template for route in read_routes()}
