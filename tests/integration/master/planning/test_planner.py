"""Tests of the master's planner, which validates pipeline files and resolves them into executable plans.

Its worker threads plan small files in shared batches, and the files must not affect each other. During a rolling
upgrade, plans omit features that older masters lack.
"""

import asyncio
import json
import math
from pathlib import Path

import pytest

from pistage.core.definition import name_and_notify
from pistage.core.field_versions import versions_in
from pistage.errors import Code, PistageError
from pistage.master.planning.planner import Planner, Submission, parse_submission


class CountedPlanner(Planner):
    """A planner that records how many pipeline files are in each batch that it passes to a thread."""

    def __init__(self) -> None:
        super().__init__(lambda: Path("/there is/no state.db"))
        self.hops: list[int] = []

    def _run_jobs(self, jobs):  # type: ignore[no-untyped-def]
        self.hops.append(len(jobs))
        return super()._run_jobs(jobs)


def a_document(name: str, *, size: int = 0) -> Submission:
    step = {"run": "true " + "x" * size, "image": "busybox"}
    return Submission(text=json.dumps({"name": name, "uses": {"main": [step]}}))


async def test_small_files_are_batched_but_get_their_own_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.planning.planner._SLICE_S", 3_600.0)  # a busy machine would cut batches short
    planner = CountedPlanner()
    found = await asyncio.gather(*(planner.lint(a_document(f"d{n}"), "") for n in range(100)))
    assert [one.name for one in found] == [f"d{n}" for n in range(100)]
    assert len(planner.hops) < 50


async def test_invalid_file_does_not_affect_others_in_its_batch() -> None:
    planner = CountedPlanner()
    documents = [a_document("good"), Submission(text="{"), a_document("better"), a_document("best")]
    planned = await asyncio.gather(*(planner.plan(one, "") for one in documents), return_exceptions=True)
    assert isinstance(planned[1], PistageError) and planned[1].code is Code.INVALID
    assert [one[0].plan.name for one in planned if isinstance(one, tuple)] == ["good", "better", "best"]


async def test_large_file_is_planned_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.planning.planner._SLICE_S", math.inf)  # a slow machine would split the last two
    planner = CountedPlanner()
    sizes = [0, 0, 0, 100_000, 0, 0]
    await asyncio.gather(*(planner.lint(a_document("d", size=size), "") for size in sizes))
    # The first two files start immediately, one per thread. The threads record their batches in any order.
    assert sorted(planner.hops) == [1, 1, 1, 1, 2]


async def test_cancelled_requests_do_not_affect_the_others() -> None:
    planner = CountedPlanner()
    async with asyncio.TaskGroup() as tasks:
        asked = [tasks.create_task(planner.lint(a_document(f"d{n}"), "")) for n in range(20)]
        await asyncio.sleep(0)
        for one in asked[::2]:
            one.cancel()
    assert [one.result().name for one in asked[1::2]] == [f"d{n}" for n in range(1, 20, 2)]


async def test_failed_action_lookup_raises_for_its_caller() -> None:
    planner = CountedPlanner()
    with pytest.raises(Exception, match="unable to open"):
        await planner.find_action("anything", "")


@pytest.mark.parametrize("body", [b'{"action": "A", "with": {"publish": False}}', b"{'action': 'A'}"])
def test_malformed_json_is_not_parsed_as_a_pipeline_file(body: bytes) -> None:
    with pytest.raises(PistageError, match="not valid JSON"):
        parse_submission(body, "application/json")


async def test_trigger_plan_omits_newer_features_during_an_upgrade(tmp_path: Path) -> None:
    text = "name: A\ntitle: x\nrun: echo\nnotify: [{to: a, on: fixed}, {to: b, on: [failed, missed]}, c]\n"
    made = await Planner(lambda: tmp_path, knows_captions=lambda: False).plan_unattended(Submission(text), "default")
    assert isinstance(made, tuple) and max(versions_in(made[0].plan)) < 5
    assert [(one.to, one.on) for one in made[0].plan.notify] == [("b", ("failed",)), ("c", ())]
    assert name_and_notify(text + "broken: 1")[1] == made[0].plan.notify
