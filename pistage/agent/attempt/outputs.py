"""Task outputs: collects the files that steps write, and converts them to the values that later tasks receive."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping

from pistage.agent.attempt import results
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.core import limits
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, Step, Task
lazy from pistage.core.definition.readers.outputs import values_in

# The prefix of the journal keys that store each container's output files. The container itself may be gone after the
# agent restarts.
_NOTE = "outputs:"


class AttemptOutputs:
    """Collects a task's output values from the files that the attempt's steps write in $PISTAGE_OUTPUTS.

    Does nothing if the task declares no outputs. `title_of` describes a secret for an error message.
    """

    def __init__(
        self, entry: JournalEntry, executor: Executor, title_of: Callable[[str], str] = lambda _: "one of the task"
    ) -> None:
        self._title_of = title_of
        self._entry = entry
        self._task = entry.assign.task
        self._executor = executor
        self.masks = Masks(())  # set when the attempt starts

    async def collect(self, step: Step, published: Mapping[str, bytes] | None = None) -> None:
        """Read the output files in the step's container. Call this before the container is removed.

        For a `publish` step, nothing is read: the caller passes the output files as `published`, by name.

        Raises ExecutionError if the files cannot be read or contain a secret.
        """
        if not self._task.outputs:
            return
        found = (published or {}) if step.publish else await self._executor.outputs(self._task.context_of(step))
        files = self._files_to_store(found)
        if self.masks:
            await asyncio.to_thread(self._refuse_secrets, files)
        note = f"{_NOTE}{step.context}"
        if files != (self._entry.read(note) or {}):
            self._entry.write(note, files)

    async def with_values(self, result: Result) -> tuple[Result, str]:
        """Return the attempt's final result, and the output values that its steps wrote as a JSON string.

        The final result is `result`, except that a success becomes a failure if a declared output is missing or
        invalid.
        """
        if not self._task.outputs or result.state is State.LOST:
            return result, ""
        files = {name: data for _, of_container in self._entry.notes(_NOTE) for name, data in of_container.items()}
        text, problems = await asyncio.to_thread(_values, self._task, files)
        if problems and result.state is State.SUCCEEDED:
            result = results.failed(FailureClass.FAILURE, "; ".join(problems)[: limits.REASON_CHARS_MAX])
        return result, text

    def _files_to_store(self, found: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the declared outputs with their contents, and all other files as empty files.

        The names of the other files are kept because they are used in a hint to the user.
        """
        declared = {one.name for one in self._task.outputs}
        files: dict[str, bytes] = {}
        for name in sorted(found.keys() - declared):
            valid_name = name.encode(errors="replace").decode()  # the journal and the masters reject invalid UTF-8
            files[self.masks.in_text(valid_name)] = b""
        for name in sorted(found.keys() & declared):
            files[name] = found[name]
        return files

    def _refuse_secrets(self, files: Mapping[str, bytes]) -> None:
        """Raise ExecutionError if an output file or its parsed value contains a secret.

        Both are checked because a list may be written as JSON, whose escapes can hide a secret.
        """
        values_json, _ = _values(self._task, files)
        values = json.loads(values_json)
        for name, data in files.items():
            for text in (data.decode(errors="replace"), *_texts_in(values.get(name, ""))):
                if (secret := self.masks.secret_in(text)) is not None:
                    problem = f"the output '{name}' contains a secret ({self._title_of(secret)}, or a part of it)"
                    raise ExecutionError(FailureClass.FAILURE, f"{problem}, and outputs are not confidential")


def _values(task: Task, files: Mapping[str, bytes]) -> tuple[str, tuple[str, ...]]:
    """Parse output files. Return the values as a JSON object, and the problems of missing or invalid outputs."""
    made = values_in(task.outputs, files)
    return made.text, made.problems


def _texts_in(value: object) -> list[str]:
    """Return the strings in an output's parsed value. For example, `["a", {"b": 1}]` gives `["a", "b", "1"]`."""
    items = value if isinstance(value, list) else [value]
    parts: list[object] = []
    for item in items:
        if isinstance(item, dict):
            parts += [*item.keys(), *item.values()]
        else:
            parts.append(item)
    return [str(part) for part in parts]
