"""Tests of the settings that a pipeline file can give a pipeline, task or step, such as resources, retries and volumes.

They cover valid values and inheritance: the setting nearest to the step wins. A `dep` step calls an action, which is a
reusable pipeline.
"""

import pytest

from pistage.core.definition.document.units import bytes_of, constraint_of, constraints_in, parse_millicores
from pistage.core.plans.plan import (
    Attachment,
    Backoff,
    Constraint,
    FailureClass,
    HealthCheck,
    Mount,
    Network,
    Resources,
    Retry,
    Service,
    Task,
    Volume,
)
from tests.support.core.definition.documents import only_step, only_task, plan_of, planned_as_stored, refused


def leaf(extra: str) -> Task:
    return only_task(f"name: a\nimage: alpine\nrun: x\n{extra}\n")


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("512Mi", 2**29),
        ("2g", 2**31),
        ("2GB", 2**31),
        ("1.5Gi", 3 * 2**29),
        ("8388608", 2**23),
        ("1Ti", 2**40),
        ("64 m", 2**26),
        ("2", None),
        ("1k", None),
        ("many", None),
        ("-5m", None),
        ("5x", None),
        ("8i", None),
        ("9" * 20, None),
    ],
)
def test_memory_sizes_are_parsed_or_refused(text: str, size: int | None) -> None:
    assert bytes_of(text) == size


@pytest.mark.parametrize(
    ("text", "milli"),
    [("0.5", 500), ("2", 2000), ("500m", 500), ("0", None), ("0m", None), ("a", None), ("5000", None)],
)
def test_cpu_amounts_are_parsed_or_refused(text: str, milli: int | None) -> None:
    assert parse_millicores(text) == milli


@pytest.mark.parametrize(
    ("text", "key", "operator", "values"),
    [
        ("gpu=true", "gpu", "in", ("true",)),
        ("gpu == true", "gpu", "in", ("true",)),
        ("disk!=hdd", "disk", "not_in", ("hdd",)),
        ("zone in [a, b]", "zone", "in", ("a", "b")),
        ("zone in (a,b)", "zone", "in", ("a", "b")),
        ("zone not in [a]", "zone", "not_in", ("a",)),
        ("!spot", "spot", "absent", ()),
        ("ssd", "ssd", "present", ()),
        ("example.com/rack=7", "example.com/rack", "in", ("7",)),
    ],
)
def test_constraints_on_labels_are_parsed(text: str, key: str, operator: str, values: tuple[str, ...]) -> None:
    assert constraint_of(text) == Constraint(key=key, operator=operator, values=values)  # type: ignore[arg-type]


@pytest.mark.parametrize("text", ["", "=", "a=b=c d", "a in b", "zone in []", "! ", "a b", "é=1", "a in [b", "-a"])
def test_invalid_constraints_on_labels_are_refused(text: str) -> None:
    assert constraint_of(text) is None


def test_constraints_are_split_at_commas_outside_brackets() -> None:
    assert constraints_in("gpu=true, zone in [a, b], !spot") == ["gpu=true", " zone in [a, b]", " !spot"]


@pytest.mark.parametrize(
    ("agent", "expected"),
    [
        ("gpu=true, !spot", (("gpu", "in", ("true",)), ("spot", "absent", ()))),
        ("[gpu=true, '!spot']", (("gpu", "in", ("true",)), ("spot", "absent", ()))),
        (
            "{gpu: true, zone: [a, b], ssd: }",
            (("gpu", "in", ("true",)), ("zone", "in", ("a", "b")), ("ssd", "present", ())),
        ),
        ("zone in [a, b]", (("zone", "in", ("a", "b")),)),
    ],
)
def test_agent_accepts_a_string_a_list_or_a_mapping(
    agent: str, expected: tuple[tuple[str, str, tuple[str, ...]], ...]
) -> None:
    found = leaf(f"agent: {agent}").constraints
    assert tuple((each.key, each.operator, each.values) for each in found) == expected


NEAREST = """\
name: a
env: {A: definition, B: definition, C: definition}
workdir: /definition
user: definition
timeout: 100
retry: 5
resources: {cpus: 1, memory: 1g}
agent: zone=definition
uses:
  near:
    env: {B: group, C: group}
    timeout: 50
    resources: {cpus: 2}
    agent: zone=group
    steps:
      - image: i
        run: x
        env: {C: step}
        workdir: /step
        user: 1000
        timeout: 10
        retry: 2
        agent: ssd
  far:
    - image: i
      run: y
"""


def test_the_nearest_setting_wins() -> None:
    near, far = plan_of(NEAREST).tasks
    (step,) = near.steps()
    assert dict(step.env) == {"A": "definition", "B": "group", "C": "step"}
    assert (step.workdir, step.user, step.timeout_s, step.retries) == ("/step", "1000", 10, 2)
    assert near.timeout_s == 50
    assert near.contexts[0].resources == Resources(cpus_milli=2000, memory_bytes=2**30)
    assert [(each.key, each.values) for each in near.constraints] == [("zone", ("group",)), ("ssd", ())]
    (step,) = far.steps()
    assert dict(step.env) == {"A": "definition", "B": "definition", "C": "definition"}
    assert (step.workdir, step.user, step.timeout_s, step.retries) == ("/definition", "definition", None, 0)
    assert (far.timeout_s, far.retry.limits[FailureClass.FAILURE]) == (100, 5)


ACTION = """\
name: Act
env: {A: action, B: action, C: action, D: action}
workdir: /action
timeout: 20
agent: gpu=true
uses:
  main:
    env: {C: action group}
    steps:
      - {image: i, run: x, env: {D: action step}}
"""


def test_dep_settings_override_the_action_which_overrides_the_caller() -> None:
    text = (
        "name: a\nenv: {A: caller, B: caller, Z: caller}\nworkdir: /caller\nuser: caller\nagent: zone=a\nuses:\n"
        "  main:\n    - {dep: Act, env: {A: beside, D: beside}}\n"
    )
    task = only_task(text, {"Act": ACTION})
    (step,) = task.steps()
    assert dict(step.env) == {"A": "beside", "B": "action", "C": "action group", "D": "beside", "Z": "caller"}
    assert (step.workdir, step.user, step.timeout_s) == ("/action", "caller", 20)
    assert [each.key for each in task.constraints] == ["zone", "gpu"]


def test_retry_as_a_number_only_changes_retries_of_commands() -> None:
    retry = leaf("retry: 0").retry
    assert retry.limits == {**Retry().limits, FailureClass.FAILURE: 0, FailureClass.OOM: 0}
    assert leaf("").retry == Retry()


def test_retry_as_a_mapping_sets_limit_classes_and_backoff() -> None:
    retry = leaf("retry: {limit: 4, backoff: {initial: 2s, factor: 3, max: 1m, jitter: 0}, on: [lost, pull]}").retry
    assert retry.limits == {FailureClass.LOST: 4, FailureClass.PULL: 4}
    assert retry.backoff == Backoff(initial_s=2, factor=3, max_s=60, jitter=0)


def test_a_timeout_is_retried_only_if_asked_for() -> None:
    assert FailureClass.TIMEOUT not in leaf("retry: 3").retry.limits
    assert leaf("retry: {limit: 2, on: [failure, timeout]}").retry.limits[FailureClass.TIMEOUT] == 2
    step = "name: a\nimage: i\nuses:\n  main:\n    - {run: x, timeout: 9s, retry: %s}\n"
    (plain,), (asked,) = (only_task(step % retry).steps() for retry in ("2", "{limit: 2, on: [timeout]}"))
    assert (plain.retries, plain.retried) == (2, (FailureClass.FAILURE, FailureClass.OOM))
    assert (asked.retries, asked.retried) == (2, (FailureClass.TIMEOUT,))
    (finding,) = planned_as_stored(step % "{limit: 2, on: [lost]}").findings
    assert finding.message == "a step is only retried after failure, oom or timeout"


def test_volumes_are_mounted_declared_or_both() -> None:
    plan = plan_of(
        "name: a\nvolumes:\n  - name: kept\n    external: true\n  - {name: fast, driver: tmpfs}\n  - 'all:/all'\n"
        "uses:\n  main:\n"
        "    - {image: i, run: x, volumes: ['kept:/kept:ro', '/srv/data/:/data/', {name: fast, target: /fast}]}\n"
    )
    assert plan.volumes == (
        Volume(name="kept", is_external=True),
        Volume(name="fast", driver="tmpfs"),
        Volume(name="all"),
    )
    assert plan.tasks[0].contexts[0].mounts == (
        Mount(kind="volume", source="all", target="/all"),
        Mount(kind="volume", source="kept", target="/kept", is_read_only=True),
        Mount(kind="bind", source="/srv/data", target="/data"),
        Mount(kind="volume", source="fast", target="/fast"),
    )


def test_volumes_and_networks_can_be_declared_as_a_mapping() -> None:
    plan = plan_of(
        "name: a\nimage: i\nrun: x\nvolumes: {cache: }\nnetworks: {net: {driver: overlay, external: true}}\n"
    )
    assert plan.volumes == (Volume(name="cache"),)
    assert plan.networks == (Network(name="net", driver="overlay", is_external=True),)
    assert plan.tasks[0].contexts[0].mounts == ()


def test_undeclared_networks_are_created_and_joined_with_aliases() -> None:
    plan = plan_of(
        "name: a\nuses:\n  main:\n    - {image: i, run: x, networks: [one, {name: two, aliases: [db, cache]}]}\n"
    )
    assert plan.networks == (Network(name="one"), Network(name="two"))
    assert plan.tasks[0].contexts[0].networks == (
        Attachment(network="one"),
        Attachment(network="two", aliases=("db", "cache")),
    )


def test_services_of_steps_belong_to_their_task() -> None:
    task = leaf(
        "services:\n  db:\n    image: postgres\n    env: {P: 1}\n    command: postgres -c 'a b'\n"
        "    health: {command: pg_isready, interval: 500ms, retries: 5}\n"
        "  cache: {image: redis, health: redis-cli ping}\n"
    )
    assert task.services == (
        Service(
            name="db",
            image="postgres",
            env={"P": "1"},
            command=("postgres", "-c", "a b"),
            health=HealthCheck(command="pg_isready", interval_s=0.5, retries=5),
        ),
        Service(name="cache", image="redis", health=HealthCheck(command="redis-cli ping", retries=121)),
    )


def test_templates_are_rendered_in_every_setting() -> None:
    task = leaf(
        "env: {A: '{{ .x }}'}\nworkdir: /{{ .x }}\ntimeout: '{{ .n }}m'\nresources: {cpus: '{{ .n }}'}\n"
        "agent: zone={{ .x }}\nvolumes: ['{{ .x }}:/v']\nwith: {x: y, n: 2}\n"
    )
    (step,) = task.steps()
    assert (dict(step.env), step.workdir, task.timeout_s) == ({"A": "y"}, "/y", 120)
    assert (task.resources.cpus_milli, task.constraints[0].values, task.contexts[0].mounts[0].source) == (
        2000,
        ("y",),
        "y",
    )


def test_environment_values_keep_their_spelling() -> None:
    step = only_step("name: a\nimage: i\nrun: x\nenv: {A: 1.50, B: true, C: , D: 12:30, E: ''}\n")
    assert dict(step.env) == {"A": "1.50", "B": "true", "D": "12:30", "E": ""}


@pytest.mark.parametrize("name", ["PISTAGE_RUN_ID", "PISTAGE_", "pistage_x", "Pistage_Token"])
def test_variables_that_start_with_pistage_are_reserved(name: str) -> None:
    for text in (
        f"name: a\nimage: i\nrun: x\nenv: {{{name}: 1}}\n",
        f"name: a\nuses: {{main: {{env: {{{name}: 1}}, steps: [{{image: i, run: x}}]}}}}\n",
        f"name: a\nuses: {{main: [{{image: i, run: x, env: {{{name}: 1}}}}]}}\n",
        f"name: a\nimage: i\nrun: x\nservices: {{db: {{image: i, env: {{{name}: 1}}}}}}\n",
    ):
        assert [finding["code"] for finding in refused(text)] == ["reserved-variable"]


def test_priority_and_queue_are_set_in_the_plan() -> None:
    result = planned_as_stored(
        "name: a\npriority: 7\nqueue: fast\nuses: {main: {priority: 3, steps: [{image: i, run: x}]}}\n"
    )
    assert (result.plan.priority, result.plan.queue) == (7, "fast")
    assert [finding.code for finding in result.findings] == ["misplaced-key"]


@pytest.mark.parametrize(
    "key",
    [
        "triggers",
    ],
)
def test_key_of_an_unsupported_feature_is_rejected(key: str) -> None:
    (finding,) = refused(f"name: a\nimage: i\nrun: x\n{key}: {{a: b}}\n")
    assert (finding["code"], finding["message"]) == ("not-yet", f"'{key}' is not supported yet")


def test_shared_workspace_is_set_by_the_task_or_the_pipeline() -> None:
    text = """
name: a
image: i
workspace: shared
uses:
  one: [{run: x}]
  two: {workspace: own, steps: [{run: x}]}
"""
    assert [task.shares_workspace for task in plan_of(text).tasks] == [True, False]
    assert [task.shares_workspace for task in plan_of(text.replace("workspace: shared", "")).tasks] == [False, False]
    [finding] = refused(text.replace("shared", "common"))
    assert finding["message"].startswith("workspace must be shared or own")


def test_action_with_a_shared_workspace_needs_one_in_its_caller() -> None:
    actions = {"B": "name: B\nworkspace: shared\nuses: {main: [{image: i, run: x}, {image: j, run: x}]}\n"}
    text = "name: a\nuses:\n  main:\n    - dep: B\n"
    [finding] = refused(text, actions)
    assert (finding["code"], finding["line"]) == ("own-workspace", 4)
    assert "workspace: shared" in finding["hint"]
    assert only_task(f"workspace: shared\n{text}", actions).shares_workspace
