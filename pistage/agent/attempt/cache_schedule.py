"""Decides when the caches of steps are restored and saved, and times both."""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import suppress

from pistage.agent.attempt import checkout
from pistage.agent.attempt.caches import StepCaches
from pistage.agent.attempt.cancellation import NO_CASES, Cases, StopController, StoppedError
from pistage.agent.attempt.env_files import ExportedVariables
from pistage.agent.attempt.phases import PhaseTimer
from pistage.agent.attempt.tools import AttemptTools
from pistage.agent.journal.entries import JournalEntry
from pistage.core.phases import Phase
from pistage.core.plans.plan import Step

_SAVING = "saving:"  # journal key prefix, plus a step id: whether caches may still have to be saved after the step


class CacheSchedule:
    """Restores each cache before the step that declares it, and saves it at one of three times.

    - By default, a cache is saved after the step that declares it.
    - A cache can name a saving step, such as `build`. It is then saved after each following step that is called `build`
      and runs in the same container.
    - With `save: task`, a cache is saved after the container's last step.

    `step.context` is the id of a step's container. The parameter `cases` holds the running step's `when` conditions,
    which decide whether the work may continue after the attempt has been told to stop. A cleanup step, such as
    `when: always`, gets extra time. Work that belongs to no step has `NO_CASES`, and gets none.
    """

    def __init__(
        self,
        entry: JournalEntry,
        caches: StepCaches,
        variables: ExportedVariables,
        stops: StopController,
        phases: PhaseTimer,
        *,
        tools: AttemptTools,
    ) -> None:
        self._entry = entry
        self._caches = caches
        self._variables = variables
        self._tools = tools
        self._stops = stops
        self._phases = phases
        self._restored_s: dict[str, float] = {}  # how long each step's cache took to restore
        # The steps that declare a cache, by the id of the container or step after which that cache is saved.
        self._saved_after_container: defaultdict[str, list[Step]] = defaultdict(list)
        self._saved_after_step: defaultdict[str, list[Step]] = defaultdict(list)
        steps = list(entry.assign.task.steps())
        for number, step in enumerate(steps):
            if step.cache is None:
                continue
            if step.cache.spans_task:
                self._saved_after_container[step.context].append(step)
            elif name := step.cache.saving_step:
                for later in steps[number:]:
                    if later.name == name and later.context == step.context:
                        self._saved_after_step[later.id].append(step)
            else:
                self._saved_after_step[step.id].append(step)

    async def restore(self, step: Step, cases: Cases) -> None:
        """Install the `tools` of the step's container, if it has any, and then restore the step's cache."""
        began = time.monotonic()
        # If the attempt is told to stop meanwhile, the stop is handled when the step's command starts.
        with suppress(StoppedError), self._phases.timed(Phase.CACHE_RESTORE):
            async with self._stops.scope(cases=cases):
                if self._tools.are_needed(step):
                    await self._tools.provide(step)
                    began = time.monotonic()  # installing tools does not count as restoring the cache
                await self._caches.put_back(step, self._home_of(step))
        self._restored_s[step.id] = time.monotonic() - began

    def take_note(self, step: Step) -> str:
        """Describe how the step's cache was restored, or return "". Call this once, when the step has started."""
        note = self._caches.note_of(step)
        if not note:
            return ""
        return f"{note}, {self._restored_s.pop(step.id):.1f} s"

    def begin_saving(self, step: Step) -> None:
        """Record that caches may be due after `step`, so that a restarted agent still saves them."""
        if self._saved_after_step[step.id] or self._saved_after_container[step.context]:
            self._entry.write(_SAVING + step.id, True)

    async def save_after_step(self, step: Step, cases: Cases) -> None:
        for owner in self._saved_after_step[step.id]:
            await self._store_cache(owner, cases)

    async def save_after_container(self, context: str) -> None:
        for step in self._saved_after_container[context]:
            await self._store_cache(step, NO_CASES)

    def end_saving(self, step: Step) -> None:
        if self.is_saving(step):
            self._entry.write(_SAVING + step.id, False)

    def is_saving(self, step: Step) -> bool:
        return bool(self._entry.read(_SAVING + step.id))

    async def _store_cache(self, step: Step, cases: Cases) -> None:
        # Do not store caches after the user's edits were copied into the workspace, because the cache keys may have
        # been computed before the edits.
        if not checkout.has_edits(self._entry):
            with suppress(StoppedError), self._phases.timed(Phase.CACHE_SAVE):  # the next step handles the stop
                async with self._stops.scope(cases=cases):
                    await self._caches.store(step, self._home_of(step))

    def _home_of(self, step: Step) -> str:
        return {**step.env, **self._variables.for_step(step)}.get("HOME", "")
