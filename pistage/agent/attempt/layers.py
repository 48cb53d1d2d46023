"""Restores the layers of a build from the masters, and stores them afterwards. Errors become warnings.

BuildKit leaves secrets out of its cache keys, and the agent's data root outlives `pistage cache rm`. Each build
therefore gets a salt, as a host name: BuildKit adds that to the key of every RUN, but not to the image. The salt covers
the secrets and the cache's generation, which is the run that has started the cache. After a secret has changed or the
cache was removed, the salt differs, so the layers that remain on the agent no longer match.

BuildKit imports and exports layers through the agent's `BuildRegistry`. The masters store them as one bundle, whose
labels are the generation, the digest of BuildKit's cache manifest, and the digest of the last image built from them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from pistage.agent.attempt.built_images import AttemptBuiltImages, failure_of
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.private_engine import BUILD_REGISTRY
from pistage.agent.runtimes.common.registry.documents import FetchBlob, RegistryError
from pistage.agent.runtimes.common.registry.image_identity import is_same_image, read_documents
from pistage.core.attempt_events import CacheStored
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.build_storage import LAYERS_KEY, OWN_REF, secrets_in_layers, short_hash
from pistage.core.plans.plan import PROVIDER_TOKEN, Step
from pistage.core.plans.secrets import ID_TOKEN
from pistage.value import Frozen, astuple, replace
from pistage.wire import now_ms
from pistage.wire.stored_files import FoundLayers, LayersRequest, UploadRequest

if TYPE_CHECKING:
    from pistage.agent.runtimes.gateway.build_registry import BuildRegistry

_NOTE: Final = "layers:"  # journal key prefix: the `_Cache` of a step
_REPOSITORY: Final = "layers"
# Keys of `BuildRegistry.errors`: the repository, and whether the failed request was a write.
_READS = (_REPOSITORY, False)
_WRITES = (_REPOSITORY, True)


class _Cache(Frozen, kw_only=False):
    """The cache of one build. A field that does not apply is ""."""

    salt: str
    files_hash: str = ""  # the name under which the masters store the layers; without it, they are not stored
    generation: str = ""  # the id of the run that started the cache
    bundle: str = ""  # the stored layers to restore
    failed_try: str = ""  # the key of the command that could not read the bundle
    image: str = ""  # the digest of the image that was last built with it


class StoredLayers:
    """The layer caches of one attempt's builds. `remark` receives warnings for the user."""

    def __init__(
        self,
        entry: JournalEntry,
        images: AttemptBuiltImages,
        registry: BuildRegistry,
        secrets: AttemptSecrets,
        remark: Callable[[str], None],
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._images = images
        self._registry = registry
        self._secrets = secrets
        self._warn = remark
        self._begun: set[str] = set()  # the steps that have begun in this agent process

    async def restore(self, step: Step, options: BuildOptions) -> list[str]:
        """Offer a build its stored layers, and return its cache flags for `docker buildx build`."""
        if self._entry.read(_NOTE + step.id) is None:
            self._begun.add(step.id)
            cache = _Cache(short_hash(self._assign.attempt_id, step.id))  # matches no layer
            with self._warning("restored"):
                cache = await self._find(step, options) or cache
            self._entry.write(_NOTE + step.id, astuple(cache))
        cache = self._cache_of(step)
        tag = short_hash(step.id)
        flags = ["--no-cache"] if self._assign.task.renews_layers or cache.failed_try else []
        if cache.salt:
            flags += [f"--add-host={cache.salt}.invalid:127.0.0.2", f"--build-arg=BUILDKIT_CACHE_MOUNT_NS={cache.salt}"]
        self._registry.tags.setdefault(tag, "")  # the registry records a manifest only for a tag that is listed
        if cache.bundle:
            with self._warning("restored"):
                if manifest := (await self._images.blobs.open(cache.bundle)).get("manifest"):
                    flags.append(f"--cache-from=type=registry,ref={BUILD_REGISTRY}/{_REPOSITORY}@{manifest}")
        if cache.files_hash:
            how = "type=registry,mode=max,image-manifest=true,ignore-error=true"
            flags.append(f"--cache-to={how},ref={BUILD_REGISTRY}/{_REPOSITORY}:{tag}")
        return flags

    def has_failed(self, step: Step, key: str) -> bool:
        """Return whether the failed command `key` could not read stored layers. The build then goes without them."""
        # The registry's errors are lost when the agent restarts, so a restart counts as a failed read.
        restart_error = None if step.id in self._begun else RegistryError("the agent restarted during the build")
        cache = self._cache_of(step)
        error = self._registry.errors.pop(_READS, restart_error) if cache.bundle else None
        if error:
            self._warn_of("restored", error)
            cache = replace(cache, bundle="", image="", failed_try=key)
            self._entry.write(_NOTE + step.id, astuple(cache))
        return cache.failed_try == key

    async def settle_digest(self, step: Step, digest: str, read: FetchBlob) -> dict[str, bytes]:
        """Record the image `digest` as the cache's last image, unless it is the previous image under a new digest.

        An unchanged build from stored layers can get a new digest, because BuildKit's cache loses some metadata. In
        that case, return the previous image's documents by digest, so that the caller can keep the previous digest.
        Otherwise return {}.
        """
        cache = self._cache_of(step)
        blobs = self._images.blobs
        with suppress(ExecutionError, RegistryError, OSError):  # the new digest is valid too
            if digest == cache.image or not cache.generation:
                return {}
            # If anything below fails, the cache is left without a last image.
            self._entry.write(_NOTE + step.id, astuple(replace(cache, image="")))
            built = await read_documents(read, digest)
            if cache.image:
                earlier = await read_documents(blobs.read, cache.image)
                if is_same_image(earlier, built):
                    self._entry.write(_NOTE + step.id, astuple(cache))
                    return earlier
            for content in built.values():
                await blobs.put(content)
            self._entry.write(_NOTE + step.id, astuple(replace(cache, image=digest)))
        return {}

    async def store(self, step: Step, options: BuildOptions) -> None:
        """Store the layers that a successful build has exported."""
        self._warn_of("restored", self._registry.errors.pop(_READS, None))
        self._warn_of("stored", self._registry.errors.pop(_WRITES, None))
        cache = self._cache_of(step)
        manifest = self._registry.tags.get(short_hash(step.id))
        if not (cache.files_hash and manifest):  # BuildKit exports nothing if the Dockerfile adds no layer
            return
        with self._warning("stored"):
            # The cache of an earlier run may have been removed or renewed (`cache rm`, `--fresh`) during the build.
            # Storing the layers would undo that.
            if cache.generation != self._assign.run_id:
                bundle = (await self._ask(step, options)).bundle
                if not bundle or (await self._images.blobs.open(bundle)).get("generation") != cache.generation:
                    return
            files_hash = cache.files_hash
            if self._images.has_private_base:  # the layers may hold secrets, so no other ref may read them
                files_hash += OWN_REF
            await self._send(replace(cache, files_hash=files_hash), manifest)

    async def _ask(self, step: Step, options: BuildOptions) -> FoundLayers:
        """Ask the masters for the stored layers of this build, with a hash of the secrets that can end up in them."""
        uses = secrets_in_layers(step)
        values = self._secrets.variables(step) | self._secrets.files(step)
        tokens = (PROVIDER_TOKEN, ID_TOKEN)  # their values are new in every attempt, so True is hashed instead
        inputs = [(one.name, True if one.name.startswith(tokens) else values[one.variable]) for one in uses]
        secrets = short_hash(inputs, list(options.secrets)) if uses else ""
        wanted = LayersRequest(**self._images.about, build=short_hash(self._assign.task.name, step.id), secrets=secrets)
        return await self._images.transfers.requests.layers(wanted)

    async def _find(self, step: Step, options: BuildOptions) -> _Cache | None:
        """Return the cache that a build uses, or None if it must not reuse any layer."""
        if not options.uses_cache:
            return None
        is_kept_by_masters = self._assign.stores_layers and not options.cache_image
        if not is_kept_by_masters and not secrets_in_layers(step):
            return _Cache(salt="")  # there is neither a generation nor a secret for a salt to cover
        if not self._assign.stores_layers:
            return None
        found = await self._ask(step, options)
        if options.cache_image:
            return _Cache(salt=short_hash(found.secrets))
        bundle = ""
        labels = dict[str, str]()
        if found.bundle:
            with self._warning("restored"):
                bundle = found.bundle
                labels = await self._images.blobs.open(found.bundle)
        generation = labels.get("generation", self._assign.run_id)
        files_hash = found.files_hash if self._assign.layer_cache else ""
        cache = _Cache(
            short_hash(found.secrets, generation), files_hash, generation, bundle, image=labels.get("image", "")
        )
        if files_hash and not found.bundle:
            # Store the new generation at once, without layers. If this build fails, the next one then gets the same
            # salt, and can use the layers that remain in the data root.
            with self._warning("stored"):
                await self._send(cache, "")
        return cache

    async def _send(self, cache: _Cache, manifest: str) -> None:
        """Store the layers of `manifest` (none if it is "") and the last image's documents, and report a change."""
        parts = await self._images.blobs.parts_of(manifest) if manifest else {}
        if cache.image:
            for digest in await read_documents(self._images.blobs.read, cache.image):
                parts[digest] = self._images.blobs.sizes[digest]
        about: dict[str, Any] = {**self._images.about, "size": sum(parts.values()), "files": len(parts)}
        await self._images.transfers.announce(UploadRequest(**about))
        labels = {"generation": cache.generation, "manifest": manifest, "image": cache.image}
        bundle = (await self._images.blobs.store(parts, labels)).name
        if bundle != cache.bundle:
            event = CacheStored(**about, at=now_ms(), key=LAYERS_KEY, files_hash=cache.files_hash, bundle=bundle)
            await self._images.report(event)

    def _cache_of(self, step: Step) -> _Cache:
        fields = self._entry.read(_NOTE + step.id)
        return _Cache(*fields) if fields else _Cache(salt="")

    @contextmanager
    def _warning(self, what: str) -> Iterator[None]:
        """Turn an error in the block into a warning that the cache was not `what`: "restored" or "stored"."""
        try:
            yield
        except (ExecutionError, RegistryError, OSError) as error:
            self._warn_of(what, error)

    def _warn_of(self, what: str, error: Exception | None) -> None:
        if error is not None:
            self._warn(failure_of(f"the layer cache was not {what}", error).reason)
