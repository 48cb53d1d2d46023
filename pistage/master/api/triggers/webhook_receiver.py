"""The API route that receives webhook deliveries. An accepted delivery starts its run even if there is no leader yet.

Any master verifies the signature and reduces the payload to the values that the webhook uses. The leader creates the
run. If the leader does not respond in time, the delivery waits in the inbox of the master that received it.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from aiohttp import web

from pistage import wire
from pistage.api_types.triggers import DeliveryTaken
from pistage.core import codec, limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.commands import versions
from pistage.core.trigger_settings import Webhook
from pistage.core.triggers.changes import changes_none_of
from pistage.core.triggers.webhooks import relevant_payload, skips_as_deletion
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.api.declaration import JSON, By, Route, summary
from pistage.master.api.leader_proxy import no_leader
from pistage.master.api.triggers.webhook_delivery import (
    FORM,
    BodySlots,
    Delivery,
    delivery_of,
    proof_in,
    rejection_response,
    wrong_signature,
)
from pistage.master.api.triggers.webhook_runs import DELIVERY_PATH, DeliveryResponse, DeliveryRuns, OriginalDelivery
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.credentials import Credentials
from pistage.master.state.queries import webhook_queries
from pistage.master.triggers.webhook_inbox import WebhookInbox
from pistage.master.web import http
from pistage.master.web.client_address import address_of
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, Hidden, Mutable, asdict, replace
from pistage.wire.deliveries import AcceptedDelivery, unpack_accepted

_DUMMY_SECRET: Final = "\0" * 32  # used for unknown webhooks, so that timing does not reveal which exist
_FRESH_WAIT_S: Final = 1.5  # time to catch up with a quorum; an election takes about one second
# How long a delivery waits for a leader, in addition to `_FRESH_WAIT_S`. If this master has already had no leader for
# longer, the delivery does not wait.
_LEADER_WAIT_S: Final = 2.0
_RETRY_S: Final = 0.1


class _SkippedError(Exception):
    """Signals that a delivery is skipped without a run. The message is the reason."""


class _PendingRun(Frozen):
    """A verified delivery for which the leader has yet to create the run."""

    delivery: AcceptedDelivery
    original: OriginalDelivery | None  # the raw request, if the leader may be of a release that needs it
    wait_s: float  # how long to wait for the leader, before the delivery goes into the inbox


class _SignedWebhook(Frozen):
    """The webhook whose secret has signed a delivery."""

    id: str
    settings: Webhook
    secret: Hidden[str]


class WebhookDeliveryHandlers(Mutable, kw_only=False, dict=True):
    """The routes that receive webhook deliveries, either under /hooks or forwarded by another master."""

    replica: Replica
    directory: Directory
    inbox: WebhookInbox
    credentials: Credentials
    delivery_runs: DeliveryRuns

    def __post_init__(self) -> None:
        self._slots = BodySlots()

    @Route(
        "POST",
        "/hooks/{name}",
        Permission.WEBHOOK,
        By.THIS_MASTER,
        body={JSON: Any, "application/x-www-form-urlencoded": str},
        answers=dict.fromkeys((201, 200, 202), DeliveryTaken),
        aliases=("/hooks/{name}/",),
    )
    @summary("""Receive a webhook request, signed with the webhook's secret instead of a token. Starts a run, or
    returns the reason for skipping it.""")
    async def receive(self, request: web.Request) -> web.StreamResponse:
        try:
            pending = await self._accept(request)
            answer = await self._make_run(_project_in(request), pending)
        except _SkippedError as skipped:
            return http.answer({"skipped": str(skipped)}, status=202)
        except PistageError as error:
            return rejection_response(error)
        run = answer.said.get("run")
        headers = {"Location": http.in_project(f"/api/v1/runs/{run['id']}", _project_in(request))} if run else None
        return http.answer(answer.said, status=answer.status, headers=headers)

    @Route("POST", DELIVERY_PATH, Permission.PEER, By.THIS_MASTER)
    @summary(
        'Create the run for a delivery that another master accepted; {"status", "said"} is the sender\'s response.'
    )
    async def accept_forwarded(self, request: web.Request) -> web.Response:
        accepted = unpack_accepted(await http.read_body(request))
        if not self.replica.is_leading:
            raise no_leader("the leader is changing")
        try:
            answer = await self.delivery_runs.make_run(accepted)
        except PistageError as refusal:
            answer = DeliveryResponse(refusal.http_status, refusal.to_problem())
        return http.answer(asdict(answer))

    async def _accept(self, request: web.Request) -> _PendingRun:
        """Read a webhook request, verify it, and reduce it to what the leader needs."""
        proof = proof_in(request.headers)
        async with self._slots.of(request):
            # Percent-encoding makes a form larger than the JSON that it carries.
            bytes_max = limits.WEBHOOK_BODY_BYTES_MAX * (2 if request.content_type == FORM else 1)
            body = await http.read_body(request, bytes_max=bytes_max, rate=limits.WEBHOOK_BODY_RATE_MIN_BYTES_S)
            delivery = delivery_of(request, proof, body)
            is_fresh = await self._is_fresh()
            webhook = await self._check_signature(request, delivery, is_fresh=is_fresh)
            delivery.refuse_unless_recent(self.replica.now_ms(), webhook.settings.window_ms)
            accepted = await _reduce_delivery(request, delivery, webhook)
            original = None
            may_leader_be_older = self.replica.command_version == versions.FIRST
            if may_leader_be_older and len(body) <= limits.WEBHOOK_SMALL_BYTES_MAX:
                original = OriginalDelivery(request.path_qs, dict(request.headers), body)
            return _PendingRun(delivery=accepted, original=original, wait_s=self._wait_for_leader_s(is_fresh=is_fresh))

    def _wait_for_leader_s(self, *, is_fresh: bool) -> float:
        """Return how long to wait for the leader to create the run, before the delivery goes into the inbox."""
        if is_fresh:
            return limits.WEBHOOK_ANSWER_S
        return 0.0 if self._has_no_leader_for_long() else _LEADER_WAIT_S

    async def _is_fresh(self) -> bool:
        """Wait briefly for this master's state to catch up with the leader, and return whether it has.

        After False, the caller has to check an incoming webhook request against state that may be outdated.
        """
        if self._has_no_leader_for_long():
            return False
        try:
            async with asyncio.timeout(_FRESH_WAIT_S):
                await until_fresh(self.replica)
        except TimeoutError, PistageError:
            return False
        return True

    def _has_no_leader_for_long(self) -> bool:
        replica = self.replica
        contact_s = replica.leader_contact_s
        return replica.leader is None and (contact_s is None or contact_s > _FRESH_WAIT_S + _LEADER_WAIT_S)

    async def _check_signature(self, request: web.Request, delivery: Delivery, *, is_fresh: bool) -> _SignedWebhook:
        """Verify a request's signature, and return the webhook that it is for.

        An unknown webhook gets the same error as a wrong signature, so that the response does not reveal which webhooks
        exist.
        """
        project = _project_in(request)
        async with self.replica.reader.snapshot() as snapshot:
            row = await webhook_queries.signing(snapshot, project, request.match_info["name"])
            stored_secret = None if row is None else await self.credentials.secret_of(snapshot, row)
        secret = stored_secret or _DUMMY_SECRET
        is_signed = await asyncio.to_thread(delivery.is_proven_by, secret)
        if row is None or stored_secret is None or not is_signed or project not in self.directory.projects:
            if is_fresh:
                raise wrong_signature()
            # This master's state may be outdated, so the webhook or its secret may be newer than the state.
            raise no_leader("the signature cannot be checked without a leader")
        return _SignedWebhook(id=row["id"], settings=codec.from_json(Webhook, row["spec"]), secret=secret)

    async def _make_run(self, project: str, pending: _PendingRun) -> DeliveryResponse:
        """Ask the leader to create the run for a webhook delivery, and return the response for the sender.

        If that does not succeed in time, store the delivery in this master's inbox for later, and return status 202.
        """
        try:
            async with asyncio.timeout(pending.wait_s):
                answer = await self._ask_leader(pending)
                if answer is not None:
                    return answer
        except TimeoutError:
            pass
        except asyncio.CancelledError:  # the sender disconnected, and may not retry
            await self.inbox.keep(pending.delivery, project)
            raise
        await self.inbox.keep(pending.delivery, project)
        return DeliveryResponse(202, {"kept": pending.delivery.id})

    async def _ask_leader(self, pending: _PendingRun) -> DeliveryResponse | None:
        """Ask the leader to create the run, and retry after transient errors. Give up with None on a storage error."""
        while True:
            try:
                return await self.delivery_runs.make_run_on_leader(pending.delivery, pending.original)
            except PistageError as refusal:
                if refusal.code not in TRANSIENT_CODES:
                    raise
                if refusal.code is Code.STORAGE:
                    return None
            await asyncio.sleep(_RETRY_S)


def _project_in(request: web.Request) -> str:
    return request.query.get("project", DEFAULT_PROJECT)


async def _reduce_delivery(request: web.Request, delivery: Delivery, webhook: _SignedWebhook) -> AcceptedDelivery:
    """Convert a verified delivery to the form that goes to the leader, with only the values that the webhook uses."""
    payload = await asyncio.to_thread(_used_payload, webhook.settings, delivery)
    accepted = AcceptedDelivery(
        id=wire.new_id(),
        at=wire.now_ms(),
        webhook_id=webhook.id,
        event=delivery.event,
        keys=delivery.keys(),
        payload=payload,
        address=address_of(request),
    )
    if len(payload) > limits.WEBHOOK_SMALL_BYTES_MAX:
        # The delivery carries its error to the leader, which records it as a failed run.
        accepted = replace(accepted, payload="", refusal=_too_much(payload).to_problem())
    return accepted.proven(webhook.secret)


def _used_payload(webhook: Webhook, delivery: Delivery) -> str:
    """Return the parts of the payload that the webhook uses.

    Raises `_SkippedError` for a push that deletes a ref or changes none of the files that the webhook watches.
    """
    payload = delivery.payload()
    used = relevant_payload(webhook, payload)
    if skips_as_deletion(webhook, payload):
        raise _SkippedError("it deletes a branch or a tag")
    if webhook.changes and changes_none_of(webhook.changes, payload):
        raise _SkippedError(f"it changes none of {', '.join(webhook.changes)}")
    return used


def _too_much(payload: str) -> PistageError:
    size = len(payload) / limits.MIB
    return PistageError(
        Code.INVALID,
        f"the payload values that this webhook uses are too large: {size:.1f} MiB",
        hint="name single values in 'inputs'",
    )
