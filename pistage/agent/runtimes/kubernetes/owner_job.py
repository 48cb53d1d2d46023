"""The owner Job ("anchor" in identifiers), which lets Kubernetes clean up after an agent that never returns.

This Job has no pods of its own, but owns every object that the agent creates. The agent keeps extending its deadline.
If the deadline passes, the Job fails and is deleted at once, and Kubernetes garbage-collects the agent's pods, claims,
Secrets and the ConfigMap with the supervisor.
"""

from __future__ import annotations

import base64
import math
import os
from datetime import datetime
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi, Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import LABEL
from pistage.value import replace

_OVER: Final = frozenset({"Failed", "FailureTarget", "Complete"})


class OwnerJob:
    """Maintains a Kubernetes Job that owns all objects of one agent, so that they are deleted if the agent disappears.

    The attribute `owner` identifies that Job for use in new objects. It is None until `renew` has succeeded.
    """

    def __init__(self, api: KubernetesApi, agent_id: str, *, keep_s: float) -> None:
        self._api = api
        self._agent_id = agent_id
        self._keep_s = keep_s
        self.name = f"pistage-agent-{agent_id.lower()}"
        self.owner: specs.ObjectOwner | None = None

    async def renew(self) -> None:
        """Extend the deadline of the Kubernetes Job that owns all of the agent's objects.

        If the deadline passed, Kubernetes would delete those objects. A missing Job is created, along with the
        ConfigMap that supplies pods with the step supervisor's binaries.
        """
        job = await self._api.fetch("jobs", self.name)
        if job is not None and _is_over(job):
            await self._api.delete("jobs", self.name)
            job = None
        if job is None:
            job = await self._api.create("jobs", job_of(self.name, self._agent_id, self._keep_s))
            if job is None:
                raise KubernetesGoneError(f"the Job {self.name} is still being removed")
        else:
            await self._extend_deadline(job)
        if self.owner is None or self.owner.uid != job["metadata"]["uid"]:
            self.owner = await self._ensure_program(job["metadata"])

    async def _extend_deadline(self, job: Manifest) -> None:
        # A Job's deadline counts from its start, so the new deadline is its age plus `keep_s`.
        began = (job.get("status") or {}).get("startTime") or job["metadata"]["creationTimestamp"]
        age_s = max(0.0, self._api.now_s() - datetime.fromisoformat(began).timestamp())
        later = {"spec": {"activeDeadlineSeconds": math.ceil(age_s + self._keep_s)}}
        await self._api.call("PATCH", self._api.path_of("jobs", self.name), later)

    async def _ensure_program(self, job: Manifest) -> specs.ObjectOwner:
        """Create the ConfigMap that supplies pods with the step supervisor's binaries, if it is missing.

        `job` is the metadata of the Job that owns all of the agent's Kubernetes objects. Return an `ObjectOwner` that
        identifies both the Job and the ConfigMap. The agent has no permission to read ConfigMaps, so the ConfigMap's
        name and uid are stored in an annotation on the Job.
        """
        version = supervisor.version()[:8]
        annotation = f"{LABEL}supervisor-{version}"  # its value is "NAME/UID"
        name, _, uid = (job.get("annotations") or {}).get(annotation, "").partition("/")
        name = name or f"pistage-supervisor-{os.urandom(6).hex()}-{version}"
        owner = specs.ObjectOwner(agent_id=self._agent_id, job=self.name, uid=job["uid"], program=name)
        programs = {arch: base64.b64encode(content).decode() for arch, content in supervisor.programs().items()}
        body = {"metadata": owner.metadata(name), "immutable": True, "binaryData": programs}
        made = await self._api.create("configmaps", body)
        if made:  # otherwise it exists already, and the annotation has supplied its uid
            uid = made["metadata"]["uid"]
            patch = {"metadata": {"annotations": {annotation: f"{name}/{uid}"}}}
            await self._api.call("PATCH", self._api.path_of("jobs", self.name), patch)
        if not uid:
            raise KubernetesGoneError(f"the response to creating the ConfigMap {name} was lost")
        return replace(owner, program_uid=uid)

    async def remove(self) -> None:
        """Delete the Job and everything that it owns."""
        if self.owner is not None:
            await self._api.delete("jobs", self.name)


def job_of(name: str, agent_id: str, keep_s: float) -> Manifest:
    """Return the manifest of the Job that owns an agent's Kubernetes objects, so that they are deleted with it.

    The Job expires after `keep_s` seconds. It never runs a pod, but its pod template must still pass admission control.
    """
    container = {"name": "none", "image": "none", "securityContext": specs.RESTRICTED}
    return {
        "metadata": {"name": name, "labels": specs.labels_of_agent(agent_id)},
        "spec": {
            "parallelism": 0,
            "activeDeadlineSeconds": math.ceil(keep_s),
            "ttlSecondsAfterFinished": 0,
            "template": {"spec": {"restartPolicy": "Never", "containers": [container]}},
        },
    }


def _is_over(job: Manifest) -> bool:
    conditions = (job.get("status") or {}).get("conditions") or ()
    is_finished = any(one["type"] in _OVER and one["status"] == "True" for one in conditions)
    return is_finished or "deletionTimestamp" in job["metadata"]
