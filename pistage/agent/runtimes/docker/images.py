"""Images of the engine: pulled if missing, once for all who ask at the same time."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.attempt_images import FindLogin, failed_pull, require_image
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.shortages import is_shortage
from pistage.core.plans.plan import FailureClass, RegistryAuth

log = logging.getLogger(__name__)

_KNOWN_FOR_S = 30.0  # saves a request for the next task; a removed image is noticed when a container is created


class EngineImages:
    """Images that the engine is known to have."""

    def __init__(self, engine: Engine, *, timeout_s: float) -> None:
        self._engine = engine
        self._timeout_s = timeout_s
        self._known: dict[str, tuple[float, dict[str, Any]]] = {}
        self._locks: dict[str, asyncio.Lock] = {}

    async def ensure(self, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None) -> dict[str, Any]:
        """The engine's description of an image, pulled if missing; ExecutionError `pull` if that fails.

        Without `auth` the credentials are those of `find_login`, which is asked only if the image is pulled.
        """
        require_image(name)
        async with self._locks.setdefault(name, asyncio.Lock()):
            at, image = self._known.get(name, (0.0, {}))
            if not image or time.monotonic() - at > _KNOWN_FOR_S:
                image = await self._engine.image(name) or await self._pull(
                    name, auth if find_login is None else auth or await find_login()
                )
                self._known[name] = (time.monotonic(), image)
            return image

    def forget(self, name: str) -> None:
        """Forget an image that has been removed."""
        self._known.pop(name, None)

    async def _pull(self, name: str, auth: RegistryAuth | None) -> dict[str, Any]:
        log.info("image=%s pull", name)
        try:
            await self._engine.pull(name, auth, timeout_s=self._timeout_s)
            image = await self._engine.image(name)
        except EngineError as error:
            raise failed_pull(name, error.message, auth, is_shortage=is_shortage(error)) from None
        except EngineGoneError as gone:
            raise ExecutionError(
                FailureClass.LOST, f"the engine went away while image {name} was pulled: {gone}"
            ) from None
        if image is None:
            raise ExecutionError(FailureClass.PULL, f"image {name} was pulled, but the engine does not have it")
        return image
