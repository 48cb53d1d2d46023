"""Tests that pipeline features work on the `kubernetes` runtime, or are clearly rejected.

They use a real cluster, and cover images, users, services, volumes, files and limits.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.core.commands import Finished
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact, Cache
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import (
    Attachment,
    Constraint,
    FailureClass,
    HealthCheck,
    Mount,
    Network,
    Program,
    RegistryAuth,
    Resources,
    Service,
    ServicePort,
    Step,
    Volume,
)
from pistage.core.plans.runtime_expressions import Output
from pistage.core.plans.service_steps import service_step
from pistage.wire import Release, StoredFiles, new_id
from tests.support.agent.fake_master import FakeMaster, info_of, program, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes import volumes
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.e2e.script_packages import write_both
from tests.support.kubernetes.agents import (
    all_deleted,
    claimed_resource,
    in_pod,
    of_agent,
    pod_of,
    printed,
    settings_in,
    template_file,
)
from tests.support.kubernetes.cluster import PRIVATE_LOGIN, PRIVATE_REGISTRY, Cluster, Namespace

pytestmark = pytest.mark.kubernetes

UNTIL_GO = "echo on; until [ -e go ]; do sleep 0.1; done"


def succeeded(end: Finished) -> str:
    assert end.result.state is State.SUCCEEDED, end.result.reason
    return end.attempt_id


async def test_files_caches_outputs_and_scripts_pass_through_pods(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    cache = Cache(paths=("~/.cache",), key="k")
    make = "mkdir -p dist/bin ~/.cache; echo app >dist/bin/app; chmod 750 dist/bin/app; ln -s bin/app dist/now"
    first = task(
        script(f"{make}; echo kept >~/.cache/x; echo 41 >$PISTAGE_OUTPUTS/rows", cache=cache),
        replace(program('cat dist/now -; echo "$1"', "a 'b'", stdin=b"input\n", id="2"), context="c2"),
        artifacts=(Artifact(name="dist", paths=("dist",)),),
        outputs=(Output(name="rows", declared='{"type": "integer"}'),),
        shares_workspace=True,
    )
    end = await master.run(first)
    assert master.stdout(succeeded(end), "2") == b"app\ninput\na 'b'\n"
    assert json.loads(end.outputs) == {"rows": 41}
    files = (StoredFiles(directory="in", bundle=master.artifacts_of(end.attempt_id)["dist"].bundle),)
    second = task(script("cat in/now ~/.cache/x; stat -c %a in/bin/app", cache=cache), shares_workspace=True)
    assert master.stdout(succeeded(await master.run(second, files=files))) == b"app\nkept\n750\n"


async def test_entrypoints_are_read_from_the_registry_without_a_shell(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    steps = task(
        Step(id="1", name="1", context="c1"),
        Step(id="2", name="2", context="c1", command=("other",)),
        Step(id="3", name="3", context="c2", entrypoint=("/echo", "bare")),
        script("false", id="4", context="c3", skip_reason="not today"),
        script("git init -q . 2>/dev/null; git rev-parse --show-toplevel", id="5", context="c4"),
    )
    images = ("java-pipeline:1.0.1", "noshell:1", "busybox:missing", "alpine/git")
    contexts = tuple(replace(one, image=image) for one, image in zip(steps.contexts, images, strict=True))
    attempt = succeeded(await master.run(replace(steps, contexts=contexts)))
    said = b"java-pipeline 1.0.1 in /workspace with: "
    assert [master.stdout(attempt, step) for step in "123"] == [said + b"--defaults\n", said + b"other\n", b"bare\n"]
    assert master.stdout(attempt, "5") == b"/workspace\n", "Git takes a workspace that is not the user's own"


async def test_pull_secret_exists_only_while_the_image_is_pulled(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, tmp_path: Path
) -> None:
    always = template_file(tmp_path, {"containers": [{"name": "step", "imagePullPolicy": "Always"}]})
    agent = await start_agent(**settings_in(restricted, kubernetes_template=always))
    private = task(script(UNTIL_GO), image=f"{PRIVATE_REGISTRY}/library/busybox")
    without = await master.assign(private)
    wrong = await master.assign(with_contexts(private, auth=RegistryAuth(username="puller", password="not-that-one")))
    missing = await master.assign(task(script("true"), image="busybox:missing"))
    right = await master.assign(with_contexts(private, auth=RegistryAuth(**PRIVATE_LOGIN)))
    for assign in (without, wrong, missing):
        result = (await master.finished(assign)).result
        assert result.failure is FailureClass.PULL
        assert result.reason.startswith(f"image {assign.task.contexts[0].image} could not be pulled: ")
    await printed(master, right, b"on")
    await all_deleted(restricted, agent.agent_id, "secrets")
    await in_pod(restricted, right, "touch /workspace/go")
    succeeded(await master.finished(right))


async def test_restricted_containers_are_unprivileged_and_isolated(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted, kubernetes_user=1234))
    look = "id -u; ls /var/run/secrets 2>/dev/null || echo no token; grep CapEff /proc/self/status"
    steps = task(
        script(f"{look}; touch ~/mine /dev/shm/mine"),
        script(
            "id -u; id -g; ls /dev/shm /.pistage/1 /.pistage/home/* 2>/dev/null || true",
            id="2",
            context="c2",
            user="7:8",
        ),
    )
    attempt = succeeded(await master.run(steps))
    assert master.stdout(attempt) == b"1234\nno token\nCapEff:\t0000000000000000\n"
    assert master.stdout(attempt, "2") == b"7\n8\n/dev/shm:\n"
    assert "run as user 1234" in master.events[0].notes[0]


async def test_background_processes_end_with_the_last_step_of_a_container(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    leaves = "(while :; do : >>beat; sleep 0.1; done) >/dev/null 2>&1 &"
    steps = script(leaves), script("until rm -f beat; sleep 1; [ ! -e beat ]; do :; done", id="2", context="c2")
    succeeded(await master.run(task(*steps, shares_workspace=True, timeout_s=240.0)))


async def test_baseline_security_honors_step_and_image_users(
    master: FakeMaster, start_agent: StartAgent, baseline: Namespace
) -> None:
    await start_agent(**settings_in(baseline, kubernetes_security="baseline"))
    assert "users" not in info_of(master).refuses
    who = 'echo "$(id -u):$(id -g) $(id -G) $HOME"; touch "mine-$PISTAGE_STEP"'
    steps = task(
        script(f"{who}; echo crew:x:77:other,user >>/etc/group"),
        script(who, id="2", user="user", workdir="/srv/new"),
        script(who, id="3", user="5:6"),
        script(who, id="4", context="c2"),
        script(who, id="5", context="c2", user="root"),
        script("true", id="6", user="nobody-there"),
    )
    end = await master.run(replace(steps, contexts=(steps.contexts[0], replace(steps.contexts[1], image="nonroot:1"))))
    assert [master.stdout(end.attempt_id, step).decode().strip() for step in "12345"] == [
        "0:0 0 /root",
        "1000:1000 1000 77 /home/user",
        "5:6 6 /",
        "1000:1000 1000 /home/user",
        "0:0 0 /root",
    ]
    assert end.result.reason == "step 6: nobody-there: its image has no such user or group"


async def test_service_is_reachable_by_name_or_its_failure_is_reported(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    serve = 'sleep 1; mkdir /tmp/www; echo "$WORD" >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www'
    health = HealthCheck(command="wget -qO- http://127.0.0.1:8080/", interval_s=0.5, retries=200)
    web = Service(name="web", image="busybox", command=("sh", "-c", serve), env={"WORD": "pa$$word"}, health=health)
    broken = replace(web, command=("sh", "-c", "echo no such table >&2; exit 3"))
    ill = replace(web, health=HealthCheck(command="echo not yet; false", interval_s=0.1, retries=2))
    asks = script("wget -qO- http://web:8080/")
    assigns = [await master.assign(task(asks, services=(one,))) for one in (web, broken, ill)]
    good, failed, unhealthy = [await master.finished(one) for one in assigns]
    assert master.stdout(succeeded(good)) == b"pa$$word\n"
    assert failed.result.reason == "service web ended with exit code 3: no such table"
    assert unhealthy.result.reason == "service web is not healthy: not yet"


async def test_service_has_localhost_ports_its_user_and_a_log(
    master: FakeMaster, start_agent: StartAgent, baseline: Namespace
) -> None:
    await start_agent(**settings_in(baseline, kubernetes_security="baseline"))
    serve = "mkdir /tmp/www; id -u >/tmp/www/index.html; echo serves; exec httpd -f -p 8080 -h /tmp/www"
    web = Service(
        name="web",
        image="busybox",
        command=("sh", "-c", serve),
        health=HealthCheck(command="wget -qO- http://127.0.0.1:8080/", interval_s=0.5, retries=200),
        ports=(ServicePort(local=8080, target=8080), ServicePort(local=8081, target=8080)),
        user="1000",
    )
    asks = script("wget -qO- http://127.0.0.1:8080/ http://127.0.0.1:8081/")
    attempt_id = succeeded(await master.run(task(asks, services=(web,)), keeps_service_logs=True))
    assert master.stdout(attempt_id) == b"1000\n1000\n"
    assert master.stdout(attempt_id, service_step(0)) == b"serves\n"


async def test_volume_is_a_claim_shared_until_the_run_finishes(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted))
    of_run = {"run_id": new_id(), "volumes": (Volume(name="data"),)}
    mount = Mount(kind="volume", source="data", target="/data")
    succeeded(await master.run(with_contexts(task(script("echo kept >/data/file")), mounts=(mount,)), **of_run))
    reading = task(script("cat /data/file; echo x >/data/file"))
    end = await master.run(with_contexts(reading, mounts=(replace(mount, is_read_only=True),)), **of_run)
    assert (master.stdout(end.attempt_id), b"Read-only" in master.stderr(end.attempt_id)) == (b"kept\n", True)
    assert len(of_agent(await restricted.listed("persistentvolumeclaims"), agent.agent_id)) == 1
    await master.send(Release(run_id=of_run["run_id"]))
    await all_deleted(restricted, agent.agent_id)


async def test_claim_is_created_only_once_per_run(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace
) -> None:
    await namespace.kubectl("create", "quota", "one", "--hard=persistentvolumeclaims=1")
    await namespace.until("resourcequotas", lambda found: found[0]["status"].get("used"))
    await start_agent(**settings_in(namespace))
    of_run = {"run_id": new_id(), "volumes": (Volume(name="data"),)}
    work = with_contexts(task(script("true")), mounts=(Mount(kind="volume", source="data", target="/data"),))
    succeeded(await master.run(work, **of_run))
    second = await master.assign(work, **of_run)
    await master.until(lambda: master.end_of(second) is not None or "exceeded quota" in repr(master.events))
    assert "exceeded quota" not in repr(master.events)
    succeeded(await master.finished(second))
    await namespace.kubectl("delete", "persistentvolumeclaims", "--all", "--wait=false")
    result = (await master.run(work, **of_run)).result
    assert (result.state, "was deleted, with the files of earlier" in result.reason) == (State.FAILED, True), result


async def test_requirements_are_installed_in_the_pod(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, tmp_path: Path
) -> None:
    write_both(tmp_path / "packages")
    await start_agent(**settings_in(restricted, languages={"python": {"packages": tmp_path / "packages"}}))
    made = Program(
        language="python",
        text="import greeting; print(greeting.__file__)",
        ending=".py",
        command=("python3",),
        requirements=("greeting",),
        installer=Installer.PIP,
    )
    end = await master.run(task(Step(id="1", name="1", context="c1", program=made), image="python:3.12-slim"))
    assert master.stdout(succeeded(end)).startswith(b"/pistage/packages/")


async def test_gpu_task_gets_the_gpu_resource_and_matching_pod_templates(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, kubernetes: Cluster, tmp_path: Path
) -> None:
    """The GPU is a fake extended resource that the node only advertises."""
    resource = await claimed_resource(kubernetes, 2)
    parts = {key: {"tolerations": [{"key": key, "operator": "Exists"}]} for key in ("gpu", "spot", "large")}
    template = template_file(tmp_path, {}, **parts)
    await start_agent(**settings_in(restricted, gpus=2, kubernetes_gpu_resource=resource, kubernetes_template=template))
    assert (info_of(master).capacity.gpus, info_of(master).labels["spot"]) == (2, "true")
    asked = {"resources": Resources(gpus=1), "constraints": (Constraint(key="spot", operator="present"),)}
    assign = await master.assign(with_contexts(task(script(UNTIL_GO), **asked), resources=Resources(gpus=1)))
    await printed(master, assign, b"on")
    spec = (await pod_of(restricted, assign))["spec"]
    assert spec["containers"][0]["resources"]["limits"] == {resource: "1"}
    assert {one["key"] for one in spec["tolerations"]} & set(parts) == {"gpu", "spot"}
    await in_pod(restricted, assign, "touch /workspace/go")
    succeeded(await master.finished(assign))


async def test_features_unsupported_in_pods_are_advertised_and_rejected(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    assert info_of(master).refuses == ("binds", "networks", "shared_gpus", "same_ports", "users", "private_engine")
    plain = task(script("true"))
    outside = {"networks": (Network(name="lan", is_external=True),)}
    anothers = {"volumes": (Volume(name="pistage-x-0", is_external=True),)}
    for work, fields, said in (
        (task(script("true", user="root")), {}, "as one user, given by number and not root"),
        (
            with_contexts(plain, mounts=(Mount(kind="bind", source="/etc", target="/x"),)),
            {},
            "cannot mount host directories",
        ),
        (with_contexts(plain, networks=(Attachment(network="lan"),)), outside, "has no network lan"),
        (
            with_contexts(plain, mounts=(Mount(kind="volume", source="pistage-x-0", target="/x"),)),
            anothers,
            "another run",
        ),
        (task(script("true"), services=(Service(name="a_b", image="busybox"),)), {}, "Kubernetes rejected its pod: "),
    ):
        result = (await master.run(work, **fields)).result
        assert (result.failure, said in result.reason) == (FailureClass.REFUSED, True), result.reason


async def test_volume_of_an_earlier_task_must_exist(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    await volumes.check_that_used_volumes_must_exist(master)


async def test_new_volume_starts_with_the_files_of_the_image(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    await volumes.check_that_new_volumes_are_seeded(master)
