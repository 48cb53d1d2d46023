"""Resolves image tags and fetches image configurations (entrypoint, user) for the kubernetes runtime.

Kubernetes does not expose an image's configuration, so it is fetched from the registry, and only when needed.

A node can only pull from a registry. If a step builds an image and does not push it, the agent therefore uploads it to
the "scratch registry". The name of such an image contains its digest. `built_digest` returns that, or "" for any other.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration, ImagePlatform
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.common.registry.references import DIGEST, parse_reference
from pistage.agent.runtimes.kubernetes.scratch_registry import scratch_login, scratch_repository
from pistage.agent.runtimes.kubernetes.specs import PodContainer
from pistage.config.services import AgentConfig
from pistage.core.plans.builds import built_digest
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import digest_in, with_digest
from pistage.value import replace
from pistage.wire import Assign

#: A node's image id, such as `docker-pullable://ghcr.io/acme/app@sha256:…`. The groups are the repository and digest.
_PULLED: Final = re.compile(rf"(?:[a-z-]+://)?([^@]+)@({DIGEST})")


class NodeSource:
    """The `ImageSource` of the kubernetes runtime.

    The agent cannot see which images the nodes have. It treats the most recently resolved digest of a name as the local
    copy, because nodes pull by digest and are likely to have that one.
    """

    is_remote = True  # other machines pull and store the images
    untraced: Container[str] = ()  # the names whose local copy may not come from a registry: none here

    def __init__(self, registries: RegistryClient, known: KnownDigests, settings: AgentConfig | None = None) -> None:
        self._registries = registries
        self._known = known
        self._settings = settings

    async def find_local(self, name: str) -> str:
        """Return a reference by digest to the image `name` without asking a registry, or "" if no digest is known."""
        if self._settings and built_digest(name):
            return f"{scratch_repository(self._settings, name)}@{built_digest(name)}"
        digest = digest_in(name) or self._known.get(name)
        return with_digest(name, digest) if digest else ""

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Ask the registry for the current digest of `name`, remember it, and return a reference by that digest.

        `local` is the result of `find_local`. `on_answer` is called before any download, to end the lookup's timeout.
        """
        digest = await self._registries.fetch_digest(parse_reference(name), auth, digest_in(local), on_answer)
        self._known.put(name, digest)
        return with_digest(name, digest)


class PodLogins(AttemptLogins):
    """The registry logins for a pod's images. An image that a step built is pulled from the scratch registry."""

    def __init__(self, assign: Assign, fetch_login: FetchLogin, settings: AgentConfig) -> None:
        super().__init__(assign, fetch_login)
        self._settings = settings

    async def login_for(self, image: str, auth: RegistryAuth | None) -> RegistryAuth | None:
        return scratch_login(self._settings) if built_digest(image) else await super().login_for(image, auth)


class PodImages:
    """Fetches and caches the image configurations, such as entrypoint and user, for one pod's containers.

    The callback `pin_of` returns the immutable reference that the attempt has chosen for an image name, or "" if there
    is none.
    """

    def __init__(
        self,
        registries: RegistryClient,
        logins: AttemptLogins,
        architecture: str,
        pin_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._pin_of = pin_of
        self._registries = registries
        self._logins = logins
        self._platform = ImagePlatform(architecture=architecture)
        self._known: dict[str, ImageConfiguration] = {}

    async def of(self, container: PodContainer, image_id: str) -> ImageConfiguration:
        """Return the configuration of a container's image, such as its entrypoint and user, as read from the registry.

        `image_id` is the id that the node reported for the image. Raise `ExecutionError` (`pull`) if the configuration
        cannot be read.
        """
        if container.name not in self._known:
            auth = await self._logins.login_for(container.image, container.auth)
            try:
                name = as_pulled(self._pin_of(container.image) or container.image, image_id)
                self._known[container.name] = await self._registries.configuration(name, self._platform, auth)
            except ExecutionError as failure:
                reason = (
                    f"{failure.reason}; on Kubernetes the agent reads an image's entrypoint and user from the registry"
                )
                raise self._logins.explained(ExecutionError(failure.failure, reason)) from None
        return self._known[container.name]


def as_pulled(image: str, image_id: str) -> str:
    """Return a reference to the exact version of `image` that a Kubernetes node pulled.

    The tag may have moved since the pull, so the result uses the digest in `image_id`, the id that the node reported.
    Return `image` unchanged if `image_id` has no digest for the same repository.
    """
    asked = parse_reference(image)
    pulled = _PULLED.fullmatch(image_id)
    if pulled is None:
        return image
    pulled_repository, pulled_digest = pulled.group(1, 2)
    asked_repository = str(replace(asked, tag="", digest=""))
    # A node that has the same image from several repositories may report any of them.
    if pulled_repository != asked_repository:
        return image
    return str(replace(asked, digest=pulled_digest))
