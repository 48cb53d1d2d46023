"""Raft commands for webhooks, their deliveries, and `after` triggers, which run a pipeline after other pipelines.

`at` is the time of a command. `Since` gives the command version that all masters must support before a field is used.
"""

from __future__ import annotations

from typing import Annotated

from pistage.core.access import KnownBy
from pistage.core.field_versions import CreateKey, Since
from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.trigger_settings import AfterRule, Webhook
from pistage.value import Frozen, Hidden, Tagged


class PutWebhook(Tagged, tag="put_webhook"):
    """Create or update a webhook. In the result, `is_new` indicates whether the webhook was created.

    Each delivery runs the pipeline file `source`. If `source` is empty, the registered action `action` runs instead.

    `secret` is the signing secret. If `secret` is None, an existing webhook retains its secret, and a new webhook gets
    `secret_if_new`. Once all masters support encrypted webhook secrets, the encrypted field `sealed` replaces both.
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
    new_key: DataKey | None = None  # the key that encrypts `sealed`, if that key is not stored yet
    # Users other than the owner who have seen the new secret, or created the API token that the owner used.
    known_by: Annotated[tuple[str, ...], Since(5)] = ()
    # If set, an existing webhook is not replaced. The key identifies the request, so that its retry is not rejected.
    create_key: CreateKey = ""


class DeleteWebhook(Tagged, tag="delete_webhook"):
    """Delete a webhook and its secret. Its runs are retained."""

    at: int = 0
    project: str
    name: str


class DeliverWebhook(Tagged, tag="deliver_webhook"):
    """Create the run for a webhook delivery.

    `keys` identify the delivery. If an earlier delivery had any of these keys, the earlier run is returned instead.

    `fence` identifies the version of the webhook that the leader read; the command is rejected if the webhook has
    changed since. `source` is the pipeline file to run, or "" for the file stored with the webhook.

    An untrusted run shares caches and concurrency groups only with runs of the same `pull_request`. Without a pull
    request, such a run shares nothing.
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
    """Set an `after` trigger, which runs the pipeline file `source` whenever a run that matches `rule` finishes."""

    at: int = 0
    id: str
    project: str
    owner: str
    definition: str  # the name of the pipeline to run
    rule: AfterRule
    source: str
    known_by: KnownBy = ()  # the creators of the API token that the owner used; they count as owners too


class DeleteAfter(Tagged, tag="delete_after"):
    """Delete the `after` trigger of a pipeline. Its runs are retained."""

    at: int = 0
    project: str
    definition: str


class AfterFire(Frozen):
    """A downstream run to create because the run `after_run` has finished."""

    after_run: str
    run_id: str


class FireAfters(Tagged, tag="fire_afters"):
    """Create downstream runs for an `after` trigger, one for each finished upstream run listed in `fires`.

    If `plan` is None, no runs are created, and `reason` explains why. Entries that were already processed are rejected.
    `fence` identifies the version of the trigger that the leader read; all entries are rejected if the trigger has
    changed since.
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
