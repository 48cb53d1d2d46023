"""Runs `publish` steps. The agent itself copies the image to its tags, so such a step has no container."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from pistage.agent.attempt.builds import resolve_push
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin, refused
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImageManifest, RegistryError, digest_of, read_document
from pistage.agent.runtimes.common.registry.image_files import ScopedBlobs
from pistage.agent.runtimes.common.registry.logins import AttemptLogins, mask_password
from pistage.agent.runtimes.common.registry.references import DIGEST, ImageReference, parse_reference
from pistage.agent.runtimes.common.registry.repository import ImageRepository, with_retries
from pistage.config.services import AgentConfig
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.builds import built_digest
from pistage.core.plans.plan import FailureClass, RegistryAuth, Step
from pistage.core.plans.registries import registry_of
from pistage.core.values.text import truncate_end
from pistage.value import Frozen
from pistage.wire import Assign


class AttemptPublisher(Frozen, kw_only=False):
    """Publishes the images of one attempt. `fetch_built` returns the blobs of an unpushed image."""

    assign: Assign
    settings: AgentConfig | None
    fetch_login: FetchLogin
    fetch_built: Callable[[str], Awaitable[ScopedBlobs]] | None

    async def publish(
        self, step: Step, env: Mapping[str, str], masks: Masks, say: Callable[[str], Awaitable[None]]
    ) -> dict[str, bytes]:
        """Run a step whose variables and secrets are `env`, and return its outputs. Raises ExecutionError.

        A restarted agent simply calls this again, because a push can be repeated.
        """
        assert step.publish is not None
        image = (step.publish.image.value_in(env) or "").strip()
        try:
            digest = built_digest(image) or parse_reference(image).digest
        except ExecutionError as error:  # its failure class `pull` would retry the task, but the name stays invalid
            reason = error.reason if image else "its 'image' is empty: name the output of a build that has run"
            raise ExecutionError(FailureClass.FAILURE, f"cannot publish: {reason}") from None
        options, repository, note = await resolve_push(self.assign, step, env, self.fetch_login, masks)
        if options.pushes:
            # The agent itself pushes, so the network rules for an untrusted run's containers would not apply.
            if not self.assign.is_trusted:
                raise refused("an untrusted run cannot publish: add a condition such as `when: .git.event == 'push'`")
            _check_names(image, options)
            digest = await self._copy(image, digest, options, say)
            image = f"{repository}@{digest}" if repository else ""  # empty if every tag contains a secret
        await say("\n".join(filter(None, (f"image: {image or digest}", note))))
        return {"image": image.encode(), "digest": digest.encode()}

    async def _copy(self, image: str, digest: str, options: BuildOptions, say: Callable[[str], Awaitable[None]]) -> str:
        """Copy `image` to all of `options.tags`, and return its digest. Pass "" as `digest` if only a tag is known.

        The source is the first of these: a destination repository that already has the digest, the blobs of an
        unpushed build, or the image's own repository.
        """
        client = RegistryClient(self.settings.registry_mirrors if self.settings else None)
        logins = AttemptLogins(self.assign, self.fetch_login)
        auth = None
        operation = ""  # what is in progress, for the error message
        tags = [parse_reference(one) for one in options.tags]
        repositories = list({(tag.registry, tag.repository): tag for tag in tags}.values())  # one tag of each
        source: ScopedBlobs | ImageRepository | None = None

        def destination(tag: ImageReference) -> ImageRepository:
            """Return the repository of `tag`, and make the next error message name that tag."""
            nonlocal operation
            operation = f"publish {tag}"
            return client.destination(tag, options.logins.get(tag.registry))

        try:
            if digest:  # a rollback must work even if the original has expired
                source = await _first_with_image(repositories, digest, destination)
            operation = f"read {image}"
            if source is None and built_digest(image):
                assert self.fetch_built is not None, "an agent always has image files"
                source = await self.fetch_built(image)
            elif source is None:
                auth = await logins.login_for(image, None)
                source, digest = await _open(client, image, auth, options)
            # Push the image without tags first, so that no tag moves unless every repository has accepted the image.
            # The first repository is left out here, because the first tagged push below goes to that repository.
            for target in repositories[1:]:
                await destination(target).push(source, digest)
            for tag in tags:
                await destination(tag).push(source, digest, [tag.tag])
                await say(f"published {tag}")
        except ExecutionError as error:
            # Nothing has been published, so report the failure class `pull` instead of `lost`. A deployment that ends
            # as `lost` would pause further deployments to its environment.
            is_lost = error.failure is FailureClass.LOST
            raise ExecutionError(FailureClass.PULL if is_lost else error.failure, error.reason) from None
        except (RegistryError, OSError) as error:
            reason = f"cannot {operation}: {error}"
            if logins.refusal:
                reason += f"; the stored login was not used: {logins.refusal}"
            for login in (auth, *options.logins.values()):
                reason = mask_password(reason, login)
            raise ExecutionError(_failure_class_of(error), truncate_end(reason, 900)) from None
        finally:
            await client.close()
        return digest


def _check_names(image: str, options: BuildOptions) -> None:
    """Reject a lone digest or tag, which would be taken for an official image of Docker Hub."""
    if re.fullmatch(DIGEST, image):
        raise ExecutionError(FailureClass.FAILURE, "cannot publish a digest: use the build's output 'image'")
    tag = next((one for one in options.tags if "/" not in one), "")
    if tag:
        raise ExecutionError(FailureClass.FAILURE, f"cannot publish as {tag!r}: write each tag as HOST/NAME:TAG")


def _failure_class_of(error: RegistryError | OSError) -> FailureClass:
    """Return `failure` if a registry rejected the request. Otherwise return `pull`, so that the task is retried."""
    is_final = isinstance(error, RegistryError) and not error.is_outage
    return FailureClass.FAILURE if is_final else FailureClass.PULL


async def _first_with_image(
    tags: Sequence[ImageReference], digest: str, repository_of: Callable[[ImageReference], ImageRepository]
) -> ImageRepository | None:
    """Return the first repository of `tags` that already has the image `digest`, if any."""
    for tag in tags:
        repository = repository_of(tag)
        if await _has_image(repository, digest):
            return repository
    return None


async def _has_image(repository: ImageRepository, digest: str) -> bool:
    """Return whether a repository has an image's manifest, and also the manifest of each of the image's platforms.

    The platforms' manifests have no tags, so a registry's cleanup of untagged manifests may have removed them.
    """
    if not await with_retries(partial(repository.has_manifest, digest, digest)):
        return False
    manifest = read_document(
        ImageManifest, "its manifest", await with_retries(partial(repository.fetch_manifest, digest))
    )
    parts = (one.digest for one in manifest.manifests or ())
    return all([await with_retries(partial(repository.has_manifest, one, one)) for one in parts])


async def _open(
    client: RegistryClient, image: str, auth: RegistryAuth | None, options: BuildOptions
) -> tuple[ImageRepository, str]:
    """Return the repository and digest of an image.

    The step's own login for the image's registry is tried first. The fallback is `auth`, the login for pulling images.
    """
    name = parse_reference(image)

    async def resolve(source: ImageRepository) -> tuple[ImageRepository, str]:
        manifest = await with_retries(partial(source.fetch_manifest, name.digest or name.tag))
        return source, name.digest or digest_of(manifest)

    if step_login := options.logins.get(name.registry):
        try:
            return await resolve(client.destination(name, step_login))  # a mirror must not get a login that can push
        except RegistryError as error:
            if auth is None or error.is_outage:
                raise
    is_destination = name.registry in map(registry_of, options.tags)  # a mirror's copy of a tag may be outdated
    if is_destination:
        return await resolve(client.destination(name, auth))  # bypasses the mirrors
    return await resolve(client.repository(name, auth))
