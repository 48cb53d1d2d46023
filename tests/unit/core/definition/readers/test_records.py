"""Records in list outputs, and the matrices that are made from them."""

from __future__ import annotations

import pytest

from pistage.core.definition.planner.planning import build_plan
from pistage.core.definition.planner.runtime_expressions import EndedLeg, NeededTask, resolve_task
from pistage.core.definition.readers.outputs import values_in
from pistage.core.model import State
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import Output
from pistage.core.values.parameters import loads

LIST = '{"type": "list"}'


def jobs(first: str, items: str, value: str, needed: NeededTask):
    each = f"{{needs: a, matrix: {{t: {items}}}, env: {{V: '{{{{ {value} }}}}'}}, run: x}}"
    text = f"name: T\nimage: alpine\ntasks:\n  a: {{{first}, run: x}}\n  each: {each}\n"
    legs = resolve_task(build_plan(text, actions=lambda _: None).plan.tasks[1], [needed]).legs
    return [(leg.label, texts_of(loads(leg.matrix)), leg.task.values[-1]) for leg in legs]


def test_records_of_an_output_give_the_same_jobs_as_in_the_file() -> None:
    records = '[{"name": "orders", "key": 3.10, "full": true}, {"name": "users", "key": "id"}]'
    written = values_in([Output(name="all", declared=LIST)], {"all": records.encode()})
    needed = NeededTask(name="a", state=State.SUCCEEDED, outputs=written.text)
    literal, dynamic = (
        jobs("outputs: {all: {type: list}}", items, ".matrix.t.key", needed)
        for items in (records, "'{{ .needs.a.outputs.all }}'")
    )
    assert dynamic == literal
    assert [value for *_, value in dynamic] == ["3.10", "id"]


@pytest.mark.parametrize(
    ("declared", "text", "problem"),
    [
        *((LIST, f"[{one}]", "item 1 of") for one in ("{}", '{"a": [1]}', '{"a b": 1}')),
        (LIST, '[{"a": 1}, {"a": 2, "b": null}]', "the field 'b' in item 2 of"),
        ('{"type": "list", "items": "integer"}', '[{"a": 1}]', "must be an integer"),
        pytest.param(LIST, "[" + '{"a": 1},' * 1000 + '{"a": 1}]', "at most 1000 items", id="long"),
    ],
)
def test_invalid_records_fail_the_task_that_wrote_them(declared: str, text: str, problem: str) -> None:
    [found] = values_in([Output(name="all", declared=declared)], {"all": text.encode()}).problems
    assert problem in found


def test_matrix_over_the_jobs_of_a_task_has_their_labels_and_outputs() -> None:
    leg = EndedLeg(matrix='{"app": "api"}', state=State.SUCCEEDED, outputs='{"image": "i1"}')
    needed = NeededTask(name="a", state=State.SUCCEEDED, legs=(leg,))
    found = jobs("matrix: {app: [api]}, outputs: [image]", "'{{ .needs.a.legs }}'", ".matrix.t.outputs.image", needed)
    assert found == [("api", {"t_matrix_app": "api", "t_state": "succeeded", "t_outputs_image": "i1"}, "i1")]
