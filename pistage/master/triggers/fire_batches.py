"""Collects decisions on the occurrences of cron schedules (`Fire`), within the size limits of one Raft command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.commands import Fire, FirePlan
from pistage.master.triggers.schedule_plans import SizedPlan
from pistage.value import Mutable, field, replace

_COMMAND_BYTES_MAX: Final = 2 * limits.MIB
_COMMAND_TASKS_MAX: Final = 5_000


class FireBatch(Mutable, kw_only=False):
    """A batch of scheduled runs that are started with one Raft command.

    Each plan is included once, however many of the runs use it. `Fire.plan` is an index into `plans`.
    """

    plans: list[FirePlan] = field(default_factory=list)
    fires: list[Fire] = field(default_factory=list)
    size: int = 0
    tasks: int = 0

    def add(self, fire: Fire, sized: SizedPlan | None) -> None:
        """Add one occurrence of a cron schedule to the batch of runs to start.

        `fire` describes the occurrence, and `sized` is the plan for its run. If `sized` is None, the occurrence is only
        recorded, and no run is started.
        """
        if sized is None:
            self.fires.append(fire)
            return
        self.fires.append(replace(fire, plan=self._include_plan(sized)))
        self.tasks += len(sized.run_plan.tasks)

    def _include_plan(self, sized: SizedPlan) -> int:
        """Add a plan unless the batch already has it, and return its index in `plans`."""
        for index, plan in enumerate(self.plans):
            if plan is sized.fire_plan:
                return index
        self.plans.append(sized.fire_plan)
        self.size += sized.size
        return len(self.plans) - 1

    def has_room(self, sized: SizedPlan | None) -> bool:
        """Return whether the batch can take one more scheduled run and still be sent as one Raft command.

        `sized` is the plan of that run, if there is one.
        """
        if not self.fires:  # an empty batch takes any run, however large
            return True
        size, tasks = (0, 0) if sized is None else (sized.size, len(sized.run_plan.tasks))
        return (
            len(self.fires) < limits.FIRES_AT_ONCE
            and self.size + size <= _COMMAND_BYTES_MAX
            and self.tasks + tasks <= _COMMAND_TASKS_MAX
        )

    def part(self, fires: Sequence[Fire]) -> FireBatch:
        """Return a smaller batch that contains only the scheduled runs in `fires`, and the plans that they use."""
        numbers = sorted({fire.plan for fire in fires if fire.plan is not None})
        renumbered = {old: new for new, old in enumerate(numbers)}
        renumbered_fires = [fire if fire.plan is None else replace(fire, plan=renumbered[fire.plan]) for fire in fires]
        return FireBatch(plans=[self.plans[number] for number in numbers], fires=renumbered_fires)
