"""`dep` keeps the meaning of an action's keys, or warns and points to `call`."""

import pytest

from tests.support.core.definition.documents import planned, planned_as_stored

ONE, TWO = "tasks: {a: {run: x, KEY}}", "tasks: {a: {run: x}, b: {needs: a, run: y, KEY}}"


def warnings_of(action: str, tasks: str, head: str = "") -> list[str]:
    found = planned(f"name: Top\n{head}\ntasks: {{{tasks}}}", {"A": f"name: A\nimage: i\n{action}"}).findings
    assert all("'call'" in one.hint for one in found)
    return [one.message for one in found]


@pytest.mark.parametrize(
    ("action", "keys", "warning", "remedy"),
    [
        (ONE.replace("KEY", "retry: 0"), "retry: 1", "on top of its 'retry'", ""),
        (ONE.replace("KEY", "retry: 2"), "", "on top of its 'retry'", "retry: 0"),
        (ONE.replace("KEY", "retry: {limit: 1, on: [failure]}"), "retry: 0", "on top of its 'retry'", None),
        ("tasks: {a: {retry: 2, steps: [run: x, run: y]}}", "retry: 0", "repeats a single step", None),
        (ONE.replace("KEY", "timeout: 6h"), "timeout: 1h", "shorter than its own", ""),
        ("tasks: {a: {timeout: 1m, steps: [run: x, run: y]}}", "", "starts again with each step", None),
        *(
            (ONE.replace("KEY", key), "", f"'{key.partition(':')[0]}' is ignored", key)
            for key in ("may_fail: true", "queue_timeout: 1m", "cleanup_timeout: 1m", "on_partition: continue")
        ),
        (TWO.replace(", KEY", ""), "", "the others run again", "retry: 0"),
        *(
            (TWO.replace("KEY", key), "retry: 0", f"share the '{key.partition(':')[0]}'", None)
            for key in ("approve: true", "agent: gpu=true", "deploys: prod", "services: {db: {image: db}}")
        ),
        ("tasks: {a: {run: x}, b: {run: x}, c: {run: x, needs: a}}", "retry: 0", "do not need it", None),
        ("volumes: ['v:/v']\nrun: x", "matrix: {n: [1, 2]}", "share the volume 'v'", ""),
    ],
)
def test_a_changed_meaning_gets_one_warning(action: str, keys: str, warning: str, remedy: str | None) -> None:
    assert [warning in one for one in warnings_of(action, f"t: {{dep: A, {keys}}}")] == [True]
    assert warnings_of(action, "t: {call: A}") == warnings_of(action, f"t: {{dep: A, when: false, {keys}}}") == []
    assert remedy is None or warnings_of(action, f"t: {{dep: A, {remedy}}}") == []


@pytest.mark.parametrize(
    ("action", "head"),
    [("volumes: ['v:/v']", "volumes: [{name: v}]"), ("networks: [n]", "networks: [n]")],
)
def test_the_caller_can_declare_what_two_calls_share(action: str, head: str) -> None:
    assert warnings_of(f"{action}\nrun: x", tasks := "eu: {dep: A}, us: {dep: A}")
    assert not warnings_of(f"{action}\nrun: x", tasks, head)


def test_lock_that_dep_would_drop_is_an_error() -> None:
    stored = planned_as_stored("name: Top\ntasks: {t: {dep: A}}", {"A": "name: A\nimage: i\nconcurrency: 1\nrun: x"})
    assert [one.message for one in stored.forgiven] == ["'dep' changes the action 'A': its 'concurrency' is ignored"]
    assert warnings_of("concurrency: 1\nrun: x", "eu: {dep: A}, us: {dep: A}", "concurrency: 1") == []


def test_group_of_the_caller_must_be_that_of_the_action() -> None:
    action = "concurrency: {group: db}\nrun: x"
    planned_as_stored("name: Top\nconcurrency: web\ntasks: {t: {dep: A}}", {"A": f"name: A\nimage: i\n{action}"})
    assert warnings_of(action, "t: {dep: A, concurrency: db}", "concurrency: web") == []
