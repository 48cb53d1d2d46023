"""Tests of how an agent waits for a task's Kubernetes pod to start, and when it gives up.

They use pod states that the test cluster cannot produce, such as a throttled image pull or an eviction.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError, no_login
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.kubeconfig import ApiAccess, ServerEntry, UserEntry
from pistage.agent.runtimes.kubernetes.api.pod_states import ContainerState, PodState, state_of
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace
from pistage.agent.runtimes.kubernetes.placement import PodPlacement
from pistage.config.services import AgentConfig
from pistage.core.phases import Phase
from pistage.core.plans.plan import FailureClass
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.fake_notes import NoNotes

THROTTLED = (
    ContainerState(waits="ErrImagePull", message="pull QPS exceeded"),
    ContainerState(waits="ImagePullBackOff", message="Back-off pulling image"),
)


class NoEvents(KubernetesApi):
    async def listed(self, kind: str, **query: str) -> list[dict[str, Any]]:
        return []


async def placed(*states: PodState | ContainerState | None, **settings: Any) -> PodState:
    """Return the result of placing an existing pod whose container goes through these states."""
    api = NoEvents(ApiAccess(server=ServerEntry(server="https://kubernetes.invalid"), user=UserEntry(), namespace="n"))
    assign, config = an_assign(task(script("true"))), AgentConfig().model_copy(update=settings)
    async with asyncio.TaskGroup() as group:
        site = AgentNamespace(api, config, "a", group, lambda: 60.0)
        watched = site.watch.follow(specs.pod_name(assign))
        watched.update(PodState(uid="u"))
        placement = PodPlacement(site, assign, cast(Any, NoNotes()), AttemptLogins(assign, no_login), {})

        async def change() -> None:
            for state in states:
                own = {"c1": state} if isinstance(state, ContainerState) else {}
                watched.update(state if isinstance(state, PodState) else PodState(uid="u", node="n1", containers=own))
                for _ in range(5):  # let the placement observe the state
                    await asyncio.sleep(0)

        (outcome, _) = await asyncio.gather(placement.place(None), change(), return_exceptions=True)
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome


async def test_throttled_pull_is_awaited_until_it_succeeds_or_fails() -> None:
    assert (await placed(*THROTTLED, ContainerState(is_running=True))).node == "n1"
    with pytest.raises(ExecutionError, match="image busybox could not be pulled: not found"):
        await placed(*THROTTLED, ContainerState(waits="ErrImagePull", message="not found"))


async def test_only_transient_container_creation_errors_are_awaited() -> None:
    passing = (
        ContainerState(waits="CreateContainerConfigError", message="services have not yet been read at least once"),
        ContainerState(waits="CreateContainerError", message="context deadline exceeded"),
        ContainerState(waits="CreateContainerError", message='failed to reserve container name "c1"'),
    )
    assert (await placed(*passing, ContainerState(is_running=True))).node == "n1"
    with pytest.raises(ExecutionError, match="could not be started: no users found"):
        await placed(*passing, ContainerState(waits="CreateContainerError", message="no users found"))


async def test_pod_is_lost_if_its_node_never_starts_it() -> None:
    with pytest.raises(ExecutionError, match="the node n1 has not started its pod") as failure:
        await placed(None, kubernetes_lease=0.01, pull_timeout=0.1)
    assert failure.value.failure is FailureClass.LOST


async def test_scheduled_pod_must_start_within_the_pull_timeout() -> None:
    with pytest.raises(ExecutionError, match="did not start within the pull_timeout") as failure:
        await placed(ContainerState(waits="ContainerCreating"), pull_timeout=0.1)
    assert failure.value.failure is FailureClass.PULL


async def test_pulls_are_timed_by_the_reason_of_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.kubernetes.placement._EVENTS_MIN_S", 0.0)
    events = [
        {"reason": "Started", "message": "Started container Pulling"},
        {"reason": "Pulling", "message": "fetching busybox"},
        {"reason": "Failed", "type": "Warning", "message": "Pulling failed"},
        {"reason": "Pulling", "message": "fetching postgres"},
    ]
    seen: list[str] = []

    class Events(KubernetesApi):
        async def listed(self, kind: str, **query: str) -> list[dict[str, Any]]:
            event = events.pop(0)
            containers = {"c1": ContainerState(is_running=not events)}
            watched.update(PodState(uid="u", node="n1", containers=containers))
            return [event | {"involvedObject": {}}]

    @contextmanager
    def timed(phase: Phase) -> Iterator[None]:
        seen.append(phase)
        yield
        seen.append("end")

    async def tell(reason: str) -> None:
        seen.append(reason.partition(": ")[2])

    api = Events(ApiAccess(server=ServerEntry(server="https://kubernetes.invalid"), user=UserEntry(), namespace="n"))
    assign = an_assign(task(script("true")))
    async with asyncio.TaskGroup() as group:
        site = AgentNamespace(api, AgentConfig(), "a", group, lambda: 60.0)
        (watched := site.watch.follow(specs.pod_name(assign))).update(PodState(uid="u", node="n1"))
        placement = PodPlacement(site, assign, cast(Any, NoNotes()), AttemptLogins(assign, no_login), {})
        await placement.place(tell, timed=timed)
    assert seen == [
        "Started container Pulling",
        *(Phase.PULL, "fetching busybox", "end"),
        "Pulling failed",
        *(Phase.PULL, "fetching postgres", "end"),
    ]


def with_init(*statuses: dict[str, Any]) -> PodState:
    """Return the state of a pod with the sidecar `proxy` followed by the init container `setup`."""
    inits = [{"name": "proxy", "restartPolicy": "Always"}, {"name": "setup"}]
    status = {"initContainerStatuses": [one | said for one, said in zip(inits, statuses, strict=True)]}
    return state_of({"metadata": {"uid": "u"}, "spec": {"nodeName": "n1", "initContainers": inits}, "status": status})


def ended(code: int, restarts: int) -> dict[str, Any]:
    return {"state": {"terminated": {"reason": "Error", "exitCode": code}}, "restartCount": restarts}


async def test_init_container_fails_the_pod_start_only_if_it_keeps_exiting() -> None:
    up, later = {"state": {"running": {}}, "started": True}, {"state": {"waiting": {"reason": "PodInitializing"}}}
    harmless = with_init(up, ended(1, 1)), with_init(ended(1, 9), up), with_init(up, ended(0, 9))
    assert (await placed(*harmless, ContainerState(is_running=True))).node == "n1"
    for name, state in (("setup", with_init(up, ended(7, 2))), ("proxy", with_init(ended(0, 2), later))):
        with pytest.raises(
            ExecutionError, match=f"init container {name} .* keeps exiting: Error, exit code"
        ) as failure:
            await placed(state, pull_timeout=60)
        assert failure.value.failure is FailureClass.LOST


async def test_a_container_that_ends_at_its_start_is_reported_with_its_code_and_output() -> None:
    with pytest.raises(ExecutionError, match=r"could not be started: Error, exit code 255: exec format error$"):
        await placed(ContainerState(ended="Error", exit_code=255, message="exec format error\n"))
    with pytest.raises(ExecutionError, match="exit code 2; the pod must not have shareProcessNamespace"):
        await placed(ContainerState(ended="Error", exit_code=2))


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ('Usage of EmptyDir volume "workspace-c1" exceeds the limit "5Mi". ', ("c1",)),
        ('Usage of EmptyDir volume "other" exceeds the limit "5Mi". ', ()),
        ('Container proxy exceeded its local ephemeral storage limit "5Mi". ', ("proxy",)),
        ("Pod ephemeral local storage usage exceeds the total limit of containers 5Mi. ", ("proxy",)),
        ("The node was low on resource: ephemeral-storage. Container c1 was using 5Mi, request is 0", ()),
    ],
)
def test_disk_limit_eviction_names_the_containers_that_have_the_limit(message: str, expected: tuple[str, ...]) -> None:
    own = {"name": "c1", "volumeMounts": [{"name": "workspace-c1"}]}
    proxy = {"name": "proxy", "resources": {"limits": {"ephemeral-storage": "5Mi"}}}
    status = {"phase": "Failed", "reason": "Evicted", "message": message}
    pod = {"metadata": {"uid": "u"}, "spec": {"containers": [proxy, own]}, "status": status}
    assert state_of(pod).over_disk_limit == expected
