"""Tracks deployments to environments, and blocks each deploying task until it may start.

When a run is created, each of its tasks with `deploys` gets a row in the `deployment` table. The leader then decides
whether the deployment may proceed, and `repositories.environments` applies that decision to the row. Once a deployment
has started, its row serves as history and outlives the run.

A row passes through `creation`, `waiting` and `results`. `interruptions` protects the deployment while it runs, and
`retention` decides how long the row stays. See docs/internals/decisions/0033-environments.md.
"""

from pistage.core.machine.deployments.conditions import IS_REPLACED, LAST_STARTED, WAITING
from pistage.core.machine.deployments.creation import note_pusher, note_retry, note_run, tie_tests_to_kept
from pistage.core.machine.deployments.interruptions import refuse_to_abandon, uninterruptible_tasks
from pistage.core.machine.deployments.results import has_started, note_end
from pistage.core.machine.deployments.retention import IS_RELEASE, forget_run
from pistage.core.machine.deployments.waiting import (
    compare_again,
    hold_back,
    mark_history_unknown,
    note_approval,
    note_step,
    set_wait_reason,
)

__all__ = [
    "IS_RELEASE",
    "IS_REPLACED",
    "LAST_STARTED",
    "WAITING",
    "compare_again",
    "forget_run",
    "has_started",
    "hold_back",
    "mark_history_unknown",
    "note_approval",
    "note_end",
    "note_pusher",
    "note_retry",
    "note_run",
    "note_step",
    "refuse_to_abandon",
    "set_wait_reason",
    "tie_tests_to_kept",
    "uninterruptible_tasks",
]
