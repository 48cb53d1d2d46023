"""Fetches the files of a checkout from a Git server, using the agent's cached repositories (mirrors).

A checkout consists of "parts": the run's repository and its submodules. For each part in turn, the agent:

1. gets credentials from the masters (a `CheckoutAccess`), and locks the part's mirror;
2. fetches the commit and the tags into the mirror;
3. updates the mirror's `LastCheckout`, a copy on disk of its previous checkout, by writing only what has changed;
4. adds that copy's files and `.git` data to the new checkout, and queues the submodules.

`access.stranger` identifies the external contributor of an untrusted run, and is empty for a trusted run.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp

from pistage.agent.checkout import listing
from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.history import CheckoutRepository, add_history
from pistage.agent.checkout.last_checkout import LastCheckout
from pistage.agent.checkout.listing import TreeEntry
from pistage.agent.checkout.mirror import LfsError, Mirror, RedirectError, TransferError, UnreachableError
from pistage.agent.checkout.mirrors import Mirrors
from pistage.agent.checkout.shared_answers import CheckoutAnswers, GitQuestion, SharedAnswers
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, ProviderOutageError
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.background import run_in_thread, running
from pistage.core.paths.filters import reached_submodules
from pistage.core.plans.git import BRANCHES, TAGS, Checkout, GitFacts
from pistage.core.plans.plan import FailureClass
from pistage.core.repositories.submodule_urls import is_same_server, redirected_url, submodule_url
from pistage.errors import PistageError
from pistage.file_status import exists
from pistage.git.history import REMOTE_BRANCHES, History, is_commit_name
from pistage.git.named_refs import NamedRefs
from pistage.git.probe import GitAnswer, probe_git
from pistage.git.program import GitError
from pistage.git.submodules import SUBMODULES_MAX, Submodule
from pistage.git.tag_list import fetch_tag_list
from pistage.value import Frozen, Mutable, field, replace
from pistage.wire import Assign
from pistage.wire.git import CheckoutAccess, GitRemote

log = logging.getLogger(__name__)

_REDIRECTS_MAX: Final = 5  # per submodule
_FULL_HISTORY: Final = 0  # the depth of a checkout that is not shallow

#: Requests access from the masters to the run's repository, or to the submodule at a URL. Raises ExecutionError on
#: failure.
FetchAccess = Callable[[Assign, str], Awaitable[CheckoutAccess]]


class _Part(Frozen):
    """One repository that a checkout has to fetch: the run's main repository or a submodule.

    `url` is the submodule's URL, or "" for the main repository. `redirects` lists the URLs of the HTTP redirects
    followed so far. Only the fetch follows them: `.git` and relative submodule URLs use `url`.

    `prefix` is the repository's directory in the checkout, such as "vendor/lib/", or "" at the top.
    """

    commit: str
    depth: int
    prefix: str = ""
    url: str = ""
    branch: str = ""
    tag: str = ""
    pull_request: int | None = None
    default_branch: str = ""
    redirects: tuple[str, ...] = ()

    @property
    def is_submodule(self) -> bool:
        return bool(self.url)


class _CheckoutState(Mutable, kw_only=False):
    """Tracks the repositories and files of one checkout while they are being fetched from Git servers.

    In an untrusted run, such as the run for a fork's pull request, submodules may only come from the servers in
    `allowed_urls`.
    """

    checkout: Checkout
    files: CheckoutFiles
    parts: list[_Part]
    answers: CheckoutAnswers  # `answers.fetch` sends a request unless this checkout or a concurrent one already has
    connections: aiohttp.BaseConnector | None
    main_url: str = ""  # of the run's own repository
    allowed_urls: list[str] = field(default_factory=list)
    patterns: tuple[str, ...] = ("**",)  # `reuse.paths`: submodules without a match are not fetched
    with_history: bool = True  # a task with `reuse` gets no `.git`

    def needs_refs(self, part: _Part) -> bool:
        """Return whether the server's list of refs is needed for the `.git` of `part`.

        A shallow checkout needs it for the tags, which a full history already includes. A submodule always needs it,
        to learn its default branch.
        """
        return self.with_history and (part.depth != _FULL_HISTORY or part.is_submodule)


class ServerSource:
    """A `CheckoutSource` that fetches from a Git server through the agent's mirrors."""

    def __init__(self, mirrors: Mirrors, fetch_access: FetchAccess) -> None:
        self._mirrors = mirrors
        self._fetch_access = fetch_access
        self._answers = SharedAnswers()

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        """Fetch the run's repository and its submodules from their Git servers, and add them to `files`.

        Only one of the agent's cached repositories is locked at a time.
        """
        if not is_commit_name(git.commit):
            raise refusal("the commit id is not valid")
        number = None if git.pull_request is None else git.pull_request.number
        top = _Part(
            commit=git.commit,
            depth=checkout.depth,
            branch=git.branch,
            tag=git.tag,
            pull_request=number,
            default_branch=git.default_branch,
        )
        with self._answers.joined() as answers:  # from now on, other checkouts' answers reach this one too
            state = _CheckoutState(checkout, files, [top], answers, self._mirrors.connections)
            if assign.task.reuse is not None:
                state.patterns = assign.task.reuse.paths
                state.with_history = False
            for part in state.parts:  # submodules are appended during the loop
                await self._collect_part(assign, state, part)

    async def _collect_part(self, assign: Assign, state: _CheckoutState, part: _Part) -> None:
        """Fetch one repository and add it to the checkout. After a redirect, start again with the new URL."""
        while True:
            url = part.redirects[-1] if part.redirects else part.url
            access = await self._fetch_access(assign, url)
            state.main_url = state.main_url or access.remote.url  # the first part is the run's own repository
            try:
                redirected_part = await self._try_part(state, part, access)
            except (ExecutionError, PistageError) as error:
                failure = _failure_of(error, part, access)
                is_outage = await _is_outage(error, access.remote, part.commit, state.main_url)
                raise (ProviderOutageError(failure.reason) if is_outage else failure) from None
            if redirected_part is None:
                return
            part = redirected_part

    async def _try_part(self, state: _CheckoutState, part: _Part, access: CheckoutAccess) -> _Part | None:
        """Add one repository to the checkout and return None, or return `part` with the URL of an allowed redirect."""
        try:
            async with (
                running(_prefetch_tag_list(state, part, access)),  # in the background, until the block ends
                self._mirrors.held(access, is_submodule=part.is_submodule) as mirror,
            ):
                await _PartFetcher(state, part, access, mirror).add_to_checkout()
        except RedirectError as redirect:
            return _redirected(state, part, access, redirect)
        return None


class _PartFetcher(Frozen, kw_only=False):
    """Fetches one repository into its mirror, which the caller has locked, and adds it to the checkout."""

    state: _CheckoutState
    part: _Part
    access: CheckoutAccess
    mirror: Mirror

    async def add_to_checkout(self) -> None:
        """Add the repository's files and `.git`, and queue its submodules. Replace a corrupt mirror."""
        mirror_existed = exists(self.mirror.repository)
        try:
            history, refs, entries = await self._update_mirror()
        except GitError:
            if not (mirror_existed and await self.mirror.is_damaged()):
                raise
            log.warning("mirror=%s is corrupt; fetching it again", self.mirror.directory)
            await self.mirror.empty()
            history, refs, entries = await self._update_mirror()
        last = LastCheckout(self.mirror)
        lfs: Mapping[str, Path] = {}
        if self.state.checkout.has_lfs:
            lfs = await last.lfs_objects(self.access.remote, self.part.commit, self.state.files)
        await run_in_thread(last.add_to, self.state.files, entries, self.part.prefix, lfs)
        urls = await self._queue_submodules(entries) if self.state.checkout.has_submodules else {}
        if not self.state.with_history:
            return
        place = CheckoutRepository(
            prefix=self.part.prefix,
            url=self.part.url or self.access.remote.url,
            branch=self.part.branch,
            tag=self.part.tag,
            default_branch=self.part.default_branch or refs.default_branch,
        )
        await run_in_thread(add_history, self.state.files, history, last.history, place, urls)
        await run_in_thread(self.state.files.add_lfs_objects, self.part.prefix, lfs)

    async def _update_mirror(self) -> tuple[History, NamedRefs, list[TreeEntry]]:
        """Bring the mirror and its `LastCheckout` to the commit of `part`. Return its history, refs and files."""
        history = await self._fetch_history()
        refs = await self._fetch_refs() if self.state.needs_refs(self.part) else NamedRefs.of(b"")  # no refs
        try:  # add the refs that point into the history, and download any annotated tags that the mirror lacks
            history = await self.mirror.with_refs(self.access.remote, history, refs)
        except TransferError:  # a tag may have changed since it was listed
            if (newer := await self._fetch_changed_refs(refs)) is None:
                raise
            refs = newer
            history = await self.mirror.with_refs(self.access.remote, history, refs)
        # A submodule gets a local copy of its default branch. For the main repository, `refs.default_branch` is "",
        # so there is no `tip`.
        if tip := history.refs.get(REMOTE_BRANCHES + refs.default_branch):
            history = replace(history, refs={**history.refs, BRANCHES + refs.default_branch: tip})
        listed = await self.mirror.git("ls-tree", "-r", "-t", "-l", "-z", self.part.commit)
        entries = await run_in_thread(listing.tree_entries, listed)
        total_bytes = sum(entry.size for entry in entries)
        self.state.files.refuse_unless_room(len(entries), total_bytes)  # before anything is written
        await LastCheckout(self.mirror).move_to(history, entries, with_history=self.state.with_history)
        return history, refs, entries

    async def _fetch_history(self) -> History:
        """Fetch the commits that the checkout needs into the mirror, and return a description of that history.

        If the server is unreachable, a shallow checkout uses the commits that are already cached, provided that none
        is missing. The depth of the whole checkout decides that, so it also applies to a submodule with full history.
        """
        fetch = partial(
            self.mirror.history, self.access.remote, self.part.commit, self.part.depth, self.part.pull_request
        )
        try:
            if self.part.depth == _FULL_HISTORY:  # concurrent checkouts share one fetch of the full history
                shared = await self.state.answers.fetch(
                    GitQuestion.FULL_HISTORY, self.access, fetch, is_submodule=self.part.is_submodule
                )
                # The shared fetch may have been for another commit, and the mirror may have been emptied since.
                cached = await self.mirror.known(self.part.commit, _FULL_HISTORY)
                if cached is not None and cached.refs == shared.refs:
                    return cached
            return await fetch()
        except UnreachableError as error:
            may_use_cache = self.state.checkout.depth != _FULL_HISTORY and not isinstance(error, RedirectError)
            if may_use_cache:
                cached = await self.mirror.known(self.part.commit, self.part.depth)
                if cached is not None:
                    return cached
            raise

    async def _fetch_refs(self) -> NamedRefs:
        """Fetch the list of tags from the Git server.

        If the server is unreachable, return the list that the previous fetch has cached. Raise UnreachableError instead
        if the run is for a tag that the cached list lacks.
        """
        if (listed := await _fetch_tag_list(self.state, self.part, self.access)) is not None:
            return await self.mirror.keep_refs(listed)  # parses the list, and saves it for `last_refs`
        ask_git = partial(self.mirror.fetch_refs, self.access.remote, with_default_branch=self.part.is_submodule)
        try:
            return await self.state.answers.fetch(
                GitQuestion.TAGS_BY_GIT, self.access, ask_git, is_submodule=self.part.is_submodule
            )
        except UnreachableError as error:
            cached = await run_in_thread(self.mirror.last_refs)
            if self.part.tag and TAGS + self.part.tag not in cached.objects:
                raise
            problem = _masked(error.message, self.access.remote)
            self.state.files.remarks.append(f"the checkout may lack new tags: {problem}")
            return cached

    async def _fetch_changed_refs(self, refs: NamedRefs) -> NamedRefs | None:
        """List the tags again, and return None if they are still `refs` or the server does not answer.

        `refs` may have been listed while the checkout was still waiting for the mirror. If somebody has moved a tag
        since then, the server may refuse to send the tag's old target.
        """
        try:
            newer = await self.mirror.fetch_refs(self.access.remote, with_default_branch=self.part.is_submodule)
        except UnreachableError:
            return None
        return None if newer == refs else newer

    async def _queue_submodules(self, entries: Sequence[TreeEntry]) -> dict[str, str]:
        """Queue the submodules as further parts of the checkout, and return the URL of each by its name."""
        commits = _commits_of_needed_submodules(self.state, self.part, entries)
        if not commits:
            return {}
        parent = self.part.url or self.access.remote.url
        forge = self.access.forge_url  # the provider's home page, for converting SSH URLs to HTTP
        if self.access.stranger and not self.part.is_submodule:
            # The contributor controls this commit's `.gitmodules`, so only the default branch's counts.
            trusted_submodules = await self.mirror.submodules_of_default_branch(self.access.remote)
            trusted_urls = (submodule_url(submodule.url, parent, forge) for submodule in trusted_submodules)
            self.state.allowed_urls = [parent, *filter(None, trusted_urls)]
        urls = {}
        for submodule in await self.mirror.submodules(self.part.commit):
            if (commit := commits.pop(submodule.path, None)) is not None:
                url = _url_of(submodule, parent, forge, self.state.allowed_urls if self.access.stranger else None)
                urls[submodule.name] = url
                depth = self.state.checkout.depth if submodule.is_shallow else _FULL_HISTORY
                prefix = f"{self.part.prefix}{submodule.path}/"
                self.state.parts.append(_Part(commit=commit, depth=depth, prefix=prefix, url=url))
        submodule_count = len(self.state.parts) - 1  # the first part is the main repository
        if submodule_count > SUBMODULES_MAX:
            raise refusal(f"it has more than {SUBMODULES_MAX} submodules")
        return urls


def _redirected(state: _CheckoutState, part: _Part, access: CheckoutAccess, redirect: RedirectError) -> _Part:
    """Follow an HTTP redirect from a submodule's Git server: return `part` updated with the new URL.

    `part` describes the repository being fetched. Raises an error if the new URL would not be allowed in `.gitmodules`,
    or if there are too many redirects. A redirect of the main repository is always an error.
    """
    if not part.is_submodule or len(part.redirects) == _REDIRECTS_MAX:
        raise redirect
    if (url := redirected_url(access.remote.url, redirect.location)) is None:
        raise redirect
    if access.stranger and not any(is_same_server(url, one) for one in state.allowed_urls):
        raise refusal("it redirects to a server that the default branch does not name, and this run is untrusted")
    return replace(part, redirects=(*part.redirects, url))


async def _prefetch_tag_list(state: _CheckoutState, part: _Part, access: CheckoutAccess) -> None:
    """Request the list of tags while the checkout waits for its mirror and fetches its commit.

    The answer stays in `state.answers`, where `_fetch_refs` finds it.
    """
    if state.needs_refs(part):
        await _fetch_tag_list(state, part, access)


async def _fetch_tag_list(state: _CheckoutState, part: _Part, access: CheckoutAccess) -> bytes | None:
    """Request the list of tags without running Git. None means that the caller has to ask Git instead."""
    is_submodule = part.is_submodule
    ask = partial(fetch_tag_list, access.remote, part.commit, with_default_branch=is_submodule, pool=state.connections)
    return await state.answers.fetch(GitQuestion.TAG_LIST, access, ask, is_submodule=is_submodule)


def _commits_of_needed_submodules(state: _CheckoutState, part: _Part, entries: Sequence[TreeEntry]) -> dict[str, str]:
    """Map each submodule's path to its commit id. Leave out submodules in which `state.patterns` match nothing."""
    commits = {entry.path: entry.name for entry in entries if entry.mode == listing.SUBMODULE}  # `name` is an object id
    return {
        path: commit for path, commit in commits.items() if reached_submodules(state.patterns, [part.prefix + path])
    }


def _url_of(submodule: Submodule, parent: str, forge: str, allowed: Sequence[str] | None) -> str:
    """Return a submodule's URL. Unless `allowed` is None, it must be on the same server as one of those URLs."""
    what = f"the submodule {display_path(submodule.path)}"
    if (url := submodule_url(submodule.url, parent, forge)) is None:
        raise refusal(f"{what} has no HTTP or HTTPS address: set such a URL, or a relative URL, in .gitmodules")
    if allowed is not None and not any(is_same_server(url, one) for one in allowed):
        raise refusal(f"{what} is at a server that the default branch does not name, and this run is untrusted")
    return url


async def _is_outage(error: ExecutionError | PistageError, remote: GitRemote, commit: str, main_url: str) -> bool:
    """Return whether a failed request to a Git server may succeed later, judging by the server's answer to a probe."""
    if isinstance(error, RedirectError) or not isinstance(error, UnreachableError | TransferError):
        return False
    answer = await probe_git(remote, lfs_object=error.needed if isinstance(error, LfsError) else None)
    if answer is GitAnswer.SERVES:  # an overloaded server may list refs, but send no files
        answer = await probe_git(remote, commit=commit)
    if answer is GitAnswer.UNKNOWN_HOST:
        # The host of the run's own repository, at `main_url`, does exist. Any other may be a mistake in .gitmodules.
        return is_same_server(remote.url, main_url)
    # A failed transfer alone is no outage: it may fail every time, for example because of a corrupt pack.
    return answer is GitAnswer.OUTAGE


def _failure_of(error: ExecutionError | PistageError, part: _Part, access: CheckoutAccess) -> ExecutionError:
    if isinstance(error, ExecutionError):
        failure, reason = error.failure, error.reason
    else:
        failure, reason = FailureClass.PULL, error.message
    needs_login = isinstance(error, UnreachableError) and error.needs_login
    if needs_login and part.is_submodule and not access.remote.password:
        remedy = "untrusted runs get none for submodules" if access.stranger else "add it with `pistage repo add`"
        reason = f"the server requires credentials for {access.remote.url}: {remedy}"
    where = f"submodule {display_path(part.prefix.rstrip('/'))}: " if part.is_submodule else ""
    return ExecutionError(failure, where + _masked(reason, access.remote))


def _masked(text: str, remote: GitRemote) -> str:
    """Mask the credentials in `text`, since a server may have echoed them in its response."""
    masks = Masks(filter(None, (remote.password, remote.authorization.removeprefix("Basic "))))
    return masks.in_text(text, is_cut=True)  # `is_cut` also masks part of a secret in a truncated text
