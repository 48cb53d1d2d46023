"""The checkout of one attempt: made once, before its first step, also if the agent is started again."""

from __future__ import annotations

import time
from typing import Final

from pistage.agent.attempt.remarks import Remarks
from pistage.agent.checkout.checkouts import Checkouts, mounted_directories
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.step_users import StepUsers, users_of
from pistage.core.plans.plan import FailureClass
from pistage.core.values.sizes import size_text

_DONE: Final = "checkout"  # journal key: the note for people
_USERS: Final = "checkout-users"  # journal key
_SHORT_CHARS: Final = 7


def note_of(entry: JournalEntry) -> str:
    """What the checkout has and how long it took, for people; "" without one."""
    return str(entry.read(_DONE) or "")


def users_in(entry: JournalEntry) -> StepUsers:
    """For whom the checkout was made, beside its owner."""
    return StepUsers(entry.read(_USERS) or StepUsers.NOBODY)


class AttemptCheckout:
    """Puts the checkout into the workspace, if the task has one."""

    def __init__(self, entry: JournalEntry, executor: Executor, checkouts: Checkouts | None, remarks: Remarks) -> None:
        self._entry = entry
        self._executor = executor
        self._checkouts = checkouts
        self._remarks = remarks

    async def put(self) -> None:
        """Call it unless a step is known to have begun. ExecutionError if it fails."""
        assign = self._entry.assign
        if assign.task.checkout is None:
            return
        if note_of(self._entry):  # a step may have begun without a record
            if not self._entry.is_of_this_boot:
                raise ExecutionError(FailureClass.LOST, "the machine was restarted right after the checkout")
            return
        if assign.git is None or self._checkouts is None:
            raise ExecutionError(FailureClass.REFUSED, "the task asks for a checkout, and its run has no commit")
        if "" in mounted_directories(assign.task):
            self._remarks.add("there is no checkout: the task mounts something at /workspace")
            return
        tree, began = await self._executor.workspace(), time.monotonic()
        what = f"checkout of {assign.git.commit[:_SHORT_CHARS] if assign.git.repository else 'the working tree'}"
        try:
            users = await users_of(assign.task, self._executor.known_user)
            made = await self._checkouts.put(assign, assign.git, assign.task.checkout, tree, users)
        except ExecutionError as error:
            raise ExecutionError(error.failure, f"the {what} failed: {error.reason}") from None
        for remark in made.remarks:
            self._remarks.add(remark)
        self._entry.write(_USERS, users.value)
        amount = f"{made.files:,} file{'s' * (made.files != 1)}, {size_text(made.size)}"
        self._entry.write(_DONE, "; ".join([f"{what}: {amount}, {time.monotonic() - began:.1f} s", *made.remarks]))
        await self._entry.flush()
