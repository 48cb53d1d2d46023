"""Posts commit statuses to a Git provider, one at a time, sending only the latest state of each.

Each run stores what has been posted for it in `posted`. The first line is the pipeline's own status, as `STATE
DESCRIPTION`. Every further line is the status of a deployment, as `STATE DESCRIPTION CONTEXT`, where the context is the
status's name. A status is posted again if its line differs from the stored one. The description `?` marks a pending
status that was about to be posted, and may or may not have arrived.

An `OpenStatus`, or "part", is the data of one run that contributes to a status. A "check" is a pipeline's own status,
as opposed to the status of one of its deployments. A `standing` holds the facts about a run or a deployment from which
its status is computed. A part `has_ended` when its run is over. It `is_final` once that result has also been posted, or
posting has been given up. Its `problem` is the error of its last post, if that failed.

The statuses are grouped at three levels:

- A `CommitStatus` is one status, and takes one request to the provider.
- A `_Due` is one check with the statuses of its deployments. Its `said` is the text for `posted`, and its `untold` are
  those of its statuses that have to be sent.
- A batch (`together`) is the list of all `_Due` of one commit.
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


class _Due(Frozen, kw_only=False):
    """The commit statuses to post to the Git provider for one pipeline on one commit.

    `status` is the pipeline's own status, and `deployments` has the statuses of its deployments. Several runs can
    contribute to the same status. `parts` has an item for each such run whose final result has not been posted yet.
    """

    status: CommitStatus
    parts: list[OpenStatus]
    deployments: list[CommitStatus]

    @property
    def said(self) -> str:
        """Serialize this commit status and those of its deployments, one per line.

        This text is stored to remember what has been posted to the Git provider.
        """
        return "\n".join(map(self._line_of, (self.status, *self.deployments)))

    @property
    def untold(self) -> list[CommitStatus]:
        """Return the commit statuses that the Git provider may not have received yet, in posting order.

        The pipeline's own status comes before the statuses of its deployments. Otherwise, a successful deployment alone
        could turn the commit green.
        """
        # After a failed request, none of a run's stored lines is known to have arrived.
        posted_by_part = [set() if part.problem else set(part.posted.split("\n")) for part in self.parts]
        untold = []
        for status in (self.status, *self.deployments):
            if any(self._line_of(status) not in posted for posted in posted_by_part):
                untold.append(status)
        return untold

    def _line_of(self, one: CommitStatus) -> str:
        line = f"{one.state} {one.description}"
        return line if one is self.status else f"{line} {one.context}"

    @property
    def is_posted(self) -> bool:
        """Return whether the Git provider is known to have these commit statuses already.

        Returns False after a failed request, whose outcome is unknown.
        """
        return all(one.posted == self.said and not one.problem for one in self.parts)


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
            together = batches[key]
            may_retry = is_retry and probes.admits(key)
            must_send = may_retry or _has_untried_status(together)
            if not must_send:
                # Send nothing. For the statuses that are already posted, this only records that their runs have ended.
                await self._post_together(repository, [one for one in together if one.is_posted])
                continue
            try:
                await self._post_together(repository, together)
            except PistageError as error:
                probes.note(key, error)
                if _is_outage(error):
                    raise
            else:
                probes.note(key, None)
        if probes.problem is not None:  # an error that was noted in the loop above
            raise probes.problem

    async def _batches(self, repository: StoredRepository, statuses: list[OpenStatus]) -> dict[str, list[_Due]]:
        """Compute the commit statuses to post, grouped by commit.

        A Git provider may combine the statuses of a group into one overall result. On GitLab, the statuses are grouped
        by both commit and ref.
        """
        # `has_pipelines` means that the provider is GitLab. It collects the statuses of each commit and ref in a
        # "GitLab pipeline", which is unrelated to the pipelines of Pistage.
        has_pipelines = bool(statuses) and await self._has_pipelines(repository)
        # The runs that contribute to each status, by commit, ref and context.
        shared: defaultdict[tuple[str, str, str], list[OpenStatus]] = defaultdict(list)
        for one in statuses:
            ref = one.source_ref if has_pipelines else ""  # other providers have one status for all refs of a commit
            shared[one.commit, ref, one.context].append(one)
        batches: defaultdict[str, list[_Due]] = defaultdict(list)
        for (commit, ref, context), parts in shared.items():
            state, description, run_id = verdict_of([one.standing for one in parts])  # of the run with the worst state
            status = CommitStatus(
                commit=commit,
                context=in_scope(context, repository.status_scope),  # keeps repositories with the same URL apart
                state=state,
                description=description,
                url=self._url_of(repository.project, run_id),
                ref=ref or next(one.ref for one in parts if one.run_id == run_id),
            )
            open_parts = [one for one in parts if _needs_posting(one)]
            deployments = self._deployments(repository, status, parts, is_gitlab=has_pipelines)
            batches[f"{commit} {ref}"].append(_Due(status, open_parts, deployments))
        return {key: batch for key, batch in batches.items() if _has_open_part(batch)}

    def _deployments(
        self, repository: StoredRepository, check: CommitStatus, parts: list[OpenStatus], *, is_gitlab: bool
    ) -> list[CommitStatus]:
        """Build one commit status for each environment to which a pipeline deploys a commit.

        Each status describes the newest run that deploys to the environment. `check` is the pipeline's own commit
        status. A status that was posted as pending is kept up to date until it is final.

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

    async def _post_together(self, repository: StoredRepository, together: list[_Due]) -> None:
        """Post a group of statuses. Successes are posted last, and only if no earlier status was rejected.

        The order matters because a GitLab pipeline, or a required status pattern on Gitea, is green as soon as all
        statuses posted so far are green.

        An outage is raised at once. Any other error is recorded for the affected runs, and the next status is tried.
        The latest error is raised at the end, unless retrying has been given up for all affected runs.
        """
        due = sorted(
            (one for one in together if not one.is_posted), key=lambda one: one.status.state is StatusState.SUCCESS
        )
        for one in together:
            if one.is_posted:
                await self._record(one)
        with_unsent_check = [one for one in due if one.status in one.untold]  # in the others, only deployments changed
        refusal = None  # the latest error
        # Whether retrying has been given up for every run that had an error. It matters only if there is a `refusal`.
        is_given_up = True
        for one in due:
            try:
                if refusal is not None and _is_held_back(one, refusal):
                    raise refusal  # do not send this status; the handler below records the earlier error for it
                await self._send_due(repository, one, with_unsent_check)
            except PistageError as error:
                refusal = error
                for part in one.parts:
                    is_part_given_up = await self._record_problem(part, error)
                    is_given_up = is_given_up and is_part_given_up
                if _is_outage(error):
                    raise
            else:
                await self._record(one)
        if refusal is not None and not is_given_up:
            raise refusal

    async def _send_due(self, repository: StoredRepository, one: _Due, with_unsent_check: list[_Due]) -> None:
        """Send those statuses of one pipeline that the provider may lack.

        `with_unsent_check` lists, in posting order, the pipelines of the commit whose own status has to be sent.
        """
        if _must_announce_last(with_unsent_check) and one is with_unsent_check[0]:
            # Keep the commit from turning green until the last check has arrived.
            last_check = with_unsent_check[-1].status
            await self._send(repository, replace(last_check, state=StatusState.PENDING))
        await self._record_intent(one)
        for status in one.untold:
            await self._send(repository, status)

    async def _send(self, repository: StoredRepository, status: CommitStatus) -> None:
        at_forge = await self._remotes.at_forge(repository)
        if at_forge is not None:
            await at_forge.post_status(status)

    async def _record_intent(self, due: _Due) -> None:
        """Record which deployments are about to get a pending status, so that the next leader can end it."""
        opening = [one for one in due.untold if one is not due.status and one.state in _UNDER_WAY]
        for part in (one for one in due.parts if not one.is_final):
            known = {deployment_context(due.status.context, name) for name in _OPEN_DEPLOYMENT.findall(part.posted)}
            lines = "".join(f"\n{one.state} ? {one.context}" for one in opening if one.context not in known)
            if lines:
                intent = RecordStatus(run_id=part.run_id, posted=part.posted + lines, problem=part.problem)
                await self._replica.propose(intent)

    async def _record(self, due: _Due) -> None:
        """Record for each contributing run that the statuses are posted, and that this is final if it has ended."""
        for one in due.parts:
            if one.posted != due.said or one.problem or one.has_ended:
                await self._replica.propose(RecordStatus(run_id=one.run_id, posted=due.said, is_final=one.has_ended))

    async def _record_problem(self, one: OpenStatus, error: PistageError) -> bool:
        """Record a failure to post a run's commit status, and return whether to stop retrying.

        Retries normally stop some time after the run has finished. If the run is for the latest commit of a ref,
        retries continue for as long as the error is temporary, because the Git provider may still show an outdated
        success.
        """
        is_old = one.has_ended and self._replica.now_ms() > (one.finished_at or 0) + limits.NOTICE_AGE_MAX_MS
        is_given_up = is_old and not (one.is_at_head and error.code in TRANSIENT_CODES)
        # Propose nothing if the command would store the values that the run already has.
        is_recorded = one.is_final == is_given_up and one.problem == str(error)[: limits.REASON_CHARS_MAX]
        if not is_recorded:
            await self._replica.propose(RecordStatus(run_id=one.run_id, problem=str(error), is_final=is_given_up))
        if is_given_up:
            log.warning("run=%s giving up on posting its commit status: %s", one.run_id, error)
        return is_given_up


def _pending_deployments(parts: list[OpenStatus]) -> dict[str, _DeploymentResult]:
    """Return the current result of each deployment that was posted as pending, by environment.

    On every provider, such a status must be kept up to date until it is final. It is therefore looked up in
    `all_deployments`, whereas `deployments` has only those that have begun, ended, paused or asked for approval.
    """
    found: dict[str, _DeploymentResult] = {}
    for part in (one for one in parts if not one.is_final):
        for environment in _OPEN_DEPLOYMENT.findall(part.posted):
            standing = part.all_deployments.get(environment)
            if standing:
                state, description = state_and_description(standing)
                found[environment] = _DeploymentResult(state, description, part.run_id)
            else:
                found[environment] = _DeploymentResult(StatusState.CANCELLED, "was not deployed", part.run_id)
    return found


def _reportable_deployments(parts: list[OpenStatus], *, is_gitlab: bool) -> dict[str, _DeploymentResult]:
    """Return the results of the deployments to report now, by environment. A later run replaces an earlier one."""
    found: dict[str, _DeploymentResult] = {}
    for part in parts:
        for environment, standing in part.deployments.items():
            state, description = state_and_description(standing)
            fails_check = state is StatusState.FAILURE and not standing.may_fail
            if not is_gitlab or state is StatusState.SUCCESS or fails_check:
                found[environment] = _DeploymentResult(state, description, part.run_id)
    return found


def _has_untried_status(batch: list[_Due]) -> bool:
    """Return whether a batch has something to send that is not just the retry of a failed post."""
    unposted = [due for due in batch if not due.is_posted]
    return any(not part.problem for due in unposted for part in due.parts)


def _is_held_back(due: _Due, refusal: PistageError) -> bool:
    """Return whether `due` must not be sent, now that another status of its commit has failed with `refusal`.

    A success could turn the commit green although the other status is missing. After a denial, sending is pointless.
    """
    return due.status.state is StatusState.SUCCESS or _is_denial(refusal)


def _is_outage(error: PistageError) -> bool:
    """Return whether the error is an outage, which would affect other statuses too."""
    return error.code in TRANSIENT_CODES and not isinstance(error, ForgeRefusalError)


def _is_denial(error: PistageError) -> bool:
    """Return whether the provider denies access, and so would refuse the other statuses of the commit too."""
    return isinstance(error, ForgeRefusalError) and error.status in {401, 403, 404}


def _must_announce_last(due: list[_Due]) -> bool:
    """Return whether a "pending" commit status is needed to stop a commit from turning green too early.

    `due` lists the statuses that are about to be posted for the commit, one at a time. If all are successes, the first
    alone could turn the commit green before the rest have arrived. To prevent that, the caller first posts the last
    status of the list as pending.
    """
    # Successes are sorted last, so all are successes if the first is one.
    if len(due) < 2 or due[0].status.state is not StatusState.SUCCESS:
        return False
    is_last_already_pending = any(one.posted.startswith(_UNDER_WAY) for one in due[-1].parts)
    return not is_last_already_pending


def _needs_posting(status: OpenStatus) -> bool:
    """Return whether a run's status still has to be posted.

    That is the case until the status is final. A status that became final because posting it kept failing is also
    posted again, as long as its commit is the latest of a ref.
    """
    return not status.is_final or bool(status.problem and status.is_at_head)


def _has_open_part(batch: list[_Due]) -> bool:
    """Return whether a batch has a run that is not final.

    Only such a batch is posted. So a status that was given up is sent again only along with another one of its commit.
    """
    return any(not part.is_final for due in batch for part in due.parts)
