"""User offboarding: lists the resources that stop working when a user leaves, and transfers them to a new owner.

Transferred webhooks and API tokens get new secrets.

The "heir" is the new owner. A request's "witnesses" are the users who may see its response: the caller, and the users
who created the caller's token. Each new secret stores the witnesses other than the heir in `known_by`.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from sqlite3 import Row
from typing import Any, Final, cast

from aiohttp import web

from pistage import wire
from pistage.api_types.access import UserDependent, UserDependents
from pistage.core import codec
from pistage.core import commands as c
from pistage.core.access import Account, Role
from pistage.core.machine.access import owners
from pistage.core.machine.access.owners import Dependent, DependentKind
from pistage.core.machine.access.rows import scope_in
from pistage.core.machine.offboarding import LOST
from pistage.core.notices import Receiver, redacted_url
from pistage.core.trigger_settings import Webhook
from pistage.errors import Code, PistageError
from pistage.master.audit.descriptions import printable
from pistage.master.audit.recorder import RequestAuditEntry
from pistage.master.audit.requests import entry_of
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.credentials import Credentials
from pistage.master.state.queries import notice_queries, webhook_queries
from pistage.master.state.queries.access import dependent_queries
from pistage.master.web import http
from pistage.master.web.caller import CALLER, digest_of_token, new_token
from pistage.value import Frozen, replace

_SECRET_BYTES: Final = 32
#: The kinds of resource that get a new credential when transferred, with the audit log action for the change.
_RENEWAL_ACTIONS: Final = {DependentKind.WEBHOOK: "webhooks.set", DependentKind.TOKEN: "tokens.create"}


async def dependents_response(replica: Replica, before: Account, after: Account | None) -> web.Response:
    """Build a response that lists the resources, such as schedules, that a change to a user would disable.

    `before` is the user's current account. `after` is the account with the changed roles, or None if the user is
    removed.
    """
    async with replica.reader.snapshot() as snapshot:
        dependents = await dependent_queries.of_user(snapshot, before.name, replica.now_ms())
        items = [_view_of(dependent) for dependent in owners.stopped_dependents(dependents, before, after)]
        for item in items:
            if item["kind"] == DependentKind.RECEIVER:  # a notification channel
                row = await notice_queries.receiver(snapshot, item["project"], item["name"])
                item["url"] = redacted_url(codec.from_json(Receiver, row["spec"]).url)
    return http.answer(UserDependents(items=items))


async def renew_webhook(credentials: Credentials, row: Row, owner: str, known_by: tuple[str, ...]) -> str:
    """Give a webhook a new owner and a new secret, and return that secret."""
    secret = secrets.token_urlsafe(_SECRET_BYTES)
    unchanged = {key: row[key] for key in ("project", "name", "source", "action")}
    command = c.PutWebhook(
        **unchanged,
        id=wire.new_id(),
        owner=owner,
        webhook=codec.from_json(Webhook, row["spec"]),
        secret=secret,
        secret_if_new="",  # would apply only without `secret`
        known_by=known_by,
    )
    await credentials.put_webhook(command)
    return secret


class DependentTransfer(Frozen, kw_only=False):
    """Handles a request that removes a user or a role and transfers the dependent resources to another user."""

    replica: Replica
    credentials: Credentials
    request: web.Request

    async def answer(self, command: c.RemoveUser | c.RemoveMember) -> web.Response:
        """Remove a user or a project role, and transfer the user's resources to another user.

        The query parameter ?transfer_to= names the new owner. The response lists the transferred resources and their
        new credentials.

        The removal happens before any credential is issued. A resource that fails to get a new credential therefore
        stays stopped.
        """
        leaver = self.request.match_info["name"]
        heir = self.request.query["transfer_to"]
        if not heir:
            raise PistageError(
                Code.USAGE, "transfer_to: expected the name of a user", hint="check for an unset shell variable"
            )
        if leaver in self.request[CALLER].witnesses:
            message = f"{leaver} would see the new credentials, or has seen the token of this request"
            raise PistageError(Code.CONFLICT, message, hint="ask another user to do this with their own token")
        # The removal revokes the tokens of other users whose secrets the leaver has seen. Read those tokens first, so
        # that their replacements can have the same settings.
        async with self.replica.reader.single() as snapshot:
            tokens = await dependent_queries.tokens_of_others(snapshot, leaver)
        outcome = await self.replica.propose(replace(command, heir=heir))
        # `LOST` is the key of the resources that were stopped or transferred. Each is a list of a `Dependent`'s fields.
        affected = map(Dependent.of, cast("Iterable[list[Any]]", outcome.value[LOST]))
        items = [_view_of(dependent) | await self._renew_credential(dependent, heir, tokens) for dependent in affected]
        return http.answer(UserDependents(items=items), status=201, headers={"Cache-Control": "no-store"})

    async def _renew_credential(self, dependent: Dependent, heir: str, tokens: Mapping[str, Row]) -> UserDependent:
        """Give a webhook or API token a new secret after its transfer to the user `heir`.

        Return the new secret, or the error message if the renewal fails.

        Errors are not raised, because the same HTTP response carries the only copy of the new secrets of other
        resources, and so must still be sent.
        """
        if not dependent.is_transferable or dependent.kind not in _RENEWAL_ACTIONS:
            return {}
        entry = replace(
            entry_of(self.request, _RENEWAL_ACTIONS[dependent.kind]),
            project=dependent.project,
            target=printable(dependent.name),
        )
        known_by = tuple(name for name in self.request[CALLER].witnesses if name != heir)
        try:
            # `witnessed_by` stores `entry` in the audit log with each Raft command that is proposed in the block.
            with self.replica.witnessed_by(RequestAuditEntry(lambda _: entry)):
                if dependent.kind is DependentKind.WEBHOOK:
                    return await self._renew_webhook(dependent, heir, known_by)
                return await self._renew_token(tokens.get(dependent.id), heir, known_by)
        except PistageError as error:
            return {"problem": error.message}

    async def _renew_webhook(self, dependent: Dependent, heir: str, known_by: tuple[str, ...]) -> UserDependent:
        async with self.replica.reader.single() as snapshot:
            row = await webhook_queries.webhook_with_id(snapshot, dependent.id)
        if row is None:
            return {"problem": "it was removed just now"}
        return {"secret": await renew_webhook(self.credentials, row, heir, known_by)}

    async def _renew_token(self, old_token: Row | None, heir: str, known_by: tuple[str, ...]) -> UserDependent:
        if old_token is None:
            return {"problem": "it was created during the transfer and has been revoked"}
        token_id, text = new_token()
        unchanged = {key: old_token[key] for key in ("user", "project", "ends_at", "name")}
        unchanged["scope"] = scope_in(old_token["scope"])
        role = None if old_token["role"] is None else Role(old_token["role"])
        await self.replica.propose(
            c.CreateToken(
                **unchanged, id=token_id, digest=digest_of_token(text), role=role, owner=heir, known_by=known_by
            )
        )
        return {"secret": text}


def _view_of(dependent: Dependent) -> UserDependent:
    return {
        "kind": dependent.kind,
        "project": dependent.project,
        "name": dependent.name,
        "is_transferable": dependent.is_transferable,
    }
