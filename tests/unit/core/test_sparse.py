"""Tests that fields at their defaults take no space in a plan, a Raft entry or an assignment."""

import json
from typing import get_args

import msgspec

from pistage import wire
from pistage.core import codec, limits
from pistage.core.commands import Command, SubmitRun
from pistage.core.plans.plan import Resources, Step
from pistage.core.sparse import sparse_size, to_sparse
from pistage.value import Frozen
from pistage.wire import entries
from tests.support.core.definition.documents import plan_of, shipped_plans


class Older(Frozen):
    name: str
    count: int = 3
    share: float = 0.0


class Newer(Older):
    flag: bool = False
    note: str | None = None
    names: tuple[str, ...] = ()


def test_new_fields_at_their_defaults_add_nothing() -> None:
    assert sparse_size(Newer(name="é")) == sparse_size(Older(name="é")) == len('{"name":"é"}'.encode())
    assert to_sparse(Newer(name="")) == to_sparse(Older(name="")) == {"name": "", "count": 3}


def test_empty_values_that_differ_from_the_default_are_kept() -> None:
    assert to_sparse(Newer(name="a", count=0, note="")) == {"name": "a", "count": 0, "note": ""}
    assert to_sparse(Resources(cpus_milli=0)) == {"cpus_milli": 0}
    assert to_sparse(Step(id="1", name="a", context="c1", entrypoint=()))["entrypoint"] == []


def test_sparse_plans_decode_to_the_same_canonical_json() -> None:
    planned = shipped_plans()
    assert len(planned) > 10
    for plan in planned:
        command = SubmitRun(at=1, run_id="1", project="p", owner="o", plan=plan, source="")
        decoded = entries.unpack_entry(entries.pack_command(command))[0]
        assert codec.to_json(Command, decoded) == codec.to_json(Command, command)


def test_every_command_that_has_a_plan_is_sparse() -> None:
    with_plans = {kind for kind in get_args(Command) if "Plan" in msgspec.json.schema(kind)["$defs"]}
    assert with_plans == set(entries._WITH_PLANS)


def test_a_task_of_the_largest_size_fits_in_a_message_beside_its_runtime_values() -> None:
    steps = [{"run": "x" * 190, "image": f"image{number}"} for number in range(1_000)]
    actions = {"Part": json.dumps({"name": "Part", "tasks": {"main": steps}})}
    plan = plan_of(json.dumps({"name": "a", "tasks": {"main": [{"dep": "Part"}] * 10}}), actions)
    assert sparse_size(plan) > 0.75 * limits.PLAN_BYTES_MAX
    about = {"attempt_id": "a", "fence": 1, "run_id": "r", "run_number": 1, "run_name": "a", "number": 1}
    packed = wire.pack_message(assign := wire.Assign(**about, cluster_id="c", task=plan.tasks[0]))
    assert len(packed) + limits.LATE_VALUES_BYTES_MAX < limits.SESSION_MESSAGE_BYTES_MAX
    assert wire.unpack_message(packed) == assign
