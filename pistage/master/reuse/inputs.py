"""Computes the keys for result reuse.

A reuse key is a hash of a task's inputs: its plan, files, artifacts, dates and the versions of its secrets. An earlier
result with the same key can be used instead of running the task. This module collects those inputs for the tasks of a
run that are "due": ready to run, and waiting for that decision.

A pattern in `reuse.paths` is "stale" if it used to match files and now matches none, as after a directory was moved.
The task then fails: see `stale_patterns`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from functools import partial
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core import demand as demands
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.machine.runs.cache_owners import CacheOwner
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Task
from pistage.core.plans.registries import registries_of
from pistage.core.plans.resolved_tasks import texts_of, with_runtime_values
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.secrets import SECRET_GIVEN, SECRET_OF_REGISTRY, SecretRule
from pistage.core.reuse.dates import date_variables
from pistage.core.reuse.keys import ResultKey, TaskInputs, files_key_of, key_of
from pistage.core.reuse.obstacles import obstacles_of
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.stale_patterns import StalePatterns, failure_for, passes_to_compare
from pistage.master.reuse.contents import ContentDigests, Patterns
from pistage.master.reuse.run_files import RunFileReader, is_of_local_tree
from pistage.master.secrets.attempt_secrets import refuse_unless_for_task
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import file_queries, reuse_queries
from pistage.master.state.queries.repositories.result_queries import LastPass
from pistage.value import Frozen, replace

_PATHS_KEY: Final = "reuse.paths"  # the key of the pipeline file that error messages name


class DueRun(Frozen):
    """The data about a run that is needed to decide whether its ready tasks can reuse earlier results.

    `patterns` holds the `reuse.paths` of all unfinished tasks of the run. For a remote run, `repository` is the one
    that its working tree is a clone of.
    """

    row: Row
    git: GitFacts | None
    repository: StoredRepository | None
    patterns: tuple[Patterns, ...]
    owners: Mapping[int, CacheOwner]  # cache owner of each due task, by position
    scheduled: ScheduledTime | None = None
    last_passes: tuple[LastPass, ...] = ()
    retry_of: str = ""  # for a retry, the original run


class KeyedTask(Frozen):
    """A task with its reuse key.

    The task's runtime expressions have been evaluated. `files` is set only for a run that uses a local working tree
    instead of a commit. It is the digest of the task's input files, which the agent must confirm.
    """

    task: Task
    key: ResultKey
    files: str = ""
    files_key: str = ""  # a hash of only the task and its files, by which a failure invalidates its earlier results


class KeyMaker:
    """Computes reuse keys for the tasks of a run.

    Each set of input files is read only once per instance. Use an instance for one round of reuse decisions.
    """

    def __init__(self, replica: Replica, contents: ContentDigests, run: DueRun) -> None:
        self._replica = replica
        self._contents = contents
        self._run = run
        self._file_reader = RunFileReader(contents, run.git, run.repository, run.patterns)
        # Finds stale patterns by a comparison with earlier commits. It is None unless the run is of a commit.
        self._stale_patterns: StalePatterns | None = None
        if run.repository is not None and run.git is not None and run.git.remote is None:
            list_files = partial(contents.list_earlier_files, run.repository)
            self._stale_patterns = StalePatterns(list_files, run.git, run.last_passes, retry_of=run.retry_of)

    async def check_patterns(self, task: Task, pass_name: str) -> tuple[Patterns, str]:
        """Check a task's `reuse.paths` for stale patterns.

        Returns the patterns that do match files, and an error message with which the task must fail, or "" if all is
        well. The check works even for a task that cannot reuse results. `pass_name` is the name under which the task's
        earlier successes ("passes") are recorded.
        """
        if task.reuse is None:
            return (), ""
        patterns = task.reuse.paths
        try:
            files = await self._file_reader.files_of(task)
        except PistageError as problem:
            if self._stale_patterns is None:
                return (), ""
            return (), self._stale_patterns.failure_if_unknown(_PATHS_KEY, patterns, problem)
        if self._stale_patterns is not None:
            return files.selecting, await self._stale_patterns.failure(_PATHS_KEY, pass_name, patterns, files.empty)
        # `--fresh` skips this check, because a working tree may have switched to a branch that never had the files.
        empty = () if task.reuse.is_fresh else files.empty
        return files.selecting, self._failure_in_working_tree(pass_name, empty)

    async def keyed(self, due: Row, task: Task) -> KeyedTask:
        """Compute a task's reuse key.

        `due` is the task's database row, and `task` is `resolved_task(due)`. Raises PistageError, with a message for
        users, if the task cannot reuse results.
        """
        run = self._run.row
        obstacle = next(obstacles_of(task), None)
        if obstacle is not None:
            raise PistageError(Code.CONFLICT, obstacle.reason)
        async with self._replica.reader.snapshot() as snapshot:
            secrets = await _secret_versions(snapshot, run, due["position"], task)
            stored_files = await file_queries.files_at_start(snapshot, run["id"], task)
        files = await self._file_reader.files_of(task)
        artifacts = await self._contents.of_artifacts(stored_files)
        owner = self._run.owners[due["position"]]
        # The scope keeps results apart: by owner, and by whether the run has a Git context ("True" if it has none).
        inputs = TaskInputs(
            scope=(owner.project, owner.pipeline, owner.action, owner.repository_id, str(self._run.git is None)),
            task=task,
            matrix=texts_of(loads(due["matrix"] or "{}")),
            files=files.digest,
            artifacts=artifacts,
            aliases=tuple(one.alias for one in stored_files if one.alias),
            secrets=secrets,
            dates=self._dates_of(task),
            # Release 0.5.0 stored artifacts without the symbolic links that lead out of them. This changes the key of
            # every task with artifacts, so that those results are not reused.
            has_outer_links=bool(task.artifacts),
        )
        key = await asyncio.to_thread(key_of, inputs)
        is_of_tree = self._run.git is not None and is_of_local_tree(self._run.git)
        # `key.inputs` serves only to tell the user later what has changed, so adding to it leaves the hash as it is.
        key = replace(key, inputs={**key.inputs, **files.named})
        return KeyedTask(
            task=task,
            key=key,
            files=files.digest if is_of_tree else "",
            files_key=files_key_of((owner.project, owner.pipeline, owner.repository_id), task.name, files.digest),
        )

    def _failure_in_working_tree(self, pass_name: str, empty: Patterns) -> str:
        """Return an error message if one of the `empty` patterns matched files when the task last passed, or "".

        A working tree has no earlier commit to compare with, so this uses the patterns that were recorded at that pass.
        """
        for last_pass, suspects in passes_to_compare(self._run.last_passes, pass_name, empty).items():
            matched_before = [pattern for pattern in suspects if pattern in last_pass.patterns]
            failure = failure_for(_PATHS_KEY, pass_name, matched_before, last_pass)
            if failure:
                return f"{failure}; --fresh accepts the working tree as it is"
        return ""

    def _dates_of(self, task: Task) -> dict[str, str]:
        """Return the task's date variables, and for a scheduled run also its scheduled time (the column `nominal`)."""
        dates = date_variables(task, self._run.scheduled, self._run.git)
        nominal = self._run.row["nominal"]
        return dates if nominal is None else dates | {"PISTAGE_SCHEDULED_AT": str(nominal)}


def resolved_task(due: Row) -> Task:
    """Build a `Task` from the database row of a task that awaits a reuse decision, with the values of its runtime
    expressions filled in.
    """
    task = with_runtime_values(codec.from_json(Task, due["spec"]), json.loads(due["late"] or "[]"))
    return replace(task, name=due["name"], constraints=demands.from_json(due["demand"]).constraints)


async def _secret_versions(snapshot: Snapshot, run: Row, position: int, task: Task) -> dict[str, str]:
    """Return the versions of a task's secrets, by name.

    Raises PistageError unless the run may use them, because reuse must not give it results that were produced with
    secrets it cannot access.
    """
    names = {one.name for one in task.secret_uses()}
    # A registry login is a secret that a task uses without naming it. An untrusted run must be allowed these too.
    registry_logins = {SECRET_OF_REGISTRY + one for one in registries_of(task)} if run["is_untrusted"] else set()
    if run["is_untrusted"] and task.checkout is not None and task.checkout.has_submodules:
        raise PistageError(Code.FORBIDDEN, "an untrusted run gets no credentials for submodules")
    all_names = names | registry_logins
    # `known` maps each existing secret's name to its version and the JSON of its rule.
    known = await reuse_queries.secrets(snapshot, run["project"], all_names, run["id"], position) if all_names else {}
    rules: dict[str, SecretRule] = {name: codec.from_json(SecretRule, rule) for name, (_, rule) in known.items()}
    if any(not rules[name].allows_untrusted for name in registry_logins & rules.keys()):
        raise PistageError(Code.FORBIDDEN, "an untrusted run does not get the registry login for its image")
    if names:
        await refuse_unless_for_task(snapshot, run["id"], position, rules)
    external = sorted(name for name in names if rules[name].source)
    if external:
        raise PistageError(Code.CONFLICT, f"the secret {external[0]!r} is set with --from, so its version is unknown")
    # Secret inputs need no version, because their names are derived from their values.
    return {name: known[name][0] for name in names if not name.startswith(SECRET_GIVEN)}
