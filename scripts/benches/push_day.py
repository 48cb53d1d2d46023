"""The working day of `scripts/bench push`: 21 pushes to six pull requests, including their merges.

The pattern is that of the last six merged pull requests that changed a package of tRPC, as of its commit 340811ba5
(https://github.com/trpc/trpc). Each commit other than a merge is one push. Its packages map to ours in the order of
their first appearance. Any change to a package is a change to its sources, and any other change is one to the README.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from benches.push_contestants import Delivery, Pushed

#: The packages that each commit changes, by tRPC's number of the pull request.
PULL_REQUESTS: dict[int, list[list[str]]] = {
    7336: [["billing"], ["billing"], ["billing"], ["billing"]],
    7350: [[], ["catalog", "orders"], []],
    7393: [["stock"], ["stock"], []],
    7370: [["billing"]],
    7366: [["billing"]],
    7411: [["catalog"], ["catalog"], []],
}


async def work_on(contestant: Pushed, commits: list[list[str]]) -> list[Delivery]:
    """Push each commit to a new pull request after the previous one is green, then merge it."""
    deliveries = []
    for changed in commits:
        contestant.project.change(changed)
        deliveries.append(await contestant.propose(changed))
    return [*deliveries, await contestant.merge()]
