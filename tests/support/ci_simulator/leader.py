"""Runs the leader's real repository code on the real state machine, without Raft: a proposed command commits at
once.
"""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core import machine, partial_retry
from pistage.core.commands import versions
from pistage.core.cron import days
from pistage.core.machine.cluster import restores
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.master.planning import scheduled
from pistage.master.planning.manual_runs import manual_submission, with_actor
from pistage.master.planning.planner import Planner
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.master.repositories.deployer import Deployer
from pistage.master.repositories.history import CommitHistory
from pistage.master.repositories.manual_commits import read_manual_commit
from pistage.master.repositories.polling import PollContext, RepositoryPoller
from pistage.master.repositories.status_poster import StatusPoster
from pistage.master.reuse import releases
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.triggers.waits import WaitTimer
from pistage.wire.entries import pack_command, unpack_entry
from pistage.wire.git import GitRemote
from tests.support.ci_simulator.forge import SimForge
from tests.support.ci_simulator.stores import SimBlocks, SimHistory, new_digests
from tests.support.core.machine.compacted_twin import CompactedTwin
from tests.support.databases import open_database


class LeaderDiedError(Exception):
    """The simulated leader crashed in the middle of its work."""


class Leader:
    """A fake of `Replica`, its `Reader` and `Remotes`. If `fuse` is set, it crashes at one of its next proposals."""

    command_version = versions.NEWEST

    def __init__(self, directory: Path, forge: SimForge) -> None:
        self._directory, self._forge, self.blocks = directory, forge, SimBlocks()
        self.db, self.index, self.term, self.at = open_database(cached_statements=1_024), 0, 0, 1_000_000
        machine.create_tables(self.db)
        self.twin = CompactedTwin(self.db)  # the leader's parts read this one, and the oracles read `db`
        self.reader, forge.now_ms = self, self.now_ms
        self.fuse: int | None = None  # odd: before the command is applied; even: after it
        self.on_apply: Callable[[c.Command], None] = lambda _: None  # called for each accepted command
        self.is_slow: Callable[[], bool] = lambda: False  # if true, deployment verdicts stay `in_flight`
        self.in_flight: list[c.DecideDeployments] = []
        self.stalled: dict[str, list[c.DeploymentVerdict]] = {}  # runs whose verdicts are all held back
        self.elect()

    def elect(self, *, has_mirror: bool = True) -> None:
        """Simulate an election. The new leader has only the stored state."""
        me: Any = self
        self.term += 1
        self.fuse, mirrors = None, self._directory / "mirrors"
        if not has_mirror:
            shutil.rmtree(mirrors, ignore_errors=True)
        self._parts = parts = PollContext(
            replica=me,
            planner=Planner(lambda: self._directory / "no actions are used"),
            remotes=me,
            mirrors=mirrors,
            mirror_bytes_max=1 << 30,
            free_bytes_min=0,
            refuse_unless_space=lambda: None,
        )
        self._ancestry: dict[tuple[str, str], bool] = {}
        self._digests = new_digests(self._forge, self.blocks)
        lister: Any = self._forge
        self._looker, self._poster = RepositoryPoller(parts, lister), StatusPoster(me, me, lambda _, run_id: run_id)

    @property
    def repository(self) -> StoredRepository:
        return StoredRepository.of(self.db.execute(f"SELECT {COLUMNS} FROM repository").fetchone())

    @property
    def planner(self) -> Planner:
        return self._parts.planner

    async def look(self) -> None:
        await self._looker.look(self.repository, "a delivery")

    async def post(self, *, is_retry: bool = True) -> None:
        repository = self.repository
        await self._poster.post(repository, await self._poster.load(repository), is_retry=is_retry)

    async def resolve(self) -> bool:
        me: Any = self
        return await RuntimeExpressionResolver(me)._resolve_due() | await WaitTimer(me, me.now_ms).advance()

    async def decide_deployments(self) -> bool:
        me: Any = self
        return await Deployer(me, lambda _: me, partial(releases.contents_of, me, self._digests)).decide_due()

    async def roll_back(self, environment: str, run_id: str, task: str) -> str:
        """Roll back to the deployment of a run, as the API route does. Return the new run id, or "" if rejected."""
        async with self.snapshot() as snapshot:
            ended = await run_queries.run_to_retry(snapshot, run_id)
        keeps_failures = self.command_version >= versions.ENVIRONMENT_RULES_SINCE
        kept = partial_retry.kept_when_rolling_back(ended.tasks, task, ended.title, keeps_failures=keeps_failures)
        command = c.RetryRun(run_id=wire.new_id(), retry_of=run_id, owner="ada", kept=kept, rolls_back=environment)
        return "" if self.apply(command).error else command.run_id

    async def start_by_hand(
        self, ref: str, commit: str, *, run_id: str = "", is_fresh: bool = False, given: Mapping[str, str] | None = None
    ) -> None:
        """Start a manual run, as the API route does."""
        me: Any = self
        await self._looker.look(self.repository, "a manual run", is_read=True)
        found = await read_manual_commit(me, "r", ref, commit, await self._looker.last_reader(self.repository))
        submission = replace(manual_submission(found, "ci", given or {}), is_fresh=is_fresh)
        submission = await with_actor(me, submission, "default", "ada")
        planned, source = await self._parts.planner.plan(submission, "default")
        about = {"project": "default", "owner": "ada", "repository_id": "r", "is_untrusted": submission.is_untrusted}
        await self.propose(c.SubmitRun(**about, run_id=run_id or wire.new_id(), plan=planned.plan, source=source))

    async def run_schedule(self, name: str, at: int | None = None) -> None:
        """Run a schedule with the plan that a scheduled run would have."""
        me: Any = self
        submission = await scheduled.load_scheduled_submission(me, "default", name)
        submission = replace(submission, scheduled=days.logical_time(None, at or self.at))
        planned, source = await self._parts.planner.plan(submission, "default")
        about = {"project": "default", "owner": "ada", "schedule": name, "source": source}
        plan = scheduled.plan_for_manual_run(me, submission, planned.plan)
        await self.propose(c.SubmitRun(**about, run_id=wire.new_id(), plan=plan))

    def back_up(self) -> sqlite3.Connection:
        self.db.backup(copy := open_database())
        return copy

    def restore(self, backup: sqlite3.Connection) -> None:
        backup.backup(self.db)
        restores.avoid_repeats(self.db, self.at)
        restores.cancel_unfinished(self.db, self.index + 1, self.at)
        self.index, self.twin = self.index + 1, CompactedTwin(self.db)
        self.in_flight.clear()
        self.elect(has_mirror=False)

    def apply(self, command: c.Command) -> machine.Outcome:
        """Apply a command after encoding and decoding it as a log entry, as every master does."""
        self.index, self.at = self.index + 1, self.at + 1_000
        read, _ = unpack_entry(pack_command(replace(command, at=self.at), None))
        self.db.execute("BEGIN")
        outcome = machine.apply(self.db, self.index, read)
        self.db.execute("COMMIT")
        self.twin.follow(self.index, read, outcome)
        if outcome.error is None:
            self.on_apply(command)
        return outcome

    def rows(self, sql: str, *values: object) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, values).fetchall()

    # --- what the leader's parts ask of a master ---------------------------------------------------------------------

    async def propose(self, command: c.Command) -> machine.Outcome:
        self._burn()
        outcome = self.apply(self._in_time(command) if isinstance(command, c.DecideDeployments) else command)
        self._burn()
        if outcome.error is not None:
            raise outcome.error
        return outcome

    def _in_time(self, command: c.DecideDeployments) -> c.DecideDeployments:
        if self.is_slow():
            self.in_flight.append(command)
            return replace(command, verdicts=())
        for run_id, held in self.stalled.items():
            held.extend(one for one in command.verdicts if one.run_id == run_id)
        return replace(command, verdicts=tuple(one for one in command.verdicts if one.run_id not in self.stalled))

    def _burn(self) -> None:
        if self.fuse is not None:
            self.fuse -= 1
            if not self.fuse:
                raise LeaderDiedError

    async def is_ancestor(self, commit: str, of: str) -> bool:
        self._forge.refuse_if_down()
        if (commit, of) not in self._ancestry:  # Git's processes take most of the simulator's time
            self._ancestry[commit, of] = await CommitHistory(self._parts, self.repository).is_ancestor(commit, of)
        return self._ancestry[commit, of]

    async def dropped_commits(self, deployed: str, commit: str, head: str, count: int) -> list[tuple[str, str, str]]:
        self._forge.refuse_if_down()
        if deployed in self._forge.ancestors_of(commit):  # the usual case needs no Git process
            return []
        return await CommitHistory(self._parts, self.repository).dropped_commits(deployed, commit, head, count)

    async def changed_paths(self, since: str, commit: str) -> tuple[str, ...]:
        return await SimHistory(self._forge).changed_paths(since, commit)

    async def committed_at(self, commit: str) -> int:
        return self._forge.commits[commit].at

    def now_ms(self) -> int:
        return self.at

    def on_applied(self, listener: object) -> None:
        """Ignore the listener, because the simulation decides when work runs."""

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[Snapshot]:
        yield self.twin.snapshot()

    single = snapshot

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        return GitRemote(url=str(self._forge.directory))

    async def at_forge(self, repository: StoredRepository) -> SimForge:
        return self._forge
