"""The `kubernetes` runtime, which runs each attempt as a pod in one namespace of a Kubernetes cluster.

One Job, the "anchor" or "owner Job", owns all of the agent's pods. The agent keeps extending that Job's deadline, so
that Kubernetes cleans up if the agent stays away for longer than `kubernetes_abandon_after`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import AttemptNotes, Executor, FetchLogin, RuntimeOffer, no_login
from pistage.agent.runtimes.common.disk_caches import DiskCache, NeededImages
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImagePlatform
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import find_access
from pistage.agent.runtimes.kubernetes.api.pod_states import LABEL
from pistage.agent.runtimes.kubernetes.executor import KubernetesExecutor
from pistage.agent.runtimes.kubernetes.images import NodeSource
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace, translated_errors
from pistage.agent.runtimes.kubernetes.quotas import capacity_in
from pistage.agent.runtimes.kubernetes.scratch_registry import ScratchImages
from pistage.agent.runtimes.kubernetes.template import load_template
from pistage.config.services import AgentConfig
from pistage.wire import Assign

log = logging.getLogger(__name__)

_RETRY_S: Final = 2.0
_TEND_EVERY_S: Final = 30.0
_RENEWALS_MIN: Final = 5  # the owner Job's deadline is extended at least this often within `kubernetes_abandon_after`
_CLOSING_S: Final = 3.0


class KubernetesRuntime:
    """The `Runtime` that runs steps in Kubernetes pods.

    The constructor raises `PistageError` (`usage`) if the kubeconfig or the pod template is invalid.
    """

    name = "kubernetes"
    is_lasting = True

    def __init__(self, settings: AgentConfig, agent_id: Callable[[], str], lease_left_s: Callable[[], float]) -> None:
        self._settings = settings
        self._agent_id = agent_id
        self._lease_left_s = lease_left_s
        self._template = load_template(settings.kubernetes_template)
        self._api = KubernetesApi(find_access(settings, os.environ))
        self._registries = RegistryClient(settings.registry_mirrors)
        source = NodeSource(self._registries, KnownDigests(settings.data_dir / "image_digests.json"), settings)
        self._tags = TagResolver(source, settings.pull)
        platform = ImagePlatform(architecture=specs.architecture_of(settings, self._template.pod))
        files = ImageFiles(settings, lambda: platform)
        own = ScratchImages(settings, files, self._registries, self._tags)
        self._gateway = GatewayStore(settings, own, files, RegistryClient(settings.registry_mirrors, files=files))
        self._capacity = capacity_in(settings, ())
        self._background: asyncio.TaskGroup | None = None
        self._namespace: AgentNamespace | None = None
        self._services: list[asyncio.Task[None]] = []
        self._trouble = ""  # why Kubernetes cannot be used; empty while it works
        self._is_swept = False  # whether `sweep` has run; until then, no pod is treated as an orphan
        self._strays: set[str] = set()  # pods that belonged to no attempt at the last check

    @property
    def trouble(self) -> str:
        return self._trouble or (self._namespace.watch.trouble if self._namespace else "")

    @property
    def offer(self) -> RuntimeOffer:
        return RuntimeOffer(
            capacity=self._capacity,
            labels={"arch": specs.architecture_of(self._settings, self._template.pod)} | self._template.labels,
            refuses=specs.unsupported_traits(self._settings),
            lease_s=math.ceil(self._settings.kubernetes_lease),
        )

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Wait until the API server is reachable and the agent has its permissions. Log the first problem once."""
        self._background = self._tags.background = background
        namespace = AgentNamespace(self._api, self._settings, self._agent_id(), background, self._lease_left_s)
        while True:
            try:
                await namespace.watch.relist()
                await self._maintain(namespace)
                break
            except (KubernetesError, KubernetesGoneError) as error:
                self._note_trouble(error)
                await asyncio.sleep(_RETRY_S)
        self._serve(namespace)
        log.info("kubernetes=%s namespace=%s", self._api.address, self._api.namespace)

    def _serve(self, namespace: AgentNamespace) -> None:
        """Make `namespace` the current one, and start its pod watch and its periodic maintenance."""
        self._namespace = namespace
        watching = namespace.begin(namespace.watch.serve())
        maintaining = namespace.begin(self._keep_maintaining(namespace))
        self._services += [task for task in (watching, maintaining) if task is not None]

    def _current_namespace(self) -> AgentNamespace:
        """Return the `AgentNamespace`, which manages this agent's Kubernetes resources.

        A new `AgentNamespace` is created if the agent's id has changed. The id changes when two agents run from copies
        of one data directory. Each agent then gets separate pods, and a separate Job that owns those pods.
        """
        assert self._namespace is not None and self._background is not None, "it was opened"
        if self._namespace.agent_id != self._agent_id():
            self._serve(
                AgentNamespace(self._api, self._settings, self._agent_id(), self._background, self._lease_left_s)
            )
        return self._namespace

    def _note_trouble(self, error: Exception) -> None:
        trouble = f"Kubernetes at {self._api.address} cannot be used: {error}"
        if not self._trouble:
            log.warning("%s; will retry. Run `pistage doctor --kubernetes` for details.", trouble)
        self._trouble = trouble

    async def _keep_maintaining(self, namespace: AgentNamespace) -> None:
        every_s = min(_TEND_EVERY_S, self._settings.kubernetes_abandon_after / _RENEWALS_MIN)
        while namespace is self._namespace:
            needs_retry = bool(self._trouble) or namespace.anchor.owner is None
            await asyncio.sleep(_RETRY_S if needs_retry else every_s)
            try:
                await self._maintain(namespace)
                await self._remove_strays(namespace)
            except (KubernetesError, KubernetesGoneError) as error:
                self._note_trouble(error)

    async def _maintain(self, namespace: AgentNamespace) -> None:
        """Extend the owner Job's deadline, and recompute the capacity from the current quotas."""
        await namespace.anchor.renew()
        self._capacity = capacity_in(self._settings, await self._api.listed("resourcequotas"))
        self._trouble = ""

    async def _remove_strays(self, namespace: AgentNamespace) -> None:
        """Delete the agent's orphaned pods, which no attempt uses.

        A pod is deleted only if two consecutive calls find that pod unused. Orphans arise when a pod's node is gone, or
        when a request to create a pod succeeds despite being cancelled.
        """
        strays = set[str]()
        if self._is_swept:
            strays = {name for name in namespace.watch.pods if not namespace.watch.is_followed(name)}
        for name in strays & self._strays:
            if not namespace.watch.is_followed(name):  # check again, because the previous deletion took time
                await self._api.delete("pods", name, grace_s=0)
        self._strays = strays

    async def close(self) -> None:
        """Disconnect, leaving pods running. Delete the owner Job if the agent has no pods or volumes left."""
        namespace = self._namespace
        for service in self._services:
            service.cancel()
        try:
            if namespace is not None and all(pod.is_deleted for pod in namespace.watch.pods.values()):
                with suppress(KubernetesError, KubernetesGoneError, TimeoutError):
                    async with asyncio.timeout(_CLOSING_S):
                        await self._remove_anchor_if_unused(namespace)
        finally:
            await self._registries.close()
            await self._gateway.registries.close()
            await self._api.close()

    async def _remove_anchor_if_unused(self, namespace: AgentNamespace) -> None:
        """Delete the owner Job if all of the agent's volume claims and pods are gone or are being deleted."""
        kept = await self._api.listed(specs.CLAIMS, labelSelector=namespace.selector)
        kept += await self._api.listed("pods", labelSelector=namespace.selector)
        if all("deletionTimestamp" in one["metadata"] for one in kept):
            await namespace.anchor.remove()

    def notes(self, assign: Assign) -> tuple[str, ...]:
        """Return a note for the attempt's users on how steps behave differently in a pod.

        The workspace hides any files that the image has at its path. In `restricted` mode, steps also do not run as the
        image's user.
        """
        note = f"on Kubernetes, {WORKSPACE} hides the image's own files at that path"
        if self._settings.kubernetes_security == "restricted":
            user = str(self._settings.kubernetes_user)
            if "kubernetes_user" not in self._settings.model_fields_set:
                user += " or the one that the namespace assigns"
            note += f", and steps without `user` run as user {user}, regardless of their image"
        return (note,)

    def languages(self) -> tuple[str, ...]:
        """Return the script languages that can run without an image: none, since every step runs in a container."""
        return ()

    def installs(self) -> tuple[str, ...]:
        """Return the script languages for which the agent's own tools can install packages: none, since pods use the
        tools in their images.
        """
        return ()

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        return [self._gateway.files.disk_cache(needed)]

    def tag_resolver(self) -> TagResolver:
        return self._tags

    async def image_id(self, name: str) -> str | None:
        """Return None, because each node has its own images."""
        return None

    async def gpus(self) -> Sequence[Gpu]:
        """Return placeholder GPUs. Only their number matters, because Kubernetes chooses the devices."""
        is_amd = self._settings.kubernetes_gpu_resource.startswith("amd.com/")
        return [Gpu(vendor="amd" if is_amd else "nvidia", id=str(at), index=at) for at in range(self._capacity.gpus)]

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        template = self._template.of(assign.task)
        namespace = self._current_namespace()
        return KubernetesExecutor(
            namespace,
            assign,
            notebook,
            template=template,
            registries=self._registries,
            fetch_login=fetch_login,
            tags=self._tags,
            store=self._gateway,
        )

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        """Delete the agent's leftover pods and volume claims, except those of the active `attempts` and `runs`."""
        with translated_errors():
            if self._namespace is None:
                raise KubernetesGoneError(self._trouble)
            namespace = self._current_namespace()
            for name, pod in list(namespace.watch.pods.items()):
                if pod.cluster_id == cluster_id and pod.attempt_id not in attempts:
                    await self._api.delete("pods", name, grace_s=1)
            await self._sweep_claims(namespace, cluster_id, runs)
        self._is_swept = True

    async def _sweep_claims(self, namespace: AgentNamespace, cluster_id: str, runs: Collection[str]) -> None:
        """Record the volume claims of the active `runs` in `namespace.claims`, and delete all other claims."""
        selector = f"{namespace.selector},{LABEL}cluster={cluster_id}"
        for claim in await self._api.listed(specs.CLAIMS, labelSelector=selector):
            name = claim["metadata"]["name"]
            run_id = claim["metadata"]["labels"].get(f"{LABEL}run", "")
            if run_id in runs:
                is_usable = "deletionTimestamp" not in claim["metadata"]
                claims_of_run = namespace.claims.setdefault(run_id, {})
                claims_of_run.setdefault(name, is_usable)
            else:
                namespace.claims.pop(run_id, None)
                await self._api.delete(specs.CLAIMS, name)

    async def release(self, run_id: str) -> None:
        if self._namespace is not None:
            with translated_errors():
                for name in sorted(self._namespace.claims.get(run_id, ())):
                    await self._api.delete(specs.CLAIMS, name)
            self._namespace.claims.pop(run_id, None)
