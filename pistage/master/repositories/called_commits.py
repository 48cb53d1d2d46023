"""Resolves the refs of other repositories that a run calls, and decides whether the run may read their files.

Two rules apply. The files of a private repository must not reach a run that outsiders can read or influence, which is
called *exposed*. And a called commit must come from a trusted branch or tag.

A submission is the request to plan a run. It `is_stored` if it comes from a stored trigger, such as a schedule or a
repository, and not directly from a client. A mirror is this master's local clone of a repository.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Final

from pistage.core.commands import versions
from pistage.core.definition.repository.remote_files import CalledCommit, ResolvedRef, WithheldCommit, is_commit_id
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, GitFacts
from pistage.core.repositories import merge_queue
from pistage.core.repositories.advertisement import Advertisement, read_advertisement
from pistage.core.repositories.untrusted import UntrustedRules
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.planning.planner import Submission
from pistage.master.repositories.listing import HeadLister
from pistage.master.repositories.mirror import FETCH_S, FOR_CALLS
from pistage.master.repositories.polling import PollContext
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import project_queries
from pistage.master.state.queries.access.stop_queries import StopFinder
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import replace
from pistage.wire.git import GitRemote

_WAIT_S: Final = 30.0  # time limit outside a poll, where a client or other triggers are kept waiting
_REASON_OF_STANDING: Final = {
    RepositoryStanding.REPLACED: "another repository has taken its address",
    RepositoryStanding.TRANSFERRED: "it has another owner at its Git provider",
}
_STOPPED: Final = "it has stopped, because its owner has lost their role"
# A private repository and a missing one get the same message, so that its readers cannot tell which names exist.
_NOT_PUBLIC: Final = (
    "the project has no public repository of this name; an untrusted run, a public project and a public repository "
    "cannot call a private one, so register the file as an action"
)


class CallResolver:
    """Fetches the called commits for one submission. It lists the refs of each repository once."""

    def __init__(self, parts: PollContext, project: str, submission: Submission) -> None:
        self._context = parts
        self._project = project
        self._submission = submission
        self._git = None if submission.commit is None else submission.commit.git
        self._advertisements: dict[str, Advertisement] = {}  # the refs of each repository, by its name

    async def __call__(self, name: str, ref: str) -> ResolvedRef:
        """Return the commit of a ref of the repository `name`, or the reason for a refusal.

        If the submission comes from a client or from the poll of a repository, an outage raises PistageError
        `unavailable`, so that they try again. For other triggers, such as schedules, an outage is a refusal. Those
        triggers share one loop, so retrying would delay all the other pipelines.
        """
        if self._context.replica.command_version < versions.CALLS_SINCE:
            return "some masters do not support `call` yet; upgrade them first"
        is_from_client = not self._submission.is_stored
        is_of_poll = self._may_hold_up_poll()
        try:
            async with asyncio.timeout(FETCH_S if is_of_poll else _WAIT_S), aclosing(HeadLister()) as lister:
                return await self._fetch(lister, name, ref)
        except TimeoutError:
            problem = PistageError(Code.UNAVAILABLE, "its server did not answer in time")
        except PistageError as error:
            problem = error
        if problem.code in TRANSIENT_CODES and (is_of_poll or is_from_client):
            raise PistageError(Code.UNAVAILABLE, f"the called repository {name} cannot be read: {problem.message}")
        return problem.message

    def _may_hold_up_poll(self) -> bool:
        """Return whether the submission comes from a repository's poll, and may make that poll wait or repeat."""
        git = self._git
        if not self._submission.is_stored or git is None or git.event is GitEvent.SCHEDULE:
            return False
        return not git.is_untrusted  # a fork must not block the poll

    async def _fetch(self, lister: HeadLister, name: str, ref: str) -> ResolvedRef:
        """Check that the run may call the repository `name`, and fetch `ref`. A string is the reason for a refusal."""
        context = self._context
        git = self._git
        async with context.replica.reader.snapshot() as snapshot:
            project = (await project_queries.settings_of(snapshot, [self._project]))[self._project]
            called = await repository_queries.named(snapshot, self._project, name)
            caller = None if git is None else await repository_queries.named(snapshot, self._project, git.repository)
            is_stopped = caller is not None and await _has_stopped_for(snapshot, caller, name)

        is_private = called is None or not await self._is_public(lister, called)
        if is_private and (project.is_public or await self._is_exposed_by_source(lister, caller)):
            return WithheldCommit() if self._submission.is_remote else _NOT_PUBLIC
        if called is None:
            return "the project has no such repository; connect it to a server with pistage repo add"
        if called.standing in _REASON_OF_STANDING:
            return f"{_REASON_OF_STANDING[called.standing]}; see pistage repo show"
        if is_stopped:
            return f"{_STOPPED}; see pistage repo show"

        remote = await context.remotes.remote_of(called)
        if name not in self._advertisements:
            listing = await lister.fetch_listing(remote)
            self._advertisements[name] = await asyncio.to_thread(read_advertisement, listing)
        rules = UntrustedRules.of(called.settings, is_strict=project.is_strict)
        trusted_ref = await self._trusted_ref_for(called, ref, rules)
        return await self._read_commit(called, remote, ref, trusted_ref, is_private=is_private)

    async def _is_exposed_by_source(self, lister: HeadLister, caller: StoredRepository | None) -> bool:
        """Return whether the run is exposed because of where it comes from: an outsider, or a public repository."""
        # `has_text_of_stranger` means that an external contributor may have written the pipeline file.
        if self._submission.is_untrusted or self._submission.has_text_of_stranger:
            return True
        # In doubt, assume the worst: that the caller is public, just as the called repository counts as private.
        return caller is not None and await self._is_public(lister, caller, if_unclear=True)

    async def _read_commit(
        self, called: StoredRepository, remote: GitRemote, ref: str, trusted_ref: str, *, is_private: bool
    ) -> CalledCommit | str:
        """Fetch `trusted_ref` into a mirror, and return the files of `ref`, which is that ref or a commit on it."""
        advertisement = self._advertisements[called.name]
        tip = advertisement.commits[trusted_ref]
        commit = ref if is_commit_id(ref) else tip
        # Calls use a second mirror of the repository, with its own lock. A poll holds the lock of the first mirror
        # while it plans, so two repositories that call each other would otherwise deadlock.
        mirror_id = called.id + FOR_CALLS
        mirror = self._context.mirror_of(replace(called, id=mirror_id), remote)
        async with self._context.mirror_locks[mirror_id]:
            if not await mirror.has(tip):
                await mirror.fetch(trusted_ref)
                await mirror.tidy(advertisement.commits)  # deletes the refs that the server no longer lists
            if await mirror.text_of(tip) is None:  # no commit message: a tag may also point to a tree or a file
                return "the tag names no commit"
            # An older commit must have been on the branch itself. One that a merge brought in does not count.
            if commit != tip and not await mirror.is_first_parent(commit, tip):
                return "the commit is not on its default branch, and no trusted branch or tag points to it"
            return CalledCommit(id=commit, files=await mirror.definitions_of(commit), is_private=is_private)

    async def _is_public(self, lister: HeadLister, repository: StoredRepository, *, if_unclear: bool = False) -> bool:
        """Return whether the Git server shows a repository without a login. Raises PistageError in an outage.

        A server that refuses the listing causes the error `conflict`. The statuses 401 and 404 (`needs_login`) mean
        that the repository is private. `if_unclear` is the result for other refusals, such as a redirect or a 403.
        """
        remote = await self._context.remotes.remote_of(repository)
        try:
            await lister.fetch_listing(GitRemote(url=remote.url, authority=remote.authority))
        except PistageError as problem:
            if problem.code is not Code.CONFLICT:
                raise
            if problem.details.get("needs_login"):
                return False
            return if_unclear
        return True

    async def _trusted_ref_for(self, called: StoredRepository, ref: str, rules: UntrustedRules) -> str:
        """Return the trusted branch or tag from which `ref` is fetched, or raise PistageError `invalid`."""
        advertisement = self._advertisements[called.name]
        names = [name for name in _candidate_refs(ref, advertisement) if name in advertisement.commits]
        if not names:
            raise PistageError(Code.INVALID, "it has no such branch or tag, and a commit ID needs all 40 digits")
        if len(names) > 1 and not is_commit_id(ref):
            raise PistageError(Code.INVALID, f"a branch and a tag have this name; write {' or '.join(names)}")
        for name in names:
            async with self._context.replica.reader.snapshot() as snapshot:
                tip = advertisement.commits[name]
                pusher = await repository_queries.pusher_of_head(snapshot, called.id, name, tip)
            # The ref is trusted if a run for its latest push would be.
            git = GitFacts(repository=called.name, event=GitEvent.PUSH, commit="", sender=pusher or "")
            if name.startswith(BRANCHES):
                git = replace(git, branch=name.removeprefix(BRANCHES), default_branch=advertisement.default_branch)
            is_of_merge_queue = merge_queue.queued_in(name, pull_requests={}) is not None
            if not is_of_merge_queue and not rules.marked(git).is_untrusted:
                return name
        raise PistageError(Code.INVALID, "the ref is untrusted, or belongs to a merge queue; call it after the merge")


def _candidate_refs(ref: str, advertisement: Advertisement) -> list[str]:
    """Return the full names of the refs that `ref`, as written in a pipeline file, may be fetched from."""
    if is_commit_id(ref):  # use a ref that points to the commit, or else the default branch, which may contain it
        pointing_refs = [name for name, tip in advertisement.commits.items() if tip == ref]
        return [*pointing_refs, BRANCHES + advertisement.default_branch]
    if ref.startswith("refs/"):
        return [ref]
    return [BRANCHES + ref, TAGS + ref]


async def _has_stopped_for(snapshot: Snapshot, caller: StoredRepository, called: str) -> bool:
    """Return whether `caller` may no longer call the repository `called`, because that repository has stopped.

    A repository stops when the user who added it loses their role, unless it belongs to an organization. For example,
    Ada adds the organization's `app` and her personal `lib`, and then leaves. `lib` stops, but `app` keeps running: it
    has "outlasted the lapse" of her role. If `app` could still call `lib`, Ada could run code in it by pushing there.
    """
    finder = StopFinder(snapshot, caller.project)
    stop = await finder.of_one(DependentKind.REPOSITORY, called)
    has_stopped = stop is not None and stop.at is None  # `at` is the time of a stop that is still to come
    return has_stopped and await finder.has_outlasted_lapse(caller.name)
