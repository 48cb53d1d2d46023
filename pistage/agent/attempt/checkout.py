"""The Git checkout of one attempt, created once before its first step.

In a run of a local working tree, resuming a paused step also copies the user's edits into the workspace.
`workspace_edits` finds them.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.attempt.workspace_edits import WorkspaceUpdate
from pistage.agent.checkout.checkouts import Checkouts, mounted_directories, takes_edits
from pistage.agent.checkout.stored_checkout import StoredCheckout
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, ProviderOutageError
from pistage.agent.runtimes.common.step_users import StepUsers, users_of
from pistage.core.plans.plan import FailureClass
from pistage.core.repositories.commits import DIRECTORY, ENDINGS
from pistage.core.values.sizes import size_text

_SUMMARY: Final = "checkout"  # journal key: the user-facing checkout summary
_USERS: Final = "checkout-users"  # journal key: which users besides the owner can use the checkout
_DIGESTS: Final = "checkout-digests"  # journal key: JSON digests of the files last copied from a working tree
# Journal key prefix, plus the pause number: the script that removes deleted files, and a summary of the edits.
_EDITS: Final = "checkout-edits:"
_INPUTS: Final = "checkout-inputs"  # journal key: the digest of a working tree's files, for `reuse`
_SHORT_CHARS: Final = 7


def note_of(entry: JournalEntry) -> str:
    """Return a user-facing summary of the checkout's size and duration, or "" if there is no checkout."""
    return str(entry.read(_SUMMARY) or "")


def users_in(entry: JournalEntry) -> StepUsers:
    """Return which operating system users, apart from the owner of the files, the checkout was set up for."""
    return StepUsers(entry.read(_USERS) or StepUsers.NOBODY)


def inputs_digest_in(entry: JournalEntry) -> str:
    """Return the digest of the files that an attempt checked out from a local working tree.

    The digest helps to decide whether a later run can reuse the task's result. It is "" for a task without `reuse`.
    """
    return str(entry.read(_INPUTS) or "")


def has_edits(entry: JournalEntry) -> bool:
    """Return whether edits from the working tree were applied to the workspace after the first step started."""
    return any(summary for _key, (_script, summary) in entry.notes(_EDITS))


class AttemptCheckout:
    """Creates the checkout in the workspace, if the task has one. Its progress is kept in the journal `entry`."""

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        checkouts: Checkouts | None,
        remarks: AttemptWarnings,
        stored: StoredCheckout | None = None,
    ) -> None:
        self._entry = entry
        self._executor = executor
        self._checkouts = checkouts
        self._warnings = remarks
        self._stored = stored
        self._editing = asyncio.Lock()  # parallel steps are resumed together

    async def put(self) -> None:
        """Write the task's Git checkout into the workspace. Raises ExecutionError on failure.

        Do nothing if the task needs no checkout, or if the checkout was already written. After an agent restart, call
        this method again only if no step is known to have started.
        """
        assign = self._entry.assign
        if assign.task.checkout is None:
            return
        if self._entry.read(_SUMMARY):  # do not check out again, since a step may have started without being recorded
            if not self._entry.is_of_this_boot:
                raise ExecutionError(FailureClass.LOST, "the machine was restarted right after the checkout")
            return
        if assign.git is None or self._checkouts is None:
            raise ExecutionError(FailureClass.REFUSED, "the task needs a checkout, but its run has no commit")
        if "" in mounted_directories(assign.task):  # "" is the workspace itself
            self._warnings.add("there is no checkout: the task mounts something at /workspace")
            return
        tree = await self._executor.workspace()
        began = time.monotonic()
        what = f"checkout of {assign.git.commit[:_SHORT_CHARS] if assign.git.repository else 'the working tree'}"
        try:
            users = await users_of(assign.task, self._executor.known_user)
            written = await self._checkouts.put(
                assign, assign.git, assign.task.checkout, tree, users, stored=self._stored
            )
        except ProviderOutageError as outage:
            raise ProviderOutageError(f"the {what} failed: {outage.reason}") from None
        except ExecutionError as error:
            raise ExecutionError(error.failure, f"the {what} failed: {error.reason}") from None
        for remark in written.remarks:
            self._warnings.add(remark)
        if takes_edits(assign):
            self._save_digests(written.digests)
        if written.inputs_digest:
            self._entry.write(_INPUTS, written.inputs_digest)
        self._entry.write(_USERS, users.value)
        noun = "file" if written.files == 1 else "files"
        amount = f"{written.files:,} {noun}, {size_text(written.size)}"
        took_s = time.monotonic() - began
        self._entry.write(_SUMMARY, "; ".join([f"{what}: {amount}, {took_s:.1f} s", *written.remarks]))
        await self._entry.flush()

    async def bring_edits(self, hold: int, run: Callable[[str], Awaitable[None]]) -> str:
        """Copy the user's latest edits from the local working tree into the workspace, and return a summary.

        Call this when a step is resumed after a debugging pause. `hold` is the number of that pause. Unedited files and
        `.git` stay as the steps left them. Raises ExecutionError on failure.

        The callback `run` executes a shell script in the workspace root. After an agent restart, `run` receives the
        same script again, so that it can reattach to the running command.
        """
        async with self._editing:
            if self._entry.read(_DIGESTS) is None:  # this checkout takes no edits
                return ""
            recorded = self._entry.read(f"{_EDITS}{hold}")
            if recorded is None:
                # Checked-out files are dated at the start of the current second. Wait for the next second, so that the
                # edits are newer than all build results.
                await asyncio.sleep(1 - time.time() % 1)
                script, summary = await self._apply_edits(run)
                self._entry.write(f"{_EDITS}{hold}", (script, summary))
            else:  # the edits for this pause have been applied before
                script, summary = recorded
                if script:
                    await run(script)
            return str(summary or "no file of the working tree has changed")

    async def _apply_edits(self, run: Callable[[str], Awaitable[None]]) -> tuple[str, str]:
        """Update the workspace, and return the script that removed deleted files and a summary. Either may be ""."""
        assign = self._entry.assign
        tree = await self._executor.workspace()
        update = WorkspaceUpdate(tree, json.loads(self._entry.read(_DIGESTS)), self._save_digests, run)
        assert self._checkouts and assign.git and assign.task.checkout, "the initial checkout has been created"
        users = users_in(self._entry)
        written = await self._checkouts.put(
            assign, assign.git, assign.task.checkout, tree, users, choose=update.prepare
        )
        self._save_digests(written.digests)
        self._warn_of_edits(update.edited_files, update.removed_files)
        changes = []
        if update.edited_files:
            changes.append(f"updated {abbreviate_names(update.edited_files)}")
        if update.removed_files:
            changes.append(f"removed {abbreviate_names(update.removed_files)}")
        return update.removal_script, "; ".join(changes)

    def _save_digests(self, digests: Mapping[str, str]) -> None:
        self._entry.write(_DIGESTS, json.dumps(digests))

    def _warn_of_edits(self, edited: list[str], removed: list[str]) -> None:
        if any(path.startswith(f"{DIRECTORY}/") and path.endswith(ENDINGS) for path in edited):
            self._warnings.add(
                "a pipeline file was edited; this run keeps its original steps: start a new run to use the edits"
            )
        if edited or removed:
            self._warnings.add("resumed with your edits: earlier steps ran without them, and no more caches are stored")
