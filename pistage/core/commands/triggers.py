"""Commands about webhooks and their deliveries, and about definitions that run after others."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.trigger_settings import AfterRule, Webhook
from pistage.value import Frozen, Hidden, Tagged


class PutWebhook(Tagged, tag="put_webhook"):
    """Create or change a webhook. Its deliveries make runs of `source`, or, if that is empty, of `action`.

    Without a `secret`, an existing webhook keeps its own, and a new one gets `secret_if_new`. The answer says `is_new`.
    Instead of both there is `sealed`, if every master can open it.
    """

    at: int = 0
    id: str
    project: str
    owner: str
    name: str
    webhook: Webhook
    secret: Hidden[str | None] = None
    secret_if_new: Hidden[str]
    source: str = ""
    action: str | None = None
    sealed: Annotated[SealedSecret | None, Since(2)] = None
    new_key: DataKey | None = None
    known_by: Annotated[tuple[str, ...], Since(5)] = ()  # who has seen the new secret, besides the owner


class DeleteWebhook(Tagged, tag="delete_webhook"):
    """Delete a webhook and its secret. Its runs stay."""

    at: int = 0
    project: str
    name: str


class DeliverWebhook(Tagged, tag="deliver_webhook"):
    """Make the run of a delivery. If an earlier delivery had one of `keys`, the answer is its run instead.

    Refused unless `fence` is that of the webhook's last change. `source` is the document, if it is not the webhook's
    own. An untrusted run belongs with those of the same `pull_request`, and without one with no other.
    """

    at: int = 0
    webhook_id: str
    fence: int
    keys: tuple[str, ...]
    run_id: str
    plan: Plan
    source: str = ""
    is_untrusted: bool = False
    pull_request: Annotated[int | None, Since(4)] = None


class PutAfter(Tagged, tag="put_after"):
    """Run a definition, whose document is `source`, after runs that match `rule` have ended."""

    at: int = 0
    id: str
    project: str
    owner: str
    definition: str
    rule: AfterRule
    source: str


class DeleteAfter(Tagged, tag="delete_after"):
    """Stop running a definition after others. Its runs stay."""

    at: int = 0
    project: str
    definition: str


class AfterFire(Frozen):
    """A run to make after the end of `after_run`."""

    after_run: str
    run_id: str


class FireAfters(Tagged, tag="fire_afters"):
    """Make due runs of one definition. Without a `plan` none is made, and `reason` says why.

    Runs that were decided before are refused, and so are all if `fence` is not that of the definition's last change.
    """

    at: int = 0
    after_id: str
    fence: int
    fires: tuple[AfterFire, ...]
    plan: Plan | None = None
    reason: str = ""


WebhookCommand = PutWebhook | DeleteWebhook | DeliverWebhook
AfterCommand = PutAfter | DeleteAfter | FireAfters
TriggerCommand = WebhookCommand | AfterCommand
