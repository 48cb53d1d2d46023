"""What Kubernetes says of a pod, as far as the agent heeds it. None of it says how a step has ended."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.value import Frozen, field

#: The labels of what the agent makes begin with this.
LABEL: Final = "pistage/"


class ContainerState(Frozen):
    """A container. `ended` is the kubelet's word for how its first life has ended; "" while that has not."""

    is_running: bool = False
    waits: str = ""  # the kubelet's word for why, such as ErrImagePull
    ended: str = ""
    message: str = ""  # about either
    image_id: str = ""

    @property
    def is_oom(self) -> bool:
        """Whether the kernel has killed all of it for memory."""
        return self.ended == "OOMKilled" or "OOM-killed" in self.message


class PodState(Frozen):
    """A pod. `end` says in a sentence why Kubernetes ends it or has ended it; "" if it does not."""

    uid: str
    cluster_id: str = ""
    attempt_id: str = ""
    node: str = ""
    unscheduled: str = ""  # why no node takes it
    end: str = ""
    is_deleted: bool = False
    containers: Mapping[str, ContainerState] = field(default_factory=dict)


def state_of(pod: Manifest, *, is_gone: bool = False) -> PodState:
    """The state in a pod's manifest; `is_gone` if that is its last."""
    about, status = pod["metadata"], pod.get("status") or {}
    conditions = {one["type"]: one for one in status.get("conditions") or ()}
    scheduled, labels = conditions.get("PodScheduled", {}), about.get("labels") or {}
    is_deleted = is_gone or "deletionTimestamp" in about
    is_over = is_deleted or status.get("phase") in {"Succeeded", "Failed"}
    return PodState(
        uid=about["uid"],
        cluster_id=labels.get(f"{LABEL}cluster", ""),
        attempt_id=labels.get(f"{LABEL}attempt", ""),
        node=(pod.get("spec") or {}).get("nodeName", ""),
        unscheduled=_said(scheduled, with_reason=False) if scheduled.get("status") == "False" else "",
        end=_end_of(status, conditions.get("DisruptionTarget", {}), is_deleted=is_deleted) if is_over else "",
        is_deleted=is_deleted,
        containers={one["name"]: _container(one) for one in status.get("containerStatuses") or ()},
    )


def _end_of(status: Manifest, disruption: Manifest, *, is_deleted: bool) -> str:
    said = _said(status) or (_said(disruption) if disruption.get("status") == "True" else "")
    if said:
        return f"Kubernetes has ended its pod ({said})"
    return "its pod was deleted, and not by Pistage" if is_deleted else "its pod has ended"


def _said(part: Manifest, *, with_reason: bool = True) -> str:
    reason, message = part.get("reason", ""), part.get("message", "").strip()
    return f"{reason}: {message}" if reason and message and with_reason else message or reason


def _container(status: Manifest) -> ContainerState:
    state = status.get("state") or {}
    ended = (status.get("lastState") or {}).get("terminated") or state.get("terminated") or {}
    waiting = state.get("waiting") or {}
    has_ended = bool(ended or status.get("restartCount"))
    return ContainerState(
        is_running="running" in state,
        waits=waiting.get("reason", ""),
        ended=ended.get("reason", "Unknown") if has_ended else "",
        message=ended.get("message") or waiting.get("message", ""),
        image_id=status.get("imageID", ""),
    )
