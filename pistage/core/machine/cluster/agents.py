"""Registers, drains and removes agents, declares them lost, and assigns them to projects.

An agent's "epoch" grows whenever it restarts or comes back after it was lost, which invalidates older assignments.

Draining prepares an agent for shutdown. A draining agent has one of three values in `drain_phase`:

1. 'finishing': until the drain's deadline, it takes only tasks that need networks or volumes on this agent.
2. NULL: after the deadline, it takes no tasks, but some of its attempts have not ended yet.
3. 'released': its attempts have ended, so the tasks that were bound to it may move to another agent.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.bounded_cache import memoized
from pistage.core.changes import AgentChanged, AgentRemoved
from pistage.core.commands import versions
from pistage.core.machine import deployments, meta
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.placement import one_task_agents
from pistage.core.machine.placement.colocation import IS_BUSY, IS_NEEDED
from pistage.core.machine.runs import attempts, holds, lost_volumes, task_slots
from pistage.core.model import AgentInfo, Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.reasons import ReasonCode
from pistage.errors import Code, PistageError

_EPOCHS_GONE = "epochs_gone"  # the highest epoch of all removed agents
#: Selects a row if unfinished tasks need networks or volumes on the agent with the given id.
_IS_NEEDED = f"SELECT 1 FROM agent WHERE id = ? AND drain_phase IS NOT 'released' AND {IS_NEEDED}"
#: Selects the agents whose drain deadline has passed at the given time, and whose `drain_phase` is out of date. `phase`
#: is the value that it should have: NULL while the agent is still busy, and then 'released'.
DUE_DRAINS = f"""
SELECT id, name, IIF({IS_BUSY}, NULL, 'released') AS phase FROM agent
WHERE drain_until <= ? AND drain_phase IS NOT phase ORDER BY id
"""
#: Selects the attempts that an agent has not accepted, given the agent's id and epoch.
UNACCEPTED = """
SELECT attempt.id FROM agent CROSS JOIN attempt INDEXED BY attempt_by_agent ON attempt.agent_id = agent.id
WHERE agent.id = ? AND agent.epoch = ? AND attempt.state = 'queued' ORDER BY attempt.id
"""
_UPSERT = """
INSERT INTO agent (id, name, incarnation, epoch, state, reason, is_draining, info,
                   cpus_milli, memory_bytes, gpus, slots, at)
VALUES (?, ?, ?, ?, 'up', '', 0, ?, ?, ?, ?, ?, ?)
ON CONFLICT (id) DO UPDATE SET
  name = excluded.name, incarnation = excluded.incarnation, epoch = excluded.epoch, state = 'up', reason = '',
  info = excluded.info, cpus_milli = excluded.cpus_milli, memory_bytes = excluded.memory_bytes,
  gpus = excluded.gpus, slots = excluded.slots, at = excluded.at
"""


def register(tx: Transaction, command: c.RegisterAgent) -> dict[str, object]:
    """Register an agent as up, and return its epoch.

    The epoch increases if the agent has restarted or was lost, which invalidates its earlier assignments.
    """
    info = command.info
    known = tx.db.execute("SELECT incarnation, epoch, state FROM agent WHERE id = ?", (info.id,)).fetchone()
    if known is None:
        # Start above the epoch of every removed agent: this may be one of them, whose assignments must stay invalid.
        epoch = int(meta.get(tx.db, _EPOCHS_GONE) or 0) + 1
    else:
        incarnation, epoch, state = known
        if incarnation != info.incarnation or state != "up":
            epoch += 1
    capacity = info.capacity
    text = codec.to_json(AgentInfo, info)
    row = (info.id, info.name, info.incarnation, epoch, text)
    tx.db.execute(
        _UPSERT, (*row, capacity.cpus_milli, capacity.memory_bytes, capacity.gpus, capacity.slots, command.at)
    )
    _announce(tx, info.id)
    return {"epoch": epoch}


def lose(tx: Transaction, command: c.LoseAgent) -> dict[str, object]:
    """Mark an unreachable agent, and the attempts that it was running, as lost.

    Rejected if the agent has registered again since the leader made this decision, which a later `epoch` shows.
    """
    changed = tx.db.execute(
        "UPDATE agent SET state = 'lost', reason = ?, at = ? WHERE id = ? AND epoch = ? AND state = 'up'",
        (command.reason, command.at, command.agent_id, command.epoch),
    )
    if changed.rowcount == 0:
        raise PistageError(Code.CONFLICT, f"agent {command.agent_id} is not up in epoch {command.epoch}")
    live = _lose_attempts(tx, command.agent_id, command.reason)
    _announce(tx, command.agent_id)
    return {"lost": live}


def _lose_attempts(tx: Transaction, agent_id: str, reason: str) -> list[str]:
    """End an agent's unfinished attempts as lost, and give up the volumes on it. Return the ids of the attempts."""
    live = attempts.live_attempts_of(tx.db, agent_id)
    lost = Result(state=State.LOST, failure=FailureClass.LOST, reason=reason)
    for attempt_id in live:
        attempts.end(tx, attempt_id, lost, has_unknown_steps=True)
    lost_volumes.lose_with_agent(tx, agent_id, ReasonCode.TEXT.of(message=reason))
    return live


def recall_unaccepted(tx: Transaction, command: c.RecallUnaccepted) -> dict[str, object]:
    """Queue the tasks again whose attempts a silent agent has not accepted. This does not count as a failure.

    The attempts end as lost, so a late `Accepted` is refused, and the agent discards the attempt without starting it.
    """
    rows = tx.db.execute(UNACCEPTED, (command.agent_id, command.epoch)).fetchall()
    result = Result(state=State.LOST, failure=FailureClass.LOST, reason=command.reason)
    for (attempt_id,) in rows:
        attempts.end(tx, attempt_id, result, is_returned=True)
    return {"recalled": [attempt_id for (attempt_id,) in rows]}


def pause_losses(tx: Transaction, command: c.PauseLosses) -> dict[str, object]:
    """Suspend the detection of lost agents until `until`. This is stored so that later leaders also respect it."""
    meta.put(tx.db, {"losses_paused_until": str(command.until)})
    return {}


def set_drain(tx: Transaction, command: c.SetAgentDrain) -> dict[str, object]:
    """Drain an agent, or let it take work again."""
    until = command.until if command.is_draining else None
    is_before_deadline = command.is_draining and (until is None or until > tx.at)
    # Drains have phases only once all masters support them.
    phase = "finishing" if is_before_deadline and command_version(tx.db) >= versions.VOLUME_CHECKS_SINCE else None
    changed = tx.db.execute(
        "UPDATE agent SET is_draining = ?, drain_until = ?, drain_phase = ?, at = ? WHERE id = ?",
        (int(command.is_draining), until, phase, command.at, command.agent_id),
    )
    if changed.rowcount == 0:
        raise _unknown(command.agent_id)
    if command.is_draining:
        holds.drain(tx, command.agent_id)
    _announce(tx, command.agent_id)
    return {}


def advance_drains(tx: Transaction) -> dict[str, object]:
    """Move the agents whose drain deadline has passed to their next `DrainPhase`."""
    for agent_id, name, phase in tx.db.execute(DUE_DRAINS, (tx.at,)).fetchall():
        tx.db.execute("UPDATE agent SET drain_phase = ? WHERE id = ?", (phase, agent_id))
        if phase == "released":
            lost_volumes.lose_with_agent(tx, agent_id, ReasonCode.DRAIN_DEADLINE.of(agent=name))
        _announce(tx, agent_id)
    return {}


def assign(tx: Transaction, command: c.AssignAgent) -> dict[str, object]:
    """Assign an agent to projects, or make it a shared agent."""
    if tx.db.execute("SELECT 1 FROM agent WHERE id = ?", (command.agent_id,)).fetchone() is None:
        raise _unknown(command.agent_id)
    set_agent_projects(tx, command.agent_id, command.projects)
    return {}


def set_agent_projects(tx: Transaction, agent_id: str, projects: Iterable[str] | None) -> None:
    """Set the projects of an agent, which need not be registered yet.

    None makes the agent shared; with an empty list it takes no work.
    """
    if projects is None:
        changed = tx.db.execute("DELETE FROM agent_projects WHERE agent_id = ?", (agent_id,))
    else:
        row = (agent_id, codec.canonical_json(sorted(set(projects))))
        changed = tx.db.execute("INSERT OR REPLACE INTO agent_projects (agent_id, projects) VALUES (?, ?)", row)
    if changed.rowcount and tx.db.execute("SELECT 1 FROM agent WHERE id = ?", (agent_id,)).fetchone():
        _announce(tx, agent_id)


def remove(tx: Transaction, command: c.RemoveAgent) -> dict[str, object]:
    """Remove an agent from the cluster, and return the ids of the attempts that are lost as a result.

    The agent's past attempts remain in the history of their runs. Its assignment to projects is retained, in case the
    agent registers again.
    """
    row = tx.db.execute("SELECT name, epoch FROM agent WHERE id = ?", (command.agent_id,)).fetchone()
    if row is None:
        raise _unknown(command.agent_id)
    name, epoch = row
    if command.epoch is not None and command.epoch != epoch:
        raise PistageError(Code.CONFLICT, f"agent {name} has come back")
    live = attempts.live_attempts_of(tx.db, command.agent_id)
    if live and not command.is_forced:
        noun = "task" if len(live) == 1 else "tasks"
        raise PistageError(
            Code.CONFLICT,
            f"agent {name} is at work on {len(live)} {noun}",
            hint=f"run pistage agent drain {name} first, or abandon its tasks with --force",
        )
    # A "gang" is a group of tasks that must run on one agent, because they share its networks or volumes.
    if command.keeps_gangs and tx.db.execute(_IS_NEEDED, (command.agent_id,)).fetchone():
        raise PistageError(Code.CONFLICT, f"agent {name} has networks or volumes that unfinished tasks need")
    # A removed agent keeps running its tasks until its lease expires. Even a forced removal is therefore rejected if
    # one of them is a deployment, or holds a slot of a concurrency limit.
    deployments.refuse_to_abandon(tx, name, live)
    if live:
        task_slots.refuse_to_abandon(tx.db, command.agent_id, name)
    may_have_needed_volumes = not command.keeps_gangs  # otherwise the check above has found none
    if live or may_have_needed_volumes:
        _lose_attempts(tx, command.agent_id, f"agent {name} was removed")
    tx.db.execute("DELETE FROM agent WHERE id = ?", (command.agent_id,))
    one_task_agents.revoke(tx.db, command.agent_id, tx.at)
    highest_epoch = max(epoch, int(meta.get(tx.db, _EPOCHS_GONE) or 0))
    meta.put(tx.db, {_EPOCHS_GONE: str(highest_epoch)})
    tx.changes.append(AgentRemoved(command.agent_id))
    return {"lost": live}


#: Selects the agent data that the scheduler needs. `ONCE` is NULL for an ordinary agent. For an agent that may run only
#: one task, it is 'fresh' at first, and 'spent' once the agent has had its task.
AGENTS = f"""
SELECT info, epoch, state, is_draining, drain_until, drain_phase, reason, projects, {one_task_agents.ONCE}
FROM agent LEFT JOIN agent_projects ON agent_projects.agent_id = agent.id
"""


def agent_in(row: Sequence[Any]) -> AgentChanged:
    """Convert a row of the `AGENTS` query to an `AgentChanged`. Raise PistageError `internal` if the row is corrupt."""
    info, epoch, state, is_draining, drain_until, drain_phase, reason, projects, once = row
    return AgentChanged(
        info=_info_in(info),
        epoch=epoch,
        is_up=state == "up",
        is_draining=bool(is_draining),
        drain_until=drain_until,
        drain_phase=drain_phase,
        reason=reason,
        projects=None if projects is None else frozenset(json.loads(projects)),
        once=once,
    )


@memoized(4 * limits.MIB)
def _info_in(text: str) -> AgentInfo:
    info: AgentInfo = codec.from_json(AgentInfo, text)
    return info


def _announce(tx: Transaction, agent_id: str) -> None:
    """Pass an agent's current row on to the scheduler."""
    row = tx.db.execute(f"{AGENTS} WHERE id = ?", (agent_id,)).fetchone()
    try:
        tx.changes.append(agent_in(row))
    except PistageError:  # an agent with a corrupt row gets no work, and must not affect other agents
        tx.changes.append(AgentRemoved(agent_id))


def _unknown(agent_id: str) -> PistageError:
    return PistageError(Code.NOT_FOUND, f"no agent {agent_id}", hint="see pistage agent ls")
