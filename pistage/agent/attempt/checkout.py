"""The Git checkout of one attempt, created once before its first step.

In a run of a local working tree, resuming a paused step also copies the user's edits into the workspace.
"""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.checkout.checkouts import Checkouts, mounted_directories, takes_edits
from pistage.agent.checkout.files import DIRECTORY_DIGEST
from pistage.agent.checkout.stored_checkout import StoredCheckout
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, ProviderOutageError
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.agent.runtimes.common.step_users import StepUsers, users_of
from pistage.core.plans.plan import FailureClass
from pistage.core.repositories.commits import DIRECTORY, ENDINGS
from pistage.core.values.sizes import size_text
from pistage.wire.bundles import FileKind

_DONE: Final = "checkout"  # journal key: the user-facing checkout summary
_USERS: Final = "checkout-users"  # journal key: which users besides the owner can use the checkout
_DIGESTS: Final = "checkout-digests"  # journal key: JSON digests of the files last copied from a working tree
# Journal key prefix, plus the pause number: the script that removes deleted files, and a summary of the edits.
_EDITS: Final = "checkout-edits:"
_INPUTS: Final = "checkout-inputs"  # journal key: the digest of a working tree's files, for `reuse`
_SHORT_CHARS: Final = 7
_REMOVED_AT_ONCE: Final = 100
_NO_UTF8: Final = re.compile("[\udc80-\udcff]")  # how Python represents a byte of a file name that is not UTF-8


def note_of(entry: JournalEntry) -> str:
    """Return a user-facing summary of the checkout's size and duration, or "" if there is no checkout."""
    return str(entry.read(_DONE) or "")


def users_in(entry: JournalEntry) -> StepUsers:
    """Return which operating system users, apart from the file owner, the Git checkout was set up for.

    The value is read from the attempt's write-ahead log `entry`. It matters when the task's steps run as different
    users.
    """
    return StepUsers(entry.read(_USERS) or StepUsers.NOBODY)


def inputs_digest_in(entry: JournalEntry) -> str:
    """Return the digest of the files that an attempt checked out from a local working tree.

    The digest is read from the attempt's write-ahead log `entry`. It helps to decide whether a later run can reuse the
    task's result. Return "" for a task without `reuse`, for which no digest is recorded.
    """
    return str(entry.read(_INPUTS) or "")


def has_edits(entry: JournalEntry) -> bool:
    """Return whether edits from the working tree were applied to the workspace after the first step started."""
    return any(summary for _key, (_script, summary) in entry.notes(_EDITS))


class AttemptCheckout:
    """Creates the checkout in the workspace, if the task has one."""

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
        # Already checked out; do not repeat it, since a step may have started without being recorded.
        if note_of(self._entry):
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
            made = await self._checkouts.put(assign, assign.git, assign.task.checkout, tree, users, stored=self._stored)
        except ProviderOutageError as outage:
            raise ProviderOutageError(f"the {what} failed: {outage.reason}") from None
        except ExecutionError as error:
            raise ExecutionError(error.failure, f"the {what} failed: {error.reason}") from None
        for remark in made.remarks:
            self._warnings.add(remark)
        if takes_edits(assign):
            self._entry.write(_DIGESTS, json.dumps(made.digests))
        if made.inputs_digest:
            self._entry.write(_INPUTS, made.inputs_digest)
        self._entry.write(_USERS, users.value)
        noun = "file" if made.files == 1 else "files"
        amount = f"{made.files:,} {noun}, {size_text(made.size)}"
        self._entry.write(_DONE, "; ".join([f"{what}: {amount}, {time.monotonic() - began:.1f} s", *made.remarks]))
        await self._entry.flush()

    async def bring_edits(self, hold: int, run: Callable[[str], Awaitable[None]]) -> str:
        """Copy the user's latest edits from the local working tree into the workspace, and return a summary.

        Call this when a step is resumed after a debugging pause. `hold` is the number of that pause. Unedited files and
        `.git` stay as the steps left them. Raises ExecutionError on failure.

        The callback `run` executes a shell script in the workspace root. After an agent restart, `run` receives the
        same script again, so that it can reattach to the running command.
        """
        async with self._editing:
            if self._entry.read(_DIGESTS) is None:
                return ""
            recorded = self._entry.read(f"{_EDITS}{hold}")
            if recorded is None:
                # Checked-out files are dated at the start of the current second. Wait for the next second, so that the
                # edits are newer than all build results.
                await asyncio.sleep(1 - time.time() % 1)
                script, summary = await self._bring_edits(run)
                self._entry.write(f"{_EDITS}{hold}", (script, summary))
            else:
                script, summary = recorded
                if script:
                    await run(script)
            return str(summary or "no file of the working tree has changed")

    async def _bring_edits(self, run: Callable[[str], Awaitable[None]]) -> tuple[str, str]:
        """Apply the edits, and return the script that removed deleted files and a summary. Either may be "".

        Edits are found by comparing two maps from path to digest: `old` for the files that were last copied, and `new`
        for the current working tree. A directory has `DIRECTORY_DIGEST`.
        """
        assign = self._entry.assign
        tree = await self._executor.workspace()
        old = json.loads(self._entry.read(_DIGESTS))
        assert self._checkouts and assign.git and assign.task.checkout, "the initial checkout has been created"
        script = ""
        written = list[str]()
        gone = list[str]()

        async def make_room(new: Mapping[str, str]) -> set[str]:
            """Remove the paths that the user has deleted, and return the paths that the checkout must write."""
            nonlocal script
            written.extend(path for path in new if new[path] != old.get(path))
            gone.extend(path for path in old if path not in new or _has_changed_kind(old[path], new[path]))
            self._blank_digests([*written, *gone], old, new)
            was_directory = {path: old[path] == DIRECTORY_DIGEST for path in gone}
            script = _removal(await _still_in_workspace(tree, was_directory))
            if script:
                await run(script)
            return set(written)

        users = users_in(self._entry)
        made = await self._checkouts.put(assign, assign.git, assign.task.checkout, tree, users, choose=make_room)
        self._entry.write(_DIGESTS, json.dumps(made.digests))
        edited = [display_path(path) for path in written if made.digests[path] != DIRECTORY_DIGEST]
        removed = [display_path(path) for path in gone if old[path] != DIRECTORY_DIGEST]
        self._warn_of_edits(edited, removed)
        changes = (
            f"{verb} {abbreviate_names(paths)}" for verb, paths in (("updated", edited), ("removed", removed)) if paths
        )
        return script, "; ".join(changes)

    def _blank_digests(self, changing: list[str], old: Mapping[str, str], new: Mapping[str, str]) -> None:
        """Journal an empty digest for each file that is about to change. Directories keep their digests.

        If the update then fails halfway, these files look edited at the next resume, and are handled again.
        """
        blanked = {path: "" for path in changing if DIRECTORY_DIGEST not in {old.get(path), new.get(path)}}
        self._entry.write(_DIGESTS, json.dumps({**old, **blanked}))

    def _warn_of_edits(self, edited: list[str], removed: list[str]) -> None:
        if any(path.startswith(f"{DIRECTORY}/") and path.endswith(ENDINGS) for path in edited):
            self._warnings.add(
                "a pipeline file was edited; this run keeps its original steps: start a new run to use the edits"
            )
        if edited or removed:
            self._warnings.add("resumed with your edits: earlier steps ran without them, and no more caches are stored")


async def _still_in_workspace(tree: FileTree, was_directory: Mapping[str, bool]) -> dict[str, bool]:
    """Return `was_directory` without the paths that a step has removed, or changed between file and directory.

    `was_directory` tells for each path whether it was checked out as a directory. Docker's API cannot look up a path
    that is not valid UTF-8, so such a path is always kept.
    """
    utf8_paths = [path for path in was_directory if not _NO_UTF8.search(path)]
    is_directory = {one.path: one.kind is FileKind.DIRECTORY for one in await tree.look_at(utf8_paths)}
    changed_by_step = {path for path in utf8_paths if is_directory.get(path) != was_directory[path]}
    return {path: was_directory[path] for path in was_directory.keys() - changed_by_step}


def _removal(is_directory: Mapping[str, bool]) -> str:
    """Build a shell script that removes these files, and these directories if they are empty."""
    lines = []
    paths = sorted(is_directory, reverse=True)  # children before their directory
    for command, for_directories in (("rm -f {}", False), ("rmdir {} 2>/dev/null || :", True)):
        words = [shlex.quote(f"./{path}") for path in paths if is_directory[path] == for_directories]
        for start in range(0, len(words), _REMOVED_AT_ONCE):
            batch = words[start : start + _REMOVED_AT_ONCE]
            lines.append("command -p " + command.format(" ".join(batch)))
    return _NO_UTF8.sub(_printf_of_byte, "\n".join(lines))


def _printf_of_byte(found: re.Match[str]) -> str:
    # The script must be valid UTF-8, so printf generates the invalid bytes in file names. For example, the byte 0xFF
    # becomes '"$(printf '\377')"', which closes the name's single quotes, prints the byte, and opens them again.
    byte = ord(found[0]) & 0xFF  # Python represents the byte 0xFF as U+DCFF
    return f"'\"$(printf '\\{byte:o}')\"'"


def _has_changed_kind(old_digest: str, new_digest: str) -> bool:
    """Return whether a directory has replaced a file, or a file a directory."""
    return (old_digest == DIRECTORY_DIGEST) != (new_digest == DIRECTORY_DIGEST)
