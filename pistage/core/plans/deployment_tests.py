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

    These are the tasks that need `deployment`, directly or indirectly. The search stops at the other `deployments`.
    In the chain staging -> smoke -> production -> announce, the only test of `staging` is `smoke`. A release can
    therefore still be promoted to production after staging has received a newer one.

    A "call" is a task that adds another pipeline's tasks, its "members", to the run. `callers` maps each member to its
    call. A call that contains a deployment is never returned.
    """
    callers = callers or {}
    calls = {call for name in deployments for call in calls_around(name, callers)}
    # A call normally needs all its members. If the chain above were inside a call, the search could then go from
    # `staging` straight to the call and the tasks after it, bypassing `production`. So let a call need only its last
    # members.
    search_needs = {**needs, **_last_members(calls, needs, callers)}
    dependents = dependents_of([deployment], search_needs, may_pass=lambda name: name not in deployments)
    return dependents - calls


def _last_members(
    calls: Collection[str], needs: Mapping[str, Sequence[str]], callers: Mapping[str, str | None]
) -> dict[str, list[str]]:
    """Map each of `calls` to its last members, which are those that no other member of the same call needs."""
    needed_by_sibling: set[str] = set()
    for name, needed in needs.items():
        needed_by_sibling.update(one for one in needed if callers.get(one) == callers.get(name))
    last_members = {}
    for call in calls:
        members = [one for one in needs.get(call, ()) if callers.get(one) == call]
        last_members[call] = [one for one in members if one not in needed_by_sibling]
    return last_members
