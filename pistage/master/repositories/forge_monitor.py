"""Reports the rate limits of the Git providers' credentials, and warns of tokens that expire soon."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from contextlib import suppress
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.commands import NoteTokenExpiry, versions
from pistage.core.lifetimes import Lifetime
from pistage.core.repositories.settings import Forge
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeApi, ForgeCredentials
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.retries import problem_of
from pistage.master.state.queries.repositories import forge_queries
from pistage.master.state.timestamps import rfc3339
from pistage.remedies import RemedyCode
from pistage.value import Frozen, replace
from pistage.wire.metrics import LabelValues

log = logging.getLogger(__name__)

_CHECK_EVERY_S: Final = 6 * 3_600.0
_REQUEST_TIMEOUT_S: Final = 10.0
# A reported expiry is believed only if it is 5 minutes to 100 years away. For some tokens, GitHub has reported the
# current time instead of the expiry.
_PLAUSIBLE_REMAINING_MS: Final = range(300_000, 100 * 365 * 86_400_000)


class ForgeMonitor(Frozen, kw_only=False):
    """Watches the credentials of the Git providers that have repositories. Run `serve` on the leader."""

    replica: Replica
    remotes: Remotes

    async def serve(self) -> None:
        """Ask when each token expires, and log a warning if that is soon, until cancelled.

        The command `pistage forge add` also asks when it adds a provider. That is not enough: the provider may not have
        answered then, or may have been added by an earlier release that did not ask.
        """
        while True:
            for project, name, spec, changed_at in await self._load_forges():
                # `problem_of` returns an error instead of raising it. The check is retried in the next round.
                await problem_of(self._check(project, name, spec, changed_at))
            await asyncio.sleep(_CHECK_EVERY_S)

    async def load_samples(self) -> dict[str, list[tuple[LabelValues, float]]]:
        """Return the samples of the metrics about providers, by metric name. No request is sent."""
        samples: defaultdict[str, list[tuple[LabelValues, float]]] = defaultdict(list)
        for project, name, spec, _ in await self._load_forges():
            for token, at in _expiries_of(codec.from_json(Forge, spec)).items():
                left_s = (at - self.replica.now_ms()) / 1000
                samples["pistage_provider_token_expiry_seconds"].append(((project, name, token), left_s))
            # If the provider's credentials cannot be read, its repositories already report that.
            with suppress(PistageError):
                registered = await self.remotes.load_forge(project, name)
                for account, queue in registered.api.queues.items():
                    if (known := queue.rate_limit) is not None:
                        labels = (project, name, account)
                        samples["pistage_provider_requests_limit"].append((labels, known.limit))
                        samples["pistage_provider_requests_remaining"].append((labels, known.remaining))
        return samples

    async def _load_forges(self) -> list[Row]:
        async with self.replica.reader.single() as snapshot:
            return await forge_queries.in_use(snapshot)

    async def _check(self, project: str, name: str, spec: str, changed_at: int) -> None:
        known = codec.from_json(Forge, spec)
        registered = await self.remotes.load_forge(project, name)
        found = await with_expiries(known, registered.api, registered.credentials, self.replica.now_ms())
        for warning in expiry_warnings(name, found, self.replica.now_ms()):
            log.warning("project=%s %s", project, warning)
        if found != known and self.replica.command_version >= versions.TOKEN_EXPIRY_SINCE:
            await self.replica.propose(
                NoteTokenExpiry(
                    project=project,
                    name=name,
                    changed_at=changed_at,
                    token_expires_at=found.token_expires_at,
                    clone_token_expires_at=found.clone_token_expires_at,
                )
            )


async def with_expiries(forge: Forge, api: ForgeApi, credentials: ForgeCredentials, now_ms: int) -> Forge:
    """Ask a Git provider when its tokens expire. An expiry stays as it is unless the provider reports one."""

    async def fetch(token: str, known_at: int) -> int:
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                expiry = await api.fetch_expiry(token) if token else None
            if expiry is not None:
                expires_at = round(1000 * expiry.timestamp())
                remaining_ms = expires_at - now_ms
                if remaining_ms in _PLAUSIBLE_REMAINING_MS:
                    return expires_at
        return known_at

    return replace(
        forge,
        token_expires_at=await fetch(credentials.token, forge.token_expires_at),
        clone_token_expires_at=await fetch(credentials.clone_token, forge.clone_token_expires_at),
    )


def expiry_warnings(name: str, forge: Forge, now_ms: int) -> list[str]:
    """Return `expiry_messages`, each with the command that replaces the token."""
    advice = RemedyCode.RECONNECT_PROVIDER.of(provider=name).hint
    return [f"{message}: {advice}" for message in expiry_messages(name, forge, now_ms)]


def expiry_messages(name: str, forge: Forge, now_ms: int) -> list[str]:
    """Return a message for each token of the Git provider `name` that expires soon or has expired."""
    return [
        f"the {token} of the Git provider {name} {'expires' if at > now_ms else 'expired'} on {rfc3339(at)[:10]} (UTC)"
        for token, at in expiring_tokens(forge, now_ms).items()
    ]


def expiring_tokens(forge: Forge, now_ms: int) -> dict[str, int]:
    """Return the expiry of the provider's "token" and "clone token", for each that expires soon or has expired."""
    return {token: at for token, at in _expiries_of(forge).items() if Lifetime(ends_at=at).needs_warning(now_ms)}


def _expiries_of(forge: Forge) -> dict[str, int]:
    """Return the known expiries in milliseconds UTC, by kind of token. A stored 0 means that none is known."""
    expiries = {"token": forge.token_expires_at, "clone token": forge.clone_token_expires_at}
    return {token: at for token, at in expiries.items() if at}
