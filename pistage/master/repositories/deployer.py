"""Decides, on the leader, whether each waiting deployment may proceed, and proposes that verdict.

A `DeploymentCase` has the data for one decision. `own` is the waiting deployment, and `stored` its repository. `begun`
lists the deployments that have already started in the environment, latest first. They may belong to newer runs than
`own`. `fence` is the version of the environment's state, and a verdict is ignored if that has changed since.

A deployment's release is what it deploys, and `contents` is the release's digest. A "retirement" is a deployment that
removes its environment. An `Ancestry` reads a repository's Git history, to tell which of two commits is newer.

A `DeploymentVerdict` lets the deployment proceed unless it has one of these reasons:

- `refusal` fails the deployment, and `superseded` cancels it.
- `problem` postpones the decision.
- `doubt` requires the confirmation of an admin, and `question` that of a user with the runner role.

A refusal may have a "remedy", which says how to fix its cause. `refusal_problem` then holds both as JSON. Despite its
name, that field is unrelated to `problem`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from pistage.core import limits
from pistage.core.commands import DecideDeployments, DeploymentVerdict, versions
from pistage.core.machine.environment_scopes import EnvironmentKey
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.reasons import problem_text
from pistage.errors import Code, PistageError
from pistage.master.consensus.due_work import DueWorkers
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.deployment_order import Ancestry, verdict_of
from pistage.master.secrets.attempt_secrets import refuse_unless_grantable
from pistage.master.state.queries.repositories import deployment_queries
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase
from pistage.value import replace

log = logging.getLogger(__name__)

_RETRY_S: Final = 5.0


class Deployer:
    """Decides whether each task that is waiting to deploy to an environment may proceed.

    Run `serve` while this master is the leader. Each environment has its own asyncio task, so a slow Git server does
    not stall other environments. `contents_of` returns the digest of a deployment's release, as a pair of which only
    the first item is used. Without it, each run is a release of its own.
    """

    def __init__(
        self,
        replica: Replica,
        ancestry_of: Callable[[StoredRepository], Ancestry],
        contents_of: Callable[[DeploymentCase], Awaitable[tuple[str, str]]] | None = None,
    ) -> None:
        self._replica = replica
        self._ancestry_of = ancestry_of
        self._contents_of = contents_of
        self._workers = DueWorkers(replica, self._due, self._follow, waiting="deployment decisions are delayed")

    async def serve(self) -> None:
        """Decide whether each waiting deployment may proceed, until cancelled."""
        await self._workers.serve()

    async def decide_due(self) -> bool:
        """Decide once, for each environment in turn, whether its waiting deployments may proceed.

        Return whether any decision was proposed through Raft.
        """
        has_proposed_any = False
        for environment in await self._due():
            has_proposed, _ = await self._decide(environment)
            if has_proposed:
                has_proposed_any = True
        return has_proposed_any

    async def _due(self) -> list[EnvironmentKey]:
        async with self._replica.reader.single() as snapshot:
            return await deployment_queries.due_environments(snapshot)

    async def _follow(self, environment: EnvironmentKey) -> bool:
        """Decide once for an environment, and return whether `DueWorkers` should check it again."""
        has_proposed, has_postponed = await self._decide(environment)
        if has_postponed and not has_proposed:
            await asyncio.sleep(_RETRY_S)
        return has_proposed or has_postponed

    async def _decide(self, environment: EnvironmentKey) -> tuple[bool, bool]:
        """Decide whether each deployment that is waiting for one environment may proceed.

        Returns two flags: whether any decision was proposed through Raft, and whether any had to be postponed.
        """
        async with self._replica.reader.snapshot() as snapshot:
            cases = await deployment_queries.due_cases(snapshot, *environment)
        repositories = {one.repository_id: one.stored for one in cases if one.stored is not None}
        ancestries = {key: self._ancestry_of(one) for key, one in repositories.items()}
        verdicts = [await self._check_or_refuse(one, ancestries.get(one.repository_id)) for one in cases]
        to_propose = []
        for verdict, case in zip(verdicts, cases, strict=True):
            # `case.has_problem` means that the previous verdict was a postponement, which need not be recorded again.
            is_still_postponed = verdict.problem and case.has_problem
            if not is_still_postponed:
                to_propose.append(verdict)
        if to_propose:
            await self._replica.propose(DecideDeployments(verdicts=tuple(to_propose)))
        return bool(to_propose), any(one.problem for one in verdicts)

    async def _check_or_refuse(self, case: DeploymentCase, ancestry: Ancestry | None) -> DeploymentVerdict:
        """Refuse a deployment whose state cannot be read, since an exception would crash each leader in turn."""
        try:
            return await self._check(case, ancestry)
        except PistageError:
            raise
        except Exception as bug:
            log.exception("run=%s cannot decide on the deployment of task %d", case.run_id, case.position)
            refusal = f"the deployment could not be checked: {type(bug).__name__}"
            return DeploymentVerdict(run_id=case.run_id, position=case.position, fence=case.fence, refusal=refusal)

    async def _check(self, case: DeploymentCase, ancestry: Ancestry | None) -> DeploymentVerdict:
        """Decide on a deployment in three stages. One that is refused, superseded or postponed skips the later stages.

        1. `verdict_of` applies the environment's access rule, and compares the deployment with those in `begun`.
        2. The task must be allowed to get ("be granted") its secrets.
        3. The release is identified, and compared with the releases that were rolled back.

        The version checks leave out the fields of the verdict that an older master does not know.
        """
        verdict = await verdict_of(case, ancestry)
        has_remedies = self._replica.command_version >= versions.STORED_REMEDIES_SINCE
        if not has_remedies:
            verdict = replace(verdict, refusal_problem="")
        if verdict.refusal or verdict.superseded or verdict.problem:
            has_codes = self._replica.command_version >= versions.REASON_CODES_SINCE
            return verdict if has_codes else replace(verdict, superseded_by="")
        if refusal := await self._refusal_of_grants(case):
            if refusal.code is Code.UNAVAILABLE:
                return replace(verdict, problem=f"waits for its secrets: {refusal}"[: limits.REASON_CHARS_MAX])
            return replace(verdict, refusal=str(refusal), refusal_problem=problem_text(refusal) if has_remedies else "")
        if self._replica.command_version < versions.PAUSES_SINCE:
            verdict = _with_rollback_question(verdict, case)
        if self._replica.command_version < versions.ENVIRONMENT_RULES_SINCE:
            # These masters know neither releases nor `question`, so an admin must confirm instead, as for a `doubt`.
            return replace(verdict, doubt=verdict.doubt or verdict.question, question="")
        verdict = await self._with_release(verdict, case)
        return await self._rechecked_against_rollbacks(verdict, case, ancestry)

    async def _rechecked_against_rollbacks(
        self, verdict: DeploymentVerdict, case: DeploymentCase, ancestry: Ancestry | None
    ) -> DeploymentVerdict:
        """Decide again if the release has only just been identified, and a newer run is a rollback.

        `verdict_of` checks whether the deployment has the very release that such a rollback replaced. It could not do
        that while the release was unknown.

        This recurses only once. The second time, the case has its `contents`, so `_with_release` adds none to the
        verdict.
        """
        # Despite its name, a higher `age` means a newer run.
        has_later_rollback = any(one.is_rollback and one.age > case.own.age for one in case.begun)
        if verdict.contents and has_later_rollback:
            identified = replace(case, own=replace(case.own, contents=verdict.contents))
            return replace(await self._check(identified, ancestry), contents=verdict.contents)
        return verdict

    async def _with_release(self, verdict: DeploymentVerdict, case: DeploymentCase) -> DeploymentVerdict:
        """Identify a deployment's release if that is still unknown. A rollback has the release that it repeats."""
        if self._contents_of is None or case.own.contents or case.own.is_retirement or case.own.is_rollback:
            return verdict
        try:
            digest, _ = await self._contents_of(case)
            return replace(verdict, contents=digest)
        except PistageError as problem:
            text = f"waits until its files can be read, to identify its release: {problem}"
            return replace(verdict, problem=text[: limits.REASON_CHARS_MAX])

    async def _refusal_of_grants(self, case: DeploymentCase) -> PistageError | None:
        """Return the error with which the task would be refused its secrets, or None."""
        try:
            async with self._replica.reader.snapshot() as snapshot:
                await refuse_unless_grantable(snapshot, case.run_id, case.position)
        except PistageError as refusal:
            return refusal
        return None


def _with_rollback_question(verdict: DeploymentVerdict, case: DeploymentCase) -> DeploymentVerdict:
    """Require a person's confirmation if the deployment would replace a rollback.

    This is for older masters, which do not pause an environment after a rollback.
    """
    rollback = _rollback_before(case)
    if not rollback:
        return verdict
    return replace(verdict, question=f"It would replace the rollback {rollback}. {verdict.question}".strip())


def _rollback_before(case: DeploymentCase) -> str:
    """Return the title of a rollback that would pause a deployment if all masters supported that, or ""."""
    if case.own.is_rollback or case.is_by_person:
        return ""
    made_by_same_task = (one for one in case.begun if one.has_task_of(case.own))
    last = next(made_by_same_task, None)
    return last.title if last and last.is_rollback else ""
