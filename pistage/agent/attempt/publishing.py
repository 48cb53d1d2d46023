"""Runs `publish` steps. The agent itself copies the image to its tags, so such a step has no container."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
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
            digest = await _ImageCopy(self, image, options).run(digest, say)
            image = f"{repository}@{digest}" if repository else ""  # empty if every tag contains a secret
        await say("\n".join(filter(None, (f"image: {image or digest}", note))))
        return {"image": image.encode(), "digest": digest.encode()}


class _ImageCopy:
    """One copy of `image` to all of `options.tags`."""

    def __init__(self, publisher: AttemptPublisher, image: str, options: BuildOptions) -> None:
        self._image = image
        self._options = options
        self._fetch_built = publisher.fetch_built
        self._client = RegistryClient(publisher.settings.registry_mirrors if publisher.settings else None)
        self._logins = AttemptLogins(publisher.assign, publisher.fetch_login)
        self._tags = [parse_reference(tag) for tag in options.tags]
        self._one_tag_per_repository = list({(tag.registry, tag.repository): tag for tag in self._tags}.values())
        # An error message names the operation that is in progress, and must not show the password of this login.
        self._operation = ""
        self._pull_login: RegistryAuth | None = None

    async def run(self, digest: str, say: Callable[[str], Awaitable[None]]) -> str:
        """Copy the image, and return its digest. Pass "" as `digest` if only a tag is known."""
        try:
            source, digest = await self._find_source(digest)
            # Push the image without tags first, so that no tag moves unless every repository has accepted the image.
            # The first repository is left out here, because the first tagged push below goes to that repository.
            for tag in self._one_tag_per_repository[1:]:
                self._operation = f"publish {tag}"
                await self._destination(tag).push(source, digest)
            for tag in self._tags:
                self._operation = f"publish {tag}"
                await self._destination(tag).push(source, digest, [tag.tag])
                await say(f"published {tag}")
        except ExecutionError as error:
            # Nothing has been published, so report the failure class `pull` instead of `lost`. A deployment that ends
            # as `lost` would pause further deployments to its environment.
            is_lost = error.failure is FailureClass.LOST
            raise ExecutionError(FailureClass.PULL if is_lost else error.failure, error.reason) from None
        except (RegistryError, OSError) as error:
            raise ExecutionError(_failure_class_of(error), self._reason_of(error)) from None
        finally:
            await self._client.close()
        return digest

    async def _find_source(self, digest: str) -> tuple[ScopedBlobs | ImageRepository, str]:
        """Return where to read the image from, and its digest.

        The source is the first of these: a destination repository that already has the digest, the blobs of an
        unpushed build, or the image's own repository.
        """
        if digest:  # a rollback must work even if the original has expired
            for tag in self._one_tag_per_repository:
                self._operation = f"publish {tag}"
                destination = self._destination(tag)
                if await _has_image(destination, digest):
                    return destination, digest
        self._operation = f"read {self._image}"
        if built_digest(self._image):
            assert self._fetch_built is not None, "an agent always has image files"
            return await self._fetch_built(self._image), digest
        self._pull_login = await self._logins.login_for(self._image, None)
        return await _open_source(self._client, self._image, self._pull_login, self._options)

    def _destination(self, tag: ImageReference) -> ImageRepository:
        return self._client.destination(tag, self._options.logins.get(tag.registry))

    def _reason_of(self, error: RegistryError | OSError) -> str:
        """Describe a failure of the current operation, without passwords."""
        reason = f"cannot {self._operation}: {error}"
        if self._logins.refusal:
            reason += f"; the stored login was not used: {self._logins.refusal}"
        for login in (self._pull_login, *self._options.logins.values()):
            reason = mask_password(reason, login)
        return truncate_end(reason, 900)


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


async def _open_source(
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
