"""Explains why a pod is not running yet, and recognizes a pod that never will.

In a `PodState`, `end` says why Kubernetes is terminating the pod, and `blocker` is the init container or sidecar that
the other containers are waiting for. In a `ContainerState`, `waits` and `ended` are the kubelet's reasons for waiting
and for termination, such as `ErrImagePull`. Each is empty if it does not apply.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.logins import AttemptLogins, mask_password
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import ContainerState, PodState
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace
from pistage.core.phases import Phase
from pistage.core.plans.plan import FailureClass, RegistryAuth

_NOT_PULLED: Final = frozenset({"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"})
_THROTTLED: Final = "pull QPS exceeded"
_NOT_STARTED: Final = frozenset({"CreateContainerError", "RunContainerError"})
#: The kubelet retries this error. It is never caused by the pipeline file, but by a Secret in the template or by a new
#: or busy node.
_NOT_CONFIGURED: Final = "CreateContainerConfigError"
_NODE_IS_SLOW: Final = ("deadline exceeded", "reserve container name", "name is reserved")
# Pod events that are reported as progress. "Started" is included because a container's postStart hook delays the
# containers after it.
_PROGRESS: Final = frozenset({"Pulling", "Pulled", "Started"})
_NOT_PROCESS_1: Final = 2  # exit code of the supervisor's `hold` command (pod.c) if it is not PID 1
_NO_USER: Final = "container has runAsNonRoot"
_INIT_RESTARTS_MAX: Final = 2  # the kubelet waits 10 s before the second restart, then doubles the delay


class StartupFailures:
    """Examines the successive states of one pod for errors from which it cannot recover.

    `auths` holds the registry credentials of the pod, whose passwords are masked in messages. The caller may add to it.
    """

    def __init__(
        self,
        namespace: AgentNamespace,
        containers: Sequence[specs.PodContainer],
        logins: AttemptLogins,
        auths: Sequence[tuple[str, RegistryAuth]],
    ) -> None:
        self._namespace = namespace
        self._containers = containers
        self._logins = logins
        self._auths = auths
        self._throttled: set[str] = set()  # containers whose image pull is throttled

    def raise_if_failed(self, state: PodState) -> None:
        """Raise `ExecutionError` if the pod's state shows that its containers will never all run."""
        if state.end:
            raise ExecutionError(FailureClass.LOST, state.end)
        states = dict(state.containers)
        if state.blocker is not None:
            blocker_name, blocker_state = state.blocker
            if blocker_name.startswith(specs.SEEDER):
                # A seeder is an init container that fills the volumes of one of the task's containers. Its name is a
                # prefix plus that container's name. Treat its failure as a failure of that container.
                states[blocker_name.removeprefix(specs.SEEDER)] = blocker_state
            else:
                self._raise_if_blocked(blocker_name, blocker_state)
        for container in self._containers:
            self._raise_if_container_failed(container, states.get(container.name, ContainerState()))

    def _raise_if_container_failed(self, container: specs.PodContainer, status: ContainerState) -> None:
        """Raise `ExecutionError` if one of the task's own containers, whose state is `status`, will never run."""
        if message := self._pull_error(container.name, status):
            failure = ExecutionError(FailureClass.PULL, f"image {container.image} could not be pulled: {message}")
            raise self._logins.explained(failure)
        if _lacks_user(status):
            self._namespace.admission.forget()  # the cached rules may be outdated, so fetch them again for the next pod
            raise ExecutionError(
                FailureClass.LOST, f"Kubernetes admission assigned no user id to its pod: {status.message}"
            )
        if status.ended or _cannot_start(status):
            message = status.ending if status.ended else status.message
            reason = f"the container of image {container.image} could not be started: {message}"
            if status.exit_code == _NOT_PROCESS_1 and not status.message:
                reason += "; the pod must not have shareProcessNamespace or hostPID"
            raise ExecutionError(FailureClass.OOM if status.is_oom else FailureClass.FAILURE, reason)

    def _raise_if_blocked(self, name: str, status: ContainerState) -> None:
        """Raise `ExecutionError` if the init container `name` will never let the pod start.

        An init container comes from the administrator's pod template or a webhook, not from the task. The error
        therefore has the class `pull` or `lost`, and is not an ordinary task failure.
        """
        blocked = f"its pod is blocked by the init container {name} (from kubernetes_template or a webhook)"
        if message := self._pull_error(name, status):
            raise ExecutionError(FailureClass.PULL, f"{blocked}: image {status.image} could not be pulled: {message}")
        if _cannot_start(status) or _lacks_user(status):
            raise ExecutionError(FailureClass.LOST, f"{blocked}, which could not be started: {status.message}")
        # A restart that is still running may succeed, so it does not count yet. The earlier restarts count even then,
        # because a sidecar that its startup probe keeps killing may appear as running in every status update.
        failed_restarts = status.restarts - 1 if status.is_running else status.restarts
        if failed_restarts >= _INIT_RESTARTS_MAX:
            raise ExecutionError(FailureClass.LOST, f"{blocked}, which keeps exiting: {status.ending}")

    def _pull_error(self, name: str, status: ContainerState) -> str:
        """Return why a container's image could not be pulled, with passwords masked, or "" if no pull has failed."""
        if status.waits not in _NOT_PULLED or self._is_throttled(name, status):
            return ""
        message = status.message or status.waits
        for _, auth in self._auths:
            message = mask_password(message, auth)
        return message

    def _is_throttled(self, name: str, status: ContainerState) -> bool:
        """Return whether the kubelet only delayed a pull because of its rate limit (5 per second).

        The kubelet retries such pulls by itself.
        """
        if _THROTTLED in status.message:
            self._throttled.add(name)
        elif status.waits != "ImagePullBackOff":  # a backoff message may omit the original cause
            self._throttled.discard(name)
        return name in self._throttled


async def fetch_delay(
    namespace: AgentNamespace, containers: Sequence[specs.PodContainer], state: PodState
) -> tuple[str, Phase]:
    """Return a message that explains why the pod is not running yet, and the phase that the pod is in.

    The phase is `CAPACITY` if a problem blocks the pod, `PULL` during an image pull, and otherwise `CONTAINER`.

    The explanation comes from the pod's Kubernetes events, because the pod's status usually shows only that the pod
    is being created.
    """
    starting = f"its pod is starting on the node {state.node}"
    awaited = {one.name: state.containers.get(one.name, ContainerState()) for one in containers}
    if state.blocker is not None:
        blocker_name, blocker_state = state.blocker
        starting += f", and waits for the init container {blocker_name}"
        awaited = {blocker_name: blocker_state}
    if delayed := next(filter(_is_delayed, awaited.values()), None):
        return f"{starting}: {delayed.message}", Phase.CAPACITY
    try:
        events = await namespace.api.listed("events", fieldSelector=f"involvedObject.uid={state.uid}")
    except KubernetesError, KubernetesGoneError:
        return starting, Phase.CONTAINER
    relevant = [event for event in events if _explains_delay(event)]
    last = max(reversed(relevant), key=_time_of, default={})  # of events with equal times, the one listed last
    if "reason" not in last or last["reason"] == "Pulled":  # there is no event, or only a finished pull
        return starting, Phase.CONTAINER
    # An event names its container in a path such as "spec.containers{NAME}".
    name = last["involvedObject"].get("fieldPath", "").partition("{")[2].removesuffix("}")
    about = f"container {name}: " if name and name not in awaited else ""
    reason = f"{starting}: {about}{last.get('message', '')}"
    if last.get("type") == "Warning":
        return reason, Phase.CAPACITY
    return reason, Phase.PULL if last["reason"] == "Pulling" else Phase.CONTAINER


def _cannot_start(container: ContainerState) -> bool:
    return container.waits in _NOT_STARTED and not _is_delayed(container)


def _lacks_user(container: ContainerState) -> bool:
    return container.waits == _NOT_CONFIGURED and _NO_USER in container.message


def _is_delayed(container: ContainerState) -> bool:
    """Return whether a container is only delayed, by an error that the kubelet retries."""
    is_slow = container.waits == "CreateContainerError" and any(part in container.message for part in _NODE_IS_SLOW)
    return is_slow or container.waits == _NOT_CONFIGURED


def _explains_delay(event: Manifest) -> bool:
    if event.get("reason") in {"FailedScheduling", "MissingClusterDNS"}:
        return False
    return event.get("type") == "Warning" or event.get("reason") in _PROGRESS


def _time_of(event: Manifest) -> str:
    return event.get("lastTimestamp") or event.get("eventTime") or ""
