"""Connects an attempt's runtime and private engine to the built images and layers that the masters store.

The private engine is the attempt's own Docker engine, in which its `build` steps run. That engine pulls and pushes
images through the gateway, which is a registry that the agent serves. The gateway's `store` connects to the runtime
that runs the other steps: `store.adopt` gives that runtime a built image whose blobs are on the agent.

`images` manages the built images:

- `images.store` saves a newly built image, on the masters or else on the agent.
- `images.open` looks up an image on the masters, and `images.fetch` puts its blobs on the agent's disk.
- `images.owner` is a hash of the project and of whether the run is trusted. It is part of each built image's name.

A `key` identifies one execution of a step's command within the attempt.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

from pistage.agent.attempt.built_images import AttemptBuiltImages, explained, failure_of
from pistage.agent.attempt.layers import StoredLayers
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.registry.attempt_images import failed_pull
from pistage.agent.runtimes.common.registry.attempt_tags import used_images
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.references import DIGEST
from pistage.core.phases import Phase
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.builds import BUILT_REPOSITORY, built_owner
from pistage.core.plans.plan import FailureClass, Step

if TYPE_CHECKING:  # the gateway needs an HTTP server, which only some runtimes load
    from pistage.agent.runtimes.gateway.attempt import AttemptGateway

# Journal key prefix. If a command rebuilt an unchanged image, the note holds the digest from the earlier build.
_KEPT: Final = "kept-digest:"
# Two keys of `BuildResults._errors`. Each is a repository of the gateway, and whether the request was an upload.
_BUILT_IMAGE_PULL: Final = (f"library/{BUILT_REPOSITORY}", False)
_BUILT_IMAGE_UPLOAD: Final = ("image", True)


@runtime_checkable
class GatewayHost(Protocol):
    """An `Executor` whose private engine gets its images through the agent."""

    def gateway(self) -> AttemptGateway:
        """Create the attempt's gateway."""


class BuildResults:
    """Moves built images and cached layers between the masters and one attempt's runtime and private engine.

    Methods raise ExecutionError. Those that take a step do nothing until `connect` has been called. `remark` receives
    warnings.
    """

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        images: AttemptBuiltImages,
        secrets: AttemptSecrets,
        remark: Callable[[str], None],
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._executor = executor
        self.images = images
        self._secrets = secrets
        self._warn = remark
        self._gateway: AttemptGateway | None = None
        self._layers: StoredLayers | None = None
        # The last error of each kind of request that the private engine has sent to the gateway.
        self._errors: dict[tuple[str, bool], Exception] = {}

    async def provide_images(self) -> None:
        """Give the runtime the stored images from which the task starts containers.

        `images.open` returns False for an image that the masters do not store, such as `node:22`, which is skipped.
        """
        for name in used_images(self._assign.task):
            if isinstance(self._executor, GatewayHost) and await self.images.open(name):
                store = self._executor.gateway().store
                try:
                    with self._executor.pulls.time_pull_or_start(Phase.PULL):
                        async with asyncio.timeout(store.settings.pull_timeout):
                            await self.images.fetch(name)
                            await store.adopt(name)
                except (RegistryError, OSError) as error:
                    # A TimeoutError is an OSError without a message.
                    why = str(error) or "it took longer than the agent's pull_timeout"
                    # A shortage, such as a full disk, is this machine's problem, so another agent may succeed.
                    raise failed_pull(name, why, auth=None, is_shortage=isinstance(error, OSError)) from None

    def connect(self, gateway: AttemptGateway) -> None:
        """Serve the private engine through `gateway`, which must not be running yet."""
        registry = gateway.add_registry(self.images.blobs, self.images.open)
        self._gateway = gateway
        self._errors = registry.errors
        self._layers = StoredLayers(self._entry, self.images, registry, self._secrets, self._warn)

    async def prepare(self, step: Step, options: BuildOptions) -> dict[str, str]:
        """Make the cached layers of a build available, and return the variables for the build's script.

        `LAYER_FLAGS` has the flags that make the build use the layers. `IMAGE_OWNER` becomes part of the image's name.
        """
        if self._layers is None:
            return {}
        return {"IMAGE_OWNER": self.images.owner, "LAYER_FLAGS": " ".join(await self._layers.restore(step, options))}

    def check_pulls(self, *, has_failed: bool) -> None:
        """Call this after each command. If the command failed and so did a pull of a built image, raise the cause."""
        error = self._errors.pop(_BUILT_IMAGE_PULL, None)
        if error and has_failed:
            raise failure_of("the private engine could not pull a built image", error)

    def has_cache_failed(self, step: Step, key: str) -> bool:
        """Return whether the failed command `key` must run again, because it could not read its stored layers."""
        return self._layers is not None and self._layers.has_failed(step, key)

    async def store_layers(self, step: Step, options: BuildOptions) -> None:
        if self._layers is not None:
            await self._layers.store(step, options)

    async def receive_image(self, step: Step, options: BuildOptions, key: str) -> str:
        """Take the image of the successful command `key` from the engine.

        A cached build can produce the same image as an earlier build, but with other timestamps and therefore another
        digest. In that case, return the earlier digest, which the image keeps. Otherwise return "".
        """
        if self._gateway is None or self._layers is None:
            return ""
        if not options.pushes:
            await self._copy_from_engine(step, self._gateway)
        digest = await self._variable(step, "BUILD_DIGEST")
        pushes = self._gateway.pushes
        sets_own_timestamps = "SOURCE_DATE_EPOCH" in options.args
        if re.fullmatch(DIGEST, digest) and not sets_own_timestamps:
            read = pushes.blobs.read if options.pushes else self.images.blobs.read
            # Compare the image with the last one from the same layer cache. If only their digests differ, this returns
            # the earlier image's manifests and configuration. Otherwise the new image becomes the cache's last one.
            earlier_documents = await self._layers.settle_digest(step, digest, read)
            if earlier_documents:
                await self._keep_earlier_digest(key, earlier_documents, options, self._gateway)
        kept_digest = self._entry.read(_KEPT + key)  # present only if `_keep_earlier_digest` has written it
        return str(kept_digest or "")

    async def store_image(self, step: Step, options: BuildOptions) -> None:
        """Store the image of a successful build, or upload it to its registries if the build pushes."""
        if self._gateway is None:
            return
        await self._gateway.push(options)  # uploads nothing unless the build pushes
        if options.pushes:
            return
        runtime_store = self._gateway.store
        # With `keep_build_tags`, the agent's runtime gets the image under the build's tags, as after `docker build`.
        is_tagged = runtime_store.settings.keep_build_tags and self._assign.is_trusted
        name = await self._variable(step, "BUILD_IMAGE")
        await self.images.store(name, is_tagged=is_tagged)
        # Unless the assignment has the masters store images, they may stay on the agent for runs with the same owner.
        runtime_needs_image = is_tagged or self.images.stays_on_agent
        if not runtime_needs_image:
            return
        other_machines_store_images = runtime_store.own.tags.source.is_remote  # as the nodes of Kubernetes do
        if other_machines_store_images:
            return
        await self.images.fetch(name)
        try:
            await runtime_store.adopt(name, options.tags if is_tagged else ())
        except (RegistryError, OSError) as problem:
            self._warn(f"the agent's runtime did not get the built image: {problem}")

    async def _copy_from_engine(self, step: Step, gateway: AttemptGateway) -> None:
        """Make the private engine send the image that `step` has built to the agent."""
        name = await self._variable(step, "BUILD_IMAGE")
        if built_owner(name) != self.images.owner:
            raise ExecutionError(FailureClass.FAILURE, f"{name[:100]!r} is not the name of a built image")
        if not await gateway.export(name):
            error = self._errors.get(_BUILT_IMAGE_UPLOAD) or RegistryError("the private engine did not send it")
            raise failure_of("the built image could not be copied to the agent", error)

    async def _keep_earlier_digest(
        self, key: str, earlier_documents: dict[str, bytes], options: BuildOptions, gateway: AttemptGateway
    ) -> None:
        """Record that the image of the command `key` keeps the digest of an earlier build.

        `earlier_documents` maps digests to the earlier image's manifests and configuration. The first digest is that of
        the image itself. A build that pushes keeps the digest only if the gateway can push the earlier image instead.
        """
        with explained("the built image could not be copied to the agent"):
            if options.pushes and not await gateway.pushes.substitute(options, earlier_documents):
                return
            earlier_digest = next(iter(earlier_documents))
            self._entry.write(_KEPT + key, earlier_digest)

    async def _variable(self, step: Step, name: str) -> str:
        """Return a variable that the build's script has exported, or ""."""
        return (await self._executor.variables(step)).get(name, b"").decode(errors="replace")
