"""The values that steps mask with `::add-mask::`, and how they survive an agent restart.

A restarted agent reads and masks the output of running commands again. If the masters already have 500 bytes of a log,
the agent skips the first 500 bytes of the masked output. It must therefore mask each byte exactly as it did before the
restart. For each value, the journal records the position that every log stream had reached when the value was added.
The value itself is stored only in a memory-backed file.

A position is a pair: the number of a command, and a byte offset in its output. A value with the position `[2, 100]` for
a stream is masked there from byte 100 of command 2 onwards. A stream without a position is masked from its start.
Values are only ever appended, so a count identifies a set of them: the first `count` values.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary, WeakSet

from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import StreamKey
from pistage.agent.logs.workflow_commands import CommandLine, parse_command
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.core import limits
from pistage.core.plans.plan import FailureClass

# Each stored value has a file, and a note in the journal under this prefix plus the file's name. The note of a masked
# value holds its positions. The note of a variable's value, which `concealed` stores, is None.
_NOTE_PREFIX: Final = "masked:"
_DIRECTORY: Final = "values"
_TOO_SHORT: Final = f"::add-mask:: does not mask values shorter than {limits.ADDED_MASK_BYTES_MIN} bytes"
_TOO_MANY: Final = (
    f"::add-mask:: accepts {limits.ADDED_MASKS_MAX} values with {limits.ADDED_MASKS_BYTES_MAX // limits.KIB} KiB in"
    " total, so all further output was discarded: mask fewer values, or list them in 'secrets'"
)


class MaskedStream(Protocol):
    """A log stream. `position` is the number of its current command, and how much of that output has been masked."""

    key: StreamKey
    position: tuple[int, int]


#: The position from which one value is masked, by stream, such as {"1:stdout": [2, 100]}.
_StartPositions = Mapping[str, list[int]]


class _Compiled(NamedTuple):
    """A set of base masks, compiled together with the first `value_count` added values."""

    value_count: int
    masks: Masks


class AddedMasks:
    """The values that the steps of one attempt have added to its masks.

    `on_change` receives the masks of all secrets and values. `fail` is called if a limit is exceeded. Without `files`,
    the values are kept only in this process, so an attempt that has any is lost at a restart.
    """

    def __init__(
        self,
        entry: JournalEntry,
        files: SecretFiles | None,
        remarks: AttemptWarnings,
        *,
        on_change: Callable[[Masks], None],
        fail: Callable[[ExecutionError], None],
    ) -> None:
        self._entry = entry
        self._files = files
        self._warnings = remarks
        self._on_change = on_change
        self._fail = fail
        self.base = Masks(())  # the attempt's secrets; set when the attempt starts
        self.streams: WeakSet[MaskedStream] = WeakSet()
        self.has_overflowed = False  # a value was not masked, so nothing that steps produce may leave the agent
        self._values: dict[str, _StartPositions] = {}  # the masked values, oldest first
        self._file_contents: dict[str, str] = {}  # by file name
        self._compiled: WeakKeyDictionary[Masks, _Compiled] = WeakKeyDictionary()  # the latest result, by base masks
        self._compiling = asyncio.Lock()

    def restore(self) -> None:
        """Load the values of an earlier agent process. Raise ExecutionError if one is gone, as after a reboot."""
        for key, positions in self._entry.notes(_NOTE_PREFIX):
            name = key.removeprefix(_NOTE_PREFIX)
            text = None if self._files is None else self._files.read(self._entry.attempt_id, _DIRECTORY, name)
            if text is None:
                reason = "the agent restarted without the values of ::add-mask::, so the logs cannot be masked"
                raise ExecutionError(FailureClass.LOST, reason)
            value = json.loads(text)
            self._file_contents[name] = value
            if positions is not None:
                self._values[value] = positions

    def add(self, line: CommandLine, source: MaskedStream, offset: int) -> None:
        """Mask the value of an `add-mask` line from its `offset` in `source`, and in other streams from now on."""
        command = parse_command(line.text)
        value = command.message.strip() if command else ""
        command_number, _ = source.position
        self.add_value(value, {_stream_name(source): [command_number, offset]}, is_cut=line.is_cut)

    def add_value(self, value: str, since: Mapping[str, list[int]], *, is_cut: bool = False) -> None:
        """Mask a value from now on, or from the position that `since` has for a stream.

        `is_cut` tells that the value was truncated. It cannot be masked in full, so it counts as exceeding the limits.
        """
        if is_cut:
            self._fail_with_overflow()
            return
        if value in self._values:
            return
        if _size_of(value) < limits.ADDED_MASK_BYTES_MIN:
            if value:
                self._warnings.add(_TOO_SHORT)
            return
        if self._would_exceed_limits(value):
            self._fail_with_overflow()
            return
        current_positions = {_stream_name(stream): list(stream.position) for stream in self.streams}
        self._values[value] = {**current_positions, **since}
        self._save(value, self._values[value])

    def due_at(self, stream: MaskedStream) -> tuple[int, int | None]:
        """Return how many values are masked at the position of `stream`, and after how many bytes more will be.

        For example, `(3, 40)` means that the first three values apply now, and another starts to apply 40 bytes later.
        The second number is None if no further value is known to start in the output of the current command.

        The search starts at the newest value. Once a value applies, all older ones apply too.
        """
        name = _stream_name(stream)
        command, offset = stream.position
        bytes_until_change: int | None = None
        count = len(self._values)
        for start_positions in reversed(self._values.values()):
            start_command, start_offset = start_positions.get(name, (0, 0))
            if (start_command, start_offset) <= (command, offset):
                break
            count -= 1  # this value does not apply yet
            if start_command == command:
                distance = start_offset - offset
                if bytes_until_change is None or distance < bytes_until_change:
                    bytes_until_change = distance
        return count, bytes_until_change

    async def masks(self, base: Masks, count: int | None = None) -> Masks:
        """Return `base` plus the first `count` values, or plus all of them.

        `base` is `self.base`, or the masks with which a log stream's filter was set up.
        """
        if count is None:
            count = len(self._values)
        if not count:
            return base
        async with self._compiling:
            if self._compiled_count(base) != count:
                values = list(self._values)[:count]
                combined = await asyncio.to_thread(base.plus, secrets=(), added=values)
                self._compiled[base] = _Compiled(count, combined)
            masks = self._compiled[base].masks
        has_all_secrets_and_values = base is self.base and count == len(self._values)
        if has_all_secrets_and_values:
            self._on_change(masks)
        return masks

    async def refresh(self) -> None:
        """Pass the masks of all secrets and values to `on_change`."""
        # More values may be added while the masks are being compiled, so repeat until they include all.
        while self._values and self._compiled_count(self.base) != len(self._values):
            await self.masks(self.base)
        self._on_change(self._compiled[self.base].masks if self._values else self.base)

    async def concealed(self, variables: Mapping[str, str]) -> dict[str, str | list[str]]:
        """Return `variables` in a form that is safe to write to the journal.

        A value that contains masked text is moved to a file, and replaced by a list with only the file's name. For
        example, `{"TOKEN": "hunter2", "CI": "true"}` becomes `{"TOKEN": ["9f86d081884c7d65"], "CI": "true"}`.
        """
        if not self._values:
            return dict(variables)
        masks = await self.masks(self.base)

        def names_with_masked_text() -> set[str]:
            return {name for name, value in variables.items() if masks.secret_in(value)}

        concealed: dict[str, str | list[str]] = {}
        names_to_conceal = await asyncio.to_thread(names_with_masked_text)
        for name, value in variables.items():
            concealed[name] = [self._save(value, positions=None)] if name in names_to_conceal else value
        return concealed

    def revealed(self, variables: Mapping[str, str | list[str]]) -> dict[str, str]:
        """Reverse `concealed`."""
        values = {}
        for name, entry in variables.items():
            if isinstance(entry, str):
                values[name] = entry
            else:
                file_name = entry[0]
                values[name] = self._file_contents[file_name]
        return values

    def remove_files(self) -> None:
        if self._files is not None and any(self._entry.notes(_NOTE_PREFIX)):
            with suppress(OSError):  # the next agent process removes them
                self._files.remove(self._entry.attempt_id)

    def _would_exceed_limits(self, new_value: str) -> bool:
        sizes = [_size_of(value) for value in (*self._values, new_value)]
        return len(sizes) > limits.ADDED_MASKS_MAX or sum(sizes) > limits.ADDED_MASKS_BYTES_MAX

    def _fail_with_overflow(self) -> None:
        self.has_overflowed = True
        # This note has no file, so `restore` fails the attempt after a restart too.
        self._entry.write(f"{_NOTE_PREFIX}overflow", None)
        self._fail(ExecutionError(FailureClass.FAILURE, _TOO_MANY))

    def _compiled_count(self, base: Masks) -> int:
        """Return how many added values were last compiled together with `base`."""
        compiled = self._compiled.get(base)
        return 0 if compiled is None else compiled.value_count

    def _save(self, value: str, positions: _StartPositions | None) -> str:
        """Write `value` to a new file and its `positions` to the journal. Return the file's name."""
        name = secrets.token_hex(8)
        self._file_contents[name] = value
        if self._files is not None:
            with suppress(ExecutionError, OSError):  # the file is only needed after a restart
                self._files.write(self._entry.attempt_id, _DIRECTORY, {name: json.dumps(value)})
        self._entry.write(_NOTE_PREFIX + name, positions)
        return name


def _size_of(value: str) -> int:
    return len(value.encode(errors="surrogateescape"))


def _stream_name(stream: MaskedStream) -> str:
    return f"{stream.key.step}:{stream.key.stream}"
