"""Walks the tree of a task's steps and decides which steps run, based on failures and cancellation.

An `async` step runs in the background, so later steps start immediately. A later step is affected by the failure of an
`async` step only if the failure has already happened. If only steps with `when: failure` remain, they wait for the
`async` steps, so that no failure is missed.

A "stop" is a request to end the attempt early, such as a cancellation or a timeout. Cleanup steps may still run after
a stop. A step is recognized as a cleanup step by its `cases`: its own `when` condition and those of its enclosing
blocks.

Two places decide to skip a step. This module evaluates its `when`. `StepRunner.run` then reports the skip, and also
skips a step that a stop no longer allows to start. So `run` is called for every step, even a skipped one.

After an agent restart, the tree is walked again from its beginning. A step may therefore have begun or ended before
the walk reaches it. A skipped step has ended without having begun.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from pistage.agent.attempt import results
from pistage.agent.attempt.cancellation import NO_CASES, Cases, StopController
from pistage.agent.attempt.holds import AttemptHolds
from pistage.agent.attempt.step import StepRunner
from pistage.core.model import State
from pistage.core.plans.plan import Block, Node, Step, When


class AttemptWalk:
    """Runs the sequences and parallel blocks of an attempt's steps. Each instance is used once.

    `steps` runs single steps and knows their progress. `brake` knows the attempt's stop, if there is one.
    `holds` tracks the steps that are paused for debugging.
    """

    def __init__(self, steps: StepRunner, brake: StopController, holds: AttemptHolds | None = None) -> None:
        self._holds = holds
        self._steps = steps
        self._stops = brake

    async def through(self, block: Block, cases: Cases = NO_CASES) -> bool:
        """Run a group of steps, in sequence or in parallel as `block` specifies, and return whether it succeeded.

        `cases` are the `when` conditions, such as `always`, that apply to the whole group.
        """
        if block.kind == "sequence":
            return await self._in_order(block.children, cases)
        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(self._node(child, cases, has_failed=False)) for child in block.children]
        return all(branch.result() for branch in branches)

    async def _in_order(self, children: Sequence[Node], cases: Cases) -> bool:
        """Run the children of a sequence, wait for those in the background, and return whether all succeeded."""
        has_failed = False
        has_begun = False  # a step of an earlier child has started
        background: list[asyncio.Task[bool]] = []
        async with asyncio.TaskGroup() as group:
            for index, child in enumerate(children):
                if background and not has_failed and _only_handle_failure(children[index:]):
                    await asyncio.wait(background)  # the remaining steps run only if one of these fails
                has_paused_step_failed = await self._wait_for_holds(children, index)
                has_failed = has_failed or has_paused_step_failed or _has_any_failed(background)
                # Only steps that follow other work count as cleanup: a first step with `when: always` is stopped like
                # any other.
                child_cases = (cases | {child.when}) if has_begun else cases
                child_run = self._node(child, child_cases, has_failed=has_failed)
                # An `async` step that ended before a restart is awaited, so that later steps see its result at once.
                if child.is_async and not self._steps.has_ended(child):
                    background.append(group.create_task(child_run))
                elif not await child_run:
                    has_failed = True
                has_begun = has_begun or self._steps.has_begun(child)
        return not has_failed and all(task.result() for task in background)

    async def _wait_for_holds(self, children: Sequence[Node], index: int) -> bool:
        """Delay the start of the next step in a sequence while any step is paused for debugging.

        `children[index]` is that next step, or group of steps. There is no delay if a previous agent process already
        started it or a later item of `children`.

        A step is paused because it has failed, and it stays failed unless a user resumes it. Return whether the pause
        of an earlier step in the sequence has ended without a resume (`is_left_to_fail`). That step counts as failed,
        even if it is a background (`async`) step that has not finished yet.
        """
        if self._holds is None or not self._holds.is_pausing:
            return False
        if self._steps.has_ended(children[index]) or any(map(self._steps.has_begun, children[index:])):
            return False
        await self._holds.wait_unpaused()
        return any(map(self._holds.is_left_to_fail, children[:index]))

    async def _node(self, node: Node, cases: Cases, *, has_failed: bool) -> bool:
        """Run or skip a step or a block, and return whether later steps may treat it as a success."""
        reason = self._reason_to_skip(node.when, has_failed=has_failed)
        if reason is not None and self._is_skipped_only_by_stop(node, has_failed=has_failed):
            # Record that the stop affected a step. If a timeout falls between two steps, no step fails and the rest
            # are merely skipped, so the attempt would otherwise count as a success.
            self._steps.note_stop()
        match node:
            case Step():
                return await self._steps.run(node, skip_reason=reason, cases=cases)
            case Block() if reason is not None:
                for step in node.steps():
                    await self._steps.run(step, skip_reason=reason)
                return True
            case Block():
                if await self.through(node, cases):
                    return True
                # `excuse` discards the block's failures and returns True, unless it has none or one is a stop or loss.
                return node.may_fail and self._steps.excuse(node)

    def _is_skipped_only_by_stop(self, node: Node, *, has_failed: bool) -> bool:
        """Return whether the skipped `node` would have run if the attempt had not been stopped."""
        if self._stops.stop is None:
            return False
        is_condition_met = results.unmet_condition_reason(node.when, has_failed=has_failed) is None
        # A node is "due" if it has an unfinished step that the plan does not skip.
        return is_condition_met and self._steps.is_due(node)

    def _reason_to_skip(self, when: When, *, has_failed: bool) -> str | None:
        """Return why the condition `when` skips a step or a block, or None if the condition is met.

        A cancellation alone gives None, because `StepRunner.run` does the skipping in that case.
        """
        stop = self._stops.stop
        # A probe is an attempt that checks a condition for which its task waits. "Not yet" is not a failure.
        if stop is None and when is When.FAILURE and self._steps.has_answered_not_yet:
            return 'the probe answered "not yet"'
        if stop is None:
            return results.unmet_condition_reason(when, has_failed=has_failed)
        # After a timeout or a container failure, the attempt has failed even if no step has.
        has_attempt_failed = has_failed or stop.state is State.FAILED
        reason = results.unmet_condition_reason(when, has_failed=has_attempt_failed)
        if reason is not None and has_attempt_failed:
            return stop.reason  # in place of the general "an earlier step failed"
        return reason


def _has_any_failed(background: Sequence[asyncio.Task[bool]]) -> bool:
    return any(task.done() and not task.result() for task in background)


def _only_handle_failure(nodes: Sequence[Node]) -> bool:
    return all(node.when is When.FAILURE for node in nodes)
