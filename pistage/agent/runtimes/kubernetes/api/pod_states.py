"""Extracts the parts of a Kubernetes pod's status that the agent needs.

The status describes the pod and its containers. It is never used as the source of a step's result.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.value import Frozen, field

#: The prefix of the labels on objects that the agent creates.
LABEL: Final = "pistage/"
#: The waiting reason of a container that is queued behind an init container.
_NOT_REACHED: Final = "PodInitializing"
#: Only the kubelet's message distinguishes an eviction for the pod's own disk limit from one for node pressure.
_DISK_LIMIT: Final = re.compile(
    r'Usage of EmptyDir volume "(?P<volume>[^"]+)" exceeds|Container (?P<container>\S+) exceeded its local ephemeral'
    r"|Pod ephemeral local storage usage exceeds"
)


class ContainerState(Frozen):
    """The status of one container in a pod.

    `ended` is the kubelet's reason for the container's termination, even if it has since restarted, or "" if it has
    never terminated.
    """

    is_running: bool = False
    waits: str = ""  # the kubelet's waiting reason, such as ErrImagePull
    ended: str = ""
    message: str = ""  # details of the termination or the wait
    image_id: str = ""
    image: str = ""
    user: int | None = None  # `runAsUser` after admission
    exit_code: int | None = None
    restarts: int = 0

    @property
    def ending(self) -> str:
        """Return a human-readable description of the container's termination."""
        code = "" if self.exit_code is None else f", exit code {self.exit_code}"
        message = f": {self.message.strip()}" if self.message else ""
        return f"{self.ended}{code}{message}"

    @property
    def is_oom(self) -> bool:
        """Return whether the whole container was OOM-killed."""
        return self.ended == "OOMKilled" or "OOM-killed" in self.message


class PodState(Frozen):
    """The status of a pod. `end` explains why Kubernetes is terminating or has terminated it, and is otherwise ""."""

    uid: str
    cluster_id: str = ""
    attempt_id: str = ""
    node: str = ""
    unscheduled: str = ""  # why the pod cannot be scheduled
    end: str = ""
    is_deleted: bool = False
    containers: Mapping[str, ContainerState] = field(default_factory=dict)
    #: The name and state of the init container or sidecar that all of `containers` are waiting for.
    blocker: tuple[str, ContainerState] | None = None
    #: If the pod was evicted for exceeding its own disk limit, the containers that have this limit.
    over_disk_limit: tuple[str, ...] = ()


def state_of(pod: Manifest, *, is_gone: bool = False) -> PodState:
    """Build a `PodState` from a pod's manifest. `is_gone` means that the pod has been deleted."""
    metadata = pod["metadata"]
    status = pod.get("status") or {}
    conditions = {one["type"]: one for one in status.get("conditions") or ()}
    scheduled = conditions.get("PodScheduled", {})
    is_unschedulable = scheduled.get("status") == "False"
    is_initialized = conditions.get("Initialized", {}).get("status") == "True"
    labels = metadata.get("labels") or {}
    is_deleted = is_gone or "deletionTimestamp" in metadata
    is_over = is_deleted or status.get("phase") in {"Succeeded", "Failed"}
    return PodState(
        uid=metadata["uid"],
        cluster_id=labels.get(f"{LABEL}cluster", ""),
        attempt_id=labels.get(f"{LABEL}attempt", ""),
        node=(pod.get("spec") or {}).get("nodeName", ""),
        unscheduled=_message_of(scheduled, with_reason=False) if is_unschedulable else "",
        end=_end_of(status, conditions.get("DisruptionTarget", {}), is_deleted=is_deleted) if is_over else "",
        is_deleted=is_deleted,
        containers={one["name"]: _container(one, pod) for one in status.get("containerStatuses") or ()},
        blocker=None if is_initialized else _blocker(pod, status),
        over_disk_limit=_over_disk_limit(pod, status),
    )


def security_of(pod: Manifest, container: str) -> Manifest:
    """Return a container's security context, including the fields that it inherits from its pod."""
    spec = pod.get("spec") or {}
    own = next((one.get("securityContext") for one in spec.get("containers", ()) if one["name"] == container), None)
    return {**(spec.get("securityContext") or {}), **(own or {})}


def _blocker(pod: Manifest, status: Manifest) -> tuple[str, ContainerState] | None:
    """Return the name and state of the init container that a starting pod is waiting for, or None.

    Init containers start in order, so only the last one that the kubelet has reached can block the pod. An earlier
    sidecar container does not block the pod, even if the sidecar fails later.
    """
    statuses = {one["name"]: one for one in status.get("initContainerStatuses") or ()}
    for spec in reversed((pod.get("spec") or {}).get("initContainers") or ()):
        reported = statuses.get(spec["name"])
        if reported is None:
            continue
        state = _container(reported, pod)
        if state.waits == _NOT_REACHED:
            continue
        terminated = (reported.get("state") or {}).get("terminated") or {}
        has_succeeded = terminated.get("exitCode") == 0
        is_sidecar = spec.get("restartPolicy") == "Always"
        is_done = reported.get("started") if is_sidecar else has_succeeded
        return None if is_done else (spec["name"], state)
    return None


def _over_disk_limit(pod: Manifest, status: Manifest) -> tuple[str, ...]:
    """Return the containers whose disk limit caused the pod's eviction, or () if it was not evicted for that.

    The kubelet's message names a container, an EmptyDir volume, or neither if the limit is that of the whole pod.
    """
    if status.get("reason") != "Evicted":
        return ()
    found = _DISK_LIMIT.search(status.get("message", ""))
    if found is None:
        return ()
    if found["container"]:
        return (found["container"],)

    def has_limit(container: Manifest) -> bool:
        if found["volume"]:
            return any(one["name"] == found["volume"] for one in container.get("volumeMounts") or ())
        return "ephemeral-storage" in ((container.get("resources") or {}).get("limits") or {})

    containers = (*(pod["spec"].get("initContainers") or ()), *pod["spec"]["containers"])
    return tuple(one["name"] for one in containers if has_limit(one))


def _end_of(status: Manifest, disruption: Manifest, *, is_deleted: bool) -> str:
    """Explain why a pod has ended. `disruption` is its `DisruptionTarget` condition, or {} if it has none."""
    reported = _message_of(status)
    if not reported and disruption.get("status") == "True":
        reported = _message_of(disruption)
    if reported:
        return f"Kubernetes has ended its pod ({reported})"
    return "its pod was deleted, and not by Pistage" if is_deleted else "its pod has ended"


def _message_of(part: Manifest, *, with_reason: bool = True) -> str:
    reason: str = part.get("reason", "")
    message: str = part.get("message", "").strip()
    if with_reason and reason and message:
        return f"{reason}: {message}"
    return message or reason


def _container(status: Manifest, pod: Manifest) -> ContainerState:
    state = status.get("state") or {}
    last_state = status.get("lastState") or {}
    # If the container has restarted, `lastState` describes its termination, and that takes precedence.
    ended = last_state.get("terminated") or state.get("terminated") or {}
    waiting = state.get("waiting") or {}
    has_ended = bool(ended or status.get("restartCount"))
    return ContainerState(
        is_running="running" in state,
        waits=waiting.get("reason", ""),
        ended=ended.get("reason", "Unknown") if has_ended else "",
        message=ended.get("message") or waiting.get("message", ""),
        image_id=status.get("imageID", ""),
        image=status.get("image", ""),
        user=security_of(pod, status["name"]).get("runAsUser"),
        exit_code=ended.get("exitCode"),
        restarts=status.get("restartCount", 0),
    )
