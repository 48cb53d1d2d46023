"""The leader's loop that keeps the webhooks at Git providers ("forges") working.

It notices when the masters' address, the setting `public_url`, differs from the address that the webhooks call. It also
renews the webhooks that are "due", which means that they wait to be created again.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from pistage.core import codec
from pistage.core.commands import NotePublicUrl, NoteWebhook
from pistage.core.repositories.settings import Forge, HookState
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.api.repositories.deliveries import HOOK_PATH
from pistage.master.api.repositories.hook_setup import HookSetup
from pistage.master.api.views.setup_problems import address_problem, public_url_known_to
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority
from pistage.master.repositories.retries import problem_of
from pistage.master.state.queries.repositories import forge_queries, repository_queries
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_ROUND_EVERY_S: Final = 120.0


class HookUpkeep(Frozen, kw_only=False):
    """Looks after the webhooks of all Git providers. Run `serve` on the leader."""

    hooks: HookSetup

    async def serve(self) -> None:
        """Check each provider's address once, and renew due webhooks, until cancelled."""
        checked: set[tuple[str, str]] = set()  # the project and name of each provider whose check has succeeded
        while True:
            if self.hooks.has_states:  # false until every master is new enough to store the state of a webhook
                with Requester(RequestPriority.POLL).acting():
                    await self._check_addresses(checked)
                    await self._renew_due()
            await asyncio.sleep(_ROUND_EVERY_S)

    async def _check_addresses(self, checked: set[tuple[str, str]]) -> None:
        async with self.hooks.replica.reader.single() as snapshot:
            forges = await forge_queries.every(snapshot)
        for project, name, spec in forges:
            if (project, name) in checked:
                continue
            error = await problem_of(self._check_address(project, name, codec.from_json(Forge, spec)))
            if error is None:  # a failed check is repeated in the next round
                checked.add((project, name))

    async def _renew_due(self) -> None:
        async with self.hooks.replica.reader.single() as snapshot:
            forges = await forge_queries.with_due_hooks(snapshot)
        for project, name in forges:
            for warning in await self.hooks.renew_due(project, name):
                log.warning("project=%s provider=%s %s", project, name, warning)

    async def _check_address(self, project: str, name: str, forge: Forge) -> None:
        """Mark a provider's webhooks as unconfirmed if they call a former `public_url`, so that the masters poll.

        The webhooks are not pointed at the new address. This cluster may be a copy of another cluster, which still
        needs them.
        """
        replica = self.hooks.replica
        public_url = self.hooks.settings.public_url
        if not public_url:
            return
        if not public_url_known_to(forge):  # releases up to 0.6.0 did not store the address that the provider was given
            called_url = await self._fetch_called_url(project, name)
            forge = replace(forge, public_url=called_url or public_url)
            await replica.propose(NotePublicUrl(project=project, name=name, public_url=forge.public_url))
        if problem := address_problem(name, forge, public_url):
            log.warning("project=%s %s", project, problem["message"])
            await replica.propose(NoteWebhook(project=project, forge=name, state=HookState.UNCONFIRMED))

    async def _fetch_called_url(self, project: str, forge: str) -> str:
        """Return the address that one of the provider's webhooks calls, or "" if it cannot be found."""
        async with self.hooks.replica.reader.single() as snapshot:
            stored = await repository_queries.of_project(snapshot, project)
        hooked = next((one for one in stored if one.settings.forge == forge and one.settings.hook_id), None)
        if hooked is None:
            return ""
        at_forge = await self.hooks.remotes.at_forge(hooked)
        if at_forge is None:
            return ""
        try:
            urls = await at_forge.fetch_hooks()
        except PistageError as error:
            if error.code in TRANSIENT_CODES:
                raise
            return ""
        # A webhook's URL consists of the masters' address, `HOOK_PATH` and the repository's name.
        base, hook_path, _ = urls.get(hooked.settings.hook_id, "").partition(HOOK_PATH)
        return base if hook_path else ""
