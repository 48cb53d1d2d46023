"""Builds the Kubernetes manifests of pods, volume claims and pull Secrets. No other module defines them.

A pipeline file controls only images, resource limits, host names and claim mounts. Its commands, variables and secrets
appear in no pod spec, and it cannot set any other field. Only the container of a private engine is privileged.

A pod has up to three layers of settings, and later ones win: Pistage's defaults, the administrator's pod template, and
the fields that Pistage requires. The template's only container is the base of every container.

Process 1 of each container is `PROGRAM hold`. `PROGRAM` is the step supervisor, a small static program through which
the agent runs commands. Its `hold` mode, which is unrelated to debugging, enforces the pod's lease: it stops all
commands at the deadline in the lease file, which the agent keeps extending.

Volumes are named `KIND-OWNER`. For example, `workspace-all` is shared, `output-s0` belongs to the first service's
container, and `claim-0` is the first claim that the task mounts. A task's "own" claims are those that the agent creates
for its run. Their names start with `pistage-`, which the names of external claims may not.
"""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import programs
from pistage.agent.runtimes.common.containers import SECRETS, SERVICE_WORKSPACE, WORKSPACE, workspace_target
from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.common.private_engine import DATA, ENGINE, SHARED, engine_of, reaches_engine
from pistage.agent.runtimes.common.volumes import SEEDED
from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.api.pod_states import LABEL
from pistage.agent.runtimes.kubernetes.quotas import parse_quantity
from pistage.agent.runtimes.kubernetes.template import merged
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.demand import REFUSALS, traits_of
from pistage.core.model import Trait
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Context, RegistryAuth, Resources, Service, Task
from pistage.core.plans.registries import DOCKER_HUB
from pistage.core.plans.users import numbers_of
from pistage.core.runtimes import PullPolicy
from pistage.value import Frozen
from pistage.wire import Assign

PROGRAM: Final = "/.pistage-program/supervisor"
SPOOLS: Final = "/.pistage"  # where a container keeps the output of its commands
HOME: Final = f"{SPOOLS}/home"
_PULL_POLICIES: Final[Mapping[PullPolicy | None, str]] = {PullPolicy.ALWAYS: "Always", PullPolicy.NEVER: "Never"}
#: The name prefix of a "seeder": an init container that fills a container's new claims with the files that its image
#: has at the mount paths, as Docker does for a new volume.
SEEDER: Final = "volumes-of-"
CLAIMS: Final = "persistentvolumeclaims"
RESTRICTED: Final[Manifest] = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
_LEASE_DIRECTORY: Final = "/.pistage-pod"  # has the lease file, which all containers of a pod share
#: Replaces these fields of a private engine's container. Every container can write to the lease directory, so the
#: privileged supervisor must not open the links and devices that it finds there.
_ENGINE_FIELDS: Final[Manifest] = {
    "securityContext": {"privileged": True, "runAsUser": 0, "runAsGroup": 0, "runAsNonRoot": False},
    "command": [
        "/bin/sh",
        "-ec",
        f'mount -o remount,bind,nodev,nosymfollow {_LEASE_DIRECTORY}; exec "$0" hold',
        PROGRAM,
    ],
}
#: What an operator must change before pods can have a private engine.
ALLOW_ENGINES: Final = (
    "`build` and `docker: true` need `kubernetes_security: baseline` and a namespace that admits privileged pods, "
    "such as one with the label pod-security.kubernetes.io/enforce=privileged"
)
#: The fields of a security context that admission control may assign. The agent learns their values from a dry run.
IDS: Final = ("runAsUser", "runAsGroup", "fsGroup")
_NAME_PREFIX: Final = "pistage-"
_ARCH: Final = "kubernetes.io/arch"
#: A valid claim name, such as `build-cache`: at most 253 characters, with a letter or digit at both ends.
_CLAIM_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
#: Minimum requests for a task that reserves nothing, so that the Kubernetes scheduler does not treat it as free.
_CPUS_MILLI_LEAST: Final = 10
_MEMORY_BYTES_LEAST: Final = 32 * limits.MIB
#: Opt out of service mesh proxies, which would keep the pod alive, and of eviction by autoscalers. A template may
#: override these defaults.
_DEFAULTS: Final[Manifest] = {
    "metadata": {
        "labels": {"sidecar.istio.io/inject": "false"},
        "annotations": {
            "linkerd.io/inject": "disabled",
            "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
            "karpenter.sh/do-not-disrupt": "true",
        },
    },
    "spec": {"enableServiceLinks": False, "nodeSelector": {"kubernetes.io/os": "linux"}},
}


class ObjectOwner(Frozen):
    """Identifies the Kubernetes Job that owns all objects that the agent creates.

    `job` and `uid` are the Job's name and uid. `program` and `program_uid` identify the ConfigMap that supplies pods
    with the step supervisor's binaries.
    """

    agent_id: str
    job: str
    uid: str
    program: str
    program_uid: str = ""

    def metadata(self, name: str, **labels: str) -> Manifest:
        """Return the `metadata` for a new Kubernetes object, with the agent's labels.

        The agent's Job owns the object, so Kubernetes deletes the object when that Job is deleted.
        """
        return {
            "name": name,
            "labels": labels_of_agent(self.agent_id) | {LABEL + key: value for key, value in labels.items()},
            "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": self.job, "uid": self.uid}],
        }


class PodContainer(Frozen):
    """Describes one container in an attempt's pod.

    A container for steps has `context` set, and a service container has `service` set. If `switches` is true, the
    container runs as root, and each command switches to its step's user. Otherwise all commands run as `user`, or as
    the image's user.
    """

    name: str
    image: str
    auth: RegistryAuth | None
    context: Context | None = None
    user: str | None = None
    switches: bool = False
    service: Service | None = None

    @property
    def asked(self) -> Context | Service:
        """Return the pipeline's settings for this container, such as the image and resource limits.

        The result is a `Context` for a container that runs steps, and a `Service` for a service container.
        """
        return self.context or self.service or Context(id=self.name, image=self.image)


def labels_of_agent(agent_id: str) -> dict[str, str]:
    """Return the labels for every Kubernetes object that an agent creates."""
    return {"app.kubernetes.io/managed-by": "pistage", f"{LABEL}agent": agent_id}


def pod_name(assign: Assign) -> str:
    """Return the name of an attempt's pod."""
    return _NAME_PREFIX + assign.attempt_id.lower()


def architecture_of(settings: AgentConfig, template: Manifest) -> str:
    """Return the CPU architecture of the nodes on which a pod must run, such as `amd64`.

    The agent chooses the architecture in advance, because the pod needs the matching binary of the step supervisor.
    """
    chosen = template.get("spec", {}).get("nodeSelector", {}).get(_ARCH)
    return str(chosen or settings.labels.get("arch") or supervisor.of_this_machine().name)


def pull_policy_in(template: Manifest) -> str | None:
    """Return the `imagePullPolicy` that a template gives to the containers of tasks."""
    (template_container,) = template.get("spec", {}).get("containers") or [{}]
    policy: str | None = template_container.get("imagePullPolicy")
    return policy


def unsupported_traits(settings: AgentConfig) -> tuple[Trait, ...]:
    """Return the task features that this agent's pods cannot provide."""
    by_security = (Trait.USERS, Trait.PRIVATE_ENGINE) if settings.kubernetes_security == "restricted" else ()
    return (Trait.BINDS, Trait.NETWORKS, Trait.SHARED_GPUS, Trait.SAME_PORTS, *by_security)


def refuse_unless_possible(assign: Assign, settings: AgentConfig) -> None:
    """Raise `ExecutionError` (`refused`) if the task needs something that a pod cannot provide, such as an external
    network.

    This is a final check: the masters already know most of these restrictions, and avoid assigning such tasks to this
    agent.
    """
    task = assign.task
    unsupported = unsupported_traits(settings)
    for trait in traits_of(task):
        if trait in unsupported:
            raise refused(f"an agent on Kubernetes {REFUSALS[trait]}")
    joined = {one.network for context in task.contexts for one in context.networks}
    for network in assign.networks:
        if network.is_external and network.name in joined:
            raise refused(
                f"an agent on Kubernetes has no network {network.name}: a task's containers use the pod network"
            )
    if not all(one.image for one in containers_of(task, settings)):
        raise refused("this agent runs steps in containers, and the step names no image")


def containers_of(task: Task, settings: AgentConfig) -> list[PodContainer]:
    """Return the containers that a task's pod needs, for its steps, its services and its private engine.

    A container whose steps are all skipped is omitted, so that its image is not pulled.
    """
    may_use_root = settings.kubernetes_security != "restricted"
    found = _step_containers(task, may_use_root=may_use_root)
    for number, service in enumerate(task.services):
        found.append(_service_container(f"s{number}", service, may_use_root=may_use_root))
    engine = engine_of(task)
    if engine is not None:
        found.append(PodContainer(name=ENGINE, image=engine.image, auth=None, context=engine))
    return found


def claims_of(assign: Assign, agent_id: str) -> dict[str, str]:
    """Return the claim name for each volume that the task mounts.

    Claim names include part of the agent's id, because agents may share a namespace and each deletes its own claims.
    Raise `ExecutionError` (`refused`) for a volume that tasks may not use.
    """
    own = f"{_NAME_PREFIX}{assign.run_id}-{agent_id[-8:]}".lower()
    mounts = (mount for container in assign.task.containers for mount in container.mounts)
    mounted = {mount.source for mount in mounts if mount.kind == "volume"}
    claims = {}
    for at, volume in assign.numbered_volumes:
        if volume.name not in mounted:
            continue
        if volume.is_external and volume.name.startswith(_NAME_PREFIX):
            raise refused(f"the volume {volume.name} belongs to another run")
        if volume.is_external and not _CLAIM_NAME.fullmatch(volume.name):
            raise refused(f"{volume.name!r} is not a valid claim name")
        claims[volume.name] = volume.name if volume.is_external else f"{own}-{at}"
    undeclared = mounted - claims.keys()
    if undeclared:
        raise refused(f"the plan declares no volume {min(undeclared)!r}")
    return claims


def own_claims(assign: Assign, agent_id: str) -> list[str]:
    """Return the names of the PersistentVolumeClaims that the agent must create for the task's volumes.

    Volumes that the pipeline declares as external are omitted.
    """
    return [claim for claim in claims_of(assign, agent_id).values() if claim.startswith(_NAME_PREFIX)]


def claim_of(name: str, assign: Assign, owner: ObjectOwner, settings: AgentConfig) -> Manifest:
    """Return the PersistentVolumeClaim manifest for one of a run's volumes."""
    spec = {
        "accessModes": [settings.kubernetes_volume_access],
        "resources": {"requests": {"storage": str(settings.kubernetes_volume_size)}},
        "storageClassName": settings.kubernetes_volume_class or None,
    }
    return {"metadata": owner.metadata(name, cluster=assign.cluster_id, run=assign.run_id), "spec": spec}


def pull_secret_of(name: str, registry: str, auth: RegistryAuth, owner: ObjectOwner) -> Manifest:
    """Return the manifest of an image pull Secret for a registry."""
    address = "https://index.docker.io/v1/" if registry == DOCKER_HUB else registry
    pair = base64.b64encode(f"{auth.username}:{auth.password}".encode()).decode()
    return {
        "metadata": owner.metadata(name),
        "type": "kubernetes.io/dockerconfigjson",
        "immutable": True,
        "stringData": {".dockerconfigjson": json.dumps({"auths": {address: {"auth": pair}}})},
    }


def pod_of(
    assign: Assign,
    settings: AgentConfig,
    template: Manifest,
    owner: ObjectOwner,
    *,
    logins: Sequence[str] = (),
    assigned: Mapping[str, int] | None = None,
) -> Manifest:
    """Return the manifest of an attempt's pod.

    `template` is the administrator's pod template for the task. `logins` names the image pull Secrets. `assigned` holds
    the ids that admission control fills in, such as `runAsUser`. The manifest omits those ids, unless the task
    specifies a user.
    """
    default_ids = _default_ids(settings, assigned or {})
    task = assign.task
    claims = claims_of(assign, owner.agent_id)
    architecture = architecture_of(settings, template)

    base = _base_pod(assign, settings, template, architecture, default_ids=default_ids, agent_id=owner.agent_id)
    # The template's container and volumes are not merged like its other fields, so take them out.
    base_spec = dict(base["spec"])
    (template_container,) = base_spec.pop("containers", None) or [{}]
    template_volumes = {one["name"]: one for one in base_spec.pop("volumes", ())}

    containers = containers_of(task, settings)
    # The Nth entry of `claims` becomes the pod's volume `claim-N`.
    volume_names = list(claims.keys())
    claim_names = list(claims.values())
    mounts = {one.name: list(_mounts(one, task, volume_names)) for one in containers}
    mounted_names = {mount["name"] for container_mounts in mounts.values() for mount in container_mounts}
    volumes = [
        *_volumes(mounted_names, template_volumes, containers),
        *_claim_volumes(claim_names),
        _supervisor_volume(owner.program, architecture),
    ]
    resources = _resources(containers, task.resources, template_container.get("resources") or {}, settings)
    required: Manifest = {
        # If the kernel kills a whole container, it must restart so that the agent can read its commands' output files.
        # The policy `Never` would prevent that.
        "restartPolicy": "OnFailure",
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": math.ceil(settings.stop_grace),
        "imagePullSecrets": [{"name": name} for name in logins],
        "hostAliases": _host_aliases(task),
        "volumes": volumes,
        "containers": [
            _container_manifest(
                one, settings, template_container, default_ids, mounts=mounts[one.name], resources=resources[one.name]
            )
            for one in containers
        ],
    }
    required |= _seeders(task, required["containers"], claim_names, assigned or {})
    return {"metadata": merged(base["metadata"], _pod_metadata(assign, owner)), "spec": merged(base_spec, required)}


def _base_pod(
    assign: Assign,
    settings: AgentConfig,
    template: Manifest,
    architecture: str,
    *,
    default_ids: Mapping[str, int],
    agent_id: str,
) -> Manifest:
    """Return the first two layers of a pod: Pistage's defaults, overridden by the administrator's template."""
    defaults = merged(_DEFAULTS, {"spec": {"nodeSelector": {_ARCH: architecture}}})
    base: Manifest = merged(defaults, template)
    if own_claims(assign, agent_id):
        base = merged(_own_claim_settings(assign, settings, default_ids), base)
    return base


def _step_containers(task: Task, *, may_use_root: bool) -> list[PodContainer]:
    steps = [step for step in task.steps() if step.skip_reason is None]
    if not steps:  # all are skipped, but a pod needs at least one container
        steps = list(task.steps())[:1]
    found = []
    contexts_by_id = {step.context: task.context_of(step) for step in steps}
    for context in contexts_by_id.values():
        users = [step.user for step in steps if step.context == context.id]
        user = next((one for one in users if one), None)
        switches = user is not None and may_use_root
        found.append(
            PodContainer(
                name=context.id,
                image=context.image,
                auth=context.auth,
                context=context,
                user=None if switches else user,
                switches=switches,
            )
        )
    return found


def _service_container(name: str, service: Service, *, may_use_root: bool) -> PodContainer:
    # Only root can create a service's `links`, which replace paths in its image with symbolic links.
    switches = bool(service.user or service.links) and may_use_root
    user = None if switches else service.user
    return PodContainer(
        name=name, image=service.image, auth=service.auth, user=user, switches=switches, service=service
    )


def _pod_metadata(assign: Assign, owner: ObjectOwner) -> Manifest:
    labels = {"cluster": assign.cluster_id, "run": assign.run_id, "attempt": assign.attempt_id}
    annotations = {f"{LABEL}run": f"{assign.run_name}#{assign.run_number}", f"{LABEL}task": assign.task.name}
    metadata: Manifest = owner.metadata(pod_name(assign), **labels) | {"annotations": annotations}
    if owner.program_uid:
        # `kubectl drain` requires each pod to have a controller, so name the ConfigMap as one. The owner Job cannot
        # have that role, because it would release or delete the pod.
        controller = {"apiVersion": "v1", "kind": "ConfigMap", "name": owner.program, "uid": owner.program_uid}
        metadata["ownerReferences"].append(controller | {"controller": True})
    return metadata


def _host_aliases(task: Task) -> list[Manifest]:
    """Point the host names of the task's containers at loopback, because they share the pod's network."""
    hosts = [service.name for service in task.services]
    if task.has_docker:
        hosts.append(ENGINE_HOST)
    for context in task.contexts:
        for network in context.networks:
            hosts += network.aliases
    if not hosts:
        return []
    return [{"ip": "127.0.0.1", "hostnames": sorted({host.lower() for host in hosts})}]


def _claim_volumes(claims: Iterable[str]) -> list[Manifest]:
    return [{"name": f"claim-{at}", "persistentVolumeClaim": {"claimName": claim}} for at, claim in enumerate(claims)]


def _container_manifest(
    container: PodContainer,
    settings: AgentConfig,
    template_container: Manifest,
    default_ids: Mapping[str, int],
    *,
    mounts: list[Manifest],
    resources: Manifest,
) -> Manifest:
    base = _base_container(container, settings, template_container)
    required = _required_fields(container, settings, default_ids) | {"volumeMounts": mounts}
    manifest: Manifest = merged(base, required) | {"resources": resources}
    return manifest | _ENGINE_FIELDS if container.name == ENGINE else manifest


def _seeders(
    task: Task, containers: Sequence[Manifest], claims: Sequence[str], admission_ids: Mapping[str, int]
) -> Manifest:
    """Return the pod's `initContainers` field, which fills the run's new volumes from the images, or `{}` if none."""
    own_volumes = {f"claim-{at}" for at, claim in enumerate(claims) if claim.startswith(_NAME_PREFIX)}
    # Only the first seeder finds a shared volume empty and fills it. Services go first, as on the other runtimes.
    step_containers = {context.id for context in task.contexts}
    services_first = sorted(containers, key=lambda one: one["name"] in step_containers)
    seeders = (_seeder(one, own_volumes) for one in services_first)
    found = [seeder for seeder in seeders if seeder]
    user = admission_ids.get("runAsUser")
    if user:  # an admission policy may overlook init containers
        found = [merged({"securityContext": {"runAsUser": user}}, one) for one in found]
    return {"initContainers": found} if found else {}


def _seeder(container: Manifest, own_volumes: set[str]) -> Manifest | None:
    """Return the seeder for `container`, which copies the image's files into the run's volumes that are still empty.

    `own_volumes` names the run's volumes. Return None if the container mounts none of them, or is the private engine.

    The seeder refers to the same `resources` and `securityContext` dictionaries as `container`. If the agent later
    changes those to satisfy the namespace's rules, the change therefore applies to both containers.
    """
    mounted = (one for one in container["volumeMounts"] if one["name"] in own_volumes)
    # Escape `$`, because Kubernetes expands $(NAME) in a container's command.
    targets = [(one["name"], one["mountPath"].replace("$", "$$")) for one in mounted]
    if not targets or container["name"] == ENGINE:
        return None
    supervisor_mounts = [one for one in container["volumeMounts"] if one["name"] == "pistage-program"]
    copied_fields = ("image", "imagePullPolicy", "resources", "securityContext", "terminationMessagePolicy")
    # The seeder mounts each volume below `SEEDED` instead of at its own path, where it would hide the image's files.
    command = [PROGRAM, "seed"]
    for name, path in targets:
        command += [path, f"{SEEDED}/{name}"]
    seeded_volumes = dict.fromkeys(name for name, _ in targets)  # each once, even if it is mounted at several paths
    seeded_mounts = [{"name": name, "mountPath": f"{SEEDED}/{name}"} for name in seeded_volumes]
    return {key: container[key] for key in copied_fields} | {
        "name": SEEDER + container["name"],
        "command": command,
        "volumeMounts": supervisor_mounts + seeded_mounts,
    }


def _default_ids(settings: AgentConfig, admission_ids: Mapping[str, int]) -> dict[str, int]:
    """Return the ids that the manifest sets itself, which exclude those that admission control assigns.

    All default to `kubernetes_user`. If admission assigns the user, only `fsGroup` is set, to that user's id.
    """
    user = admission_ids.get("runAsUser")
    ids = {"fsGroup": user} if user else dict.fromkeys(IDS, settings.kubernetes_user)
    return {name: one for name, one in ids.items() if name not in admission_ids}


def _own_claim_settings(assign: Assign, settings: AgentConfig, default_ids: Mapping[str, int]) -> Manifest:
    """Return the extra pod settings for a task that mounts volumes that were created for its run.

    The settings make a new volume writable by every user. They also schedule pods that share a ReadWriteOnce volume on
    the same node.
    """
    group = {"fsGroup": default_ids["fsGroup"]} if "fsGroup" in default_ids else {}
    spec: Manifest = {"securityContext": {**group, "fsGroupChangePolicy": "OnRootMismatch"}}
    if settings.kubernetes_volume_access != "ReadWriteOnce":
        return {"spec": spec}
    labels = {f"{LABEL}volumes-of": assign.run_id}
    term = {"labelSelector": {"matchLabels": labels}, "topologyKey": "kubernetes.io/hostname"}
    spec["affinity"] = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    return {"metadata": {"labels": labels}, "spec": spec}


def _base_container(container: PodContainer, settings: AgentConfig, template_container: Manifest) -> Manifest:
    """Return the base manifest for a container: Pistage's defaults plus the administrator's overrides."""
    # Only root could change the workspace's owner, and Git rejects a repository that another user owns.
    env = {"GIT_CONFIG_PARAMETERS": f"'safe.directory={WORKSPACE}'"} if container.context else {}
    if settings.kubernetes_security == "restricted" and container.user is None:
        env["HOME"] = HOME
    if container.context is None or not container.context.resources.gpus:
        env["NVIDIA_VISIBLE_DEVICES"] = "void"  # CUDA images set `all`, which some nodes honor
    defaults = {
        "terminationMessagePolicy": "FallbackToLogsOnError",  # the log only contains the supervisor's startup errors
        "env": [{"name": name, "value": value} for name, value in env.items()],
        "securityContext": {"seccompProfile": RESTRICTED["seccompProfile"]},
    }
    manifest: Manifest = merged(defaults, template_container)
    # If the administrator's template sets `Always` or `Never`, a pipeline cannot override it.
    if manifest.get("imagePullPolicy") not in {"Always", "Never"}:
        manifest["imagePullPolicy"] = _PULL_POLICIES.get(container.asked.pull, "IfNotPresent")
    return manifest


def _required_fields(container: PodContainer, settings: AgentConfig, default_ids: Mapping[str, int]) -> Manifest:
    """Return the container fields that override the template: name, image, command and security context."""
    security: Manifest = {"runAsUser": 0, "runAsGroup": 0} if container.switches else {}
    if settings.kubernetes_security == "restricted":
        requested_ids = numbers_of(container.user or "")
        fallback_ids = (default_ids.get("runAsUser"), default_ids.get("runAsGroup"))
        user, group = requested_ids or fallback_ids
        # `_base_container` sets the seccomp profile, so that the template can override it.
        security = {key: value for key, value in RESTRICTED.items() if key != "seccompProfile"}
        if user is not None:
            security["runAsUser"] = user
        if group is not None:
            security["runAsGroup"] = group
    return {"name": container.name, "image": container.image, "command": [PROGRAM, "hold"], "securityContext": security}


def _mounts(container: PodContainer, task: Task, volume_names: Sequence[str]) -> Iterator[Manifest]:
    """Yield a container's volume mounts.

    The containers of a pod share only the lease file, the volumes that the task requests and a private engine's socket.
    Nothing else is shared, because an action may have to be isolated from the pipeline that calls it.
    `volume_names` has the pipeline's names of the task's volumes, in the order of their claims.
    """
    name = container.name
    yield {"name": "pistage-program", "mountPath": PROGRAM.rpartition("/")[0], "readOnly": True}
    yield {"name": "pistage-lease", "mountPath": _LEASE_DIRECTORY}
    yield {"name": f"output-{name}", "mountPath": SPOOLS}
    yield {"name": f"shm-{name}", "mountPath": SECRETS}  # /dev/shm, which also holds the secret files
    yield {"name": f"files-{name}", "mountPath": programs.ROOT}  # /pistage
    if container.context is not None:  # it runs steps, so it gets a workspace unless it mounts a volume there
        if all(mount.target != WORKSPACE for mount in container.context.mounts):
            yield {"name": "workspace-all" if task.shares_workspace else f"workspace-{name}", "mountPath": WORKSPACE}
    elif workspace_target(task, container.asked):  # a service that may read the shared workspace
        yield {"name": "workspace-all", "mountPath": SERVICE_WORKSPACE, "readOnly": True}
    if name == ENGINE:
        yield {"name": "dockerdata-engine", "mountPath": DATA}  # /var/lib/docker
    if name == ENGINE or (container.context is not None and reaches_engine(task, container.context)):
        # The engine's socket and client.
        yield {"name": "files-socket", "mountPath": SHARED, "readOnly": name != ENGINE}
    for mount in container.asked.mounts:
        yield {
            "name": f"claim-{volume_names.index(mount.source)}",
            "mountPath": mount.target,
            "readOnly": mount.is_read_only,
        }


def _volumes(
    mounted_names: set[str], template_volumes: dict[str, Manifest], containers: Sequence[PodContainer]
) -> list[Manifest]:
    """Return the `volumes` list for the manifest of an attempt's pod.

    Pistage's own volumes are `emptyDir` by default. A template volume named `workspace`, `output`, `shm` or
    `dockerdata` replaces that default for all volumes of the same kind. The template's other volumes are kept.
    """
    default_by_kind: dict[str, Manifest] = {
        kind: {"emptyDir": {}} for kind in ("workspace", "output", "files", "dockerdata")
    }
    default_by_kind["shm"] = {"emptyDir": {"medium": "Memory", "sizeLimit": "64Mi"}}
    volumes = [source for name, source in template_volumes.items() if name not in default_by_kind]
    volumes.append({"name": "pistage-lease", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}})
    shm_sizes = {f"shm-{one.name}": one.asked.shm_bytes for one in containers}  # from the key `shm_size`, if set
    # The lease is already added, and the caller adds the claims and the supervisor. Neither branch matches those.
    for name in sorted(mounted_names):
        kind = name.partition("-")[0]
        if shm_sizes.get(name):
            volumes.append({"name": name, "emptyDir": {"medium": "Memory", "sizeLimit": str(shm_sizes[name])}})
        elif kind in default_by_kind:
            volumes.append(template_volumes.get(kind, default_by_kind[kind]) | {"name": name})
    return volumes


def _supervisor_volume(config_map: str, architecture: str) -> Manifest:
    if architecture not in supervisor.programs():
        raise refused(f"Pistage has no step supervisor for the architecture {architecture}")
    items = [{"key": architecture, "path": PROGRAM.rpartition("/")[2]}]
    return {"name": "pistage-program", "configMap": {"name": config_map, "defaultMode": 0o555, "items": items}}


def _resources(
    containers: Sequence[PodContainer], reserved: Resources, template_resources: Manifest, settings: AgentConfig
) -> dict[str, Manifest]:
    """Return the resource requests and limits of each container, by name.

    Each container has its own limits. Kubernetes sums requests, so the task's reservation is divided among the
    containers. Every container gets a request, because a quota rejects containers without one. A template's requests
    are minimums, and its limits are defaults.
    """
    unassigned = {
        "cpu": Fraction(reserved.cpus_milli or _CPUS_MILLI_LEAST, 1000),
        "memory": Fraction(reserved.memory_bytes or _MEMORY_BYTES_LEAST),
    }
    resources_by_container = {}
    # Assign requests to the containers that have limits first. A LimitRange gives the others a small default limit, and
    # would reject a request above it.
    for container in sorted(containers, key=_limited_first):
        container_limits = _limits_of(container, template_resources, settings)
        requests = dict(template_resources.get("requests") or {})
        for name, rest in unassigned.items():
            # Request all that is left of the reservation, but at least the template's request and at most the limit.
            share = max(rest, parse_quantity(requests.get(name)) or Fraction(0))
            share = min(share, parse_quantity(container_limits.get(name)) or share)
            unassigned[name] = max(Fraction(0), rest - share)
            requests[name] = f"{math.floor(share * 1000)}m" if name == "cpu" else str(math.floor(share))
        resources_by_container[container.name] = template_resources | {"requests": requests, "limits": container_limits}
    return resources_by_container


def _limits_of(container: PodContainer, template_resources: Manifest, settings: AgentConfig) -> Manifest:
    """Return a container's resource limits: those that the pipeline sets, and otherwise those of the template."""
    resources = container.asked.resources
    asked = {"cpu": f"{resources.cpus_milli}m" if resources.cpus_milli else None, "memory": resources.memory_bytes}
    asked[settings.kubernetes_gpu_resource] = resources.gpus
    container_limits: Manifest = dict(template_resources.get("limits") or {})
    container_limits |= {name: str(amount) for name, amount in asked.items() if amount}
    return container_limits


def _limited_first(container: PodContainer) -> tuple[bool, bool]:
    """Return a sort key that puts containers with a memory limit first, and breaks ties by having a CPU limit."""
    resources = container.asked.resources
    return not resources.memory_bytes, not resources.cpus_milli
