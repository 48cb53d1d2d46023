"""Keeps plans within what all masters can store, while some masters of the cluster still run an older release."""

from __future__ import annotations

from collections.abc import Callable

from pistage.core.field_versions import without_rules
from pistage.core.notices import without_events
from pistage.core.plans.plan import PROVIDER_TOKEN, Plan
from pistage.core.plans.transforms import without_date, without_reuse
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace


class MasterSupport(Frozen):
    """One callback for each part of a plan that older masters lack. It returns whether all masters support that part.

    A callback also stands for the other features of the same release. For example, masters that store warnings can also
    fail a single task that could not be planned.
    """

    shared_parts: Callable[[], bool]  # parameters that several steps use, stored once per task
    approvals: Callable[[], bool]
    fingerprints: Callable[[], bool]  # hashes with which path filters detect the tasks whose definition has changed
    captions: Callable[[], bool]  # the title and parameters that lists of runs show
    warnings: Callable[[], bool]  # `Plan.warnings`
    image_layers: Callable[[], bool]
    parameters: Callable[[], bool]  # `Plan.parameters`
    computed_lists: Callable[[], bool]  # `Matrix.computed`
    errors: Callable[[], bool]  # `Plan.errors`
    rules: Callable[[], bool]  # the fields that are a `field_versions.Rule`

    def without_unsupported_rules(self, plan: Plan) -> Plan:
        """Turn off the rules of this release until every master supports them."""
        return plan if self.rules() else without_rules(plan)

    def without_unsupported_events(self, plan: Plan) -> Plan:
        """Drop the notification events that an older master in the cluster does not support.

        Otherwise, a trigger with such a pipeline would start no runs until the upgrade finishes.
        """
        if self.captions():  # masters that support captions also support these events
            return plan
        return replace(plan, notify=without_events(plan.notify))

    def refuse_unsupported_keys(self, plan: Plan) -> None:
        """Raise PistageError `invalid` if the plan uses a key that an older master in the cluster does not support."""
        # `deploys` and fingerprints were introduced in the same version.
        if not self.fingerprints() and any(task.deploys for task in plan.tasks):
            raise PistageError(
                Code.INVALID, "some masters do not support `deploys` yet", hint="upgrade the others first"
            )
        if not self.warnings():  # warnings were introduced in command version 6
            key = _key_of_version_6(plan)
            if key:
                raise PistageError(Code.INVALID, f"some masters do not support `{key}` yet", hint="upgrade them first")

    def without_unsupported_reuse_and_date(self, plan: Plan, *, keeps_date: bool = False) -> Plan:
        """Drop result reuse and the run's logical date from a plan, if an older master does not support them.

        `keeps_date` retains a date that the submission itself has set. Any other date is only the current time.
        """
        if self.fingerprints():  # they were introduced in the same command version
            return plan
        if not keeps_date:
            plan = without_date(plan)
        return without_reuse(plan)


def _key_of_version_6(plan: Plan) -> str:
    """Return a key of the plan that masters before command version 6 cannot follow, or ""."""
    # `Task.refusal` is of version 6 too. Planning sets it, for example, if it cannot determine the files for `changed`.
    has_refusal = any(task.refusal for task in plan.tasks)
    if has_refusal or any(one.has_changed for one in plan.fingerprints):
        return "changed"
    if any(task.is_retirement for task in plan.tasks):
        return "retires"
    for task in plan.tasks:
        for step in task.steps():
            for use in step.secrets:
                if use.name.startswith(PROVIDER_TOKEN):
                    return "provider_token"
    return ""
