"""The clients through which a `RegistryMirror` reads from registries, and the logins that they use.

A request first uses the login that the masters store for the registry. If the registry refuses that, the request is
repeated with the login of a running build, and later requests to that repository use the login that worked.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.logins import AttemptLogins, mask_password
from pistage.agent.runtimes.common.registry.references import ImageReference
from pistage.agent.runtimes.common.registry.repository import ImageRepository, with_retries
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.core.plans.builds import BUILT_REPOSITORY
from pistage.core.plans.plan import RegistryAuth
from pistage.core.runtimes import PullPolicy
from pistage.value import replace

REFUSALS: Final = frozenset({401, 403, 404})  # the statuses after which another login may succeed
ANSWER_S: Final = 20.0  # engines wait 30 s for the headers of a response
_CLIENTS_MAX: Final = 64  # cached clients with their tokens; the oldest is dropped


class UpstreamClients:
    """One attempt's registry clients, by repository. `policy` returns the mirror's pull policy."""

    def __init__(self, store: GatewayStore, logins: AttemptLogins, policy: Callable[[], PullPolicy | None]) -> None:
        self.build_logins: Mapping[str, RegistryAuth] = {}  # by registry
        self._store = store
        self._logins = logins
        self._policy = policy
        self._clients: dict[str, ImageRepository] = {}
        self._used_logins: set[RegistryAuth | None] = set()

    def use_build_logins(self, logins: Mapping[str, RegistryAuth]) -> None:
        """Replace the logins of the running builds, and drop the clients, which may have the former ones."""
        self.build_logins = logins
        self._clients = {}

    def mask_passwords(self, text: str) -> str:
        """Hide the passwords of all logins that were used, which a registry's error may quote."""
        for auth in self._used_logins:
            text = mask_password(text, auth)
        return text

    async def client_for(self, reference: ImageReference, wanted: str) -> ImageRepository:
        """Return the client from which to read the tag or digest `wanted`."""
        if (name := repository_of(reference)) == BUILT_REPOSITORY:
            raise RegistryError("built images are in no registry")
        if (repository := self._clients.get(name)) is None:
            auth = await self._logins.login_for(name, auth=None)
            self._used_logins.add(auth)
            repository = self._clients[name] = self._store.registries.repository(reference, auth)
            if len(self._clients) > _CLIENTS_MAX:
                del self._clients[next(iter(self._clients))]
        if self._policy() is PullPolicy.NEVER and not repository.has_cached(wanted):
            raise RegistryError("the agent's policy is `pull: never`")
        return repository

    async def request[T](
        self, reference: ImageReference, fetch: Callable[[ImageRepository, str], Awaitable[T]], wanted: str
    ) -> T:
        """Request the tag or digest `wanted` with the retries of any pull, and with a build's login if necessary."""
        repository = await self.client_for(reference, wanted)
        try:
            async with asyncio.timeout(ANSWER_S):
                try:
                    return await with_retries(partial(fetch, repository, wanted))
                except RegistryError as error:
                    with_build_login = self._client_with_build_login(reference, error)
                    if with_build_login is None:
                        raise
                found = await with_retries(partial(fetch, with_build_login, wanted))
        except TimeoutError:
            raise timeout_error(reference) from None
        self._clients[repository_of(reference)] = with_build_login  # later requests use the login that worked
        return found

    def _client_with_build_login(self, reference: ImageReference, error: RegistryError) -> ImageRepository | None:
        """Return a client that can repeat a refused request with a build's login, or None if that is not an option."""
        registries = self._store.registries
        auth = self.build_logins.get(reference.registry)
        client = registries.repository(reference, auth)
        # A build's login may have push rights, so it is never sent to a configured registry mirror.
        is_mirror = client.origin != registries.destination(reference, auth).origin
        if error.status not in REFUSALS or auth is None or is_mirror:
            return None
        self._used_logins.add(auth)
        return client


def familiar_name(reference: ImageReference) -> str:
    """Return the short name that users write, under which Podman also finds images that it has built."""
    # `docker.io/library/alpine` becomes `alpine`, and `docker.io/acme/app` becomes `acme/app`. The prefix stays if the
    # next part would look like a registry: it has a dot or a colon, or is `localhost`.
    return re.sub(r"^docker\.io/(library/(?=[^/]+$)|(?![^/]*[.:][^/]*/|localhost/))", "", str(reference))


def repository_of(reference: ImageReference) -> str:
    return familiar_name(replace(reference, tag="", digest=""))


def timeout_error(reference: ImageReference) -> RegistryError:
    return RegistryError(f"{reference.registry} did not answer in time", pause_s=0)
