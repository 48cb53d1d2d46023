"""Finds out why Kubernetes has stopped an attempt's pod, and turns that into the attempt's error.

In a `PodState`, `end` says why Kubernetes is terminating the pod, or is "". `over_disk_limit` names the containers
whose disk limit has caused an eviction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import PodState, state_of
from pistage.core.plans.plan import FailureClass


async def with_eviction_reason(
    api: KubernetesApi, name: str, uid: str, state: PodState | None, *, timeout_s: float
) -> PodState | None:
    """Return the final `state` of a pod, completed by the reason for its eviction if there was one.

    An evicted pod whose containers all exit with 0 has the phase `Succeeded`, and only an event shows the reason.
    """
    if not state or not state.end:
        return state
    if state.is_deleted or state.over_disk_limit:  # the state already shows the cause
        return state
    with suppress(KubernetesError, KubernetesGoneError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            events = await api.listed("events", fieldSelector=f"involvedObject.uid={uid},reason=Evicted")
            if events and (pod := await api.fetch("pods", name)):
                pod["status"] |= {"reason": "Evicted", "message": events[0].get("message", "")}
                return state_of(pod)
    return state


def error_for(state: PodState | None, containers: Sequence[str], reason: str, *, is_cut_off: bool) -> ExecutionError:
    """Build the error for a pod that was stopped for `reason`. `containers` are those that Pistage put into the pod.

    The class is `failure` if the task exceeded its own disk limit, and otherwise `lost`.
    """
    if state and any(name in containers for name in state.over_disk_limit):
        reason = f"the task exceeded a disk limit: {state.end}; write less, or raise it in kubernetes_template"
        return ExecutionError(FailureClass.FAILURE, reason, is_cut_off=is_cut_off)
    # Here the limit is that of a sidecar, which Pistage did not add. If no other container has a limit, Kubernetes
    # applies it to the whole pod.
    if state and state.over_disk_limit:
        reason += f"; the limit belongs to {', '.join(state.over_disk_limit)} (from kubernetes_template or a webhook)"
    return ExecutionError(FailureClass.LOST, reason, is_cut_off=is_cut_off)
