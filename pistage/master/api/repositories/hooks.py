"""Creates, tests and removes a repository's webhook at its Git provider."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from pistage.api_types.forges import AddedHook
from pistage.errors import Code, PistageError
from pistage.master.api.masters import Masters
from pistage.master.api.repositories.deliveries import HOOK_PATH
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.remotes import RegisteredForge
from pistage.master.web import http
from pistage.value import Frozen
lazy from pistage.master.repositories.forges.github import GitHubApi

_DELIVERY_WAIT_S = 10.0
_TRUST_HINT: Final = (
    "the Git provider must trust the masters' certificate: give it their ca.pem (Gitea reads it from "
    "SSL_CERT_FILE), or the output of `pistage cluster authority --pem FILE`, where FILE is the cluster key, "
    "or set public_url to a proxy that it trusts"
)


class ForgeHook(Frozen):
    """The webhook through which a Git provider notifies the masters of changes to a repository.

    `former_id` and `former_urls` identify webhooks that this cluster may have created there earlier, so that they can
    be replaced or removed.
    """

    repository: ForgeRepository
    url: str
    is_public_url: bool
    former_id: str
    former_urls: frozenset[str]

    @staticmethod
    def of(
        repository: ForgeRepository, masters: Masters, public_url: str, project: str, name: str, *, former_id: str
    ) -> ForgeHook:
        """Build the object that manages a repository's webhook at its Git provider.

        The webhook's target URL is based on `public_url` if that is set, and otherwise on this master's URL.
        """
        path = http.in_project(HOOK_PATH + name, project)
        own = masters.peers.hello().url
        bases = {public_url, own, *map(masters.url_of, masters.replica.membership.voters)}
        return ForgeHook(
            repository=repository,
            url=(public_url or own) + path,
            is_public_url=bool(public_url),
            former_id=former_id,
            former_urls=frozenset(base + path for base in bases if base),
        )

    async def make(self, secret: str) -> tuple[str, AddedHook]:
        """Create the webhook, and return its id and status. The id is "" if the provider rejects the request.

        An existing webhook is deleted first, because not every provider can update all of its fields.
        """
        shown = AddedHook(url=self.url, is_public_url=self.is_public_url, has_arrived=False, problem="", hint="")
        try:
            await self.remove()
            return await self.repository.add_hook(self.url, secret), shown | {"is_made": True}
        except PistageError as error:
            if error.code is Code.UNAVAILABLE:
                raise
            hint = (
                "the Git provider's token needs permission to manage webhooks, and the provider must be "
                "allowed to call this URL"
            )
            return "", shown | {"is_made": False, "problem": error.message, "hint": hint}

    async def remove(self) -> None:
        """Remove the webhook, and any duplicates that an interrupted request left behind."""
        for hook_id, url in (await self.repository.fetch_hooks()).items():
            if hook_id == self.former_id or url in self.former_urls:
                await self.repository.remove_hook(hook_id)

    async def try_delivery(self, hook_id: str, arrived: asyncio.Event) -> AddedHook:
        """Check whether the Git provider can reach the masters, by having the provider test a webhook.

        `hook_id` is the webhook's id at the provider, and the event `arrived` is set when the test request comes in.
        The result either confirms the arrival, or describes the problem and gives a hint.
        """
        try:
            async with asyncio.timeout(_DELIVERY_WAIT_S):
                await self.repository.send_test(hook_id)
                await arrived.wait()
        except TimeoutError:
            problem = f"no test delivery has arrived within {_DELIVERY_WAIT_S:g} s"
        except PistageError as error:
            problem = f"the test delivery has failed: {error.message}"
        else:
            return {"has_arrived": True}
        hints = ["the Git provider must be able to reach this URL", self.repository.delivery_hint]
        if self.url.startswith("https:"):
            hints.insert(0, _TRUST_HINT)
        return {"problem": problem, "hint": "; ".join(hints)}


async def fetch_app_hook(forge: RegisteredForge, *, has_missed: bool = False) -> AddedHook:
    """Return the status of the webhook that serves all repositories of a GitHub App.

    The webhook counts as confirmed once a request from GitHub (a "delivery") has reached the masters. GitHub's own log
    of deliveries can lag by minutes, so it is read only to explain why no delivery has arrived.

    Pass `has_missed` when asking on behalf of a repository that has missed a delivery. The webhook is then reported as
    unconfirmed, even if it delivers for other repositories.
    """
    assert isinstance(forge.api, GitHubApi)
    shown = AddedHook(url=forge.settings.hook_url, is_public_url=True, is_made=True)
    if forge.settings.is_hook_confirmed and not has_missed:
        return shown | {"has_arrived": True, "problem": "", "hint": ""}
    problem = None
    with suppress(PistageError, TimeoutError):
        async with asyncio.timeout(_DELIVERY_WAIT_S):
            problem = await forge.api.fetch_delivery_problem()
    hint = "GitHub must reach this URL and trust its certificate; see Advanced in the App's settings"
    awaited = "the next delivery for this repository" if has_missed else "the App's next delivery"
    return shown | {"has_arrived": False, "problem": problem or f"{awaited} has yet to arrive", "hint": hint}
