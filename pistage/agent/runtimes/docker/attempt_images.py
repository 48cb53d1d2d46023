"""The engine's images as one attempt may pull them: with the logins that the masters keep for their registries."""

from __future__ import annotations

from typing import Any

from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.docker.images import EngineImages
from pistage.core.plans.plan import RegistryAuth
from pistage.wire import Assign


class AttemptImages:
    """Images for the containers of one attempt. A login is asked for when an image is pulled, and not kept."""

    def __init__(self, images: EngineImages, assign: Assign, fetch_login: FetchLogin) -> None:
        self._images, self._assign, self._fetch_login = images, assign, fetch_login

    async def ensure(self, name: str, auth: RegistryAuth | None) -> dict[str, Any]:
        """See `EngineImages`. Without credentials in `auth` those of the masters are used, if they have any."""
        logins = AttemptLogins(self._assign, self._fetch_login)
        if auth is not None and auth.username:
            return await self._images.ensure(name, await logins.login_for(name, auth))
        try:
            return await self._images.ensure(name, None, lambda: logins.login_for(name, None))
        except ExecutionError as failure:
            raise logins.explained(failure) from None

    def forget(self, name: str) -> None:
        """Forget an image that has been removed."""
        self._images.forget(name)
