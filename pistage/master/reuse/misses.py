"""Explains a result reuse miss: what happened to the last task with the same key, or which inputs have changed."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.model import State
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.reuse.files import FILE, printable
from pistage.core.reuse.keys import FILES, changed_inputs
from pistage.core.values.nodes import shortened
from pistage.master.consensus.replica import Replica
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.inputs import DueRun, KeyedTask
from pistage.master.state.queries import reuse_queries

_NAMED_MAX: Final = 5


class MissExplainer:
    """Explains why tasks cannot reuse a result, for one round of decisions.

    Each pair of commits is compared only once per list of patterns.
    """

    def __init__(self, replica: Replica, contents: ContentDigests, run: DueRun) -> None:
        self._replica = replica
        self._contents = contents
        self._run = run
        self._changed: dict[tuple[str, tuple[str, ...]], list[str]] = {}
        repository = run.repository
        git = run.git
        # The refs whose results the run may reuse, in order of preference. A run without a repository has the ref "".
        self._refs = [""]
        self._is_on_default_branch = False
        if repository is not None and git is not None:
            default = BRANCHES + repository.default_branch
            if git.remote is None:
                self._refs = [git.ref, default]
                self._is_on_default_branch = git.ref == default
            else:  # a remote run, which runs an uploaded working tree
                self._refs = [default]

    async def reason(self, keyed: KeyedTask) -> str:
        """Return a message for users that explains why the task has to run."""
        git = self._run.git
        # Visitors may read the messages of any run but a remote one. Those messages must not reveal a remote run.
        is_remote = git is not None and git.remote is not None
        async with self._replica.reader.snapshot() as snapshot:
            same = await reuse_queries.last_with_key(snapshot, keyed.key.key, hides_remote=not is_remote)
            last = await reuse_queries.last_result(snapshot, self._run.row["id"], keyed.task.name, self._refs)
        reasons = [] if same is None else [self._why_not_reusable(same)]
        if last is not None:
            reasons.append(await self._changes_since(last, keyed))
        fallback = "it has no earlier result" if last is None else f"its inputs differ from those in {last['title']}"
        return "; ".join(filter(None, reasons)) or fallback

    def _why_not_reusable(self, earlier: Row) -> str:
        """Explain why the result of an earlier task with the same key cannot be reused."""
        state = State(earlier["state"])
        title = earlier["title"]
        if not state.is_terminal:
            return f"{title} has the same inputs, and has not finished yet"
        if state is not State.SUCCEEDED:
            return f"{title} had the same inputs, and ended as {state}"
        if earlier["is_untrusted"] or earlier["is_debugged"]:
            why = "it is untrusted" if earlier["is_untrusted"] else "it was debugged"
        elif self._run.repository is not None and earlier["git_ref"] not in self._refs:
            why = f"only {ref_text(earlier['git_ref'])} can reuse that result"
            if self._run.repository.settings.reuses_merged and self._is_on_default_branch:
                why += ": it is not proven to be merged, or the task has artifacts, outputs or a cache of that ref"
        elif earlier["has_failed_step"]:
            why = "one of its steps failed"
        elif earlier["has_failed_attempt"]:
            why = "one of its attempts failed"
        elif earlier["run_id"] > self._run.row["id"]:  # run ids sort by creation time
            why = "a run reuses only the results of older runs"
        elif earlier["until"] is not None:  # the result is still stored, so only its expiry time is left as a cause
            why = "its result has expired (reuse.for)"
        else:
            why = "its result was removed, the task has failed on these files, or its inputs changed while it ran"
        return f"{title} passed with the same inputs, but {why}"

    async def _changes_since(self, last: Row, keyed: KeyedTask) -> str:
        """Name the inputs that differ from those of the task's last result. Return "" if none are known to differ.

        If the checkout differs, the changed files are named in its place where they are known.
        """
        old = json.loads(last["inputs"])
        if not old:
            return ""
        names = changed_inputs(old, keyed.key.inputs)
        # `FILES` is the name "the checkout". The name of a single file has the prefix `FILE`: "the file src/a.py".
        if FILES in names:
            paths = await self._files_since(last["git_commit"], keyed)
            names = [*(FILE + printable(path) for path in paths), *names]
        if any(name.startswith(FILE) for name in names):
            names = [name for name in names if name != FILES]
        more = f" and {len(names) - _NAMED_MAX:,} more" if len(names) > _NAMED_MAX else ""
        listed = ", ".join(shortened(name, 200) for name in names[:_NAMED_MAX])
        return f"changed since {last['title']}: {listed}{more}" if listed else ""

    async def _files_since(self, commit: str, keyed: KeyedTask) -> list[str]:
        repository = self._run.repository
        git = self._run.git
        reuse = keyed.task.reuse
        if repository is None or git is None or reuse is None:
            return []
        if (commit, reuse.paths) not in self._changed:
            if git.remote is None:
                changed = await self._contents.changed(repository, commit, git.commit, reuse.paths)
            else:
                changed = await self._contents.changed_in_upload(repository, commit, git, reuse.paths)
            self._changed[commit, reuse.paths] = changed
        return self._changed[commit, reuse.paths]
