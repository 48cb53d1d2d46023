"""Finds the tasks that test a deployment."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from pistage.core.plans.calls import calls_around
from pistage.core.plans.dependents import dependents_of


def tests_of(
    deployment: str,
    needs: Mapping[str, Sequence[str]],
    deployments: Collection[str],
    callers: Mapping[str, str | None] | None = None,
) -> set[str]:
    """Return the tasks whose result may depend on what the task `deployment` has deployed.

    These are the tasks that need it, directly or indirectly. The search ends at the other `deployments`, so a release
    can still be promoted to production after staging has moved on.

    `callers` maps each called task to its call. A call that contains a deployment is no test, and stands for its
    last tasks.
    """
    callers = callers or {}
    calls = {call for name in deployments for call in calls_around(name, callers)}
    followed = {one for name, own in needs.items() for one in own if callers.get(one) == callers.get(name)}
    last = {
        call: [one for one in needs.get(call, ()) if callers.get(one) == call and one not in followed] for call in calls
    }
    return dependents_of([deployment], {**needs, **last}, lambda name: name not in deployments) - calls
