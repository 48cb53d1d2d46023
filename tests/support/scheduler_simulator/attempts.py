"""One attempt in a simulated agent process, from its journal entry until a master acknowledges its result."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from pistage import wire
from pistage.core import commands as c
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, OnPartition

if TYPE_CHECKING:
    from tests.support.scheduler_simulator.agents import Agent


_CLEANS = 0.3  # fraction of cancelled attempts that run cleanup


@dataclass(slots=True)
class Record:
    """The journal entry of an attempt."""

    assign: wire.Assign
    events: list[c.AttemptEvent] = field(default_factory=list)

    @property
    def is_over(self) -> bool:
        return any(isinstance(event, c.Finished) for event in self.events)


class Work:
    """The in-memory state of an attempt, which is lost with the process. Durable state is in its `Record`."""

    def __init__(self, agent: Agent, record: Record) -> None:
        self.agent, self.record = agent, record
        self.execution = agent.world.ground.of_attempt.get(self.id)
        self._is_confirmed = not record.assign.task.limits_repeats  # only the repeats of such tasks are counted
        if not self._is_confirmed and not record.events:  # an agent without its journal finds no earlier execution
            self.execution = None
        self.stop: Result | None = None
        self.is_abandoned = self.is_fenced = self.is_done = self.is_acknowledged = self.is_cleaning = False
        for event in record.events:
            agent.reports.add(event)
        if record.is_over:
            self._remove()
            return
        if not record.events:
            self._report(
                c.Accepted(
                    at=wire.now_ms(), attempt_id=self.id, fence=record.assign.fence, runtime=agent.info.runtimes[0]
                )
            )
        if self.execution is None:
            if self._is_confirmed:
                self._start_soon()
        else:
            self.execution.work = self
            agent.world.count("execution found again")
            if self.execution.is_over:
                self.noticed()

    @property
    def id(self) -> str:
        return self.record.assign.attempt_id

    @property
    def may_run_on(self) -> bool:
        """Return whether the attempt may keep running without contact to a master."""
        return self.record.assign.task.on_partition is OnPartition.CONTINUE

    def confirm(self) -> None:
        """Let the attempt begin, because the masters have committed its acceptance."""
        if not self._is_confirmed and self.execution is None:
            self._is_confirmed = True
            self._start_soon()

    def order_stop(self, result: Result, *, grace_s: float, cleanup_s: float = 0.0) -> None:
        """Send the stop signal, kill after the grace period, then clean up.

        The first order wins, but a later one can end the cleanup.
        """
        is_again, rng = self.stop is not None, self.agent.world.rng
        if self.is_done or (is_again and (cleanup_s or not self.is_cleaning)):
            return
        self.stop = self.stop or result
        if self.execution is not None and not self.execution.is_over:
            self.is_cleaning = not is_again and cleanup_s > 0 and rng.random() < _CLEANS
            cleaning_s = min(cleanup_s, rng.expovariate(1 / 60)) if self.is_cleaning else 0.0
            self.agent.after(rng.uniform(0.0, grace_s) + cleaning_s, self._killed)
        elif self.execution is None:
            self.agent.after(0.0, self._killed)

    def abandon(self) -> None:
        """Stop an attempt that the masters have given up."""
        self.is_abandoned = True
        self.order_stop(lost("given up"), grace_s=2.0)

    def noticed(self) -> None:
        """Handle containers that exited by themselves or with their machine."""
        self.agent.after(0.05 * self.agent.world.rng.random(), self._ended)

    def _start_soon(self) -> None:
        self.agent.after(self.agent.world.rng.expovariate(1.0), self._start)

    def _start(self) -> None:
        if self.stop is not None or self.record.is_over:
            return
        self.agent.look_at_the_lease()  # before anything is started
        if self.stop is not None:
            return
        assign = self.record.assign
        self._report(c.StepStarted(at=wire.now_ms(), attempt_id=self.id, fence=assign.fence, step="1", container="x"))
        self.execution = self.agent.world.ground.begin(self.agent, assign)
        self.execution.work = self

    def _killed(self) -> None:
        if self.execution is not None and not self.execution.is_over:
            self.execution.kill()
        self._ended()

    def _ended(self) -> None:
        """Report the end of the attempt. Its own result takes precedence over any stop order."""
        if self.record.is_over or self.is_done:
            return
        own = None if self.execution is None else self.execution.result
        result = own or self.stop or lost("its containers are gone")
        fence, at = self.record.assign.fence, wire.now_ms()
        if self.execution is not None:
            self._report(c.StepFinished(at=at, attempt_id=self.id, fence=fence, step="1", result=result))
        has_left = self.record.assign.task.outputs and result.state is State.SUCCEEDED
        outputs = json.dumps({"x": self.id}) if has_left else ""
        self._report(c.Finished(at=at, attempt_id=self.id, fence=fence, result=result, outputs=outputs))
        self._remove()

    def _report(self, event: c.AttemptEvent) -> None:
        if not self.is_abandoned:
            self.record.events.append(event)
            self.agent.reports.add(event)

    def _remove(self) -> None:
        def removed() -> None:
            self.is_done = True
            if self.is_abandoned or self.is_acknowledged:
                self.agent.forget(self)

        self.agent.after(self.agent.world.rng.uniform(0.0, 0.5), removed)


def lost(reason: str) -> Result:
    return Result(state=State.LOST, failure=FailureClass.LOST, reason=reason)


def cancelled(reason: str) -> Result:
    return Result(state=State.CANCELLED, reason=reason)


Call = Callable[..., None]
