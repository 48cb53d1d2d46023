"""Environment variables that a step passes to later steps by writing files in $PISTAGE_ENV.

Each step has its own directory, which is read once when the step finishes. No step can therefore receive a partially
written value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.core import limits
from pistage.core.plans.env_files import ENV, variables_in
from pistage.core.plans.env_vars import bytes_of
from pistage.core.plans.plan import FailureClass, Step

# The journal key "variables:STEP_ID" holds the variables that the step has set. A value is normally a string. If the
# value contains a masked secret, the journal holds a list that refers to a file instead; see `AddedMasks.concealed`.
_VARIABLES_KEY = "variables:"


class ExportedVariables:
    """Passes environment variables from one step to later steps.

    A step exports a variable by writing a file in $PISTAGE_ENV.

    Does nothing unless the task's `hands_on_variables` flag turns this feature on.

    `title_of` takes a secret's value, and returns a label for error messages, such as the secret's name. `added` holds
    the values that steps have masked during the attempt, and keeps them out of the journal.
    """

    def __init__(
        self, entry: JournalEntry, executor: Executor, title_of: Callable[[str], str], added: AddedMasks
    ) -> None:
        self._added = added
        self._entry = entry
        self._task = entry.assign.task
        self._executor = executor
        self._title_of = title_of
        self._steps = {step.id: step for step in self._task.steps()} if self._task.hands_on_variables else {}

    def for_step(self, step: Step) -> dict[str, str]:
        """Return the environment variables that `step` receives from earlier steps through $PISTAGE_ENV.

        If several steps exported a variable, the latest value wins.

        A variable is left out if `step` has a value of its own for it in `env`. For example, the task's `env` sets
        MODE=debug for all steps, and the first step exports MODE=release. Later steps receive MODE=release, but a step
        whose `env` sets MODE=test keeps that value.
        """
        received = {}
        for key, variables in self._entry.notes(_VARIABLES_KEY):
            for name, value in self._added.revealed(variables).items():
                exporter = self._steps[key.removeprefix(_VARIABLES_KEY)]
                # `Step.env` includes the task's `env`. A value that the exporter also had counts as inherited.
                has_own_value = name in step.env and step.env[name] != exporter.env.get(name)
                if not has_own_value:
                    received[name] = value
        return received

    @property
    def has_secrets(self) -> bool:
        """Return whether an exported variable contains a secret that a step has masked with `::add-mask::`."""
        values = (value for _, exported in self._entry.notes(_VARIABLES_KEY) for value in exported.values())
        return any(not isinstance(value, str) for value in values)  # a value with a secret is journaled as a list

    async def collect(self, step: Step, masks: Masks, published: Mapping[str, bytes] | None = None) -> None:
        """Read the variables that `step` has set. Call this before its container is removed.

        A `publish` step does not use $PISTAGE_ENV. Each value in `published` becomes a variable PUBLISH_<NAME> instead.

        Raises ExecutionError if any variable is rejected, for example because it contains a secret in `masks`.
        """
        if not self._task.hands_on_variables:
            return
        files: Mapping[str, bytes]
        if step.publish:
            files = {f"PUBLISH_{name.upper()}": value for name, value in (published or {}).items()}
        else:
            files = await self._executor.variables(step)
        if not files:
            return
        try:
            variables = variables_in(files)
            await asyncio.to_thread(self._refuse_secrets, variables, masks)
            self._refuse_too_much(variables)
        except ValueError as refusal:
            raise ExecutionError(FailureClass.FAILURE, str(refusal)) from None
        for name in sorted(self._task.login_variables & variables.keys()):  # mask the passwords of registry logins
            self._added.add_value(variables[name].strip(), since={})  # from now on, in every log stream
        if self._added.has_overflowed:  # the attempt is failing, and a password must not reach the journal
            return
        self._entry.write(_VARIABLES_KEY + step.id, await self._added.concealed(variables))

    def _refuse_too_much(self, variables: Mapping[str, str]) -> None:
        earlier = self._added.revealed(
            {name: value for _, exported in self._entry.notes(_VARIABLES_KEY) for name, value in exported.items()}
        )
        size = sum(len(name) + bytes_of(value) for name, value in {**earlier, **variables}.items())
        if size > limits.OUTPUTS_BYTES_MAX:
            most = f"at most {limits.OUTPUTS_BYTES_MAX} can be passed on"
            raise ValueError(f"the variables in ${ENV} have {size} bytes; {most}: keep data in files")

    def _refuse_secrets(self, variables: Mapping[str, str], masks: Masks) -> None:
        """Raise ValueError if a variable that a step exports to later steps contains a secret.

        Exported variables are written to disk by both the agent's write-ahead log and the container engine.
        """
        for name, value in variables.items():
            if (secret := masks.secret_in(name) or masks.secret_in(value)) is not None:
                problem = (
                    f"the variable '{name}' in ${ENV} contains a secret ({self._title_of(secret)}, or a part of it)"
                )
                raise ValueError(f"{problem}: list it in 'secrets' of the steps that need it")
