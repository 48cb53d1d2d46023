"""Runs `publish` steps. The agent itself copies the image to its tags, so such a step has no container."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

from pistage.agent.attempt.builds import resolve_push
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin, refused
from pistage.agent.runtimes.common.registry.client import RegistryClient, registry_url
from pistage.agent.runtimes.common.registry.documents import RegistryError, digest_of
from pistage.agent.runtimes.common.registry.image_files import ScopedBlobs
from pistage.agent.runtimes.common.registry.logins import AttemptLogins, mask_password
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.common.registry.repository import ImageRepository, with_retries
from pistage.config.addresses import is_loopback
from pistage.config.services import AgentConfig
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.builds import built_digest
from pistage.core.plans.plan import FailureClass, RegistryAuth, Step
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
        except ExecutionError as error:  # of class `pull`, but a retry cannot help
            reason = error.reason if image else "its 'image' is empty: name the output of a build that has run"
            raise ExecutionError(FailureClass.FAILURE, f"cannot publish: {reason}") from None
        options, repository, note = await resolve_push(self.assign, step, env, self.fetch_login, masks)
        if options.pushes:
            digest = await self._copy(image, digest, options, say)
            image = repository and f"{repository}@{digest}"
        await say("\n".join(filter(None, (f"image: {image or digest}", note))))
        return {"image": image.encode(), "digest": digest.encode()}

    async def _copy(self, image: str, digest: str, options: BuildOptions, say: Callable[[str], Awaitable[None]]) -> str:
        client = RegistryClient(self.settings.registry_mirrors if self.settings else None)
        logins, auth, doing = AttemptLogins(self.assign, self.fetch_login), None, f"read {image}"
        try:
            self._check_trust(options)
            source: ScopedBlobs | ImageRepository | None = await _earlier_copy(client, digest, options)
            if source is None and built_digest(image):
                assert self.fetch_built is not None, "an agent always has image files"
                source = await self.fetch_built(image)
            elif source is None:
                auth = await logins.login_for(image, None)
                source, digest = await _open(client, image, auth, options)
            for tag in map(parse_reference, options.tags):
                doing = f"publish {tag}"
                await client.destination(tag, options.logins.get(tag.registry)).push(source, digest, [tag.tag])
                await say(f"published {tag}")
        except (RegistryError, OSError) as error:
            reason = f"cannot {doing}: {error}{logins.refusal and '; the stored login was not used: '}{logins.refusal}"
            for one in (auth, *options.logins.values()):
                reason = mask_password(reason, one)
            is_final = isinstance(error, RegistryError) and not error.is_outage
            failure = FailureClass.FAILURE if is_final else FailureClass.PULL
            raise ExecutionError(failure, truncate_end(reason, 900)) from None
        finally:
            await client.close()
        return digest

    def _check_trust(self, options: BuildOptions) -> None:
        for tag in () if self.assign.is_trusted else map(parse_reference, options.tags):
            if not (self.settings and self.settings.allow_untrusted_build):
                raise refused("an untrusted run can publish only on an agent with allow_untrusted_build")
            if is_loopback(registry_url(tag.registry, {}).host or ""):
                raise refused(f"an untrusted run cannot use the registry {tag.registry} on the agent's loopback")


async def _earlier_copy(client: RegistryClient, digest: str, options: BuildOptions) -> ImageRepository | None:
    """Return a destination that has the image already. A rollback then works even if the original has expired."""
    for tag in map(parse_reference, options.tags if digest else ()):
        repository = client.destination(tag, options.logins.get(tag.registry))
        if await with_retries(partial(repository.has_manifest, digest, digest)):
            return repository
    return None


async def _open(
    client: RegistryClient, image: str, auth: RegistryAuth | None, options: BuildOptions
) -> tuple[ImageRepository, str]:
    """Return the repository and digest of an image. The step's login is tried before `auth`, the one for pulls."""
    name = parse_reference(image)

    async def resolve(login: RegistryAuth | None) -> tuple[ImageRepository, str]:
        source = client.repository(name, login)
        manifest = await with_retries(partial(source.fetch_manifest, name.digest or name.tag))
        return source, name.digest or digest_of(manifest)

    if (own := options.logins.get(name.registry)) and auth:
        with suppress(RegistryError):
            return await resolve(own)
    return await resolve(auth or own)
