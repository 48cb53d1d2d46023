"""Secret inputs: secret values that are submitted with a run, including registry passwords in pipeline files.

They are stored encrypted for as long as a run or a pipeline file refers to them.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Final

from pistage import wire
from pistage.core import limits
from pistage.core.commands import KeepGiven, versions
from pistage.core.definition.source.registry_passwords import has_passwords, without_passwords
from pistage.core.features import Feature
from pistage.core.plans.secrets import KEPT_PASSWORD, SECRET_GIVEN
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.store import SecretStore
from pistage.master.state.full_checks import FullCheck
from pistage.master.state.queries import agent_queries, secret_queries

log = logging.getLogger(__name__)

#: The name under which a value is stored: the prefix of its kind, and the 32 hex digits of `SecretInputStore.name`.
_NAME: Final = re.compile(rf"(?:{KEPT_PASSWORD}|{SECRET_GIVEN})[0-9a-f]{{32}}")
_LOOK_EVERY_S: Final = 3_600.0  # the pause before each search for references, and so the retry delay after a failure
_SEARCH_EVERY_S: Final = 86_400.0
_KEPT_MS: Final = 86_400_000  # minimum retention even if unreferenced: a run may be about to be created


class SecretInputStore:
    """Stores the secret values that are submitted with runs, and deletes unreferenced ones.

    Run `serve` on the leader.
    """

    def __init__(self, replica: Replica, store: SecretStore) -> None:
        self._replica = replica
        self._store = store
        self.has_passwords_left = True  # whether stored pipeline files may still contain plaintext passwords

    def name(self, value: str) -> str:
        """Derive an identifier from a secret value. It forms the last part of the name under which the value is stored.

        Raises PistageError `conflict` if this master has no cluster key.
        """
        return self._store.name_given(value)

    async def keep(self, project: str, values: Mapping[str, str], owner: str) -> None:
        """Encrypt and store secret values that are submitted with a run or pipeline file.

        `values` maps storage names to values.

        Call this on the leader, before the run or pipeline file that refers to them is stored.
        """
        if not values:
            return
        # An unreferenced value is deleted a day after it was stored. Skip the values that were stored in the last half
        # day. Store the others again, so that they cannot be deleted before the new reference to them exists.
        async with self._replica.reader.single() as snapshot:
            fresh = await secret_queries.set_after(snapshot, project, values, wire.now_ms() - _KEPT_MS // 2)
        new = {name: value for name, value in values.items() if name not in fresh}
        if new:
            await self._store.keep_given(project, new, owner)

    async def take_passwords(self, text: str, project: str, owner: str) -> str:
        """Store a pipeline file's registry passwords encrypted, and return the file with references in their place.

        Call this on the leader. The file is returned unchanged while any master or agent is too old to understand the
        references, or a master lacks the cluster key.
        """
        if not has_passwords(text):
            return text
        if not await self.may_take_passwords():
            self.has_passwords_left = True
            return text
        values: dict[str, str] = {}

        def name_of(password: str) -> str:
            name = KEPT_PASSWORD + self.name(password)
            values[name] = password
            return name

        changed = await asyncio.to_thread(without_passwords, text, name_of)
        if changed != text:
            await self.keep(project, values, owner)
        return changed

    async def may_take_passwords(self) -> bool:
        """Return whether registry passwords in pipeline files can be replaced with references to encrypted copies.

        That requires all masters and agents to support such references, and all masters to have the cluster key.
        """
        if self._replica.command_version < versions.SINCE[KeepGiven] or not self._store.is_shared:
            return False
        async with self._replica.reader.single() as snapshot:
            return await agent_queries.all_have(snapshot, Feature.KEPT_PASSWORDS)

    async def serve(self, checks: Path) -> None:
        """Delete the secret values that are no longer referenced once a day, until cancelled.

        Finding the references may read every stored definition, so the time of the last search is saved in `checks`.
        """
        check = FullCheck(checks / "secret-inputs", interval_s=_SEARCH_EVERY_S)

        # `FullCheck` normally works in steps, with pauses between them. This search takes only one step, because a
        # reference could move between rows during a pause and be missed.
        async def search(_position: str) -> str:
            await self.forget(wire.now_ms() - _KEPT_MS)
            return ""  # tells `FullCheck` that the pass is complete

        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            try:
                await check.run(search)
            except PistageError as error:
                log.info("deleting unused secret inputs failed; will retry: %s", error)

    async def forget(self, since: int) -> None:
        """Delete secret values that were submitted with a run or pipeline file and are no longer referenced.

        Values that were submitted after the time `since` are retained.
        """
        async with self._replica.reader.single() as snapshot:
            old = await secret_queries.given_until(snapshot, since)
        names = {name for _, name in old}
        unreferenced = await asyncio.to_thread(_unreferenced_in, self._replica.reader.path, names) if old else set()
        gone = [(project, name) for project, name in old if name in unreferenced]
        for start in range(0, len(gone), limits.STORED_REMOVALS_MAX):
            await self._store.forget_given(tuple(gone[start : start + limits.STORED_REMOVALS_MAX]), since)


def _unreferenced_in(state: Path, names: set[str]) -> set[str]:
    """Return those of the secret inputs and stored passwords that are not referenced anywhere in the state."""
    unreferenced = set(names)
    with closing(secret_queries.sources_with_given_secrets(state)) as texts:
        while unreferenced:
            text = next(texts, None)
            if text is None:
                break
            unreferenced.difference_update(_NAME.findall(text))
    return unreferenced
