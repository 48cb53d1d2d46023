"""Creates the run for a webhook delivery on the leader, exactly once, or records why no run was created.

Any master can receive a delivery. It verifies the sender's signature, and passes an `AcceptedDelivery` to the leader.
That master signs it with the webhook's secret, and the leader checks this proof with `is_proven`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from pistage import wire
from pistage.core import codec
from pistage.core.commands import AuditEntry, AuditOutcome, DeliverWebhook, versions
from pistage.core.trigger_settings import Webhook
from pistage.core.triggers.webhooks import (
    PING,
    inputs_from,
    is_untrusted,
    not_an_object,
    pull_request_in,
    reason_to_skip,
)
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError
from pistage.master.api.leader_proxy import leader_url, no_leader, post_to_leader
from pistage.master.api.masters import Masters
from pistage.master.api.triggers.webhook_delivery import wrong_signature
from pistage.master.audit.descriptions import DELIVERY_ACTION, details_of, printable
from pistage.master.audit.recorder import AuditRecorder, RequestAuditEntry
from pistage.master.consensus.replica import Replica
from pistage.master.planning import refused_run
from pistage.master.planning.planner import Planner, Submission
from pistage.master.secrets.credentials import Credentials
from pistage.master.state.queries import webhook_queries
from pistage.value import Frozen
from pistage.wire.deliveries import AcceptedDelivery, pack_accepted

#: The path at which the leader receives accepted deliveries from other masters.
DELIVERY_PATH: Final = "/raft/v1/delivery"
#: Errors that would recur on every redelivery, until the webhook or its pipeline is changed.
_PERMANENT_CODES: Final = frozenset({Code.INVALID, Code.NOT_FOUND, Code.TOO_LARGE, Code.INTERNAL})


class DeliveryResponse(Frozen, kw_only=False):
    """The HTTP response for the sender of a webhook request. `said` is its JSON body."""

    status: int
    said: dict[str, Any]


class OriginalDelivery(Frozen, kw_only=False):
    """The raw HTTP request that a webhook received, for forwarding to a leader that runs an older version."""

    path: str
    headers: dict[str, str]
    body: bytes


class _StoredWebhook(Frozen, kw_only=False):
    """A webhook as it is stored in the cluster state."""

    id: str
    project: str
    name: str
    fence: int  # the Raft log index of its last change; a delivery that was checked against an older one is rejected
    action: str | None  # the registered action to run, or None if the webhook has its own pipeline file
    source: str  # the text of that pipeline file
    webhook: Webhook


class DeliveryRuns(Frozen, kw_only=False):
    """Creates runs for accepted webhook deliveries."""

    masters: Masters
    replica: Replica
    credentials: Credentials
    planner: Planner
    refuse_unless_space: Callable[[], None]
    audit: AuditRecorder

    async def make_run(self, accepted: AcceptedDelivery) -> DeliveryResponse:
        """Create the run for a delivery, or return the existing run for a redelivery. Call this only on the leader.

        Raises PistageError if no run can be created. A permanent error is also recorded as a failed run, which sends
        the pipeline's notifications.
        """
        async with self.replica.reader.snapshot() as snapshot:
            row = await webhook_queries.webhook_with_id(snapshot, accepted.webhook_id)
            secret = None if row is None else await self.credentials.secret_of(snapshot, row)
            if row is None or secret is None or not accepted.is_proven(secret):
                raise wrong_signature()
            earlier = await webhook_queries.earlier_delivery(snapshot, row["id"], accepted.keys, self.replica.now_ms())
        if earlier is not None:
            return _run_answer(earlier["run_id"], earlier["number"], earlier["name"], is_new=False)
        stored = _StoredWebhook(
            id=row["id"],
            project=row["project"],
            name=row["name"],
            fence=row["fence"],
            action=row["action"],
            source=row["source"],
            webhook=codec.from_json(Webhook, row["spec"]),
        )
        try:
            return await self._propose_run(stored, accepted)
        except PistageError as refusal:
            if refusal.code in _PERMANENT_CODES:
                await self._record_refusal(refusal, stored, accepted)
            raise

    async def make_run_on_leader(
        self, accepted: AcceptedDelivery, original: OriginalDelivery | None = None
    ) -> DeliveryResponse:
        """Have the leader, which may be this master, create the run for a delivery. Raises PistageError on failure."""
        url = await leader_url(self.masters)
        if url is None:  # this master is the leader
            return await self.make_run(accepted)
        if original is not None:  # a leader of the first release understands only the sender's raw request
            status, body = await post_to_leader(self.masters, url, original.path, original.body, original.headers)
            answer = DeliveryResponse(status, body)
        else:
            status, body = await post_to_leader(self.masters, url, DELIVERY_PATH, pack_accepted(accepted))
            if status != 200:
                raise no_leader(
                    f"the master at {url} accepts no forwarded deliveries: it is no longer the leader, or is too old"
                )
            answer = DeliveryResponse(body["status"], body["said"])
        if answer.status >= 400:
            raise PistageError.from_problem(answer.said)
        return answer

    async def _propose_run(self, stored: _StoredWebhook, accepted: AcceptedDelivery) -> DeliveryResponse:
        if accepted.refusal is not None:  # the signature was valid, but the receiving master could not use the payload
            raise PistageError.from_problem(accepted.refusal)
        if accepted.event == PING:
            return DeliveryResponse(200, {"pong": True})
        try:
            payload = loads(accepted.payload, has_constants=False)
        except UnreadableError:
            raise not_an_object() from None
        reason = reason_to_skip(stored.webhook, payload, accepted.event)
        if reason is not None:
            return DeliveryResponse(202, {"skipped": reason.encode("utf-8", "replace").decode()})
        self.refuse_unless_space()
        inputs = inputs_from(stored.webhook, payload)
        is_external = is_untrusted(stored.webhook, payload, accepted.event)
        submission = Submission(
            text=stored.source,
            action=stored.action,
            parameters=inputs,
            is_stored=True,  # mistakes that were tolerated when the file was stored remain warnings
            from_payload=tuple(stored.webhook.inputs),  # the names of the parameters that the sender chooses
            has_untrusted_trigger=is_external,
        )
        planned = await self.planner.plan_unattended(submission, stored.project)
        if isinstance(planned, PistageError):
            # The sender must not learn about another repository's private files from the error.
            hidden = PistageError(planned.code, "the pipeline is rejected; members can see why with pistage plan")
            raise hidden if "has_private_files" in planned.details else planned
        result, text = planned
        plan = result.plan
        if is_external and plan.has_private_files:
            raise PistageError(Code.INVALID, "an untrusted run cannot call a private repository")
        # Naming the pull request keeps external contributors apart from each other. Older masters cannot store it.
        isolates_contributors = is_external and self.replica.command_version >= versions.CONTRIBUTOR_ISOLATION_SINCE
        command = DeliverWebhook(
            webhook_id=stored.id,
            fence=stored.fence,
            keys=accepted.keys,
            run_id=wire.new_id(),
            plan=plan,
            source="" if stored.action is None else text,
            is_untrusted=is_external,
            pull_request=pull_request_in(payload, accepted.event) if isolates_contributors else None,
        )
        made = await self._propose(command, stored, accepted, AuditOutcome.DONE)
        return _run_answer(str(made["run_id"]), int(str(made["number"])), plan.name, is_new=bool(made["is_new"]))

    async def _record_refusal(self, refusal: PistageError, stored: _StoredWebhook, accepted: AcceptedDelivery) -> None:
        """Create a failed run for a webhook delivery that could not start a real one.

        This makes the error visible to users, because the systems that send webhooks do not read the response.

        The failure is recorded only once per delivery. If the delivery is sent again, it may still succeed.
        """
        plan = await refused_run.plan_for(
            refusal,
            Submission(stored.source, stored.action),
            project=stored.project,
            name=stored.name,
            planner=self.planner,
            replica=self.replica,
        )
        if plan is not None:
            # A redelivery is recognized by its keys. The failed run is stored under keys with a prefix, so that a
            # redelivery does not find it, and can still start the real run.
            keys = tuple(f"refused {key}" for key in accepted.keys)
            # Pass on `is_untrusted` even for this failed run. It can trigger downstream runs, and the rejected delivery
            # may be from an external contributor.
            command = DeliverWebhook(
                webhook_id=stored.id,
                fence=stored.fence,
                keys=keys,
                run_id=wire.new_id(),
                plan=plan,
                is_untrusted=bool(stored.webhook.untrusted),
            )
            await self._propose(command, stored, accepted, AuditOutcome.FAILED)

    async def _propose(
        self, command: DeliverWebhook, stored: _StoredWebhook, accepted: AcceptedDelivery, outcome: AuditOutcome
    ) -> Mapping[str, object]:
        """Submit the Raft command that creates a run for a webhook delivery, and return the command's result.

        The audit log entry is built here and submitted with the command. Other commands get their entry from the
        current HTTP request, but a webhook's request may have gone to another master or finished long ago.
        """
        entry = AuditEntry(
            user=printable(f"webhook:{stored.name}"),
            credential="signature",
            address=printable(accepted.address),
            project=stored.project,
            action=DELIVERY_ACTION,
            target=printable(stored.name),
            details=details_of(command),
            outcome=outcome,
        )
        # The command that is proposed inside the block is stored together with `entry`.
        with self.audit.witnessed_by(RequestAuditEntry(describe=lambda _command: entry)):
            return (await self.replica.propose(command)).value


def _run_answer(run_id: str, number: int, name: str, *, is_new: bool) -> DeliveryResponse:
    run = {"id": run_id, "name": name, "number": number}
    return DeliveryResponse(201 if is_new else 200, {"run": run, "is_new": is_new})
