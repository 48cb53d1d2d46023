"""The variables that the steps of an attempt hand to later ones, by files in $PISTAGE_ENV.

Each step has a directory of its own, which is read once, when the step ends. So no step gets half a value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.core import limits
from pistage.core.plans.env_files import ENV, variables_in
from pistage.core.plans.env_vars import bytes_of
from pistage.core.plans.plan import FailureClass, Step

_NOTE = "variables:"  # journal key, before a step's id: those that it has left


class HandedVariables:
    """Does nothing unless its task `hands_on_variables`."""

    def __init__(self, entry: JournalEntry, executor: Executor, title_of: Callable[[str], str]) -> None:
        self._entry = entry
        self._task = entry.assign.task
        self._executor = executor
        self._title_of = title_of
        self._steps = {step.id: step for step in self._task.steps()} if self._task.hands_on_variables else {}

    def for_step(self, step: Step) -> dict[str, str]:
        """What the steps that have ended hand to `step`; of two values the later one.

        A value replaces the `env` that its writer had, which is usually that of the task, and no other.
        """
        return {
            name: value
            for key, variables in self._entry.notes(_NOTE)
            for name, value in variables.items()
            if step.env.get(name) in (None, self._steps[key.removeprefix(_NOTE)].env.get(name))
        }

    async def collect(self, step: Step, masks: Masks) -> None:
        """Read what `step` has left, before its container is removed. ExecutionError if any of it is refused."""
        if not self._task.hands_on_variables or not (files := await self._executor.variables(step)):
            return
        try:
            variables = variables_in(files)
            await asyncio.to_thread(self._refuse_secrets, variables, masks)
            self._refuse_too_much(variables)
        except ValueError as refusal:
            raise ExecutionError(FailureClass.FAILURE, str(refusal)) from None
        self._entry.write(_NOTE + step.id, variables)

    def _refuse_too_much(self, variables: Mapping[str, str]) -> None:
        earlier = {name: value for _, some in self._entry.notes(_NOTE) for name, value in some.items()}
        size = sum(len(name) + bytes_of(value) for name, value in {**earlier, **variables}.items())
        if size > limits.OUTPUTS_BYTES_MAX:
            most = f"at most {limits.OUTPUTS_BYTES_MAX} are handed on"
            raise ValueError(f"the variables in ${ENV} have {size} bytes; {most}: keep data in files")

    def _refuse_secrets(self, variables: Mapping[str, str], masks: Masks) -> None:
        """The journal and the engine write variables to their disks."""
        for name, value in variables.items():
            if (secret := masks.secret_in(name) or masks.secret_in(value)) is not None:
                has = (
                    f"the variable '{name}' in ${ENV} has a secret in it ({self._title_of(secret)}, or a part of that)"
                )
                raise ValueError(f"{has}: name it in 'secrets' of the steps that need it")
