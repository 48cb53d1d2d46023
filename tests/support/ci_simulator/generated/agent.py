"""Executes an assignment with the agent's real step order and environment, but without processes."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from pistage import wire
from pistage.agent.attempt.env_vars import step_environment
from pistage.agent.attempt.step_tree import AttemptWalk
from pistage.core.paths.filters import expression_of_list
from pistage.core.plans.plan import Node, Step
from tests.support.ci_simulator.generated.models import RUNNER
from tests.support.ci_simulator.generated.program import StepInputs, read_inputs
from tests.support.ci_simulator.stores import SimBlocks


class SimAttempt:
    """Replaces `StepRunner`. The step with the id `flaky` fails whatever its inputs are."""

    has_answered_not_yet = False  # no generated task is a probe

    def __init__(self, assign: wire.Assign, commit: Mapping[str, str], blocks: SimBlocks, flaky: str = "") -> None:
        self._assign, self._flaky, task = assign, flaky, assign.task
        is_selected = expression_of_list(task.reuse.paths if task.reuse else ("**",)).fullmatch
        self._checkout = {path: text for path, text in commit.items() if task.checkout and is_selected(path)}
        self._artifacts = {
            posixpath.normpath(one.directory): blocks.artifacts[one.bundle].content for one in assign.files
        }
        self.steps: dict[str, StepInputs] = {}  # the steps that ran, by id
        self.failed: list[str] = []

    async def execute(self) -> bool:
        """Run the steps, and return whether the attempt succeeds."""
        runner: Any = self
        brake: Any = SimpleNamespace(stop=None)
        return await AttemptWalk(runner, brake).through(self._assign.task.body)

    async def run(self, step: Step, *, skip_reason: str | None, cases: object = None) -> bool:
        if skip_reason is not None or step.skip_reason is not None:
            return True
        env = step_environment(self._assign, step, "a", now_ms=0)
        context = self._assign.task.context_of(step)
        arguments = {one.name: one.value_in(env) or "" for one in step.build.args} if step.build else {}
        if step.publish:
            stamp = (step.publish.tags[0].value_in(env) or "").removeprefix("shop:x")
            arguments = {"WORDS": step.publish.image.text, "STAMP": stamp}
        script = (step.script or arguments["WORDS"]).removeprefix(RUNNER)
        inputs = read_inputs(script, {**env, **arguments}, self._checkout, self._artifacts, image=context.image)
        self.steps[step.id] = replace(inputs, pull=context.pull or "", cache_key=step.cache.key if step.cache else "")
        if inputs.passes and step.id != self._flaky:
            return True
        self.failed.append(step.id)
        return step.may_fail

    def excuse(self, node: Node) -> bool:
        return True

    def has_begun(self, node: Node) -> bool:
        return False

    def has_ended(self, node: Node) -> bool:
        return False
