"""Tests of parsing a pipeline file's `services` key, which declares service containers such as databases.

The rules for the mounts and secrets of steps also apply to services.
"""

import json

import pytest

from pistage.core import codec, demand, limits
from pistage.core.definition.planner.local_runs import skip_steps_without_secrets
from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.features import Feature
from pistage.core.field_versions import versions_in
from pistage.core.model import Trait
from pistage.core.plans import transforms
from pistage.core.plans.external_names import with_external_names
from pistage.core.plans.plan import Mount, Resources, Service, ServicePort, Task, WorkspaceLink
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.secrets import secret_uses_of
from pistage.core.plans.untrusted import confined
from tests.support.core.definition.documents import only_task, plan_of, planned, refused

NEW_KEYS = ("ports: [80]", "user: '7'", "volumes: ['d:/d']", "volumes: ['./d:/d']", "secrets: {A: a}")
NEW_KEYS += ("resources: {cpus: 1}", "resources: {memory: 1g}", "shm_size: 1g")


def document(db: str, top: str = "", run: str = "x", more: str = "") -> str:
    return f"name: a\nimage: i\n{top}\nservices: {{db: {{image: pg, {db}}}, {more}}}\nrun: {run}\n"


def service(db: str) -> Service:
    return only_task(document(db)).services[0]


def demand_of(text: str) -> demand.Demand:
    return demand.from_json(demand.demands_of(plan_of(text))[0])


def test_ports_and_volumes_are_read() -> None:
    db = service("ports: [5432, '5433:5432', 80/tcp, 5432], volumes: ['./a//b:/x']")
    assert db.ports == tuple(ServicePort(local=a, target=b) for a, b in ((5432, 5432), (5433, 5432), (80, 80)))
    assert db.links == (WorkspaceLink(source="a/b", target="/x"),)
    db = service("volumes: ['.:/src:ro', 'data:/data', '/srv:/srv:ro']")
    assert ([one.source for one in db.links], [one.kind for one in db.mounts]) == (["."], ["volume", "bind"])


@pytest.mark.parametrize(
    ("db", "code"),
    [
        *((f"ports: ['{port}']", "wrong-kind") for port in ("0", "65536", "0:80", "53/udp", "1-2", "127.0.0.1:1:2")),
        (f"ports: {list(range(1, 22))}", "bad-value"),
        ("ports: ['80:1', '80:2']", "port-conflict"),
        *((f"volumes: ['{one}']", "bad-volume") for one in ("./../x:/x", "./x", "./x:/x:rw", "../x:/x")),
        ("volumes: ['./x:x']", "bad-path"),
        *((f"volumes: ['./x:{at}', 'data:/a/b']", "repeated-target") for at in ("/", "/a", "/a/b", "/a/b/c")),
        ("resources: {gpus: 1}", "bad-value"),
        ("shm_size: 300g", "wrong-kind"),
        ("shm_size: 2g, resources: {memory: 1g}", "shm-too-large"),
        ("env: {A: b}, secrets: {A: a}", "set-twice"),
    ],
)
def test_a_wrong_service_is_refused(db: str, code: str) -> None:
    assert [one["code"] for one in refused(document(db))] == [code]


def test_port_conflict_names_both_services_and_a_fix() -> None:
    (finding,) = refused(document("ports: [5432]", more="old: {image: pg, ports: [5432]}"))
    assert finding["message"] == "localhost:5432 appears more than once in the 'ports' of 'db' and 'old'"
    assert "'5433:5432'" in str(finding["hint"])


@pytest.mark.parametrize(
    ("db", "more", "run", "is_warned"),
    [
        ("", "", "psql -h localhost", True),
        ("", "", "curl 127.0.0.1:80/", True),
        ("", "", "psql -h db localhost.example.org", False),
        ("ports: [5432]", "", "curl localhost:8080", False),
        ("ports: [5432]", "cache: {image: r}", "psql -h localhost; curl localhost:5432", False),
        ("ports: [5432]", "cache: {image: r}", "curl localhost:6379", True),
    ],
)
def test_use_of_an_unpublished_localhost_port_gets_a_warning(db: str, more: str, run: str, is_warned: bool) -> None:
    codes = [one.code for one in planned(document(db, run=run, more=more)).findings]
    assert codes == ["service-not-on-localhost"] * is_warned


@pytest.mark.parametrize(
    "health", ["ask", "{command: ask}", "{command: ask, interval: 7s}", "{command: ask, interval: 2m}"]
)
def test_default_health_retries_outlast_the_ready_timeout(health: str) -> None:
    check = service(f"health: {health}").health
    assert check is not None
    assert check.interval_s * check.retries > limits.SERVICE_READY_TIMEOUT_S > check.interval_s


def test_services_and_shared_memory_are_reserved() -> None:
    task = only_task(document("resources: {cpus: 1, memory: 1g}, shm_size: 512m", "shm_size: 2g\nresources: {cpus: 2}"))
    assert task.resources == Resources(cpus_milli=3000, memory_bytes=3 * limits.GIB)
    assert (task.contexts[0].shm_bytes, task.services[0].shm_bytes) == (2 * limits.GIB, limits.GIB // 2)


@pytest.mark.parametrize("text", [*map(document, NEW_KEYS), document("", "shm_size: 1g")])
def test_newer_service_keys_require_upgraded_masters_and_agents(text: str) -> None:
    assert Feature.SERVICES in demand_of(text).features
    assert max(versions_in(plan_of(text))) == 5
    assert not confined(plan_of(text), receivers=(), is_queue_open=True)[0].refusal


def test_plain_service_stays_compatible_with_older_agents() -> None:
    text = document("health: ask, env: {A: b}")
    assert not demand_of(text).features
    sent = codec.to_plain(Task, only_task(text))["services"][0]
    assert {name for name, value in sent.items() if value} == {"name", "image", "env", "health"}


@pytest.mark.parametrize(
    ("db", "more", "traits"),
    [
        ("ports: [1, '2:1', '3:4']", "b: {image: i, ports: [5]}", set()),
        ("ports: [1]", "b: {image: i, ports: ['2:1']}", {Trait.SAME_PORTS}),
        ("ports: ['1:2']", "b: {image: i, ports: ['3:1']}", {Trait.SAME_PORTS}),
        ("user: '7'", "", {Trait.OTHER_USERS}),
        ("user: pg", "", {Trait.OTHER_USERS, Trait.USERS}),
        ("volumes: ['./a:/a', '/b:/b'], resources: {cpus: 1}", "", {Trait.USERS, Trait.BINDS, Trait.LIMITS}),
    ],
)
def test_a_task_goes_only_to_agents_that_can_run_its_services(db: str, more: str, traits: set[Trait]) -> None:
    assert set(demand_of(document(db, more=more)).traits) == traits


@pytest.mark.parametrize("dialect", ["yaml", "json"])
def test_service_image_and_variables_may_use_matrix_values(dialect: str) -> None:
    services = {"a": {"image": "x"}, "db": {"image": "pg:{{ .matrix.v }}", "env": {"V": "{{ .matrix.v }}"}}}
    one = {"matrix": {"v": ["15", "16"]}, "services": services}
    if dialect == "yaml":
        text = {"name": "a", "image": "i", "tasks": {"t": {**one, "run": "x"}}}
    else:
        text = {"name": "a", "pipelineTasks": [{"name": "t", **one, "steps": [{"image": "i"}]}]}
    task = only_task(json.dumps(text))
    legs = [with_runtime_values(task, leg.task.values).services for leg in resolve_task(task, ()).legs or ()]
    assert [(a.image, db.image, db.env) for a, db in legs] == [("x", f"pg:{v}", {"V": v}) for v in ("15", "16")]
    assert max(versions_in(task)) == 5


def test_service_command_cannot_use_computed_matrix_values() -> None:
    services = "{db: {image: i, command: '{{ .matrix.v }}'}}"
    text = f"name: a\nimage: i\ntasks:\n  t: {{matrix: {{v: ['{{{{ 1 }}}}']}}, run: x, services: {services}}}"
    assert [one["code"] for one in refused(text)] == ["late-value"]


def test_service_secrets_count_as_secrets_of_the_task() -> None:
    made = planned(document("secrets: {A: password}"))
    (task,) = made.plan.tasks
    assert [one.name for one in task.secret_uses()] == ["password"]
    assert secret_uses_of(codec.to_jsonable(Task, task), None) == list(task.secret_uses())
    assert skip_steps_without_secrets(made, ()).plan.tasks[0].skip_reason == "this machine has no secret 'password'"
    mounted = transforms.with_mounts(made.plan, [Mount(kind="bind", source="/a", target="/a")])
    for plan in (mounted, transforms.with_exposed_secrets(made.plan)):
        assert [one.is_exposed for one in plan.tasks[0].secret_uses()] == [True]


def test_shared_service_mounts_are_project_scoped_and_read_only() -> None:
    plan = plan_of(document("volumes: ['kept:/a', '/srv:/b', 'own:/c']", "volumes: {kept: {external: true}}"))
    plan, task = with_external_names(plan, plan.tasks[0], "shop")
    mounts = transforms.with_shared_mounts_read_only(task, plan.volumes).services[0].mounts
    assert [(one.source, one.is_read_only) for one in mounts] == [
        ("pistage.shop.kept", True),
        ("/srv", True),
        ("own", False),
    ]


@pytest.mark.parametrize(
    ("action", "mine"),
    [
        ("volumes: ['data:/d']", "services: {db: {image: i, volumes: ['data:/d']}}"),
        ("services: {db: {image: i, volumes: ['data:/d']}}", "volumes: ['data:/d']"),
    ],
)
def test_a_volume_of_a_service_ends_the_isolation_of_an_action(action: str, mine: str) -> None:
    actions = {"Release": f"name: Release\nimage: tools\nsecrets: {{KEY: key}}\nrun: x\n{action}\n"}
    text = f"name: a\ntasks: {{a: [{{dep: Release}}], b: {{image: i, run: x, {mine}}}}}"
    first, second = plan_of(text, actions).tasks
    assert [one.shared for one in first.secret_uses()] == ["Release shares the volume 'data' with its caller"]
    assert first.gang == second.gang is not None
