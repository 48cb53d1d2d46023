"""Creates the provider tokens of attempts, and revokes each one when its attempt has ended.

A provider token lets a step call the Git provider's API for the run's repository. Its name lists its permissions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from sqlite3 import Row

from pistage.core.machine import Outcome
from pistage.core.plans.secrets import permissions_in
from pistage.errors import Code, PistageError
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.remotes import Remotes, asking_for_agent
from pistage.master.state.queries import attempt_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, Hidden

log = logging.getLogger(__name__)


class _IssuedToken(Frozen):
    run_id: str
    at_forge: ForgeRepository
    token: Hidden[str]


class ProviderTokenIssuer:
    """The tokens that this master has created for running attempts. Run `serve` on every master.

    Tokens are never stored. If the master stops or a revocation fails, the token expires at the provider by itself.
    """

    def __init__(self, replica: Replica, remotes: Remotes) -> None:
        self._replica = replica
        self._remotes = remotes
        self._issued: dict[tuple[str, str], _IssuedToken] = {}  # by attempt id and name
        self._work = DueWork(replica, self._revoke_ended, is_new=self._concerns, waiting="tokens cannot be revoked yet")

    async def serve(self) -> None:
        """Revoke the tokens of attempts as they end, until cancelled."""
        await self._work.serve()

    async def create(self, attempt: Row, names: Sequence[str]) -> dict[str, str]:
        """Create the authorized tokens `names` for an attempt. Raises the errors of `ForgeRepository`.

        A repeated request gets the same tokens, so that a restarted agent can go on masking them.
        """
        if not names:
            return {}
        async with self._replica.reader.single() as snapshot:
            repository = await repository_queries.with_id(snapshot, attempt["repository_id"])
        at_forge = None if repository is None else await self._remotes.at_forge(repository)
        if repository is None or at_forge is None:
            raise PistageError(Code.FORBIDDEN, "the repository of this run was removed", hint="push a new commit")
        tokens = {}
        for name in names:
            key = (attempt["attempt_id"], name)
            if key not in self._issued:
                async with asking_for_agent():
                    token = await at_forge.create_token(repository.forge_id, permissions_in(name))
                self._issued.setdefault(key, _IssuedToken(run_id=attempt["run_id"], at_forge=at_forge, token=token))
            tokens[name] = self._issued[key].token
        return tokens

    def _concerns(self, outcome: Outcome) -> bool:
        """Return whether an applied Raft command changed a run that has a token, so that its attempt may have ended."""
        return any(one.run_id in outcome.runs for one in self._issued.values())

    async def _revoke_ended(self) -> bool:
        """Revoke the tokens of the attempts that have ended, and return whether there were any."""
        issued = list(self._issued)
        if not issued:
            return False
        async with self._replica.reader.single() as snapshot:
            ended = [
                (attempt_id, name)
                for attempt_id, name in issued
                if not await attempt_queries.is_unfinished(snapshot, attempt_id)
            ]
        await asyncio.gather(*(self._revoke(attempt_id, name) for attempt_id, name in ended))
        return bool(ended)

    async def _revoke(self, attempt_id: str, name: str) -> None:
        issued = self._issued.pop((attempt_id, name))
        try:
            await issued.at_forge.revoke_token(issued.token)
        except PistageError as refusal:
            has_expired = isinstance(refusal, ForgeRefusalError) and refusal.status == 401
            if not has_expired:
                log.warning("attempt=%s its provider token was not revoked: %s", attempt_id, refusal)
