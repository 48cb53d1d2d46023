"""API client for the Git providers Gitea and Forgejo, which share the same API."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final
from urllib.parse import quote

import aiohttp

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, PullRequest
from pistage.core.repositories.pushes import UNTOLD, ForgeAccount, Push
from pistage.core.repositories.settings import Forge
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.common import (
    ForgeLabel,
    ForgeUser,
    ListedComment,
    ListedPull,
    RestRepository,
    checked_commit,
    commit_in,
    open_pull_requests_of,
    status_text,
)
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, ForgeRefusalError
from pistage.master.repositories.forges.interface import (
    ForgeAccess,
    ForgeCredentials,
    ForgeLocation,
    ForgeRepository,
    MergedPullRequest,
    OpenPullRequest,
)
from pistage.master.repositories.forges.locations import fetch_wrapped_locations
from pistage.validation import InvalidValueError, Model
from pistage.value import field, replace

_TEAMS_MAX: Final = 1000
_COMMIT_PAGES_MAX: Final = 5  # of one pull request
_NO_COMMIT: Final = ""  # in a `Push`, the ref did not exist before, or does not exist after
_STATES: Final = {
    StatusState.PENDING: "pending",
    StatusState.RUNNING: "pending",
    StatusState.SUCCESS: "success",
    StatusState.FAILURE: "failure",
    StatusState.CANCELLED: "error",
}
#: The broader `pull_request` event would include comments and reviews.
_EVENTS: Final = ("push", "delete", "pull_request_only", "pull_request_sync", "pull_request_label")
#: For the push that creates a branch, Gitea lists this many commits, and names the one before them as "before".
_NEW_BRANCH_COMMITS: Final = 10
#: The longest time between the two items that the activity feed has for a new branch.
_ITEMS_APART: Final = timedelta(seconds=30)


class _Found(Model):
    ok: bool


class _Permissions(Model):
    push: bool = True


class _About(ForgeItem):
    full_name: str = ""
    empty: bool = False
    mirror: bool = False
    has_pull_requests: bool = True
    permissions: _Permissions | None = None


class _Side(Model):
    label: str = ""  # the branch name; "" if there never was a branch
    ref: str = ""  # the branch name; `refs/pull/N/head` if there is no branch
    sha: str = ""
    repo: ForgeItem | None = None


class _Pull(ForgeItem):
    number: int
    title: str = ""
    draft: bool = False
    labels: list[ForgeLabel] | None = None
    user: ForgeUser | None = None
    head: _Side
    base: _Side

    @property
    def has_branch(self) -> bool:
        """Return whether the pull request comes from a real branch.

        With AGit, any user with read access can push to `refs/for/main`. That creates a pull request in the same
        repository, but without a branch.
        """
        return bool(self.head.label) and not self.head.ref.startswith(PULL_REQUESTS)


class _Reference(Model):
    ref: str
    target: _Side = field(name="object")


class _Head(Model):
    sha: str = field(name="Sha1")


class _Pushed(Model):
    head: _Head = field(name="HeadCommit")
    compare_url: str = field(default="", name="CompareURL")  # OWNER/NAME/compare/BEFORE...AFTER
    commits: int = field(default=0, name="Len")


class _Activity(ForgeItem):
    op_type: str
    ref_name: str = ""
    act_user: ForgeUser | None = None
    content: str = ""  # for a push, the JSON of `_Pushed`
    created: datetime


class _Team(ForgeItem):
    name: str


class _Users(Model):
    data: list[ForgeUser]


class GiteaApi:
    """The `ForgeApi` implementation for Gitea and Forgejo."""

    def __init__(self, session: aiohttp.ClientSession, forge: Forge, credentials: ForgeCredentials) -> None:
        self._http = ForgeHttp(session, f"{forge.url}/api/v1", forge.authority)
        self._url = forge.url
        self._credentials = credentials
        self.queues = {"": self._http.queue}  # a token has one rate limit; only a GitHub App has named queues

    async def check(self) -> None:
        # /user would need another token scope.
        await self._http.fetch(_Found, "/repos/search?limit=1", self._credentials.token)

    async def fetch_expiry(self, token: str) -> datetime | None:
        """Return None, because Gitea reports no expiry of a token."""
        return None

    async def fetch_may_write(self, token: str) -> bool | None:
        """Return whether a token can write. No route reports its scopes, so probe with an invalid write request.

        Gitea checks the scope first. It answers 403 if the token cannot write, and otherwise 422 for the empty body.
        """
        try:
            await self._http.send("POST", "/repos/migrate", token, {})
        except ForgeRefusalError as refusal:
            if refusal.status not in {403, 422}:
                raise
            return refusal.status == 422
        return None

    async def fetch_repositories(self) -> Sequence[ForgeLocation]:
        path = "/repos/search?sort=id&limit=50"
        token = self._credentials.token
        with suppress(ForgeRefusalError):  # without the scope read:user, the list has every public repository too
            path += f"&uid={(await self._http.fetch(ForgeItem, '/user', token)).id}"
        return await fetch_wrapped_locations(self._http, path, token)

    async def fetch_group_id(self, group: str) -> str:
        organization, _, team = group.partition(":")
        path = f"/orgs/{quote(organization, safe='')}"
        token = self._credentials.token
        if not team:
            return str((await self._http.fetch(ForgeItem, path, token)).id)
        for one in await self._http.fetch_all(_Team, f"{path}/teams?limit=50", token, per_page=50, most=_TEAMS_MAX):
            if one.name.lower() == team.lower():
                return str(one.id)
        raise PistageError(Code.NOT_FOUND, f"{organization} has no team {team}")

    async def fetch_logins(self, account_ids: Sequence[str]) -> dict[str, str]:
        found = list[ForgeUser]()
        for account_id in account_ids:
            path = f"/users/search?uid={quote(account_id, safe='')}"
            found += (await self._http.fetch(_Users, path, self._credentials.token)).data
        return {str(one.id): one.login for one in found if str(one.id) in account_ids}

    def repository(self, path: str) -> ForgeRepository:
        return _Repository(self._http, f"/repos/{path}", f"{self._url}/{path}", self._credentials)


class _Repository(RestRepository):
    _PAGE_SIZE = ("limit", 50)
    _CLOSED = "/pulls?state=closed&sort=recentupdate"
    _COMMENT_SCOPES = "a token with the scopes write:issue and read:user"
    delivery_hint = (
        "Gitea calls private and loopback addresses only if ALLOWED_HOST_LIST under [webhook] in its app.ini names them"
    )

    async def fetch_access(self) -> ForgeAccess:
        about = await self._fetch_about()
        may_post = about.permissions is None or about.permissions.push
        return ForgeAccess(may_post=may_post, can_test=not about.empty, id=str(about.id), path=about.full_name)

    async def fetch_pushes(self, pages: int) -> Sequence[Push]:
        feed = await self._fetch_newest(_Activity, "/activities/feeds?", pages)
        _, page_size = self._PAGE_SIZE
        is_partial = len(feed) >= pages * page_size
        return list(_pushes_in(sorted(feed, key=lambda one: one.id), is_partial=is_partial))

    async def fetch_pull_requests(self) -> Sequence[OpenPullRequest]:
        try:
            pulls = await self._fetch_open(_Pull, "/pulls?state=open&sort=oldest")
        except ForgeRefusalError as refusal:
            if refusal.status != 404:
                raise
            # A 404 is expected from a repository that is empty, is a mirror, or has pull requests turned off.
            about = await self._fetch_about()
            if about.has_pull_requests and not (about.empty or about.mirror):
                raise
            return []
        return [one for pull in pulls for one in self._opened(pull)]

    async def fetch_merges_of(self, commit: str) -> Sequence[Push]:
        """Return who opened and who merged the pull request whose merge commit is `commit`.

        Gitea finds a pull request only by its merge commit. The result therefore also attributes each of the pull
        request's own commits to the user who opened it.
        """
        try:
            pull = await self._http.fetch(ListedPull, f"{self._path}/commits/{commit}/pull", await self._token())
        except ForgeRefusalError as refusal:
            if refusal.status != 404:
                raise
            return []
        if pull.commit != commit:  # Gitea 1.22.1 returns an unrelated pull request
            return []
        below = f"/pulls/{pull.number}/commits?files=false&verification=false&"
        own_commits = await self._fetch_newest(_Side, below, pages=_COMMIT_PAGES_MAX)  # only `sha` is read
        pushes = list(pull.pushes)
        for push in pull.pushes:
            if push.is_author:  # this record names who opened the pull request, not who merged it
                pushes += [replace(push, after=one.sha) for one in own_commits]
        return pushes

    async def fetch_merged_head(self, pull: MergedPullRequest) -> str:
        """Read the pull request's own ref. The listed head may follow the branch even after the merge."""
        ref = f"{pull.about.ref}/head"
        found = await self._http.fetch(list[_Reference], f"{self._path}/git/{ref}", await self._token())
        return checked_commit(next((one.target.sha for one in found if one.ref == ref), ""))

    async def post_status(self, status: CommitStatus) -> None:
        texts = {"context": status_text(status.context, 255), "description": status_text(status.description, 255)}
        body = {"state": _STATES[status.state], "target_url": status.url} | texts
        await self._post(f"/statuses/{status.commit}", body)

    async def add_hook(self, url: str, secret: str) -> str:
        config = {"url": url, "content_type": "json", "secret": secret}
        return await self._add_hook({"type": "gitea", "active": True, "events": _EVENTS, "config": config})

    async def send_test(self, hook_id: str) -> None:
        await self._post(f"/hooks/{hook_id}/tests")

    async def _fetch_comments(self, path: str) -> list[ListedComment]:
        """Fetch all comments at once: this list ignores `page` and `limit`."""
        return await self._http.fetch(list[ListedComment], path, await self._token())

    async def _fetch_about(self) -> _About:
        return await self._http.fetch(_About, self._path, await self._token())

    def _opened(self, pull: _Pull) -> list[OpenPullRequest]:
        """Convert an open pull request. The list has one item, or none if Gitea has not determined its commit yet."""
        head = pull.head
        base = pull.base
        about = PullRequest(
            number=pull.number,
            branch=head.ref if pull.has_branch else head.label,
            base=base.ref,
            is_fork=not (pull.has_branch and head.repo is not None and head.repo == base.repo),
            title=pull.title,
            is_draft=pull.draft,
            labels=tuple(one.name for one in pull.labels or ()),
            author=pull.user.login if pull.user else "",
            url=f"{self.url}/pulls/{pull.number}",
        )
        return open_pull_requests_of(about, head.sha, f"refs/pull/{pull.number}/head", pull.user)


def _pushes_in(feed: Sequence[_Activity], *, is_partial: bool) -> Iterator[Push]:
    """Yield the pushes and branch deletions in a Gitea activity feed.

    Gitea reports a new branch as two items: an empty one, then a push that is compared with some other branch. The
    "before" commit of that push is therefore ignored. If the feed `is_partial`, it may start between those two items.

    A `Push` has a time (`at`) only if it creates or deletes a ref.
    """
    creators: dict[str, ForgeUser] = {}  # by ref, for new branches whose second item is still to come
    for one in feed:
        if (user := one.act_user) is None:
            continue
        ref = one.ref_name if one.ref_name.startswith("refs/") else BRANCHES + one.ref_name
        at = round(1000 * one.created.timestamp())
        if one.op_type == "delete_branch":
            yield Push(ref=ref, after=_NO_COMMIT, account=user.account, at=at)
        elif one.op_type == "commit_repo" and not one.content:
            creators[ref] = user
        elif one.op_type in {"commit_repo", "push_tag", "mirror_sync_push"}:
            try:
                pushed = _Pushed.model_validate_json(one.content)
            except InvalidValueError:
                continue
            push = _push_by(user, ref, pushed.head.sha, is_mirror_sync=one.op_type == "mirror_sync_push")
            is_new_branch = creators.pop(ref, None) == user
            if is_new_branch:
                yield replace(push, before=_NO_COMMIT, at=at)
            elif is_partial and _may_be_new_branch(one, pushed, oldest=feed[0]):
                yield replace(push, before=UNTOLD)
            else:
                yield replace(push, before=_commit_before(pushed))


def _push_by(user: ForgeUser, ref: str, after: str, *, is_mirror_sync: bool) -> Push:
    """Build a user's push. A mirror's sync explains why the ref moved, but is not attributed to the mirror's owner."""
    if is_mirror_sync:  # `is_author` marks a record whose account is not the pusher
        return Push(ref=ref, after=after, account=ForgeAccount(login=""), is_author=True)
    return Push(ref=ref, after=after, account=user.account)


def _may_be_new_branch(item: _Activity, pushed: _Pushed, *, oldest: _Activity) -> bool:
    """Return whether a push may be the second item of a new branch, whose first item is older than the fetched feed."""
    return pushed.commits == _NEW_BRANCH_COMMITS and item.created < oldest.created + _ITEMS_APART


def _commit_before(pushed: _Pushed) -> str:
    """Return BEFORE of a push's link OWNER/NAME/compare/BEFORE...AFTER, or `UNTOLD` (unknown) if it has none."""
    _, _, commit_range = pushed.compare_url.rpartition("/compare/")
    before, _, _ = commit_range.partition("...")
    return commit_in(before or UNTOLD)
