"""Decides which stuck attempts to take back ("recall") from their agents, so that they can run elsewhere.

An attempt is stuck if its agent's runtime has no capacity for it, as when a pod waits for a node. It is recalled only
if another agent has capacity.

A "gang" is a group of a run's tasks that must share an agent. A gang is recalled as a whole.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core.changes import WaitingTask
from pistage.core.scheduler.agents import AgentLoad, Reservation, reservation_for
from pistage.core.scheduler.view import View
from pistage.value import Frozen, replace

#: How long a first attempt waits before it can be recalled. The wait doubles with each attempt, so that no task keeps
#: moving forever.
RECALL_AFTER_MS: Final = 10_000
#: The wait is this many times longer before a task moves back to an agent that it has already tried, since new nodes
#: take minutes to start.
_TRIED_FACTOR: Final = 30


class UnplacedAttempt(Frozen):
    """An attempt that was assigned to an agent but cannot start there yet, such as a pod that is waiting for a node.

    `since` is the time at which the wait started. `number` counts the attempts of the task, from 1.
    """

    attempt_id: str
    agent_id: str
    number: int
    since: int
    task: WaitingTask


def to_recall(view: View, unplaced: Sequence[UnplacedAttempt], now: int) -> list[UnplacedAttempt]:
    """Choose which stuck attempts to take back from their agents, so that they can run elsewhere.

    `unplaced` lists the attempts that were assigned to an agent but are waiting for capacity there. Each attempt, in
    order, is chosen if another agent still has capacity for it. Attempts that must share an agent with a chosen attempt
    are chosen too.
    """
    held: list[Reservation] = []  # temporary reservations, so that two attempts do not count on the same capacity
    recalled_gangs = set()
    for one in unplaced:
        task = replace(one.task, gang=None)  # a gang would pin the task to its current agent
        agent = _other_agent(view, one, task, now)
        if agent is not None:
            reservation = reservation_for(view.shape_of(task).demand, agent.info.id, task.owner, task.id, task.project)
            held.append(reservation)
            view.fleet.reserve(reservation)
            recalled_gangs.add(_gang_of(one))
    for reservation in held:
        view.fleet.free(reservation)
    return [one for one in unplaced if _gang_of(one) in recalled_gangs]


def _gang_of(attempt: UnplacedAttempt) -> tuple[str, str | int]:
    """Return a key that is equal for attempts that must share an agent. A task without a gang gets a key of its own."""
    return attempt.task.run_id, attempt.task.gang or attempt.task.position


def _other_agent(view: View, one: UnplacedAttempt, task: WaitingTask, now: int) -> AgentLoad | None:
    """Return another agent that has capacity for a stuck attempt, or None if there is none or it is too early."""
    patience_ms = RECALL_AFTER_MS << (one.number - 1)  # 10 s for the first attempt, 20 s for the second, and so on
    waited_ms = now - one.since
    if waited_ms < patience_ms:
        return None
    may_return_to_tried_agent = waited_ms >= _TRIED_FACTOR * patience_ms
    avoided = {one.agent_id} if may_return_to_tried_agent else task.tried_on
    # `best` returns an avoided agent if no other has capacity, so its result is checked again.
    agent = view.shape_of(task).best(view.fleet, "spread", avoided)
    return None if agent is None or agent.info.id in avoided else agent
