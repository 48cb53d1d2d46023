"""Restores the layer cache of a build from the masters, and stores it afterwards. Errors become warnings.

BuildKit imports and exports layers through the agent's `BuildRegistry`. For each build step, the caller calls:

1. `restore`, for the flags of the build command.
2. `has_failed` if the command fails. If the stored layers were the cause, the caller starts again with `restore`.
3. `settle_digest` and `store` if it succeeds.

The masters store the layers as one bundle (a set of files), which has three labels:

- `generation`: the id of the run that created the cache. A cache that is removed and created again gets a new one.
- `manifest`: the digest of BuildKit's cache manifest.
- `image`: the digest of the last image that was built from the layers.

Layers also stay on the agent's own disk, where BuildKit would wrongly reuse them after `pistage cache rm`, and after a
secret has changed. So each build gets a "salt", which is a hash of its secrets and the generation. A build reuses only
the layers that were built with the same salt.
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

_JOURNAL_KEY: Final = "layers:"  # journal key prefix: the `_Cache` of a step
_REPOSITORY: Final = "layers"
# Keys of `BuildRegistry.errors`: the repository, and whether the failed request was a write.
_READ_ERROR = (_REPOSITORY, False)
_WRITE_ERROR = (_REPOSITORY, True)


class _Cache(Frozen, kw_only=False):
    """The cache of one build. A field that does not apply is "". If the masters keep no layers, only `salt` is set.

    The fields are saved in the attempt's journal as a list, so that they survive a restart. Their order must stay.
    """

    salt: str
    storage_key: str = ""  # the `files_hash` under which the masters store the layers, or "" if they must not be stored
    generation: str = ""
    bundle: str = ""  # the stored layers to restore
    failed_command: str = ""  # the key of the build command that could not read the bundle
    last_image: str = ""  # the digest of the image that was last built with this cache


_UNSALTED: Final = _Cache(salt="")


class StoredLayers:
    """The layer caches of one attempt's builds. `remark` receives warnings for the user.

    `images.blobs.open(bundle)` opens a stored bundle and returns its labels. `images.about` has the attempt's id and
    fencing token, which identify the attempt in requests and events.
    """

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
        self._steps_begun_since_start: set[str] = set()

    async def restore(self, step: Step, options: BuildOptions) -> list[str]:
        """Offer a build its stored layers, and return its cache flags for `docker buildx build`."""
        is_first_call = self._entry.read(_JOURNAL_KEY + step.id) is None
        if is_first_call:
            self._steps_begun_since_start.add(step.id)
            self._save(step, await self._choose_cache(step, options))
        cache = self._cache_of(step)
        tag = _export_tag(step)
        is_fresh_run = self._assign.task.renews_layers  # set by `--fresh`
        flags = ["--no-cache"] if is_fresh_run or cache.failed_command else []
        flags += _salt_flags(cache.salt)
        self._registry.tags.setdefault(tag, "")  # the registry records a manifest only for a tag that is listed
        if cache.bundle:
            with self._errors_as_warning("restored"):
                if manifest := (await self._images.blobs.open(cache.bundle)).get("manifest"):
                    flags.append(f"--cache-from=type=registry,ref={BUILD_REGISTRY}/{_REPOSITORY}@{manifest}")
        if cache.storage_key:
            how = "type=registry,mode=max,image-manifest=true,ignore-error=true"
            flags.append(f"--cache-to={how},ref={BUILD_REGISTRY}/{_REPOSITORY}:{tag}")
        return flags

    def has_failed(self, step: Step, key: str) -> bool:
        """Return whether a build command that has failed was unable to read the stored layers.

        `key` identifies the command: the step's id, with a suffix such as "-retry1" for a retry. If the result is True,
        the caller runs the build again, and `restore` then turns the cache off.

        The failure is saved with its `key`. Asking again about the same command therefore gives True again, even after
        an agent restart, while a later command gives False.
        """
        cache = self._cache_of(step)
        if cache.bundle and (error := self._take_read_error(step)):
            self._warn_of("restored", error)
            cache = replace(cache, bundle="", last_image="", failed_command=key)
            self._save(step, cache)
        return cache.failed_command == key

    async def settle_digest(self, step: Step, digest: str, read: FetchBlob) -> dict[str, bytes]:
        """Record the image `digest` as the cache's last image, unless it is the previous image under a new digest.

        An unchanged build from stored layers can get a new digest, because BuildKit's cache loses some metadata. In
        that case, return the previous image's documents (its manifests and configuration) by digest, so that the caller
        can keep the previous digest. Otherwise return {}.
        """
        cache = self._cache_of(step)
        is_kept_by_masters = bool(cache.generation)
        if digest == cache.last_image or not is_kept_by_masters:
            return {}
        blobs = self._images.blobs
        with suppress(ExecutionError, RegistryError, OSError):  # after an error, the caller just uses the new digest
            # If anything below fails, the cache is left without a last image.
            self._save(step, replace(cache, last_image=""))
            built = await read_documents(read, digest)
            if cache.last_image:
                earlier = await read_documents(blobs.read, cache.last_image)
                if is_same_image(earlier, built):
                    self._save(step, cache)  # put back the last image, which was cleared above
                    return earlier
            for content in built.values():
                await blobs.put(content)
            self._save(step, replace(cache, last_image=digest))
        return {}

    async def store(self, step: Step, options: BuildOptions) -> None:
        """Store the layers that a successful build has exported."""
        # A build can succeed although it could not read or write its layers, so report such errors now.
        self._warn_of("restored", self._registry.errors.pop(_READ_ERROR, None))
        self._warn_of("stored", self._registry.errors.pop(_WRITE_ERROR, None))
        cache = self._cache_of(step)
        manifest = self._registry.tags.get(_export_tag(step))
        if not (cache.storage_key and manifest):  # BuildKit exports nothing if the Dockerfile adds no layer
            return
        with self._errors_as_warning("stored"):
            if await self._was_discarded(cache, step, options):
                return  # storing the layers would bring the discarded cache back
            if self._images.has_private_base:  # the layers may hold secrets, so no other Git ref may read them
                cache = replace(cache, storage_key=cache.storage_key + OWN_REF)
            await self._upload(cache, manifest)

    # --- Choosing a build's cache ---

    async def _choose_cache(self, step: Step, options: BuildOptions) -> _Cache:
        """Return the cache for a build. If none is usable, return one with a unique salt, which matches no layer."""
        with self._errors_as_warning("restored"):
            if cache := await self._reusable_cache(step, options):
                return cache
        return _Cache(salt=short_hash(self._assign.attempt_id, step.id))

    async def _reusable_cache(self, step: Step, options: BuildOptions) -> _Cache | None:
        """Return the cache that a build uses, or None if it must not reuse any layer.

        The masters keep the layers if they support that (`stores_layers`), unless the build names an image in the
        user's own registry for them (`cache_image`). Wherever the layers are, a build with secrets needs a salt.
        """
        if not options.uses_cache:
            return None
        if not self._assign.stores_layers:
            # Secrets need a salt, but these masters cannot supply the digest for it.
            return None if secrets_in_layers(step) else _UNSALTED
        if options.cache_image and not secrets_in_layers(step):
            return _UNSALTED  # without a generation and without secrets, the build needs no salt
        found = await self._look_up(step, options)
        if options.cache_image:  # the user's own registry holds the layers, so there is no generation
            return _Cache(salt=short_hash(found.secrets))
        return await self._open_stored_cache(found)

    async def _open_stored_cache(self, found: FoundLayers) -> _Cache:
        """Return the cache that the masters have found. If they have none, start a new generation."""
        labels = dict[str, str]()
        if found.bundle:
            with self._errors_as_warning("restored"):
                labels = await self._images.blobs.open(found.bundle)
        generation = labels.get("generation", self._assign.run_id)
        may_store_caches = bool(self._assign.layer_cache)  # the masters leave it empty if the run may only read caches
        cache = _Cache(
            salt=short_hash(found.secrets, generation),
            storage_key=found.files_hash if may_store_caches else "",
            generation=generation,
            bundle=found.bundle,
            last_image=labels.get("image", ""),
        )
        if cache.storage_key and not found.bundle:
            # Store the new generation at once, without layers. If this build fails, the next one then gets the same
            # salt, and can use the layers that remain on the agent's disk.
            with self._errors_as_warning("stored"):
                await self._upload(cache, manifest="")
        return cache

    # --- Requests to the masters ---

    async def _look_up(self, step: Step, options: BuildOptions) -> FoundLayers:
        """Ask the masters for the stored layers of this build, with a hash of the secrets that can end up in them.

        The response's `secrets` is a keyed digest of that hash. Unlike the hash, it is safe to store, so salts use it.
        """
        uses = secrets_in_layers(step)
        values = self._secrets.variables(step) | self._secrets.files(step)
        hashed_secrets: list[tuple[str, object]] = []
        for use in uses:
            is_token = use.name.startswith((PROVIDER_TOKEN, ID_TOKEN))  # a token has a new value in every attempt
            hashed_secrets.append((use.name, True if is_token else values[use.variable]))
        secrets = short_hash(hashed_secrets, list(options.secrets)) if uses else ""
        wanted = LayersRequest(**self._images.about, build=short_hash(self._assign.task.name, step.id), secrets=secrets)
        return await self._images.transfers.requests.layers(wanted)

    async def _was_discarded(self, cache: _Cache, step: Step, options: BuildOptions) -> bool:
        """Return whether a cache from an earlier run was removed (`cache rm`) or renewed (`--fresh`) meanwhile."""
        if cache.generation == self._assign.run_id:  # this run created the cache
            return False
        found = await self._look_up(step, options)
        if not found.bundle:
            return True
        labels = await self._images.blobs.open(found.bundle)
        return labels.get("generation") != cache.generation

    async def _upload(self, cache: _Cache, manifest: str) -> None:
        """Upload the cache as a bundle, and report the bundle to the masters if it differs from the restored one.

        The bundle holds the layers that `manifest` lists, and the documents of the last image. If `manifest` is "", the
        bundle has no layers.
        """
        parts = await self._images.blobs.parts_of(manifest) if manifest else {}
        if cache.last_image:
            for digest in await read_documents(self._images.blobs.read, cache.last_image):
                parts[digest] = self._images.blobs.sizes[digest]
        about: dict[str, Any] = {**self._images.about, "size": sum(parts.values()), "files": len(parts)}
        await self._images.transfers.announce(UploadRequest(**about))
        labels = {"generation": cache.generation, "manifest": manifest, "image": cache.last_image}
        bundle = (await self._images.blobs.store(parts, labels)).name
        if bundle != cache.bundle:
            event = CacheStored(**about, at=now_ms(), key=LAYERS_KEY, files_hash=cache.storage_key, bundle=bundle)
            await self._images.report(event)

    # --- The journal, errors and warnings ---

    def _cache_of(self, step: Step) -> _Cache:
        fields = self._entry.read(_JOURNAL_KEY + step.id)
        return _Cache(*fields) if fields else _UNSALTED

    def _save(self, step: Step, cache: _Cache) -> None:
        self._entry.write(_JOURNAL_KEY + step.id, astuple(cache))

    def _take_read_error(self, step: Step) -> Exception | None:
        """Remove and return the registry's error from reading the stored layers, if there is one."""
        # The registry's errors are lost when the agent restarts, so a restart counts as a failed read.
        has_restarted = step.id not in self._steps_begun_since_start
        restart_error = RegistryError("the agent restarted during the build") if has_restarted else None
        return self._registry.errors.pop(_READ_ERROR, restart_error)

    @contextmanager
    def _errors_as_warning(self, what: str) -> Iterator[None]:
        """Turn an error in the block into a warning that the cache was not `what`: "restored" or "stored"."""
        try:
            yield
        except (ExecutionError, RegistryError, OSError) as error:
            self._warn_of(what, error)

    def _warn_of(self, what: str, error: Exception | None) -> None:
        if error is not None:
            self._warn(failure_of(f"the layer cache was not {what}", error).reason)


def _salt_flags(salt: str) -> list[str]:
    """Return the flags that add a salt to BuildKit's cache keys, which leave out secrets.

    The salt is passed as a made-up host name, because BuildKit adds host names to the cache key of every RUN
    instruction, but not to the image. It is also the namespace of the build's cache mounts (`RUN --mount=type=cache`).
    """
    if not salt:
        return []
    return [f"--add-host={salt}.invalid:127.0.0.2", f"--build-arg=BUILDKIT_CACHE_MOUNT_NS={salt}"]


def _export_tag(step: Step) -> str:
    """Return the tag in the agent's registry to which BuildKit exports the layers of a step."""
    return short_hash(step.id)
