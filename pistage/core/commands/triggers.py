"""Commands about webhooks and their deliveries, and about definitions that run after others."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.trigger_settings import AfterRule, Webhook


@dataclass(frozen=True, slots=True, kw_only=True)
class PutWebhook:
    """Create or change a webhook. Its deliveries make runs of `source`, or, if that is empty, of `action`.

    Without a `secret`, an existing webhook keeps its own, and a new one gets `secret_if_new`. The answer says `is_new`.
    Instead of both there is `sealed`, if every master can open it.
    """

    kind: Literal["put_webhook"] = "put_webhook"
    at: int = 0
    id: str
    project: str
    owner: str
    name: str
    webhook: Webhook
    secret: str | None = field(default=None, repr=False)
    secret_if_new: str = field(repr=False)
    source: str = ""
    action: str | None = None
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None
    known_by: tuple[str, ...] = ()  # who has seen the new secret, besides the owner


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteWebhook:
    """Delete a webhook and its secret. Its runs stay."""

    kind: Literal["delete_webhook"] = "delete_webhook"
    at: int = 0
    project: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliverWebhook:
    """Make the run of a delivery. If an earlier delivery had one of `keys`, the answer is its run instead.

    Refused unless `fence` is that of the webhook's last change. `source` is the document, if it is not the webhook's
    own. An untrusted run belongs with those of the same `pull_request`, and without one with no other.
    """

    kind: Literal["deliver_webhook"] = "deliver_webhook"
    at: int = 0
    webhook_id: str
    fence: int
    keys: tuple[str, ...]
    run_id: str
    plan: Plan
    source: str = ""
    is_untrusted: bool = False
    pull_request: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PutAfter:
    """Run a definition, whose document is `source`, after runs that match `rule` have ended."""

    kind: Literal["put_after"] = "put_after"
    at: int = 0
    id: str
    project: str
    owner: str
    definition: str
    rule: AfterRule
    source: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteAfter:
    """Stop running a definition after others. Its runs stay."""

    kind: Literal["delete_after"] = "delete_after"
    at: int = 0
    project: str
    definition: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AfterFire:
    """A run to make after the end of `after_run`."""

    after_run: str
    run_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FireAfters:
    """Make due runs of one definition. Without a `plan` none is made, and `reason` says why.

    Runs that were decided before are refused, and so are all if `fence` is not that of the definition's last change.
    """

    kind: Literal["fire_afters"] = "fire_afters"
    at: int = 0
    after_id: str
    fence: int
    fires: tuple[AfterFire, ...]
    plan: Plan | None = None
    reason: str = ""


WebhookCommand = PutWebhook | DeleteWebhook | DeliverWebhook
AfterCommand = PutAfter | DeleteAfter | FireAfters
TriggerCommand = WebhookCommand | AfterCommand
