"""Migrates plaintext registry passwords in stored pipeline files and tasks to encrypted storage.

Normally a password is encrypted, and the stored text has only a reference to it. Plaintext passwords were stored while
a master or an agent was too old to support such references.

After a search, a `RecordRedacted` command saves its "position", a run id: all earlier runs are free of plaintext
passwords. The next search, even on a new leader, reads only the newer runs.

To "take" a password is to move it out of a text and into the `SecretInputStore`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from pistage import wire
from pistage.core import ids, limits
from pistage.core.commands import ForgetLog, RecordRedacted, ReplaceTexts, StoredText, TextOf, versions
from pistage.core.definition.source.registry_passwords import has_passwords, without_passwords
from pistage.core.plans.secrets import KEPT_PASSWORD
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.attempt_secrets import auths_in
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.state.database import connect_reader
from pistage.master.state.queries import secret_queries
from pistage.value import Hidden, Mutable, field

log = logging.getLogger(__name__)

_LOOK_EVERY_S: Final = 60.0
_RECORD_EVERY_S: Final = 3_600.0
_COMMITTED_WITHIN_MS: Final = 600_000  # a run gets its id shortly before it is committed
_BEFORE_ALL_RUNS: Final = ""  # sorts before every run id
_OWNER: Final = "pistage"
_TEXTS_PER_BATCH: Final = 100  # documents per Raft command


class _Batch(Mutable, kw_only=False):
    """Pipeline files or tasks that have been rewritten in memory, and the passwords that were extracted from them."""

    last_row: int  # the last database row that was read
    texts: list[StoredText] = field(default_factory=list)
    passwords: Hidden[dict[str, dict[str, str]]] = field(default_factory=dict)  # by project and storage name


class PasswordMigration:
    """Scans the state for plaintext registry passwords and encrypts them, once the whole cluster supports that.

    Run `serve` on the leader.
    """

    def __init__(self, replica: Replica, given: SecretInputStore) -> None:
        self._replica = replica
        self._secret_inputs = given

    async def serve(self) -> None:
        """Encrypt the plaintext registry passwords in stored pipeline files, and do so again whenever more are stored.

        Runs until cancelled.
        """
        self._secret_inputs.has_passwords_left = True  # a previous leader may have stored some
        next_save_s = time.monotonic() + _RECORD_EVERY_S
        while True:
            try:
                # Even if no passwords are expected, search every hour, to save how far the runs are free of them.
                is_time_to_save = self._can_save_progress and time.monotonic() >= next_save_s
                is_due = self._secret_inputs.has_passwords_left or is_time_to_save
                if is_due and await self._secret_inputs.may_take_passwords():
                    self._secret_inputs.has_passwords_left = False
                    next_save_s = time.monotonic() + _RECORD_EVERY_S
                    await self._search()
            except PistageError as error:
                self._secret_inputs.has_passwords_left = True
                log.info("encrypting stored passwords failed; will retry: %s", error)
            await asyncio.sleep(_LOOK_EVERY_S)

    @property
    def _can_save_progress(self) -> bool:
        """Return whether all masters support the command that saves the progress of the search."""
        return self._replica.command_version >= versions.SINCE[RecordRedacted]

    async def _search(self) -> None:
        """Encrypt the passwords that were stored since the saved position. If there are none, advance the position."""
        # Run ids sort by time, and every run with an id below this one has been committed by now.
        new_position = ids.make_id(at_ms=max(0, wire.now_ms() - _COMMITTED_WITHIN_MS), entropy=bytes(10))
        async with self._replica.reader.snapshot() as snapshot:
            saved_position = await secret_queries.redacted_before(snapshot)
            # A clock that was ahead may have saved a position in the future, which would hide new runs.
            is_in_future = bool(saved_position) and ids.time_of(saved_position) > wire.now_ms()
            first_run = _BEFORE_ALL_RUNS if is_in_future else saved_position
            has_new_runs = await secret_queries.has_runs_between(snapshot, first_run, new_position)
        changed_count = await self._take_all(first_run)
        if changed_count:  # search again: more passwords may have been stored meanwhile
            self._secret_inputs.has_passwords_left = True
        elif has_new_runs and self._can_save_progress:
            await self._replica.propose(RecordRedacted(before=new_position))

    async def _take_all(self, first_run: str) -> int:
        """Move plaintext registry passwords out of stored pipeline files and tasks, into encrypted storage.

        Runs with an id below `first_run` are skipped. Return how many files and tasks were changed.
        """
        count = 0
        for kind in TextOf:  # the kinds of records that have such texts, such as runs, actions and schedules
            last_row = 0
            while (batch := await asyncio.to_thread(self._read_batch, kind, last_row, first_run)) is not None:
                last_row = batch.last_row
                if not batch.texts:
                    continue
                if count == 0:
                    # Purge the passwords from the Raft log first. If this leader fails midway, the next one may find no
                    # password in the state, and would then not purge the log.
                    await self._replica.propose(ForgetLog())
                await self._store_batch(batch)
                count += len(batch.texts)
        if count:
            log.info("encrypted the registry passwords of %d stored pipeline files and tasks", count)
            await self._replica.propose(ForgetLog())  # purge the entries added meanwhile, and flush the state
        return count

    async def _store_batch(self, batch: _Batch) -> None:
        """Store the passwords encrypted, and then the texts that refer to them."""
        for project, passwords in batch.passwords.items():
            await self._secret_inputs.keep(project, passwords, _OWNER)
        await self._replica.propose(ReplaceTexts(texts=tuple(batch.texts)))

    def _read_batch(self, kind: TextOf, after_row: int, first_run: str) -> _Batch | None:
        """Read the next texts that contain passwords, and rewrite them in memory. Return None if no row is left."""
        batch = _Batch(last_row=after_row)
        size = 0
        with closing(connect_reader(self._replica.reader.path)) as db:
            for row, text, project, *key in secret_queries.texts_with_passwords(db, kind, after_row, first_run):
                batch.last_row = row
                passwords_of_project = batch.passwords.setdefault(project, {})
                rewritten = _without(kind, text, partial(self._collect_password, passwords_of_project))
                if rewritten != text:
                    batch.texts.append(StoredText(of=kind, key=tuple(map(str, key)), text=rewritten))
                    size += len(rewritten)
                if len(batch.texts) >= _TEXTS_PER_BATCH or size > limits.MIB:
                    break
        return batch if batch.last_row > after_row else None

    def _collect_password(self, passwords: dict[str, str], password: str) -> str:
        """Return the name under which `password` will be stored, and add it to `passwords` under that name."""
        name = KEPT_PASSWORD + self._secret_inputs.name(password)
        passwords[name] = password
        return name


def _without(kind: TextOf, text: str, name_of: Callable[[str], str]) -> str:
    """Return a pipeline file or a task's JSON with each plaintext password replaced by `name_of(password)`."""
    if kind is not TextOf.TASK:
        return without_passwords(text, name_of) if has_passwords(text) else text
    task = json.loads(text)
    plain = [auth for auth in auths_in(task) if auth["password"] and not auth["password"].startswith(KEPT_PASSWORD)]
    for auth in plain:
        auth["password"] = name_of(auth["password"])
    return json.dumps(task, ensure_ascii=False, separators=(",", ":")) if plain else text
