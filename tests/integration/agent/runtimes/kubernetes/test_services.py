"""Tests of running a service container, such as a database for a task, in a Kubernetes pod.

They check the service's logs and the agent's requests to the supervisor process that starts it, against a simulated API
server.
"""

import json
from pathlib import Path

import trustme

from pistage.agent.runtimes.common.contract import CA_BUNDLE
from pistage.agent.runtimes.kubernetes.specs import PROGRAM
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder
from pistage.core.model import State
from pistage.core.plans.plan import HealthCheck, Service, ServicePort
from pistage.core.plans.service_steps import service_step
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.kubernetes.simulation import a_simulated_cluster
from tests.support.oci_images import FakeRegistry, Layer, entry


async def test_service_runs_as_its_user_behind_a_port_forwarder(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster, FakeRegistry.serving() as registry:
        await start_agent(
            runtime="kubernetes", kubeconfig=tmp_path / "kubeconfig", kubernetes_security="baseline", pull="missing"
        )
        await cluster.finish()
        service = Service(
            name="db",
            image=registry.push("db", [Layer.of(entry("a"))], Cmd=["serve"]),
            health=HealthCheck(command="ask", interval_s=0.01),
            ports=(ServicePort(local=5432, target=5432), ServicePort(local=5433, target=5432)),
            user="postgres",
        )
        end = await master.run(task(script("work"), services=(service,)), keeps_service_logs=True)
    assert (end.result.state, end.result.reason) == (State.SUCCEEDED, "")
    told = [
        b" ".join(words[int(words[0]) + 5 :] if kind == SupervisorOrder.START else words).decode()
        for container, kind, words in cluster.orders
        if container == "s0" and kind in {SupervisorOrder.START, SupervisorOrder.USER, SupervisorOrder.SIGNAL}
    ]
    forwards = f"{PROGRAM} forward 5433 {0x7F000001} 5432"
    assert told == [forwards, "postgres", "serve", "postgres", '/bin/sh -c eval "${PISTAGE_CHECK:?}"', "KILL service"]
    assert [words for _, _, words in cluster.orders if b"PISTAGE_CHECK=ask" in words]
    assert master.stdout(end.attempt_id, service_step(0)) == b"at work\n"
    master.check_output(end.attempt_id)


async def test_each_container_gets_the_ca_bundle_once_before_it_switches_users(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    proxy = "http://ann:s3cret@proxy.test"
    defaults = {"env": {"https_proxy": proxy}, "ca": tmp_path / "ca.pem", "inherit": False}
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster, FakeRegistry.serving() as registry:
        settings = {"kubeconfig": tmp_path / "kubeconfig", "kubernetes_security": "baseline", "pull": "missing"}
        await start_agent(runtime="kubernetes", step_defaults=defaults, **settings)
        image = registry.push("db", [Layer.of(entry("a"))], Cmd=["serve"])
        steps = script("work", user="ann"), script("more", id="2", user="ann")
        service = Service(name="db", image=image, user="postgres")
        assign = await master.assign(task(*steps, image=image, services=(service,)), is_trusted=True)
        await master.until(lambda: master.stdout(assign.attempt_id) or master.end_of(assign))
        (pod,) = cluster.pods.values()
        await cluster.finish()
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
    assert "s3cret" not in json.dumps(pod)
    for container in pod["spec"]["containers"]:
        assert str(Path(CA_BUNDLE).parent) in [mount["mountPath"] for mount in container["volumeMounts"]]
        orders = [(kind, words) for name, kind, words in cluster.orders if name == container["name"]]
        assert [at for at, one in enumerate(orders) if one == (SupervisorOrder.FILE, [CA_BUNDLE.encode()])] == [0]
        variables = next(words for kind, words in orders if kind == SupervisorOrder.START)
        assert {f"HTTPS_PROXY={proxy}".encode(), f"SSL_CERT_FILE={CA_BUNDLE}".encode()} <= set(variables)
