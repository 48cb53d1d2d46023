"""Pause on failure: a failed step is paused for debugging ("hold" in identifiers).

The step's container stays available until a user resumes the step or the pause expires. While a step is paused, no
other step starts and the task's timeout does not advance. Once a pause has ended in any other way than a resume, the
attempt stops pausing: later steps that fail simply fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator

from pistage.agent.attempt.cancellation import StopController, StoppedError
from pistage.agent.attempt.step_logs import StepLogPosition
from pistage.agent.journal.entries import JournalEntry
from pistage.core import codec, limits
from pistage.core.attempt_events import AttemptEvent, HoldEnded, StepFinished, StepHeld
from pistage.core.model import HoldOutcome, Result
from pistage.core.plans.plan import Block, Node, Step
from pistage.value import Frozen
from pistage.wire import EndHold, now_ms

# The prefix of journal keys. For example, "hold:2" stores the step's try count and log position at the second pause.
_NOTE = "hold:"


class StepHold(Frozen):
    """The record of one debugging pause of a failed step.

    `tries` is how often the step has run, and `output` is the position that its log has reached. With these values, a
    restarted agent continues from the pause instead of replaying the earlier tries.
    """

    event: StepHeld
    tries: int
    output: StepLogPosition


class AttemptHolds:
    """Pauses the failed steps of one attempt so that a user can debug them, and tracks when each pause ends.

    Does nothing unless the task has a maximum pause duration (`hold_s`).
    """

    def __init__(
        self, entry: JournalEntry, brake: StopController, report: Callable[[AttemptEvent], Awaitable[None]]
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._stops = brake
        self._report = report
        self._holds = [self._hold_from_journal(event) for event in entry.events if isinstance(event, StepHeld)]
        self._ends = {event.number: event for event in entry.events if isinstance(event, HoldEnded)}
        self._orders: dict[int, EndHold] = {}  # the masters' requests to end a pause, by hold number
        self._is_drained = False
        self._changed = asyncio.Event()
        #: The ids of the steps that prevent other steps from starting. A step is in this set from the time it is paused
        #: until it is resumed or has finished.
        self._pausing = self._pausing_steps_from_journal()

    @property
    def open(self) -> tuple[StepHeld, ...]:
        """Return the pause event of each step that is currently paused for debugging, oldest first."""
        return tuple(hold.event for hold in self._holds if hold.event.number not in self._ends)

    @property
    def steps(self) -> tuple[str, ...]:
        """Return the ids of the currently paused steps, in the order in which they failed."""
        return tuple(event.step for event in self.open)

    @property
    def is_pausing(self) -> bool:
        """Return whether new steps must wait because another step of this attempt is paused for debugging.

        The wait lasts until the paused step has been resumed or has finished.
        """
        return bool(self._pausing)

    def held_s(self) -> float:
        """Return the total seconds during which at least one step of the attempt was paused for debugging."""
        held_ms = 0
        counted_until = 0  # pauses of parallel steps can overlap, and the overlap counts only once
        for hold in self._holds:
            end = self._ends.get(hold.event.number)
            ended_at = now_ms() if end is None else end.at
            held_ms += max(0, ended_at - max(hold.event.at, counted_until))
            counted_until = max(counted_until, ended_at)
        return held_ms / 1000

    def last_of(self, step: Step) -> StepHold | None:
        """Return the record of the last time that `step` was paused for debugging, even if that pause has ended.

        Return None if it never was.
        """
        return next((hold for hold in reversed(self._holds) if hold.event.step == step.id), None)

    def is_left_to_fail(self, node: Node) -> bool:
        """Return whether a step in `node` was paused for debugging and the pause ended without the step being
        resumed.
        """
        own = {step.id for step in node.steps()} if isinstance(node, Block) else {node.id}
        ends = (self._ends.get(hold.event.number) for hold in self._holds if hold.event.step in own)
        return any(end is not None and not _is_resume(end) for end in ends)

    def may_hold(self, step: Step) -> bool:
        """Return whether `step` would be paused for debugging if it failed now.

        The task must have pausing turned on, and the step must be required to succeed. The attempt must not be
        stopping, and the agent must not be draining. Every earlier pause must have ended with a resume, and the number
        of pauses must be below the limit.
        """
        task = self._assign.task
        if not task.hold_s or len(self._holds) >= limits.HOLDS_MAX:
            return False
        if self._is_drained or self._stops.stop is not None:
            return False
        return all(map(_is_resume, self._ends.values())) and step.id in _steps_that_must_succeed(task.body)

    async def begin(self, step: Step, result: Result, *, tries: int, output: StepLogPosition) -> StepHold:
        """Pause a failed step so that a user can debug it: record the pause, report it to the masters, and return it.

        The caller must check `may_hold` first, and call `wait` afterwards to wait for the pause to end.
        """
        at = now_ms()
        event = StepHeld(
            at=at,
            attempt_id=self._assign.attempt_id,
            fence=self._assign.fence,
            number=len(self._holds) + 1,
            step=step.id,
            step_name=step.name[: limits.NAME_CHARS_MAX],
            until=at + 1000 * self._assign.task.hold_s,
            result=result,
        )
        self._entry.write(f"{_NOTE}{event.number}", [tries, codec.to_plain(StepLogPosition, output)])
        hold = StepHold(event=event, tries=tries, output=output)
        self._holds.append(hold)
        self._pausing.add(step.id)
        await self._report(event)
        return hold

    async def wait(self, hold: StepHold) -> HoldEnded:
        """Wait while a failed step is paused for debugging, and return how the pause ended.

        It ends when the masters request that (for example to resume the step), when it expires, when the agent is
        drained, or when the attempt is stopped.
        """
        number = hold.event.number
        if number in self._ends:
            return self._ends[number]
        deadline = asyncio.get_running_loop().time() + (hold.event.until - now_ms()) / 1000
        try:
            async with self._stops.scope(deadline):
                while number not in self._orders and not self._is_drained:
                    await self._changed.wait()
        except StoppedError as stopped:
            has_reached_deadline = stopped.stop is None
            return await self._end(hold.event, HoldOutcome.EXPIRED if has_reached_deadline else HoldOutcome.STOPPED)
        if (order := self._orders.get(number)) is None:
            return await self._end(hold.event, HoldOutcome.DRAINED)
        return await self._end(hold.event, order.outcome, order.by)

    async def wait_unpaused(self) -> None:
        """Wait until steps may start again.

        No new step may start while another step of the attempt is paused for debugging.
        """
        while self._pausing:
            await self._changed.wait()

    def take(self, order: EndHold) -> None:
        """Handle the masters' request to resume or fail a step that is paused for debugging.

        The request is ignored if that pause has already ended.
        """
        if any(event.number == order.number for event in self.open):
            self._orders.setdefault(order.number, order)
            self._wake()

    def drain(self) -> None:
        """Fail the paused steps and disable further pauses, because the agent is draining."""
        self._is_drained = True
        self._wake()

    async def note_finished(self, step: Step) -> None:
        """Record that `step` has finished.

        If it had been paused for debugging, it no longer prevents the attempt's other steps from starting.
        """
        if step.id not in self._pausing:
            return
        # A finished step still has an open pause if the agent restarted during the pause and then skipped the step.
        for event in self.open:
            if event.step == step.id:
                await self._end(event, HoldOutcome.STOPPED)
        self._pausing.discard(step.id)
        self._wake()

    def _hold_from_journal(self, event: StepHeld) -> StepHold:
        tries, output = self._entry.read(f"{_NOTE}{event.number}")
        return StepHold(event=event, tries=tries, output=codec.from_plain(StepLogPosition, output))

    def _pausing_steps_from_journal(self) -> set[str]:
        """Return the ids of the steps that were paused, and have neither been resumed nor finished since then."""
        finished = {event.step for event in self._entry.events if isinstance(event, StepFinished)}
        # A step can be paused several times. Its last pause overwrites the earlier ones here.
        last_end_by_step = {hold.event.step: self._ends.get(hold.event.number) for hold in self._holds}
        not_resumed = {step for step, end in last_end_by_step.items() if not _is_resume(end)}
        return not_resumed - finished

    async def _end(self, held: StepHeld, outcome: HoldOutcome, by: str = "") -> HoldEnded:
        ended = self._ends[held.number] = HoldEnded(
            at=now_ms(), attempt_id=held.attempt_id, fence=held.fence, number=held.number, outcome=outcome, by=by
        )
        await self._report(ended)
        if _is_resume(ended):
            self._pausing.discard(held.step)
            self._wake()
        return ended

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()


def _is_resume(end: HoldEnded | None) -> bool:
    return end is not None and end.outcome is HoldOutcome.RESUMED


def _steps_that_must_succeed(block: Block) -> Iterator[str]:
    for child in block.children:
        if child.may_fail:
            continue
        if isinstance(child, Block):
            yield from _steps_that_must_succeed(child)
        else:
            yield child.id
