"""Records requirements and keys: `PYTHONPATH=RELEASE PYTHON tests/released/requirements.py >requirements-X.json`.

The record has a plan for each field of a plan, at any depth, in which only that field is set. It has the tasks'
requirements on an agent, which the replicated state stores, and their reuse keys. One more key has every field of
`TaskInputs` set. RELEASE is a checkout of the release, and PYTHON is the interpreter of a virtual environment with its
dependencies.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec import inspect as types

from pistage.core import codec
from pistage.core.demand import demand_of_variant, demands_of, from_json, to_json
from pistage.core.model import Feature  # 0.6.0 has it only in this module
from pistage.core.plans.plan import Plan, Task
from pistage.core.reuse.keys import TaskInputs, key_of
from pistage.core.values.structures import INSIDE
from pistage.value import fields

#: Further values of the string fields with these names, whose content decides what a task requires.
STRINGS = {
    "declared": ['{"type": "date"}'],
    "password": ["given:password:" + "0" * 32],
    "script": ["echo $PISTAGE_SCHEDULE_DATE"],
    "user": ["root", "1000"],
    "variable": [f"a{INSIDE}b"],
}
#: The groups of fields that are also set together, because a rule reads several.
COMBINED = (
    ("tasks.is_template", "tasks.contexts.networks"),
    ("tasks.item", "tasks.services.mounts.kind='volume'"),
    ("tasks.body.children.build", "tasks.body.children.skip_reason"),
    ("tasks.body.children.build.logins.is_from_env", "tasks.body.children.skip_reason"),
    ("tasks.body.children.publish", "tasks.body.children.skip_reason"),
    ("tasks.body.children.publish", "tasks.body.children.build"),
    ("tasks.body.children.secrets", "tasks.body.children.skip_reason"),
    ("tasks.body.children.script='echo $PISTAGE_SCHEDULE_DATE'", "scheduled.day"),
    ("tasks.gang", "tasks.variants.has_docker"),
    ("tasks.gang", "tasks.variants.has_docker", "tasks.skip_reason"),
    ("tasks.variants", "git.event='manual'"),
    ("scheduled.is_backfill", "scheduled.day"),
    ("tasks.variants", "scheduled.is_backfill", "scheduled.day"),
    ("tasks.variants", "tasks.body.children.publish", "tasks.body.children.build"),
)
#: A value for each field of `TaskInputs` except `task`.
INPUTS = {
    "scope": ["project", "branch"],
    "matrix": {"python": "3.12"},
    "files": "digest of the checkout",
    "artifacts": {"dist": "digest of the artifact"},
    "aliases": ["link"],
    "secrets": {"password": "version"},
    "dates": {"PISTAGE_SCHEDULE_DATE": "2026-01-01"},
    "has_outer_links": True,
}


class Sample(NamedTuple):
    """A value as JSON data, in which the field at `path` is set. `owner` is the class that has the field."""

    path: tuple[str, ...]
    value: Any
    owner: type | None = None
    choice: str = ""  # tells apart several values of one field


def sample_plans() -> dict[str, Any]:
    """Return plans as JSON data, each under the names of the fields that it sets."""
    plans: dict[str, Any] = {}
    for sample in samples_of(Plan):
        name = ".".join(sample.path) + sample.choice
        while name in plans:  # the kinds of a union can have the same field
            name += "+"
        plans[name] = sample.value
    groups = list(COMBINED)
    if "git.remote" in plans:  # 0.6.0 has no remote runs
        groups.append(("tasks.variants", "git.remote"))
    for names in groups:
        combined = plans[""]
        for name in names:
            combined = merged(combined, plans[name])
        plans[" & ".join(names)] = combined
    plans["two tasks of a gang on one network"] = _gang_on_one_network(plans)
    plans["two users in one container"] = _two_users_in_one_container(plans)
    return plans


def sample_inputs() -> dict[str, Any]:
    """Return `TaskInputs` as JSON data, with every field set."""
    values = INPUTS | {"task": next(samples_of(Task)).value}
    return {one.name: values[one.name] for one in fields(TaskInputs)}


def key_from(plain: Any) -> Any:
    """Return the reuse key of `TaskInputs`, with the digest of each input. Both values are JSON data."""
    key = key_of(codec.from_plain(TaskInputs, plain))
    return codec.to_plain(type(key), key)


def samples_of(kind: type) -> Iterator[Sample]:
    """Yield the smallest value of a class, and then values that each set one more field."""
    return _samples(types.type_info(kind), "", ())


def derived_from(plain: Any) -> list[str]:
    """Return the features, the digest of the requirements and the reuse key of each task and variant of a plan."""
    plan: Plan = codec.from_plain(Plan, plain)
    lines = []
    for task, demand in zip(plan.tasks, demands_of(plan), strict=True):
        key = key_of(TaskInputs(scope=("project",), task=task))
        lines.append(f"{_summary(demand)}; key {_digest(codec.to_json(type(key), key))}")
        lines += [_summary(to_json(demand_of_variant(job, (), from_json(demand)))) for job in task.variants]
    return lines


def merged(first: Any, second: Any) -> Any:
    """Return JSON data that has the fields of both values. `second` wins, unless it has only a placeholder."""
    if isinstance(first, dict) and isinstance(second, dict):
        return first | {name: merged(first.get(name), value) for name, value in second.items()}
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return list(map(merged, first, second))
    return first if first is not None and second == "x" else second


def _gang_on_one_network(plans: dict[str, Any]) -> Any:
    plan = merged(plans["tasks.gang"], plans["tasks.contexts.networks"])
    [task] = plan["tasks"]
    return plan | {"tasks": [task, task | {"name": "y"}]}


def _two_users_in_one_container(plans: dict[str, Any]) -> Any:
    plan = plans["tasks.body.children.user='1000'"]
    [task] = plan["tasks"]
    [step] = task["body"]["children"]
    other = step | {"id": "y", "name": "y", "user": "1001"}
    body = task["body"] | {"children": [step, other]}
    return plan | {"tasks": [task | {"body": body}]}


def _samples(kind: types.Type, name: str, enclosing: tuple[type, ...]) -> Iterator[Sample]:
    match kind:
        case types.Metadata():
            yield from _samples(kind.type, name, enclosing)
        case types.StructType():
            yield from _struct_samples(kind, enclosing)
        case types.UnionType():
            for member in kind.types:
                yield from _samples(member, name, enclosing)
        case types.VarTupleType():
            yield from (one._replace(value=[one.value]) for one in _samples(kind.item_type, name, enclosing))
        case types.TupleType():
            yield Sample((), [next(_samples(item, name, enclosing)).value for item in kind.item_types])
        case types.DictType():
            key = next(_samples(kind.key_type, "", enclosing)).value
            yield from (one._replace(value={key: one.value}) for one in _samples(kind.value_type, name, enclosing))
        case _:
            yield from _scalar_samples(kind, name)


def _scalar_samples(kind: types.Type, name: str) -> Iterator[Sample]:
    match kind:
        case types.EnumType():
            yield from (Sample((), one.value, choice=f"={one.value!r}") for one in kind.cls)
        case types.LiteralType():
            yield from (Sample((), one, choice=f"={one!r}") for one in kind.values)
        case types.StrType():
            yield Sample((), "x")
            yield from (Sample((), one, choice=f"={one!r}") for one in STRINGS.get(name, ()))
        case types.BoolType():
            yield Sample((), True)
            yield Sample((), False, choice="=False")
        case types.IntType() | types.FloatType():
            yield Sample((), 3)
        case types.NoneType():
            pass
        case _:
            raise AssertionError(f"no sample of {kind}")


def _struct_samples(kind: types.StructType, enclosing: tuple[type, ...]) -> Iterator[Sample]:
    inside = (*enclosing, kind.cls)
    smallest = {kind.tag_field: kind.tag} if kind.tag_field else {}
    smallest |= {one.name: next(_samples(one.type, "", inside)).value for one in kind.fields if one.required}
    yield Sample((), smallest)
    if kind.tag == "parallel":  # a sequence has the same fields
        return
    is_recursive = kind.cls in enclosing
    for one in kind.fields:
        for sample in _samples(one.type, one.name, inside):
            if sample.value != one.default:
                value = smallest | {one.name: sample.value}
                yield Sample((one.name, *sample.path), value, sample.owner or kind.cls, sample.choice)
            if is_recursive:  # one value of each field is enough, and ends the recursion
                break


def _summary(demand: str) -> str:
    return f"{' '.join(json.loads(demand)['features'])}; requirements {_digest(demand)}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


if __name__ == "__main__":
    rows = [[name, derived_from(plan), plan] for name, plan in sample_plans().items()]
    one_per_line = ",\n".join(json.dumps(row, separators=(",", ":")) for row in rows)
    inputs = sample_inputs()
    print(f'{{"features": {json.dumps(sorted(Feature))},')
    print(f'"inputs": {json.dumps(inputs)},')
    print(f'"key": {json.dumps(key_from(inputs))},')
    print(f'"plans": [\n{one_per_line}\n]}}')
