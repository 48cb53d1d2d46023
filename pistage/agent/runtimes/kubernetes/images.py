"""What images say of themselves. Kubernetes does not tell, so their registries are asked, and only where it matters."""

from __future__ import annotations

import re
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration, ImagePlatform
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.common.registry.references import DIGEST, parse_reference
from pistage.agent.runtimes.kubernetes.specs import PodContainer
from pistage.value import replace

_PULLED: Final = re.compile(rf"(?:[a-z-]+://)?([^@]+)@({DIGEST})")


class PodImages:
    """The images of one pod."""

    def __init__(self, registries: RegistryClient, logins: AttemptLogins, architecture: str) -> None:
        self._registries = registries
        self._logins = logins
        self._platform = ImagePlatform(architecture=architecture)
        self._known: dict[str, ImageConfiguration] = {}

    async def of(self, container: PodContainer, image_id: str) -> ImageConfiguration:
        """That of a container, whose node calls its image `image_id`; ExecutionError `pull` if it cannot be had."""
        if container.name not in self._known:
            auth = await self._logins.login_for(container.image, container.auth)
            try:
                name = as_pulled(container.image, image_id)
                self._known[container.name] = await self._registries.configuration(name, self._platform, auth)
            except ExecutionError as failure:
                reason = f"{failure.reason}; on Kubernetes the agent asks there for its entrypoint and its user"
                raise self._logins.explained(ExecutionError(failure.failure, reason)) from None
        return self._known[container.name]


def as_pulled(image: str, image_id: str) -> str:
    """The image by the digest that its node has, which a tag may have left since; by its name if that is not told."""
    asked, pulled = parse_reference(image), _PULLED.fullmatch(image_id)
    # A node that has the same image from several repositories names any of them.
    if pulled is None or pulled[1] != str(replace(asked, tag="", digest="")):
        return image
    return str(replace(asked, digest=pulled[2]))
