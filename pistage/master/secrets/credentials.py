"""Encrypts the credentials of webhooks and notification channels ("receivers" in identifiers) like secrets.

Any master that receives a webhook delivery must be able to verify its signature. The credentials therefore stay in
plain text while any master lacks the cluster key or is not known to have it, just as in a cluster without a key. The
leader encrypts them later.

To "seal" a value is to encrypt it. `SecretStore.sealing` provides the function that does so, or None if the value must
stay in plain text for now. `SecretStore.is_shared` is true once every master is known to have the cluster key.

The function returns the encrypted value, and the data key that encrypts it if that key is not stored yet (`new_key`).
A sealed channel holds only placeholders, and its `kept_as` is the project and name of the secret with the real values.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Mapping
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.commands import ForgetLog, PutReceiver, PutWebhook, versions
from pistage.core.machine import Outcome
from pistage.core.notices import Receiver, redacted_url
from pistage.core.plans.secrets import SECRET_OF_RECEIVER, SECRET_OF_WEBHOOK
from pistage.core.trigger_settings import Webhook
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import notice_queries, webhook_queries
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_LOOK_EVERY_S: Final = 60.0


class ReceiverCredentials(Frozen):
    """The confidential fields of a notification channel, which are never shown to users."""

    url: str
    headers: Mapping[str, str]
    secret: str


class Credentials:
    """Stores webhooks and notification channels with their credentials encrypted, and decrypts those credentials.

    Run `serve` on the leader.
    """

    def __init__(self, replica: Replica, store: SecretStore) -> None:
        self._replica = replica
        self._store = store

    async def put_webhook(self, command: PutWebhook) -> Outcome:
        """Create or update a webhook through Raft, and encrypt its signing secret if possible.

        The secret is stored in plain text unless every master is known to have the cluster key.
        """
        async with self._store.sealing(command.project, SECRET_OF_WEBHOOK + command.name) as seal:
            if seal is None:
                return await self._replica.propose(command)
            async with self._replica.reader.single() as snapshot:
                is_new = await webhook_queries.signing(snapshot, command.project, command.name) is None
            # Without a given secret, a new webhook gets `secret_if_new`, and an existing one keeps its stored secret.
            secret = command.secret_if_new if is_new and command.secret is None else command.secret
            command = replace(command, secret=None, secret_if_new="")  # no plain text may enter the Raft log
            if secret is not None:
                sealed, new_key = seal(secret.encode())
                command = replace(command, sealed=sealed, new_key=new_key)
            return await self._replica.propose(command)

    async def put_receiver(self, command: PutReceiver) -> Outcome:
        """Create or update a notification channel through Raft.

        Its credentials are encrypted, provided that every master can decrypt them.
        """
        name = SECRET_OF_RECEIVER + command.name
        receiver = command.receiver
        async with self._store.sealing(command.project, name) as seal:
            if seal is not None:
                hidden = ReceiverCredentials(url=receiver.url, headers=receiver.headers, secret=receiver.secret)
                sealed, new_key = seal(codec.to_json(ReceiverCredentials, hidden).encode())
                shown = replace(
                    receiver,
                    url=redacted_url(receiver.url),
                    headers=dict.fromkeys(receiver.headers, "***"),
                    secret="***" if receiver.secret else "",
                    kept_as=(command.project, name),
                )
                command = replace(command, receiver=shown, sealed=sealed, new_key=new_key)
            return await self._replica.propose(command)

    async def secret_of(self, snapshot: Snapshot, webhook: Row) -> str | None:
        """Return a webhook's signing secret, or None if it has none, in which case no signature can be valid.

        Raises PistageError `unavailable` if this master cannot decrypt it.
        """
        if webhook["secret"]:
            return str(webhook["secret"])
        try:
            found = await self._store.read(snapshot, webhook["project"], SECRET_OF_WEBHOOK + webhook["name"])
        except PistageError as error:
            log.error("webhook=%s cannot be checked: %s", webhook["name"], error)
            message = "this master cannot check signatures now; its log has the reason"
            raise PistageError(Code.UNAVAILABLE, message) from None
        return None if found is None else found.value.decode()

    async def revealed(self, receiver: Receiver) -> Receiver:
        """Return the notification channel with its credentials decrypted. Raises PistageError if that fails."""
        if receiver.kept_as is None:
            return receiver
        async with self._replica.reader.snapshot() as snapshot:
            found = await self._store.read(snapshot, *receiver.kept_as)
        if found is None:
            raise PistageError(
                Code.NOT_FOUND, "its stored URL no longer exists", hint="set the notification channel again"
            )
        hidden = codec.from_json(ReceiverCredentials, found.value)
        return replace(receiver, url=hidden.url, headers=hidden.headers, secret=hidden.secret, kept_as=None)

    # --- migration of plaintext credentials ----------------------------------------------------------------------

    async def serve(self) -> None:
        """Periodically encrypt any webhook secrets and notification channel credentials that are still stored in plain
        text, until cancelled.
        """
        while True:
            try:
                if self._store.is_shared and self._replica.command_version >= versions.SINCE[ForgetLog]:
                    await self._seal_all()
            except PistageError as error:
                log.info("encrypting stored credentials failed; will retry: %s", error)
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _seal_all(self) -> None:
        if await self._next_in_clear() is None:
            return
        # The plaintext is in the state and in old entries of the Raft log. Purge the log first. If it were purged only
        # at the end, this leader could fail just before that. The next leader would find nothing left to encrypt, and
        # would never purge the log.
        await self._replica.propose(ForgetLog())
        while (found := await self._next_in_clear()) is not None:
            await (self.put_webhook(found) if isinstance(found, PutWebhook) else self.put_receiver(found))
        await self._replica.propose(ForgetLog())  # purge the entries added meanwhile, and flush the state

    async def _next_in_clear(self) -> PutWebhook | PutReceiver | None:
        """Find a webhook or notification channel whose credentials are still stored in plain text.

        Returns a Raft command that saves the webhook or channel again, which the caller uses to encrypt the
        credentials. Returns None if all credentials are encrypted. The command keeps the owner, and the other users who
        count as owners (`known_by`).
        """
        async with self._replica.reader.snapshot() as snapshot:
            webhook = await webhook_queries.first_in_clear(snapshot)
            receiver = await notice_queries.first_in_clear(snapshot)
        if webhook is not None:
            columns = {key: webhook[key] for key in ("id", "project", "owner", "name", "secret", "source", "action")}
            spec = codec.from_json(Webhook, webhook["spec"])
            known_by = tuple(json.loads(webhook["known_by"] or "[]"))
            return PutWebhook(**columns, webhook=spec, secret_if_new="", known_by=known_by)
        if receiver is not None:
            columns = {key: receiver[key] for key in ("project", "owner", "name")}
            known_by = tuple(json.loads(receiver["known_by"] or "[]"))
            return PutReceiver(**columns, receiver=codec.from_json(Receiver, receiver["spec"]), known_by=known_by)
        return None
