"""Tests that tasks keep their stored requirements and reuse keys, and that new plan fields declare what they need."""

import json
from pathlib import Path
from typing import Annotated, Any

import pytest

from pistage import __version__
from pistage.core.commands.versions import NEWEST
from pistage.core.demand import PERMISSIONS, PROGRAMS, Demand, mismatches
from pistage.core.features import Feature
from pistage.core.field_versions import Since, features_in, unset_fields
from pistage.core.model import AgentInfo, Capacity
from pistage.core.plans.plan import Plan, Resources, Task
from pistage.value import Frozen, fields
from tests.released.requirements import derived_from, key_from, samples_of

RECORDS = sorted(Path(__file__).parent.glob("requirements-*.json"))
#: The last release that added a feature for each capability.
RECORD_OF_0_6 = Path(__file__).with_name("requirements-6541a423f.json")
#: The feature of each later release, and the release's command version.
RELEASES = {Feature.RELEASE_0_7: 8, Feature.RELEASE_0_8: 9}
#: The fields of tasks, newer than 0.6.0, for which any agent will do, with the reason.
NOT_FOR_AGENTS = {
    "Matrix.computed": "agents get a job, which has no matrix",
    "Call.computed": "a call never runs",
    "Wait.date": "the leader waits",
    "Task.retried_once_begun": "the masters decide on retries, and omit it for older agents",
}


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_requirements_and_reuse_keys_are_as_recorded(record: Path) -> None:
    rows = _read(record)["plans"]
    assert len(rows) > 500
    assert {name: derived_from(plan) for name, _, plan in rows} == {name: derived for name, derived, _ in rows}


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_reuse_key_with_every_input_is_as_recorded(record: Path) -> None:
    recorded = _read(record)
    assert key_from(recorded["inputs"]) == recorded["key"]


def test_each_release_adds_one_feature() -> None:
    added = set(Feature) - set(_read(RECORD_OF_0_6)["features"])
    of_machines = {*PERMISSIONS, *PROGRAMS}
    assert added - of_machines == set(RELEASES), "use the feature of the release instead of adding another"
    for feature in RELEASES:
        prefix, major, minor = feature.split("_")
        assert prefix == "release"
        assert (int(major), int(minor)) <= tuple(map(int, __version__.split(".")[:2]))


def test_new_field_of_a_task_declares_its_version_and_the_feature_of_its_release() -> None:
    recorded = {name.partition("=")[0].rstrip("+") for name, _, _ in _read(RECORD_OF_0_6)["plans"]}
    checked = set()
    for sample in samples_of(Task):
        path = ("tasks", *sample.path)
        # The fields of a new class need no declaration, because the field that holds the class has one.
        if ".".join(path) in recorded or ".".join(path[:-1]) not in recorded:
            continue
        assert sample.owner is not None
        name = f"{sample.owner.__name__}.{path[-1]}"
        marks = _marks_of(sample.owner, path[-1])
        assert marks, f"declare {name} as Annotated[…, Since({NEWEST}, needs=Feature.{list(RELEASES)[-1].name})]"
        needed = {RELEASES.get(mark.needs) for mark in marks if mark.needs}
        is_declared = marks[0].version in needed
        assert is_declared != (name in NOT_FOR_AGENTS), f"{name} needs the feature of its release, or NOT_FOR_AGENTS"
        checked.add(name)
    assert checked >= NOT_FOR_AGENTS.keys()


def test_only_fields_of_tasks_declare_features() -> None:
    """Elsewhere the declaration would have no effect."""
    of_tasks = {sample.owner for sample in samples_of(Task)}
    for sample in samples_of(Plan):
        if sample.owner is not None and sample.owner not in of_tasks:
            assert [mark for mark in _marks_of(sample.owner, sample.path[-1]) if mark.needs] == [], sample.path


def test_each_declared_feature_has_a_label_in_messages() -> None:
    declared = {
        mark.needs for one in samples_of(Task) if one.owner for mark in _marks_of(one.owner, one.path[-1]) if mark.needs
    }
    capacity = Capacity(cpus_milli=1, memory_bytes=1)
    agent = AgentInfo(id="a", name="a", incarnation="a", version="0.1.0", runtimes=("docker",), capacity=capacity)
    for feature in declared - RELEASES.keys():
        [reason] = mismatches(Demand(resources=Resources(), whole=Resources(), features=(feature,)), agent)
        assert "the features of version" not in reason


class Inner(Frozen):
    old: Annotated[int, Since(6)] = 0
    new: Annotated[bool, Since(8, needs=Feature.RELEASE_0_7)] = True


class Outer(Frozen):
    by_name: dict[str, tuple[Inner | None, ...]]


def test_declaration_applies_at_any_depth_and_only_if_the_field_differs_from_its_default() -> None:
    assert features_in(Outer(by_name={"a": (None, Inner(old=1))})) == set()
    assert features_in(Outer(by_name={"a": (None, Inner(new=False))})) == {Feature.RELEASE_0_7}
    assert unset_fields(Inner(), first_version=7) == {"new"}
    assert unset_fields(Inner(new=False), first_version=7) == set()


def _read(record: Path) -> Any:
    return json.loads(record.read_text(encoding="ascii"))


def _marks_of(kind: Any, name: str) -> list[Since]:
    annotation = next(field.type for field in fields(kind) if field.name == name)
    return [note for note in getattr(annotation, "__metadata__", ()) if isinstance(note, Since)]
