"""Finds the tasks that test a deployment."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from pistage.core.plans.dependents import dependents_of


def tests_of(deployment: str, needs: Mapping[str, Sequence[str]], deployments: Collection[str]) -> set[str]:
    """Return the tasks whose result may depend on what the task `deployment` has deployed.

    These are the tasks that need it, directly or indirectly. The search ends at the other `deployments`, so a release
    can still be promoted to production after staging has moved on.
    """
    return dependents_of([deployment], needs, lambda name: name not in deployments)
