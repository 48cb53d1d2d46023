"""Tests which containers get privileges, or the socket of a private engine, on `oci` and on Kubernetes."""

from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.private_engine import DATA, SHARED, with_engine
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.template import parse_pod_template
from pistage.agent.runtimes.oci.cgroups import ContainerCgroups
from pistage.agent.runtimes.oci.specification import (
    ContainerHost,
    OciContainerOptions,
    specification_of,
    with_privileges,
)
from pistage.config.services import AgentConfig
from pistage.core.plans.builds import Build
from pistage.core.plans.plan import FailureClass, Resources, Service, Step, Task
from tests.support.agent.fake_master import an_assign, script, task

OWNER = specs.ObjectOwner(agent_id="A", job="job", uid="uid", program="program")
BASELINE = AgentConfig(kubernetes_security="baseline")
BUILDS = task(
    script("make"),
    Step(id="2", name="build", context="c2", build=Build()),
    services=(Service(name="db", image="postgres"),),
    shares_workspace=True,
)


def pod_of(work: Task, template: dict[str, Any] | None = None) -> Any:
    assign = with_engine(an_assign(work), "own/engine:1")
    return specs.pod_of(assign, BASELINE, parse_pod_template({"pod": {"spec": template or {}}}).pod, OWNER)["spec"]


def mounting(pod: Any, path: str) -> dict[str, bool]:
    """Return the containers that have a mount at `path`, and whether it is read-only."""
    mounts = ((one["name"], mount) for one in pod["containers"] for mount in one["volumeMounts"])
    return {name: mount.get("readOnly", False) for name, mount in mounts if mount["mountPath"] == path}


@pytest.mark.parametrize(("has_docker", "clients"), [(False, ["c2"]), (True, ["c1", "c2"])])
def test_only_the_engine_is_privileged_and_only_its_clients_get_the_socket(
    *, has_docker: bool, clients: list[str]
) -> None:
    pod = pod_of(replace(BUILDS, has_docker=has_docker))
    privileged = [(one["name"], one["image"]) for one in pod["containers"] if one["securityContext"].get("privileged")]
    assert privileged == [("engine", "own/engine:1")]
    assert mounting(pod, SHARED) == dict.fromkeys(clients, True) | {"engine": False}
    assert mounting(pod, DATA) == {"engine": False}
    assert ("docker" in pod["hostAliases"][0]["hostnames"]) == has_docker
    assert {one["name"] for one in pod["volumes"]} == {
        m["name"] for one in pod["containers"] for m in one["volumeMounts"]
    }


def test_template_sets_the_engines_volume_but_not_its_security_context() -> None:
    step = {"name": "step", "securityContext": {"allowPrivilegeEscalation": False}}
    pod = pod_of(BUILDS, {"containers": [step], "volumes": [{"name": "dockerdata", "emptyDir": {"sizeLimit": "9Gi"}}]})
    assert [one["name"] for one in pod["containers"] if "allowPrivilegeEscalation" not in one["securityContext"]] == [
        "engine"
    ]
    assert {"name": "dockerdata-engine", "emptyDir": {"sizeLimit": "9Gi"}} in pod["volumes"]


def test_restricted_agent_refuses_an_engine() -> None:
    assign = with_engine(an_assign(BUILDS), "own/engine:1")
    specs.refuse_unless_possible(assign, BASELINE)
    with pytest.raises(ExecutionError, match="private engine") as caught:
        specs.refuse_unless_possible(assign, AgentConfig())
    assert caught.value.failure is FailureClass.REFUSED


def test_oci_engine_gets_the_available_capabilities_and_retains_its_namespaces_and_limits() -> None:
    groups = ContainerCgroups(top=Path("/none"), parent=PurePosixPath("/pistage"), is_unified=True, limits_swap=True)
    host = ContainerHost(architecture="amd64", groups=groups, gids=2**32 - 1)
    options = OciContainerOptions(resources=Resources(cpus_milli=500, memory_bytes=2**30))
    plain = specification_of(options, host, name="a-engine", hostname="host")
    made = with_privileges(plain, bounding_set=1 << 12 | 1 << 21 | 1 << 40 | 1 << 60)
    assert made["process"]["capabilities"]["bounding"] == ["CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_CHECKPOINT_RESTORE"]
    assert made["linux"]["namespaces"] == plain["linux"]["namespaces"]
    assert made["linux"]["resources"] | {"devices": []} == plain["linux"]["resources"] | {"devices": []}
    assert plain == specification_of(options, host, name="a-engine", hostname="host")
