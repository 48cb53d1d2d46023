"""Tests of the cache key that decides whether a task can reuse an earlier result (`reuse`).

The key must change with every task field and every input, except those known not to matter, and the change must be
explained to the user.
"""

import random
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any

import pytest

from pistage.core.plans.approvals import Approval
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, FilesFrom, ReportPaths
from pistage.core.plans.builds import Build, BuildLogin, BuildValue, Publication
from pistage.core.plans.calls import Call
from pistage.core.plans.fingerprints import UnchangedJobs
from pistage.core.plans.gates import Gate
from pistage.core.plans.git import Checkout
from pistage.core.plans.languages import DEFAULTS
from pistage.core.plans.plan import (
    Attachment,
    Compat,
    Concurrency,
    Constraint,
    Context,
    FailureClass,
    HealthCheck,
    MemoryGrowth,
    Mount,
    ParallelBlock,
    Parameter,
    Program,
    RegistryAuth,
    Resources,
    Retry,
    SequenceBlock,
    Service,
    ServicePort,
    Step,
    StepSecret,
    Task,
    WorkspaceLink,
)
from pistage.core.plans.reuse import Reuse
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue, Matrix, Output
from pistage.core.plans.splits import Share, Split
from pistage.core.plans.waits import Wait
from pistage.core.reuse.keys import KEYED, NOT_KEYED, TaskInputs, changed_inputs, key_of
from pistage.core.runtimes import PullPolicy
from pistage.value import Frozen, replace
from tests.support.core.definition.documents import only_task

AUTH = RegistryAuth(username="u", password="p", server_address="s")
MOUNTS = (Mount(kind="volume", source="v", target="/v"),)
SECRETS = (StepSecret(variable="V", name="s"),)
RESOURCES = Resources(cpus_milli=1, memory_bytes=1)
STEP = Step(
    id="1",
    name="make",
    context="c1",
    script="make",
    program=Program(
        language="python",
        text="1",
        command=("p",),
        args=("a",),
        requirements=("r",),
        installer=DEFAULTS["python"].installer,
    ),
    entrypoint=("e",),
    command=("c",),
    env={"A": "1"},
    parameters=(Parameter(name="own", value="1", origin="o"),),
    shares_parameters=True,
    user="1",
    timeout_s=1.0,
    skip_reason="r",
    reentry=("r",),
    failed=("f",),
    action="a",
    cache=Cache(paths=("p",), key="k", files=("f",), spans_task=True),
    secrets=SECRETS,
    shell=("bash",),
    compat=Compat.GITHUB,
    build=Build(),
    tools=(("node", "22"),),
    publish=Publication(
        tags=(BuildValue(),), logins=(BuildLogin(registry=BuildValue(), username=BuildValue(), password="P"),)
    ),
)
#: Every field has a value, so that each can be changed. The test fails if a new field is left empty.
TASK = Task(
    name="api",
    body=SequenceBlock(children=(STEP, ParallelBlock(children=(replace(STEP, id="2"), replace(STEP, id="3"))))),
    contexts=(
        Context(
            id="c1",
            image="i",
            language="l",
            auth=AUTH,
            pull=PullPolicy.ALWAYS,
            resources=RESOURCES,
            networks=(Attachment(network="n", aliases=("a",)),),
            mounts=MOUNTS,
        ),
    ),
    needs=("n",),
    skip_reason="r",
    services=(
        Service(
            name="db",
            image="i",
            command=("c",),
            env={"A": "1"},
            auth=AUTH,
            pull=PullPolicy.ALWAYS,
            health=HealthCheck(command="c"),
            ports=(ServicePort(local=1, target=1),),
            user="1",
            mounts=MOUNTS,
            links=(WorkspaceLink(source="s", target="/t"),),
            secrets=SECRETS,
            cpus_milli=1,
            memory_bytes=1,
        ),
    ),
    parameters=(Parameter(name="shared", value="1", origin="o"),),
    constraints=(Constraint(key="k", operator="in", values=("v",)),),
    resources=RESOURCES,
    retry=Retry(memory=MemoryGrowth(factor=2.0, most=1)),
    queue_timeout_s=1.0,
    gang="g",
    call=Call(pipeline="P"),
    called_by="c",
    concurrency=Concurrency(group="g"),
    outputs=(Output(name="o"),),
    late=(LateValue(kind=LateKind.ENV, text=LateText(template="t")),),
    matrix=Matrix(lists=(("n", "[1]"),)),
    artifacts=(Artifact(name="a", steps=("1",), paths=("p",), exclude=("e",), keep_s=1.0, every_s=10.0),),
    files=(FilesFrom(directory="d", task="t", artifact="a"),),
    reports=ReportPaths(junit=("j",), coverage=("c",)),
    wait=Wait(runs=("Orders",)),
    approval=Approval(by=("ada",), inputs="{}"),
    deploys="production",
    gates=(Gate(task="staging"),),
    retried_once_begun=(FailureClass.FAILURE,),
    reuse=Reuse(),
    split=Split(patterns=("p",), share=Share(files=("f",), listing="l", title="t", jobs=1)),
    variants=(Task(name="t", body=SequenceBlock(children=()), contexts=()),),
    unchanged_jobs=UnchangedJobs(paths=("p",), patterns=(("p",),), passed_in="CI#1"),
    checkout=Checkout(),
)
INPUTS = TaskInputs(
    scope=("project", "CI"),
    task=TASK,
    matrix={"n": "1"},
    files="f",
    artifacts={"in": "a"},
    aliases=("in/.a",),
    secrets={"s": "1"},
    dates={"D": "1"},
)


def variants(value: Any, path: str = "") -> Iterator[tuple[str, bool, Any]]:
    """Yield (path, whether it is in the key, variant) for each variant of `value` that differs in one place."""
    if isinstance(value, Frozen):
        for name in value.__struct_fields__:
            is_keyed = name not in NOT_KEYED.get(type(value), {})
            inner = variants(getattr(value, name), f"{path}.{name}")
            for place, is_inner_keyed, other in inner if is_keyed else [next(inner)]:
                yield place, is_keyed and is_inner_keyed, replace(value, **{name: other})
    elif isinstance(value, tuple):
        assert value, f"give {path} a value in this test"
        yield f"{path} without its first", True, value[1:]
        for at, item in enumerate(value):
            for place, is_keyed, other in variants(item, f"{path}[{at}]"):
                yield place, is_keyed, (*value[:at], other, *value[at + 1 :])
    elif isinstance(value, Mapping):
        assert value, f"give {path} a value in this test"
        name, *_ = value
        yield f"{path} without {name}", True, {one: value[one] for one in value if one != name}
        for place, is_keyed, other in variants(value[name], f"{path}[{name}]"):
            yield place, is_keyed, {**value, name: other}
    else:
        yield path, True, another(value, path)


def another(value: Any, path: str) -> Any:
    assert value is not None, f"give {path} a value in this test"
    if isinstance(value, Enum):
        return next(one for one in type(value) if one is not value)
    return not value if isinstance(value, bool) else f"{value}x" if isinstance(value, str) else value + 1


def test_every_field_is_in_the_key_or_has_a_reason_not_to_be() -> None:
    for kind, groups in KEYED.items():
        classified = [*" ".join(groups.values()).split(), *NOT_KEYED.get(kind, ())]
        assert sorted(classified) == sorted(kind.__struct_fields__), f"classify the fields of {kind} in core.reuse.keys"


def test_key_changes_with_each_keyed_field_and_names_the_change() -> None:
    known, tried = key_of(INPUTS), list(variants(INPUTS))
    assert len(tried) > 300
    for place, is_keyed, other in tried:
        made = key_of(other)
        assert (made.key != known.key, bool(changed_inputs(known.inputs, made.inputs))) == (is_keyed,) * 2, place


def test_no_two_changes_give_the_same_key() -> None:
    keys = {place: key_of(other).key for place, is_keyed, other in variants(INPUTS) if is_keyed}
    assert len(set(keys.values())) == len(keys)


def test_key_depends_on_step_structure_and_service_order() -> None:
    one, two, three = TASK.steps()
    bodies = (
        SequenceBlock(children=(one, two, three)),
        SequenceBlock(children=(one, three, two)),
        ParallelBlock(children=(one, two, three)),
        SequenceBlock(children=(SequenceBlock(children=(one, two)), three)),
        SequenceBlock(children=(one, SequenceBlock(children=(two, three)))),
        SequenceBlock(children=(replace(one, command=None), two, three)),
        SequenceBlock(children=(replace(one, command=()), two, three)),
    )
    services = (*TASK.services, replace(TASK.services[0], name="queue"))
    tasks = [replace(TASK, body=body) for body in bodies] + [replace(TASK, services=services[::way]) for way in (1, -1)]
    assert len({key_of(replace(INPUTS, task=task)).key for task in [TASK, *tasks]}) == len(tasks) + 1


@pytest.mark.parametrize("seed", range(3))
def test_the_order_of_variables_does_not_count(seed: int) -> None:
    pairs = [(f"V{number}", str(number)) for number in range(20)]
    steps = (replace(STEP, env=dict(order)) for order in (pairs, random.Random(seed).sample(pairs, len(pairs))))
    assert (
        len({key_of(replace(INPUTS, task=replace(TASK, body=SequenceBlock(children=(one,))))).key for one in steps})
        == 1
    )


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("A: a", "A: b", ["the variable A"]),
        ("A: a", "A: a, B: b", ["the variable B"]),
        ("level: 1", "level: 2", ["the parameter level"]),
        ("alpine", "debian", ["the image"]),
        ("make", "make -k", ["step 1"]),
        ("5m", "6m", ["'retry' or a timeout"]),
        ("image: redis", "image: valkey", ["the service db"]),
    ],
)
def test_change_is_described_in_pipeline_file_terms(old: str, new: str, named: list[str]) -> None:
    text = (
        "name: a\nwith: {level: 1}\nimage: alpine\nenv: {A: a}\ntimeout: 5m\nservices: {db: {image: redis}}\nrun: make"
    )
    keys = [key_of(TaskInputs(scope=(), task=only_task(one))) for one in (text, text.replace(old, new))]
    assert changed_inputs(keys[0].inputs, keys[1].inputs) == named


def test_change_is_detected_even_among_too_many_inputs_to_list() -> None:
    many = {f"in/{number}": "1" for number in range(400)}
    old, new = (key_of(replace(INPUTS, artifacts=many | {"in/399": digest})).inputs for digest in "12")
    assert (len(old), changed_inputs(old, new)) == (301, ["further inputs"])


def test_only_touch_false_changes_the_released_key_of_artifacts() -> None:
    def key(*, keeps_times: bool) -> str:
        artifacts = Artifact(name="a", paths=("a",)), Artifact(name="b", paths=("b",), keeps_times=keeps_times)
        task = Task(name="a", body=SequenceBlock(children=()), contexts=(), artifacts=artifacts)
        return key_of(TaskInputs(scope=(), task=task)).key

    of_0_5_0 = "d1db292491e9ed967025597b5bd56d6f5372a0b722f824c66df14c9d87ee2be8"
    assert key(keeps_times=False) == of_0_5_0 != key(keeps_times=True)


def test_a_miss_names_the_format_of_artifacts() -> None:
    old, new = (key_of(replace(INPUTS, has_outer_links=has)).inputs for has in (False, True))
    assert changed_inputs(old, new) == ["the format of artifacts"]
