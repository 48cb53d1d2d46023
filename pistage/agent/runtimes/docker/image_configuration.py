"""Ensures that the description of an image contains the image's configuration, such as its user and entrypoint.

With the containerd image store, Docker 28 omits the configuration and the platform if it lacks the compressed form of a
layer. Containers of such an image still get the right configuration, so it is read from one.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from pistage.agent.runtimes.common.contract import FetchLogin
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.policy import ContainerSpec
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.core.plans.plan import RegistryAuth
from pistage.wire import Assign


class ConfiguredImages(AttemptImages[dict[str, Any]]):
    """The images of one attempt, each with a `Config` that can be relied on.

    `labels` identify the attempt, so that a container is cleaned up if the agent is killed while reading from it.
    """

    def __init__(
        self,
        resources: DockerResources,
        assign: Assign,
        fetch_login: FetchLogin,
        tags: AttemptTags,
        labels: Mapping[str, str],
    ) -> None:
        super().__init__(resources.images, assign, fetch_login, tags, takes_ids=True)
        self._resources = resources
        self._labels = labels
        self._configs: dict[str, dict[str, Any]] = {}  # keyed by image id

    async def ensure(self, name: str, auth: RegistryAuth | None) -> dict[str, Any]:
        """Return the description of an image. Raise `EngineError` if its configuration cannot be determined."""
        image = await super().ensure(name, auth)
        if image.get("Os") and image.get("Config") is not None:
            return image
        if image["Id"] not in self._configs:
            try:
                self._configs[image["Id"]] = await self._fetch_config(image["Id"])
            except EngineError as error:
                self.forget(name)
                what = f"the engine did not report the user and command of image {name}"
                raise EngineError(
                    error.status, f"{what} ({error.message}); remove the image and pull it again"
                ) from None
        return image | {"Config": self._configs[image["Id"]]}

    async def _fetch_config(self, image_id: str) -> dict[str, Any]:
        try:
            return await self._fetch_from_container(image_id, None)
        except EngineError:
            # Engines reject a container if its image has neither an entrypoint nor a command, so retry with a dummy
            # command. If the image turns out to have an entrypoint, the first error had another cause: re-raise it.
            config = await self._fetch_from_container(image_id, ("none",))
            if config.get("Entrypoint"):
                raise
            return config | {"Cmd": None}

    async def _fetch_from_container(self, image_id: str, command: tuple[str, ...] | None) -> dict[str, Any]:
        """Create a container without starting it, and return its configuration."""
        engine = self._resources.engine
        name = f"pistage-inspect-{os.urandom(8).hex()}"
        spec = ContainerSpec(
            image=image_id,
            command=command,
            labels=self._labels,
            has_network=False,
            log_driver=self._resources.log_driver,
        )
        try:
            await self._resources.complete_call(engine.create(name, spec.render()))
            known = await engine.inspect(name) or {}
        finally:
            await engine.remove(name)
        if not known.get("Config"):
            raise EngineError(502, "a container of the image has no configuration either")
        return dict(known["Config"])
