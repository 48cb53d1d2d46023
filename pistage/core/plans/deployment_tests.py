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

    `callers` maps each called task to its call. A call that contains a deployment is never returned. It normally needs
    all its members, but here it needs only its last ones. Otherwise the search could bypass a later deployment within
    the call, and reach the tasks after the call.
    """
    callers = callers or {}
    calls = {call for name in deployments for call in calls_around(name, callers)}
    # The tasks that another member of the same call needs are not the last of that call.
    followed: set[str] = set()
    for name, needed in needs.items():
        followed.update(one for one in needed if callers.get(one) == callers.get(name))
    last_members = {}
    for call in calls:
        members = [one for one in needs.get(call, ()) if callers.get(one) == call]
        last_members[call] = [one for one in members if one not in followed]
    dependents = dependents_of([deployment], {**needs, **last_members}, may_pass=lambda name: name not in deployments)
    return dependents - calls
