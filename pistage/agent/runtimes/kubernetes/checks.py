"""Kubernetes checks for `pistage doctor`: API server access, the agent's RBAC permissions, and pod admission."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable
from functools import partial
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.private_engine import with_engine
from pistage.agent.runtimes.kubernetes import owner_job, specs
from pistage.agent.runtimes.kubernetes.admission import PodAdmission
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi, Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import find_access
from pistage.agent.runtimes.kubernetes.api.pod_states import security_of
from pistage.agent.runtimes.kubernetes.template import PodTemplate, load_template, merged
from pistage.config.services import AgentConfig
from pistage.core.model import Trait
from pistage.core.plans.plan import Context, SequenceBlock, Service, Step, Task
from pistage.errors import PistageError
from pistage.value import replace
from pistage.wire import Assign, new_id

#: The RBAC permissions that an agent needs in its namespace, as (API group, resource, `verbs`). "" is the core group.
RIGHTS: Final = (
    ("", "pods", ("create", "delete", "get", "list", "watch")),
    ("", "pods/exec", ("create", "get")),
    ("", "events", ("list",)),
    ("", "resourcequotas", ("list",)),
    ("", "limitranges", ("list",)),
    ("", "configmaps", ("create",)),
    ("", "secrets", ("create", "delete")),
    ("", "persistentvolumeclaims", ("create", "delete", "list")),
    ("batch", "jobs", ("create", "delete", "get", "patch")),
)
_REVIEWS: Final = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_STEP_CONTAINER: Final = "c1"  # the name of the step's container in the sample pods


class ClusterFinding(NamedTuple):
    """The result of one `pistage doctor` check of a Kubernetes cluster. A non-empty `hint` marks a problem to fix."""

    name: str
    text: str
    hint: str = ""


async def examine_cluster(settings: AgentConfig) -> AsyncIterator[ClusterFinding]:
    """Check whether an agent with these settings could use the cluster, and yield the results. Nothing is created."""
    try:
        template = load_template(settings.kubernetes_template)
        api = KubernetesApi(find_access(settings, os.environ))
    except PistageError as error:
        yield ClusterFinding("kubernetes", error.message, error.hint or "correct the agent's configuration")
        return
    try:
        version = (await api.call("GET", "/version")).get("gitVersion")
        yield ClusterFinding("kubernetes", f"{api.address} answers, version {version}, namespace {api.namespace}")
        yield await _rights(api)
        async for finding in _admissions(api, settings, template):
            yield finding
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
    missing = [f"{verb} {path}" for (_, path, verb), has_right in zip(needed, allowed, strict=True) if not has_right]
    if missing == ["list limitranges"]:
        return ClusterFinding("rights", "the agent may not list limitranges, which it needs only under a LimitRange")
    if missing:
        return ClusterFinding("rights", f"the agent may not {', '.join(missing)}", "add these to its Role")
    return ClusterFinding("rights", "the agent has all required permissions")


async def _admissions(
    api: KubernetesApi, settings: AgentConfig, template: PodTemplate
) -> AsyncIterator[ClusterFinding]:
    """Check with dry runs whether Kubernetes would accept an agent's Job and pods, and yield each result."""
    agent_id = new_id()
    owner = specs.ObjectOwner(
        agent_id=agent_id, job="pistage-doctor", uid=agent_id, program="pistage-doctor", program_uid=new_id()
    )
    assign = _sample_assignment()
    task = assign.task
    job = owner_job.job_of(f"pistage-{agent_id.lower()}", agent_id, settings.kubernetes_abandon_after)
    yield await _admission("the agent's Job", api.create("jobs", job, is_dry=True))
    create = partial(PodAdmission(api, settings).create, owner=owner, is_dry=True)
    plain = await _admission("a pod", create(assign, template.pod))
    yield plain
    is_admitted = not plain.hint
    if is_admitted:
        with_service = replace(task, services=(Service(name="db", image="alpine:3"),))
        yield await _admission("a pod with a service", create(replace(assign, task=with_service), template.pod))
    if not (settings.allow_build or settings.allow_docker):
        yield ClusterFinding("private engine", f"not tried without allow_build or allow_docker; {specs.ALLOW_ENGINES}")
    elif Trait.PRIVATE_ENGINE in specs.unsupported_traits(settings):
        yield ClusterFinding("private engine", "kubernetes_security is restricted", specs.ALLOW_ENGINES)
    elif is_admitted:
        with_docker = with_engine(replace(assign, task=replace(task, has_docker=True)), settings.engine_image)
        yield await _admission("a pod with a private engine", create(with_docker, template.pod))
    for (key, _), part in template.parts.items():  # the template's extra pod settings for each label's key and value
        yield await _admission(f"a pod for the label {key}", create(assign, merged(template.pod, part)))


def _sample_assignment() -> Assign:
    """Return the assignment of a task with one trivial step, from which the dry runs build their pods."""
    body = SequenceBlock(children=(Step(id="1", name="1", context=_STEP_CONTAINER, script="true"),))
    task = Task(name="doctor", body=body, contexts=(Context(id=_STEP_CONTAINER, image="alpine:3"),))
    return Assign(
        attempt_id=new_id(),
        fence=1,
        run_id=new_id(),
        run_number=1,
        run_name="doctor",
        number=1,
        cluster_id="",
        task=task,
    )


async def _admission(name: str, dry_run: Awaitable[Manifest | None]) -> ClusterFinding:
    """Await a dry run, and report whether the object was admitted, and what admission webhooks changed in a pod."""
    try:
        admitted = await dry_run or {}
    except KubernetesError as error:
        hint = "change kubernetes_template or kubernetes_security, or the namespace's policies and quotas"
        return ClusterFinding("admission", f"{name} is refused: {error.message}", hint)
    spec = admitted.get("spec", {})
    text = f"{name} is admitted"
    shared = [key for key in ("shareProcessNamespace", "hostPID") if spec.get(key)]
    if shared:
        return ClusterFinding(
            "admission",
            f"{text} with {shared[0]}",
            "steps cannot run with that setting: exempt Pistage's pods from the webhook that adds it",
        )
    if user := security_of(admitted, _STEP_CONTAINER).get("runAsUser"):
        text += f", as user {user}"
    containers = (*spec.get("initContainers", ()), *spec.get("containers", ()))
    # Pistage's own containers all run its supervisor program, so any other container was added by someone else.
    others = [one["name"] for one in containers if specs.PROGRAM not in one.get("command", ())]
    if others:
        text += f", with other containers: {', '.join(others)}"
    return ClusterFinding("admission", text)
