"""Decides, on the leader, whether each waiting deployment may proceed, and proposes that verdict.

A `DeploymentCase` is the input of one decision: the waiting deployment (`own`), its repository (`stored`), and the
deployments that have already started in its environment (`begun`, latest first). The decision has three stages:

1. Order: the environment's rule must allow the deployment, and no newer one may have taken its place.
2. Secrets: the task must be allowed to get its secrets.
3. Release: what the task deploys is identified by a digest, `contents`, and compared with rolled-back releases.

The resulting `DeploymentVerdict` lets the deployment proceed, fails it (`refusal`), cancels it (`superseded`),
postpones the decision (`problem`), or asks for a confirmation by an admin (`doubt`) or a runner (`question`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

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


class _Round(NamedTuple):
    """The result of deciding once on all waiting deployments of an environment."""

    has_proposed: bool  # a verdict was proposed through Raft
    has_postponed: bool  # a deployment needs another decision later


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
        self._workers = DueWorkers(
            replica, self._due_environments, self._decide_or_wait, waiting="deployment decisions are delayed"
        )

    async def serve(self) -> None:
        """Decide whether each waiting deployment may proceed, until cancelled."""
        await self._workers.serve()

    async def decide_due(self) -> bool:
        """Decide once, for each environment in turn, whether its waiting deployments may proceed.

        Return whether any decision was proposed through Raft.
        """
        has_proposed_any = False
        for environment in await self._due_environments():
            result = await self._decide(environment)
            if result.has_proposed:
                has_proposed_any = True
        return has_proposed_any

    async def _due_environments(self) -> list[EnvironmentKey]:
        async with self._replica.reader.single() as snapshot:
            return await deployment_queries.due_environments(snapshot)

    async def _decide_or_wait(self, environment: EnvironmentKey) -> bool:
        """Decide once for an environment, and return whether `DueWorkers` should check it again."""
        result = await self._decide(environment)
        if result.has_postponed and not result.has_proposed:
            await asyncio.sleep(_RETRY_S)
        return result.has_proposed or result.has_postponed

    async def _decide(self, environment: EnvironmentKey) -> _Round:
        """Decide on each deployment that is waiting for one environment, and propose the verdicts."""
        async with self._replica.reader.snapshot() as snapshot:
            cases = await deployment_queries.due_cases(snapshot, *environment)
        repositories = {case.repository_id: case.stored for case in cases if case.stored is not None}
        # Each `Ancestry` reads a repository's Git history, to tell which of two commits is newer.
        ancestries = {repository_id: self._ancestry_of(stored) for repository_id, stored in repositories.items()}
        verdicts = [await self._check_or_refuse(case, ancestries.get(case.repository_id)) for case in cases]
        to_propose = []
        for verdict, case in zip(verdicts, cases, strict=True):
            # `case.has_problem` means that the previous verdict was a postponement, which need not be recorded again.
            is_still_postponed = verdict.problem and case.has_problem
            if not is_still_postponed:
                to_propose.append(verdict)
        if to_propose:
            await self._replica.propose(DecideDeployments(verdicts=tuple(to_propose)))
        return _Round(has_proposed=bool(to_propose), has_postponed=any(verdict.problem for verdict in verdicts))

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
        """Take a deployment through the three stages. A verdict omits the fields that some master does not know."""
        verdict = await verdict_of(case, ancestry)
        has_remedies = self._all_masters_support(versions.STORED_REMEDIES_SINCE)
        if not has_remedies:
            verdict = replace(verdict, refusal_problem="")
        if verdict.refusal or verdict.superseded or verdict.problem:
            has_codes = self._all_masters_support(versions.REASON_CODES_SINCE)
            return verdict if has_codes else replace(verdict, superseded_by="")

        if refusal := await self._refusal_of_grants(case):
            return _with_secrets_refusal(verdict, refusal, has_remedies=has_remedies)

        if not self._all_masters_support(versions.PAUSES_SINCE):
            verdict = _with_rollback_question(verdict, case)
        if not self._all_masters_support(versions.ENVIRONMENT_RULES_SINCE):
            # These masters know neither releases nor `question`, so an admin must confirm instead, as for a `doubt`.
            return replace(verdict, doubt=verdict.doubt or verdict.question, question="")

        verdict = await self._with_release(verdict, case)
        if verdict.contents and _has_newer_rollback(case):
            # `verdict_of` could not yet tell whether that rollback replaced this very release, so start over. The case
            # now has its `contents`, so the second verdict gets none, and the recursion ends there.
            case_with_release = replace(case, own=replace(case.own, contents=verdict.contents))
            return replace(await self._check(case_with_release, ancestry), contents=verdict.contents)
        return verdict

    def _all_masters_support(self, command_version: int) -> bool:
        return self._replica.command_version >= command_version

    async def _with_release(self, verdict: DeploymentVerdict, case: DeploymentCase) -> DeploymentVerdict:
        """Identify a deployment's release if that is still unknown.

        A rollback has the release that it repeats. A retirement, which removes its environment, has none.
        """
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


def _with_secrets_refusal(
    verdict: DeploymentVerdict, refusal: PistageError, *, has_remedies: bool
) -> DeploymentVerdict:
    """Postpone the decision if the task's secrets are only unavailable for now, and otherwise fail the deployment."""
    if refusal.code is Code.UNAVAILABLE:
        return replace(verdict, problem=f"waits for its secrets: {refusal}"[: limits.REASON_CHARS_MAX])
    refusal_with_remedy = problem_text(refusal) if has_remedies else ""
    return replace(verdict, refusal=str(refusal), refusal_problem=refusal_with_remedy)


def _has_newer_rollback(case: DeploymentCase) -> bool:
    # Despite its name, a higher `age` means a newer run.
    return any(other.is_rollback and other.age > case.own.age for other in case.begun)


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
