"""Posts commit statuses to a Git provider, one at a time, sending only the latest state of each.

A pipeline has one status on a commit, its "check", and one more for each environment that it deploys to. A `_Report`
holds these statuses. Several runs can contribute to a report, if several refs point to the commit. Each such run is a
"part" of the report. A "batch" holds the reports of all pipelines on one commit.

Each part stores what was last posted for it, in `posted`. A status is sent again if its line differs:

    failure DESCRIPTION                                 the check
    success DESCRIPTION Deploy to test: Pistage/ci      a deployment, with the name of its status
    pending ? Deploy to prod: Pistage/ci                a deployment whose status may or may not have arrived

A part becomes final once its run has ended and the result is posted, or once posting has been given up.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core.commands import RecordStatus
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.core.repositories.statuses import (
    CommitStatus,
    StatusState,
    deployment_context,
    in_scope,
    state_and_description,
    verdict_of,
)
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.comment_details import CommentSources
from pistage.master.repositories.comment_poster import CommentPoster
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.retries import RetryProbes
from pistage.master.state.queries.repositories import forge_queries
from pistage.master.state.queries.repositories.status_queries import OpenStatus, open_statuses
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_UNDER_WAY: Final = (StatusState.PENDING, StatusState.RUNNING)
# Matches a line of `posted` for an unfinished deployment, such as `pending ? Deploy to prod: Pistage/ci`.
# `deployment_context` formats "Deploy to ENVIRONMENT: CHECK". With the regex group `([^ ]+)` as the environment and an
# empty check, it yields a pattern that captures "prod".
_OPEN_DEPLOYMENT: Final = re.compile(rf"\n(?:{'|'.join(_UNDER_WAY)}) .* {deployment_context('', '([^ ]+)')}")


class _DeploymentResult(NamedTuple):
    """What the commit status of one environment reports, and the run to which it links."""

    state: StatusState
    description: str
    run_id: str


class _Report(Frozen, kw_only=False):
    """The statuses of one pipeline on one commit. `parts` lists only the runs that still need posting."""

    check: CommitStatus
    parts: list[OpenStatus]
    deployments: list[CommitStatus]

    @property
    def statuses(self) -> tuple[CommitStatus, ...]:
        """Return the statuses in posting order. The check is first, or a deployment could turn the commit green."""
        return (self.check, *self.deployments)

    @property
    def text(self) -> str:
        """Return what each part stores in `posted` once all statuses have been sent."""
        return "\n".join(map(self._line_of, self.statuses))

    @property
    def is_posted(self) -> bool:
        """Return whether the provider is known to have all statuses. After a failed request, that is unknown."""
        return all(part.posted == self.text and not part.problem for part in self.parts)

    @property
    def unsent(self) -> list[CommitStatus]:
        """Return the statuses that the provider may lack, in posting order."""
        # After a failed request, none of a part's stored lines is known to have arrived.
        lines_by_part = [set() if part.problem else set(part.posted.split("\n")) for part in self.parts]
        unsent = []
        for status in self.statuses:
            if any(self._line_of(status) not in lines for lines in lines_by_part):
                unsent.append(status)
        return unsent

    def _line_of(self, status: CommitStatus) -> str:
        line = f"{status.state} {status.description}"
        return line if status is self.check else f"{line} {status.context}"


class _CheckKey(NamedTuple):
    """Identifies a check at the provider."""

    commit: str
    ref: str  # "" except on GitLab, because other providers have one status for all refs of a commit
    context: str  # the name of the status


class StatusPoster:
    """Posts commit statuses with at-least-once delivery.

    If a leader fails between posting a status and recording that, the next leader posts it again. `url_of` returns the
    URL of a run's page, given its project and id.
    """

    def __init__(
        self,
        replica: Replica,
        remotes: Remotes,
        url_of: Callable[[str, str], str],
        sources: CommentSources | None = None,
    ) -> None:
        self._replica = replica
        self._remotes = remotes
        self._url_of = url_of
        self._sources = sources

    def for_comments(self) -> CommentPoster:
        """Create the poster for the pull request comments of one repository."""
        return CommentPoster(self._replica, self._remotes, self._url_of, self._sources)

    async def load(self, repository: StoredRepository) -> list[OpenStatus]:
        """Load the data of each run in the repository whose commit status may still have to be posted.

        After a restore from backup, the list is empty until a poll has compared the repository's refs with the restored
        state.
        """
        if repository.is_restored:
            return []
        async with self._replica.reader.snapshot() as snapshot:
            return await open_statuses(snapshot, repository.id)

    async def post(
        self,
        repository: StoredRepository,
        statuses: list[OpenStatus],
        *,
        is_retry: bool = True,
        probes: RetryProbes | None = None,
    ) -> None:
        """Post the commit statuses that have changed to the Git provider.

        A status whose previous post failed is sent again only if `is_retry` is set, and `probes` admits it. `probes`
        remembers the repository's failed posts and limits their retries, so that a backlog cannot flood the provider.

        If the provider rejects a status, the statuses of other commits are still posted. Raises PistageError if any
        post fails.
        """
        batches = await self._batches(repository, statuses)
        probes = probes or RetryProbes()
        for key in probes.begin_round(batches):  # new batches first, then failed ones, the least recently tried first
            batch = batches[key]
            may_retry = is_retry and probes.admits(key)
            must_send = may_retry or _has_untried_status(batch)
            if not must_send:
                # Send nothing. For the reports that are already posted, this only records that their runs have ended.
                await self._post_batch(repository, [report for report in batch if report.is_posted])
                continue
            try:
                await self._post_batch(repository, batch)
            except PistageError as error:
                probes.note(key, error)
                if _is_outage(error):
                    raise
            else:
                probes.note(key, None)
        if probes.problem is not None:  # an error that was noted in the loop above
            raise probes.problem

    async def _batches(self, repository: StoredRepository, statuses: list[OpenStatus]) -> dict[str, list[_Report]]:
        """Compute the reports to post, grouped by commit.

        GitLab collects the statuses of each commit and ref in a "GitLab pipeline", which is unrelated to the pipelines
        of Pistage. There, each ref of a commit has its own batch.
        """
        has_pipelines = bool(statuses) and await self._has_pipelines(repository)
        parts_by_check: defaultdict[_CheckKey, list[OpenStatus]] = defaultdict(list)
        for part in statuses:
            ref = part.source_ref if has_pipelines else ""
            parts_by_check[_CheckKey(part.commit, ref, part.context)].append(part)
        batches: defaultdict[str, list[_Report]] = defaultdict(list)
        for key, parts in parts_by_check.items():
            check = self._check(repository, key, parts)
            open_parts = [part for part in parts if _needs_posting(part)]
            deployments = self._deployments(repository, check, parts, is_gitlab=has_pipelines)
            batches[f"{key.commit} {key.ref}"].append(_Report(check, open_parts, deployments))
        return {batch_key: batch for batch_key, batch in batches.items() if _has_open_part(batch)}

    def _check(self, repository: StoredRepository, key: _CheckKey, parts: list[OpenStatus]) -> CommitStatus:
        """Build a pipeline's own status, which describes the run with the worst state."""
        state, description, run_id = verdict_of([part.standing for part in parts])
        return CommitStatus(
            commit=key.commit,
            context=in_scope(key.context, repository.status_scope),  # keeps repositories with the same URL apart
            state=state,
            description=description,
            url=self._url_of(repository.project, run_id),
            ref=key.ref or next(part.ref for part in parts if part.run_id == run_id),
        )

    def _deployments(
        self, repository: StoredRepository, check: CommitStatus, parts: list[OpenStatus], *, is_gitlab: bool
    ) -> list[CommitStatus]:
        """Build one commit status for each environment to which a pipeline deploys a commit.

        Each status describes the newest run that deploys to the environment. A status that was posted as pending is
        kept up to date until it is final.

        On GitLab, any status other than success blocks the commit's GitLab pipeline. There, only
        successful deployments are reported, and failed ones whose failure also fails `check`.
        """
        found = _pending_deployments(parts) | _reportable_deployments(parts, is_gitlab=is_gitlab)
        return [
            replace(
                check,
                context=deployment_context(check.context, environment),
                state=state,
                description=description,
                url=self._url_of(repository.project, run_id),
            )
            for environment, (state, description, run_id) in found.items()
        ]

    async def _has_pipelines(self, repository: StoredRepository) -> bool:
        """Return whether the repository's provider is GitLab, which collects statuses in pipelines of its own."""
        async with self._replica.reader.single() as snapshot:
            row = await forge_queries.named(snapshot, repository.project, repository.settings.forge)
        return row is not None and codec.from_json(Forge, row["spec"]).kind is ForgeKind.GITLAB

    async def _post_batch(self, repository: StoredRepository, batch: list[_Report]) -> None:
        """Post the reports of one commit. Successes are posted last, and only if no earlier status was rejected.

        The order matters because a GitLab pipeline, or a required status pattern on Gitea, is green as soon as all
        statuses posted so far are green.

        An outage is raised at once. Any other error is recorded for the affected runs, and the next report is tried.
        The latest error is raised at the end, unless retrying has been given up for all affected runs.
        """
        due = [report for report in batch if not report.is_posted]
        due.sort(key=lambda report: report.check.state is StatusState.SUCCESS)
        for report in batch:
            if report.is_posted:
                await self._record_posted(report)
        with_unsent_check = [report for report in due if report.check in report.unsent]
        last_error: PistageError | None = None
        # Whether retrying has been given up for every run that had an error.
        is_given_up = True
        for report in due:
            error = await self._try_to_send(repository, report, with_unsent_check, earlier_error=last_error)
            if error is None:
                await self._record_posted(report)
                continue
            last_error = error
            for part in report.parts:
                if not await self._record_problem(part, error):
                    is_given_up = False
            if _is_outage(error):
                raise error
        if last_error is not None and not is_given_up:
            raise last_error

    async def _try_to_send(
        self,
        repository: StoredRepository,
        report: _Report,
        with_unsent_check: list[_Report],
        *,
        earlier_error: PistageError | None,
    ) -> PistageError | None:
        """Send those statuses of a report that the provider may lack. Return the error that prevented that, or None.

        `with_unsent_check` lists, in posting order, the reports of the batch whose check has to be sent.
        """
        if earlier_error is not None and _is_held_back(report, earlier_error):
            return earlier_error
        try:
            if _must_announce_last(with_unsent_check) and report is with_unsent_check[0]:
                # Keep the commit from turning green until the last check has arrived.
                last_check = with_unsent_check[-1].check
                await self._send(repository, replace(last_check, state=StatusState.PENDING))
            await self._record_intent(report)
            for status in report.unsent:
                await self._send(repository, status)
        except PistageError as error:
            return error
        return None

    async def _send(self, repository: StoredRepository, status: CommitStatus) -> None:
        at_forge = await self._remotes.at_forge(repository)
        if at_forge is not None:
            await at_forge.post_status(status)

    async def _record_intent(self, report: _Report) -> None:
        """Record which deployments are about to get a pending status, so that the next leader can end it."""
        pending = [status for status in report.unsent if status is not report.check and status.state in _UNDER_WAY]
        for part in report.parts:
            if part.is_final:
                continue
            environments = _OPEN_DEPLOYMENT.findall(part.posted)
            recorded = {deployment_context(report.check.context, environment) for environment in environments}
            new_statuses = [status for status in pending if status.context not in recorded]
            if new_statuses:
                lines = "".join(f"\n{status.state} ? {status.context}" for status in new_statuses)
                intent = RecordStatus(run_id=part.run_id, posted=part.posted + lines, problem=part.problem)
                await self._replica.propose(intent)

    async def _record_posted(self, report: _Report) -> None:
        """Record for each part that the statuses are posted, and that this is final if its run has ended."""
        for part in report.parts:
            if part.posted != report.text or part.problem or part.has_ended:
                record = RecordStatus(run_id=part.run_id, posted=report.text, is_final=part.has_ended)
                await self._replica.propose(record)

    async def _record_problem(self, part: OpenStatus, error: PistageError) -> bool:
        """Record a failure to post a run's commit status, and return whether to stop retrying.

        Retries normally stop some time after the run has finished. If the run is for the latest commit of a ref,
        retries continue for as long as the error is temporary, because the Git provider may still show an outdated
        success.
        """
        is_old = part.has_ended and self._replica.now_ms() > (part.finished_at or 0) + limits.NOTICE_AGE_MAX_MS
        is_given_up = is_old and not (part.is_at_head and error.code in TRANSIENT_CODES)
        # Propose nothing if the command would store the values that the run already has.
        is_recorded = part.is_final == is_given_up and part.problem == str(error)[: limits.REASON_CHARS_MAX]
        if not is_recorded:
            await self._replica.propose(RecordStatus(run_id=part.run_id, problem=str(error), is_final=is_given_up))
        if is_given_up:
            log.warning("run=%s giving up on posting its commit status: %s", part.run_id, error)
        return is_given_up


def _pending_deployments(parts: list[OpenStatus]) -> dict[str, _DeploymentResult]:
    """Return the current result of each deployment that was posted as pending, by environment.

    On every provider, such a status must be kept up to date until it is final. It is therefore looked up in
    `all_deployments`, whereas `deployments` has only those that have begun, ended, paused or asked for approval.
    """
    found: dict[str, _DeploymentResult] = {}
    for part in parts:
        if part.is_final:
            continue
        for environment in _OPEN_DEPLOYMENT.findall(part.posted):
            inputs = part.all_deployments.get(environment)
            if inputs:
                state, description = state_and_description(inputs)
                found[environment] = _DeploymentResult(state, description, part.run_id)
            else:
                found[environment] = _DeploymentResult(StatusState.CANCELLED, "was not deployed", part.run_id)
    return found


def _reportable_deployments(parts: list[OpenStatus], *, is_gitlab: bool) -> dict[str, _DeploymentResult]:
    """Return the results of the deployments to report now, by environment. A later run replaces an earlier one."""
    found: dict[str, _DeploymentResult] = {}
    for part in parts:
        for environment, inputs in part.deployments.items():
            state, description = state_and_description(inputs)
            fails_check = state is StatusState.FAILURE and not inputs.may_fail
            if not is_gitlab or state is StatusState.SUCCESS or fails_check:
                found[environment] = _DeploymentResult(state, description, part.run_id)
    return found


def _has_untried_status(batch: list[_Report]) -> bool:
    """Return whether a batch has something to send that is not just the retry of a failed post."""
    unposted = [report for report in batch if not report.is_posted]
    return any(not part.problem for report in unposted for part in report.parts)


def _is_held_back(report: _Report, refusal: PistageError) -> bool:
    """Return whether `report` must not be sent, now that another status of its commit has failed with `refusal`.

    A success could turn the commit green although the other status is missing. After a denial, sending is pointless.
    """
    return report.check.state is StatusState.SUCCESS or _is_denial(refusal)


def _is_outage(error: PistageError) -> bool:
    """Return whether the error is an outage, which would affect other statuses too."""
    return error.code in TRANSIENT_CODES and not isinstance(error, ForgeRefusalError)


def _is_denial(error: PistageError) -> bool:
    """Return whether the provider denies access, and so would refuse the other statuses of the commit too."""
    return isinstance(error, ForgeRefusalError) and error.status in {401, 403, 404}


def _must_announce_last(reports: list[_Report]) -> bool:
    """Return whether a "pending" commit status is needed to stop a commit from turning green too early.

    `reports` have the checks that are about to be posted for the commit, one at a time. If all are successes, the first
    alone could turn the commit green before the rest have arrived. To prevent that, the caller first posts the last
    check of the list as pending.
    """
    # Successes are sorted last, so all are successes if the first is one.
    if len(reports) < 2 or reports[0].check.state is not StatusState.SUCCESS:
        return False
    is_last_already_pending = any(part.posted.startswith(_UNDER_WAY) for part in reports[-1].parts)
    return not is_last_already_pending


def _needs_posting(status: OpenStatus) -> bool:
    """Return whether a run's status still has to be posted.

    That is the case until the status is final. A status that became final because posting it kept failing is also
    posted again, as long as its commit is the latest of a ref.
    """
    return not status.is_final or bool(status.problem and status.is_at_head)


def _has_open_part(batch: list[_Report]) -> bool:
    """Return whether a batch has a run that is not final.

    Only such a batch is posted. So a status that was given up is sent again only along with another one of its commit.
    """
    return any(not part.is_final for report in batch for part in report.parts)
