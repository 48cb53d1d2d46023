"""Tests of how the Kubernetes runtime translates tasks into pods, and reads pod states and quotas.

A pipeline file controls only a few fields of the pod spec; an administrator's pod template can set others. The
reservation is the CPU and memory that the scheduler has set aside for the task.
"""

import json
from dataclasses import replace
from fractions import Fraction
from random import Random
from typing import Any

import pytest

from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.pod_states import state_of
from pistage.agent.runtimes.kubernetes.images import as_pulled
from pistage.agent.runtimes.kubernetes.quotas import capacity_in, parse_quantity
from pistage.agent.runtimes.kubernetes.template import parse_pod_template
from pistage.config.services import AgentConfig
from pistage.core.model import Capacity
from pistage.core.plans.plan import (
    Constraint,
    Context,
    Mount,
    Resources,
    Service,
    ServicePort,
    Task,
    Volume,
    WorkspaceLink,
)
from pistage.wire import new_id
from tests.support.agent.fake_master import an_assign, script, task

OWNER = specs.ObjectOwner(agent_id="A", job="job", uid="uid", program="program")
SETTINGS = AgentConfig(labels={"arch": "arm64"})


def pod_of(work: Task, template: dict[str, Any] | None = None, settings: AgentConfig = SETTINGS, **more: Any) -> Any:
    return specs.pod_of(an_assign(work, **more), settings, parse_pod_template(template or {}).of(work), OWNER)


def test_pipeline_file_controls_only_images_limits_names_and_mounts() -> None:
    def texts(value: Any, path: str = "") -> dict[str, Any]:
        if not isinstance(value, dict | list):
            return {path: value}
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {inner: text for key, item in items for inner, text in texts(item, f"{path}.{key}").items()}

    mark = '"}, "privileged": true MARK'
    context = Context(id="c1", image=mark, mounts=(Mount(kind="volume", source=mark, target=mark),))
    service = Service(name=mark, image=mark, command=(mark,), env={mark: mark})
    work = task(script(mark, env={mark: mark}, workdir=mark), contexts=(context,), services=(service,), name=mark)
    found = texts(pod_of(work, volumes=(Volume(name=mark, driver=mark),), run_name=mark))
    assert not any("MARK" in path for path in found)
    assert {path for path, text in found.items() if "mark" in str(text).lower()} == {
        ".spec.initContainers.0.image",
        ".spec.initContainers.0.command.2",  # the mount point, as an argument of the supervisor
        ".metadata.annotations.pistage/run",
        ".metadata.annotations.pistage/task",
        ".spec.containers.0.image",
        ".spec.containers.0.volumeMounts.6.mountPath",
        ".spec.containers.1.image",
        ".spec.hostAliases.0.hostnames.0",
    }


def test_image_of_a_service_fills_a_volume_before_that_of_a_step() -> None:
    mounts = (Mount(kind="volume", source="v", target="/v"),)
    context, service = Context(id="c1", image="step", mounts=mounts), Service(name="db", image="db", mounts=mounts)
    pod = pod_of(task(script("true"), contexts=(context,), services=(service,)), volumes=(Volume(name="v"),))
    assert [one["image"] for one in pod["spec"]["initContainers"]] == ["db", "step"]


def test_requests_add_up_to_the_reservation_and_stay_within_limits() -> None:
    for seed in range(200):
        rng = Random(seed)
        sizes = [Resources(cpus_milli=rng.choice((None, 100, 1500))) for _ in range(rng.randint(1, 4))]
        contexts = tuple(Context(id=f"c{at}", image="i", resources=one) for at, one in enumerate(sizes))
        steps = [script("x", id=one.id, context=one.id) for one in contexts]
        reserved = rng.choice((max, sum))(one.cpus_milli or 0 for one in sizes)
        pod = pod_of(task(*steps, contexts=contexts, resources=Resources(cpus_milli=reserved)))
        found = [one["resources"] for one in pod["spec"]["containers"]]
        assert sum(parse_quantity(one["requests"]["cpu"]) for one in found) == Fraction(reserved or 10, 1000), seed
        assert all(
            parse_quantity(one["requests"]["cpu"]) <= parse_quantity(one["limits"].get("cpu", 99)) for one in found
        )


def test_reservation_goes_to_the_container_that_declares_resources() -> None:
    large = Resources(cpus_milli=4000, memory_bytes=2**32)
    contexts = (Context(id="c1", image="i"), Context(id="c2", image="i", resources=large))
    pod = pod_of(task(script("x"), script("x", id="2", context="c2"), contexts=contexts, resources=large))
    requests = [one["resources"]["requests"] for one in pod["spec"]["containers"]]
    assert requests == [{"cpu": "0m", "memory": "0"}, {"cpu": "4000m", "memory": str(2**32)}]


TEMPLATE = {
    "pod": {
        "metadata": {"annotations": {"linkerd.io/inject": "enabled"}, "labels": {"pistage/agent": "other"}},
        "spec": {
            "tolerations": [{"key": "ci"}],
            "volumes": [{"name": "workspace", "emptyDir": {"sizeLimit": "1Gi"}}],
            "containers": [{"name": "step", "resources": {"limits": {"memory": "2Gi"}, "requests": {"cpu": "1"}}}],
        },
    },
    "labels": {"pool=large": {"spec": {"nodeSelector": {"size": "large"}, "tolerations": [{"key": "large"}]}}},
}


@pytest.mark.parametrize(("operator", "is_asked"), [("in", True), ("present", True), ("not_in", False)])
def test_template_sections_apply_by_task_label(operator: Any, is_asked: bool) -> None:
    constraint = Constraint(key="pool", operator=operator, values=("large",))
    pod = pod_of(task(script("x"), constraints=(constraint,)), TEMPLATE)
    spec, large = pod["spec"], {"size": "large"} if is_asked else {}
    assert spec["nodeSelector"] == {"kubernetes.io/os": "linux", "kubernetes.io/arch": "arm64", **large}
    assert [one["key"] for one in spec["tolerations"]] == ["ci", *large.values()]
    assert {"name": "workspace-c1", "emptyDir": {"sizeLimit": "1Gi"}} in spec["volumes"]
    assert spec["volumes"][-1]["configMap"]["items"][0]["key"] == "arm64"
    resources = spec["containers"][0]["resources"]
    assert (resources["limits"], resources["requests"]["cpu"]) == ({"memory": "2Gi"}, "1000m")
    assert pod["metadata"]["annotations"]["linkerd.io/inject"] == "enabled"
    assert pod["metadata"]["labels"]["pistage/agent"] == "A"


@pytest.mark.parametrize(
    ("document", "said"),
    [
        ({"spec": {}}, "unknown key spec"),
        ({"pod": [1]}, "pod is not a mapping"),
        ({"pod": {"spec": {"nodeSelector": "x"}}}, "pod.spec.nodeSelector is not a mapping"),
        ({"pod": {"metadata": {"name": "x"}}}, "unknown key pod.metadata.name"),
        ({"pod": {"spec": {"automountServiceAccountToken": True}}}, "is set by the agent"),
        ({"pod": {"spec": {"containers": [{"name": "proxy"}]}}}, "may have only `step`"),
        ({"labels": {"a": {"spec": {"containers": [{"name": "step", "command": []}]}}}}, "command is set by the agent"),
        ({"labels": {"pool=a": {}, "pool=b": {}}}, "the label pool appears twice"),
    ],
)
def test_invalid_template_is_rejected_with_the_key_path(document: dict[str, Any], said: str) -> None:
    with pytest.raises(ValueError, match=said):
        parse_pod_template(document)


def test_pods_sharing_a_volume_use_one_node_unless_it_is_read_write_many() -> None:
    context = Context(id="c1", image="i", mounts=(Mount(kind="volume", source="v", target="/v"),))
    work, many = task(script("x"), contexts=(context,)), AgentConfig(kubernetes_volume_access="ReadWriteMany")
    assert "podAffinity" in pod_of(work, volumes=(Volume(name="v"),))["spec"]["affinity"]
    assert "affinity" not in pod_of(work, settings=many, volumes=(Volume(name="v"),))["spec"]
    assert "fsGroup" not in json.dumps(pod_of(work, volumes=(Volume(name="v", is_external=True),)))


def test_each_agent_uses_its_own_volume_claim_for_a_run() -> None:
    context = Context(id="c1", image="i", mounts=(Mount(kind="volume", source="v", target="/v"),))
    assign = an_assign(task(script("x"), contexts=(context,)), volumes=(Volume(name="v"),))
    (first,), (second,) = (specs.own_claims(assign, new_id()) for _ in range(2))
    assert first != second


def test_quantities_parse_exactly_or_return_none() -> None:
    known = {
        "500m": Fraction(1, 2),
        "2Gi": 2 << 30,
        "1e3": 1000,
        "1E": 10**18,
        ".5k": 500,
        "7": 7,
        "1x": None,
        "": None,
    }
    assert {text: parse_quantity(text) for text in known} == known
    rng = Random(1)
    for _ in range(3_000):
        amount = parse_quantity("".join(rng.choices("0123456789.eE+-mkKMGi ٣", k=rng.randint(0, 6))))
        assert amount is None or amount >= 0


def test_capacity_defaults_to_the_tightest_quota() -> None:
    quotas = [
        {"spec": {"hard": {"limits.cpu": "8", "requests.memory": "4Gi", "requests.nvidia.com/gpu": "2"}}},
        {"spec": {"hard": {"requests.cpu": "2500m", "pods": "9"}}},
        {"spec": {"hard": {"pods": "1"}, "scopes": ["BestEffort"]}},
    ]
    room = Capacity(cpus_milli=2_500, memory_bytes=4 << 30, gpus=2, slots=9)
    assert capacity_in(SETTINGS, quotas) == room
    assert capacity_in(AgentConfig(cpus=1, gpus=0, slots=3), quotas) == replace(room, cpus_milli=1_000, gpus=0, slots=3)
    assert capacity_in(SETTINGS, []).slots == 100


def test_image_is_pinned_to_the_digest_on_its_node() -> None:
    digest = f"sha256:{'a' * 64}"
    assert as_pulled("alpine:3", f"docker.io/library/alpine@{digest}") == f"docker.io/library/alpine:3@{digest}"
    assert as_pulled("alpine:3", f"docker.io/library/other@{digest}") == as_pulled("alpine:3", digest) == "alpine:3"


def test_pod_phase_does_not_determine_container_states() -> None:
    running = {"name": "c1", "state": {"running": {}}}
    pod = {"metadata": {"uid": "u"}, "status": {"phase": "Failed", "containerStatuses": [running]}}
    assert (state_of(pod).end, state_of(pod).containers["c1"].ended) == ("its pod has ended", "")


def test_service_gets_its_user_limits_and_mounts_but_no_host_port() -> None:
    service = Service(
        name="db",
        image="db",
        ports=(ServicePort(local=5433, target=5432),),
        user="70",
        mounts=(Mount(kind="volume", source="data", target="/data"),),
        links=(WorkspaceLink(source="seed", target="/seed"),),
        memory_bytes=2**30,
        shm_bytes=2**28,
    )
    work = task(script("x"), services=(service,), shares_workspace=True)
    pod = pod_of(work, volumes=(Volume(name="data"),))
    container = pod["spec"]["containers"][1]
    mounts = {one["mountPath"]: (one["name"], one.get("readOnly")) for one in container["volumeMounts"]}
    assert (mounts["/data"], mounts["/.workspace"]) == (("claim-0", False), ("workspace-all", True))
    assert (container["securityContext"]["runAsUser"], container["resources"]["limits"]) == (70, {"memory": str(2**30)})
    sizes = {one["name"]: one["emptyDir"]["sizeLimit"] for one in pod["spec"]["volumes"] if "shm" in one["name"]}
    assert sizes == {"shm-c1": "64Mi", "shm-s0": str(2**28)}
    assert "hostPort" not in json.dumps(pod)
