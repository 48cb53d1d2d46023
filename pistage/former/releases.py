"""The comparison of a deployment with rolled-back releases, which paused environments have replaced."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.repositories.releases import OrderedDeployment, rolled_back


def rejected_as(own: OrderedDeployment, history: Sequence[OrderedDeployment]) -> OrderedDeployment | None:
    """Return the rolled-back deployment that `own` would bring back, or None.

    Builds are not always reproducible, so a rebuild of a rolled-back commit counts too. Contents that were deployed and
    never rolled back do not count.
    """
    rejected = rolled_back(history)
    equal = [one for one in history if one.contents and one.contents == own.contents]
    equal += (one for one in history if one.watched_contents and one.watched_contents == own.watched_contents)
    if equal:
        return rejected.get(equal[0].release)
    return next(
        (one for one in rejected.values() if own.commit and one.commit == own.commit and one.has_task_of(own)), None
    )
