"""Each limit of a pipeline in docs/reference/limits.md accepts its stated value, and refuses the next one."""

import json
from base64 import b64encode
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import pytest

from pistage.core import limits
from pistage.core.definition import lint_pipeline, script_document
from pistage.core.definition.planner.planning import build_plan
from pistage.core.plans.plan import Plan
from pistage.core.sparse import sparse_size
from pistage.errors import PistageError
from tests.support.core.definition.documents import plan_of, refused
from tests.support.core.definition.large_pipelines import large_pipeline

KIB = 1024
MIB = 1024 * KIB


class Submitted(NamedTuple):
    text: str
    actions: Mapping[str, str] | None = None
    parameters: Mapping[str, object] | None = None


def text_of(**keys: Any) -> str:
    return json.dumps({"name": "a", "image": "i"} | keys)


def step(**keys: Any) -> Submitted:
    return Submitted(text_of(run="x", **keys))


def task(**keys: Any) -> Submitted:
    return Submitted(text_of(tasks={"t": {"run": "x"} | keys}))


def names(count: int) -> list[str]:
    return [f"n{number}" for number in range(count)]


def parts(total: int, most: int) -> list[int]:
    return [min(most, total - done) for done in range(0, total, most)]


def file_bytes(size: int) -> Submitted:
    return Submitted("name: a\nimage: i\nrun: x\n#".ljust(size, "x"))


def file_nodes(count: int) -> Submitted:
    return Submitted(text_of(command=["x"] * (count - 7)))  # the mapping, three keys and their values


def nesting(depth: int) -> Submitted:
    return Submitted(f"name: a\nimage: i\nrun: x\nx-deep: {'[' * (depth - 1)}{']' * (depth - 1)}\n")


def plan_bytes(size: int) -> Submitted:
    def with_padding(padding: int) -> Submitted:
        steps = [{"name": "s", "dep": "Large"}] * 41 + [{"name": "s", "run": "x" * padding}]
        return Submitted(text_of(tasks={"t": steps}), {"Large": text_of(name="Large", run="x" * 100_000)})

    return with_padding(1 + size - sparse_size(plan_of(*with_padding(1))))


def tasks_and_steps(tasks: int, steps: int) -> Submitted:
    return Submitted(large_pipeline(tasks, steps, "make --directory services/api check"))


def called_tasks(count: int) -> Submitted:
    called = text_of(name="Many", tasks={name: {"run": "x"} for name in names(count - 1)})
    return Submitted(text_of(tasks={"all": {"call": "Many"}}), {"Many": called})


def action_levels(count: int) -> Submitted:
    steps = [*({"dep": name} for name in names(count)), {"run": "x"}]
    texts = [text_of(name=name, tasks={"t": [one]}) for name, one in zip(["a", *names(count)], steps, strict=True)]
    return Submitted(texts[0], dict(zip(names(count), texts[1:], strict=True)))


def expanded_nodes(count: int) -> Submitted:
    sizes = [*[31_250] * 15, count - 15 * 31_250]
    actions = {f"A{size}": text_of(name=f"A{size}", command=["x"] * (size - 4)) for size in sizes}
    return Submitted(text_of(tasks={"t": [{"dep": f"A{size}"} for size in sizes]}), actions)


def input_values(*sizes: int) -> Submitted:
    given = {name: "x" * size for name, size in zip(names(len(sizes)), sizes, strict=True)}
    return step(inputs={name: {"type": "string"} for name in given})._replace(parameters=given)


def rendered(size: int) -> Submitted:
    run = "{{ .a }}" * (size // (64 * KIB)) + "x" * (size % (64 * KIB))
    return Submitted(text_of(run=run, shell="bash"), None, {"a": "x" * 64 * KIB})


def parameter_variable(size: int) -> Submitted:
    value = "x" * (size - len("PISTAGE_PARAM_A="))
    return Submitted(text_of(language="python", script="print(environ['PISTAGE_PARAM_A'])"), None, {"a": value})


def factors(count: int) -> tuple[list[str], list[str]]:
    """Return two lists with `count` combinations. The first has at most 100 names."""
    first = next(number for number in range(100, 1, -1) if count % number == 0)
    return names(first), names(count // first)


def job_patterns(count: int) -> Submitted:
    files, jobs = factors(count)
    return task(matrix={"v": jobs}, paths=["{{ .matrix.v }}/" + name for name in files])


def variants(count: int) -> Submitted:
    steps = [{"run": "echo {{ .matrix.v }}"}] * 7
    return Submitted(text_of(tasks={"t": {"matrix": {"v": names(count)}, "steps": steps}}))


def combinations(count: int) -> Submitted:
    few, many = factors(count)
    return task(matrix={"a": few, "b": many, "exclude": [{"a": name} for name in few[1:]]})


def run_tasks(count: int) -> Submitted:
    tasks = [
        {"run": "x", "matrix": {"v": names(size - 1)}} if size > 1 else {"run": "x"} for size in parts(count, 1000)
    ]
    return Submitted(text_of(tasks=dict(zip(names(len(tasks)), tasks, strict=True))))


def tokens(count: int) -> Submitted:
    """Return an expression with `count` tokens. An even number of tokens needs a sign."""
    sign = "" if count % 2 else "-"
    return Submitted(text_of(run="echo {{ " + sign + "1 + 1 in [" + "1, " * ((count - 7) // 2) + "1] }}"))


#: For each limit: a pipeline of a given size, the stated value, and a part of the error above it.
LIMITS: dict[str, tuple[Callable[[int], Submitted], int, str]] = {
    "file bytes": (file_bytes, MIB, "the limit is 1048576"),
    "file nodes": (file_nodes, 40_000, "more than 40000 keys"),
    "nesting": (nesting, 64, "deeper than 64"),
    "plan bytes": (plan_bytes, 4 * MIB, "larger than 4194304"),
    "tasks": (lambda count: tasks_and_steps(count, count), 2_000, "more than 2000 tasks"),
    "called tasks": (called_tasks, 2_000, "more than 2000 tasks"),
    "steps": (lambda count: tasks_and_steps(2_000, count), 10_000, "more than 10000 steps"),
    "action levels": (action_levels, 16, "more than 16 deep"),
    "expanded nodes": (expanded_nodes, 500_000, "more than 500000 values"),
    "pipeline name": (lambda size: step(name="x" * size), 200, "at most 200"),
    "task name": (lambda size: Submitted(text_of(tasks={"x" * size: {"run": "x"}})), 200, "at most 200"),
    "parameters": (
        lambda count: step(**{"with": dict.fromkeys(names(count), "x")}),
        1_000,
        "more than 1000 parameters",
    ),
    "given parameters": (
        lambda count: step()._replace(parameters=dict.fromkeys(names(count), "x")),
        1_000,
        "more than 1000 parameters",
    ),
    "inputs": (lambda count: input_values(*[1] * count), 100, "more than 100 inputs"),
    "input value": (input_values, 64 * KIB, "the limit is 65536"),
    "input values": (lambda size: input_values(*parts(size, 60_000)), 256 * KIB, "the limit is 262144"),
    "template": (lambda size: Submitted(text_of(run="{{ 1 }}".ljust(size, "x"))), 64 * KIB, "the limit is 65536"),
    "rendered template": (rendered, MIB, "more than 1048576"),
    "variable": (lambda size: step(env={"A": "x" * (size - len("A="))}), 131_071, "at most 131069"),
    "parameter's variable": (parameter_variable, 131_071, "too long for PISTAGE_PARAM_A"),
    "argument": (lambda size: Submitted(text_of(command=["x" * size])), 131_071, "at most 131071"),
    "branches": (lambda count: step(on={"push": names(count)}), 100, "1 to 100"),
    "tags": (lambda count: step(on={"tag": names(count)}), 100, "1 to 100"),
    "paths": (lambda count: task(paths=names(count)), 100, "1 to 100"),
    "branch pattern": (lambda size: step(on={"push": ["x" * size]}), 256, "too long"),
    "path pattern": (lambda size: task(paths=["x" * size]), 256, "too long"),
    "jobs": (lambda count: task(matrix={"v": names(count)}), 1_000, "the limit is 1000"),
    "jobs with variants": (variants, 1_000, "the limit is 1000"),
    "matrix lists": (lambda count: task(matrix={name: [1] for name in names(count)}), 10, "at most 10 lists"),
    "matrix names": (lambda count: task(matrix={"include": [dict.fromkeys(names(count), 1)]}), 20, "at most 20 names"),
    "matrix includes": (
        lambda count: task(matrix={"include": [{"v": name} for name in names(count)]}),
        1_000,
        "the limit is 1000",
    ),
    "combinations": (combinations, 100_000, "has 100001 jobs"),
    "run tasks": (run_tasks, 5_000, "more than 5000 tasks"),
    "services": (lambda count: task(services={name: {"image": "i"} for name in names(count)}), 50, "the limit is 50"),
    "ports": (
        lambda count: task(services={"db": {"image": "i", "ports": list(range(2000, 2000 + count))}}),
        20,
        "at most 20 ports",
    ),
    "shm_size": (lambda size: step(shm_size=f"{size}Mi"), 262_144, "to 256g"),
    "requirements": (
        lambda count: Submitted(text_of(language="python", script="x", requirements=names(count))),
        200,
        "more than 200",
    ),
    "expression tokens": (tokens, 200, "too long"),
    "outputs": (lambda count: task(outputs={name: {} for name in names(count)}), 100, "more than 100 outputs"),
    "timeout": (lambda seconds: task(timeout=f"{seconds}s"), 7 * 86_400, "up to 7d"),
    "retries": (lambda count: task(retry=count), 100, "0 to 100"),
    "artifacts": (lambda count: task(artifacts=dict.fromkeys(names(count), "x")), 100, "at most 100"),
    "artifact paths": (lambda count: task(artifacts={"a": {"paths": names(count)}}), 100, "101 paths"),
    "wait": (lambda seconds: task(wait=f"{seconds}s"), 90 * 86_400, "to 90d"),
    "awaited pipelines": (
        lambda count: Submitted(
            text_of(schedule="0 3 * * *", tasks={"t": {"wait": {"runs": names(count), "timeout": "1h"}}})
        ),
        20,
        "1 to 20",
    ),
    "approvals": (
        lambda count: Submitted(text_of(tasks={name: {"approve": True, "run": "x"} for name in names(count)})),
        100,
        "the limit is 100",
    ),
    "approval timeout": (lambda seconds: task(approve={"timeout": f"{seconds}s"}), 90 * 86_400, "up to 90d"),
    "schedules": (
        lambda count: step(schedule=[{"name": f"s{n}", "cron": f"{n} 3 * * *"} for n in range(count)]),
        20,
        "at most 20",
    ),
    "notifications": (lambda count: step(notify=names(count)), 10, "at most 10"),
}


#: These take seconds, and run at night.
SLOW = ("combinations", "expanded nodes", "jobs with variants")


@pytest.mark.by_day(*(limit for limit in LIMITS if limit not in SLOW))
@pytest.mark.parametrize("limit", LIMITS)
def test_a_limit_holds_as_stated(limit: str) -> None:
    pipeline_of, stated, message = LIMITS[limit]
    assert plan_of(*pipeline_of(stated)).tasks
    assert any(message in str(finding["message"]) for finding in refused(*pipeline_of(stated + 1)))


@pytest.mark.parametrize(
    ("pipeline_of", "stated", "message"),
    [
        (job_patterns, 10_000, "more than 10,000 patterns"),
        (lambda count: task(split={"files": "*", "jobs": count}), 200, "to 200"),
    ],
    ids=["job patterns", "split jobs"],
)
def test_a_limit_of_a_repository_file_holds_as_stated(
    pipeline_of: Callable[[int], Submitted], stated: int, message: str
) -> None:
    def errors_at(size: int) -> list[str]:
        text = json.dumps(json.loads(pipeline_of(size).text) | {"on": "push"})
        return [one.message for one in lint_pipeline(text, actions=None).findings if one.severity == "error"]

    assert errors_at(stated) == []
    assert [message in error for error in errors_at(stated + 1)] == [True]


@pytest.mark.parametrize("character", ["x", "\n", "é"])
def test_a_script_and_its_input_have_a_mebibyte_each(character: str) -> None:
    def plan_script(code_bytes: int, input_bytes: int) -> Plan:
        code = "#" * (2 + code_bytes % 2) + character * ((code_bytes - 2 - code_bytes % 2) // len(character.encode()))
        text = script_document(
            code, {"language": "python", "stdin": {"base64": b64encode(bytes(input_bytes)).decode()}}
        )
        return build_plan(text, actions=lambda _: None, bytes_max=limits.SCRIPT_DOCUMENT_BYTES_MAX).plan

    assert plan_script(MIB, MIB).tasks
    for sizes in ((MIB + 1, 1), (2, MIB + 1)):
        with pytest.raises(PistageError, match="the limit is 1,048,576"):
            plan_script(*sizes)


@pytest.mark.parametrize(("faults", "reported"), [(99, 99), (100, 100), (101, 100)])
def test_lint_reports_a_hundred_errors(faults: int, reported: int) -> None:
    text = text_of(tasks={name: {"run": "x", "timeout": "never ever"} for name in names(faults)})
    assert sum("never ever" in finding.message for finding in lint_pipeline(text, actions=None).findings) == reported
