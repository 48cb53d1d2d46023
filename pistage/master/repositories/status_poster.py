"""Tells a forge how the runs of a repository stand: one status after the other, and of each run only the latest."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

from pistage.core import limits
from pistage.core.commands import RecordStatus
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.statuses import CommitStatus, state_and_description
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.group.replica import Replica
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries.repositories.status_queries import OpenStatus, open_statuses

log = logging.getLogger(__name__)


class StatusPoster:
    """Posts at least once: if a leader fails between a post and its record, the next one posts the same again.

    `url_of` gives the page of a run by its project and its id.
    """

    def __init__(self, replica: Replica, remotes: Remotes, url_of: Callable[[str, str], str]) -> None:
        self._replica, self._remotes, self._url_of = replica, remotes, url_of

    async def load(self, repository: StoredRepository) -> list[OpenStatus]:
        """The statuses that may still change."""
        async with self._replica.reader.single() as snapshot:
            return await open_statuses(snapshot, repository.id)

    async def post(self, repository: StoredRepository, statuses: list[OpenStatus]) -> None:
        """Post those that have changed. PistageError if one is left; one that the forge refuses holds up no other."""
        refusal = None
        for one in statuses:
            try:
                await self._post(repository, one)
            except PistageError as error:
                if error.code in TRANSIENT_CODES and not isinstance(error, ForgeRefusalError):
                    raise
                refusal = error
        if refusal is not None:
            raise refusal

    async def _post(self, repository: StoredRepository, one: OpenStatus) -> None:
        state, description = state_and_description(one.run)
        said, record = f"{state} {description}", RecordStatus(run_id=one.run_id)
        if said == one.posted and not one.problem:  # a try that failed may have arrived
            return
        url = self._url_of(repository.project, one.run_id)
        status = CommitStatus(
            commit=one.commit, context=one.context, state=state, description=description, url=url, ref=one.ref
        )
        try:
            if (at_forge := await self._remotes.at_forge(repository)) is not None:
                await at_forge.post_status(status)
        except PistageError as error:
            is_old = one.finished_at is not None and self._replica.now_ms() > one.finished_at + limits.NOTICE_AGE_MAX_MS
            if is_old or str(error) != one.problem:
                await self._replica.propose(replace(record, problem=str(error), is_final=is_old))
            if not is_old:
                raise
            log.warning("run=%s its status is given up: %s", one.run_id, error)
        else:
            await self._replica.propose(replace(record, posted=said, is_final=one.finished_at is not None))
