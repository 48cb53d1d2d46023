"""Checks of a cluster for `pistage doctor`: its answer, the agent's rights, and the admission of its pods."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Mapping
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.kubernetes import anchor, specs
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi, Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import find_access
from pistage.agent.runtimes.kubernetes.template import PodTemplate, load_template, merged
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import Context, SequenceBlock, Step, Task
from pistage.errors import PistageError
from pistage.value import replace
from pistage.wire import Assign, new_id

#: All that an agent does in its namespace: API group, resource, verbs.
RIGHTS: Final = (
    ("", "pods", ("create", "delete", "get", "list", "watch")),
    ("", "pods/exec", ("create", "get")),
    ("", "events", ("list",)),
    ("", "resourcequotas", ("list",)),
    ("", "configmaps", ("create",)),
    ("", "secrets", ("create", "delete")),
    ("", "persistentvolumeclaims", ("create", "delete", "list")),
    ("batch", "jobs", ("create", "delete", "get", "patch")),
)
_REVIEWS: Final = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"


class ClusterFinding(NamedTuple):
    """The result of a check. One with a `hint` needs fixing."""

    name: str
    text: str
    hint: str = ""


async def examine_cluster(settings: AgentConfig) -> AsyncIterator[ClusterFinding]:
    """Check what an agent with these settings would do. Nothing is created."""
    try:
        template, api = load_template(settings.kubernetes_template), KubernetesApi(find_access(settings, os.environ))
    except PistageError as error:
        yield ClusterFinding("kubernetes", error.message, error.hint or "correct the agent's configuration")
        return
    try:
        version = (await api.call("GET", "/version")).get("gitVersion")
        yield ClusterFinding("kubernetes", f"{api.address} answers, version {version}, namespace {api.namespace}")
        yield await _rights(api)
        for name, (kind, body) in _samples(settings, template).items():
            yield await _admission(api, name, kind, body)
    except (KubernetesError, KubernetesGoneError, ExecutionError) as error:
        yield ClusterFinding("kubernetes", f"{api.address}: {error}", "check that kubectl works with this kubeconfig")
    finally:
        await api.close()


async def _rights(api: KubernetesApi) -> ClusterFinding:
    async def is_allowed(group: str, path: str, verb: str) -> bool:
        resource, _, part = path.partition("/")
        asked = {"namespace": api.namespace, "group": group, "resource": resource, "subresource": part, "verb": verb}
        review = await api.call("POST", _REVIEWS, {"spec": {"resourceAttributes": asked}})
        return bool(review["status"]["allowed"])

    needed = [(group, path, verb) for group, path, verbs in RIGHTS for verb in verbs]
    allowed = await asyncio.gather(*(is_allowed(*one) for one in needed))
    if missing := [f"{verb} {path}" for (_, path, verb), is_so in zip(needed, allowed, strict=True) if not is_so]:
        return ClusterFinding("rights", f"the agent may not {', '.join(missing)}", "add these to its Role")
    return ClusterFinding("rights", "the agent has all that it needs")


def _samples(settings: AgentConfig, template: PodTemplate) -> Mapping[str, tuple[str, Manifest]]:
    """What an agent would create, by what it is called in a finding."""
    agent_id = new_id()
    owner = specs.ObjectOwner(agent_id=agent_id, job="pistage-doctor", uid=agent_id, program="pistage-doctor")
    body = SequenceBlock(children=(Step(id="1", name="1", context="c1", script="true"),))
    task = Task(name="doctor", body=body, contexts=(Context(id="c1", image="alpine:3"),))
    assign = Assign(
        attempt_id=new_id(),
        fence=1,
        run_id=new_id(),
        run_number=1,
        run_name="doctor",
        number=1,
        cluster_id="",
        task=task,
    )
    pods = {"a pod": template.pod} | {
        f"a pod for the label {key}": merged(template.pod, part) for (key, _), part in template.parts.items()
    }
    job = anchor.job_of(f"pistage-{agent_id.lower()}", agent_id, settings.kubernetes_abandon_after)
    return {"the agent's Job": ("jobs", job)} | {
        name: ("pods", specs.pod_of(replace(assign, attempt_id=new_id()), settings, one, owner))
        for name, one in pods.items()
    }


async def _admission(api: KubernetesApi, name: str, kind: str, body: Manifest) -> ClusterFinding:
    try:
        await api.create(kind, body, is_dry=True)
    except KubernetesError as error:
        hint = "change kubernetes_template or kubernetes_security, or the namespace's policies and quotas"
        return ClusterFinding("admission", f"{name} is refused: {error.message}", hint)
    return ClusterFinding("admission", f"{name} is admitted")
