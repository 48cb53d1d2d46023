"""Records which files and images an attempt actually used, for a task whose result later runs may reuse (`reuse`).

This ensures that a result is never reused for inputs other than those that produced it.
"""

from __future__ import annotations

from typing import Final

from pistage.agent.attempt import checkout
from pistage.agent.attempt.tools import used_tools
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import Runtime
from pistage.agent.runtimes.common.image_ids import fetch_image_ids
from pistage.agent.runtimes.common.registry.attempt_tags import PIN
from pistage.core.plans.registries import digest_in
from pistage.core.plans.reuse import ObservedInputs

_IS_PINNED: Final = "images-pinned"  # journal key: no step was started by an older agent, which does not pin images
_FAILED_TRY: Final = "failed-try"  # journal key: a step has failed and was retried in its container


def note_failed_try(entry: JournalEntry) -> None:
    """Record that a step is retried. The attempt's result is then not reusable, even if it succeeds."""
    if entry.assign.task.reuse is not None:
        entry.write(_FAILED_TRY, True)


class InputObserver:
    """Determines which files and images an attempt actually used, so that a later run with the same inputs can reuse
    its result.

    Does nothing unless the task opts in with `reuse`.
    """

    def __init__(self, entry: JournalEntry, runtime: Runtime) -> None:
        self._entry = entry
        self._runtime = runtime
        self._task = entry.assign.task

    async def begin(self) -> None:
        """Record that the attempt's images are pinned to exact versions.

        Later runs can reuse the attempt's result only if this is recorded. Call this before the first step. Does
        nothing for a task without `reuse`.
        """
        if self._task.reuse is not None:
            self._entry.write(_IS_PINNED, True)

    async def end(self) -> ObservedInputs | None:
        """Return the file digest and the exact images that a successful attempt used, so that a later run with the same
        inputs can reuse its result.

        Return None if the result must not be reused: a step was retried, the images were not pinned to exact versions,
        or a local image was replaced during the attempt.
        """
        if self._entry.read(_FAILED_TRY) or not self._entry.read(_IS_PINNED):
            return None
        # The journal has the "pin" (exact version) of each image name under the key prefix `PIN`. For example, the pin
        # of `alpine:3` is `alpine:3@sha256:…`. An empty pin means that the agent left the choice to a Kubernetes node.
        pins = {key.removeprefix(PIN): pin for key, pin in self._entry.notes(PIN) if pin}
        # A pin without a registry digest is the id of a local image. Check that each name still has that id.
        local_ids = {name: pin for name, pin in pins.items() if not digest_in(pin)}
        is_unchanged = await fetch_image_ids(self._runtime, local_ids) == local_ids
        pins |= used_tools(self._entry)  # the exact versions of the task's `tools` are reported among the images
        return ObservedInputs(files=checkout.inputs_digest_in(self._entry), images=pins) if is_unchanged else None
