"""API client for GitLab, where a repository is called a project and a pull request a merge request."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time
from typing import ClassVar, Final
from urllib.parse import quote

import aiohttp

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS, PullRequest
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import Forge
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.common import (
    ForgeUser,
    RestRepository,
    commit_in,
    fetch_logins_below,
    open_pull_requests_of,
    status_text,
)
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, ForgeRefusalError
from pistage.master.repositories.forges.interface import (
    ForgeAccess,
    ForgeCredentials,
    ForgeLocation,
    ForgeRepository,
    OpenPullRequest,
)
from pistage.master.repositories.forges.locations import fetch_locations
from pistage.validation import Model
from pistage.value import Hidden, replace

_STATES: Final = {
    StatusState.PENDING: "pending",
    StatusState.RUNNING: "running",
    StatusState.SUCCESS: "success",
    StatusState.FAILURE: "failed",
    StatusState.CANCELLED: "canceled",
}
_EVENTS: Final = ("push_events", "tag_push_events", "merge_requests_events")
_DEVELOPER: Final = 30  # lowest access level that can set commit statuses
# The lowest access level that may push to a protected branch by default, which setting its statuses requires.
_MAINTAINER: Final = 40
_DEVELOPER_WARNING: Final = (
    "the Git provider's token has the role Developer, so GitLab refuses statuses on protected "
    "branches that Developers may neither push nor merge to; give it the role Maintainer"
)
_CHARS_MAX: Final = 255  # limit of each string field of a status


class _Token(Model):
    expires_at: date | None = None  # it expires when this day begins in UTC
    scopes: tuple[str, ...] = ()


class _Application(Model):
    application_id: str
    secret: Hidden[str]


class _Member(Model):
    access_level: int


class _About(ForgeItem):
    path_with_namespace: str = ""
    empty_repo: bool = False
    merge_requests_access_level: str = "enabled"
    # Membership in the project and its group; administrators have none.
    permissions: dict[str, _Member | None] | None = None


class _Pushed(Model):
    ref_type: str
    ref: str | None = None  # None for a push of many refs at once
    commit_from: str | None = None
    commit_to: str | None = None


class _Event(Model):
    author: ForgeUser | None = None
    created_at: datetime
    push_data: _Pushed | None = None

    @property
    def pushes(self) -> list[Push]:
        """Return the push that this entry of the activity feed reports, as a list of at most one item."""
        if (pushed := self.push_data) is None or pushed.ref is None:
            return []
        ref = (TAGS if pushed.ref_type == "tag" else BRANCHES) + pushed.ref
        after = commit_in(pushed.commit_to)
        before = commit_in(pushed.commit_from)
        account = (self.author or ForgeUser()).account
        # A commit is "" if the ref does not exist. A `Push` has a time only if it creates or deletes the ref.
        is_created_or_deleted = not before or not after
        at = round(1000 * self.created_at.timestamp()) if is_created_or_deleted else None
        return [Push(ref=ref, before=before, after=after, account=account, at=at)]


class _Merge(ForgeItem):
    iid: int
    title: str = ""
    draft: bool = False
    labels: list[str] | None = None
    author: ForgeUser | None = None
    sha: str | None = None
    source_branch: str
    target_branch: str
    source_project_id: int | None = None  # None for a fork that was deleted
    target_project_id: int

    @property
    def is_fork(self) -> bool:
        return self.source_project_id != self.target_project_id

    @property
    def git_ref(self) -> str:
        return f"refs/merge-requests/{self.iid}/head"


class GitLabApi:
    """The `ForgeApi` implementation for GitLab."""

    def __init__(self, session: aiohttp.ClientSession, forge: Forge, credentials: ForgeCredentials) -> None:
        self._http = ForgeHttp(session, f"{forge.url}/api/v4", forge.authority)
        self._url = forge.url
        self._credentials = credentials
        self.queues = {"": self._http.queue}  # only a GitHub App has several queues, which need names

    async def check(self) -> None:
        await self._http.fetch(ForgeItem, "/user", self._credentials.token)

    async def fetch_expiry(self, token: str) -> datetime | None:
        http = self._http if token == self._credentials.token else self._http.with_own_limit()
        day = (await http.fetch(_Token, "/personal_access_tokens/self", token)).expires_at
        return None if day is None else datetime.combine(day, time(), UTC)

    async def fetch_may_write(self, token: str) -> bool | None:
        is_main = token == self._credentials.token
        http = self._http if is_main else self._http.with_own_limit()
        scopes = (await http.fetch(_Token, "/personal_access_tokens/self", token)).scopes
        if not scopes or "granular" in scopes:  # a fine-grained token has this one scope, whatever it may do
            return None
        # The main token writes through the API, which needs `api`. The clone token is used with Git, where
        # `write_repository` is enough.
        return "api" in scopes or (not is_main and "write_repository" in scopes)

    async def fetch_repositories(self) -> Sequence[ForgeLocation]:
        path = "/projects?membership=true&archived=false&order_by=id&sort=asc&per_page=100"
        return await fetch_locations(self._http, path, self._credentials.token)

    async def fetch_group_id(self, group: str) -> str:
        path = f"/groups/{quote(group, safe='')}?with_projects=false"
        return str((await self._http.fetch(ForgeItem, path, self._credentials.token)).id)

    async def create_application(self, redirect_uri: str) -> tuple[str, str]:
        """Register an OAuth application, and return its client ID and secret. Older versions lack this route."""
        asked = {"name": "Pistage", "redirect_uri": redirect_uri, "scopes": "openid profile", "confidential": True}
        made = await self._http.fetch(_Application, "/user/applications", self._credentials.token, asked)
        return made.application_id, made.secret

    async def fetch_logins(self, account_ids: Sequence[str]) -> dict[str, str]:
        return await fetch_logins_below(self._http, "/users", self._credentials.token, account_ids)

    def repository(self, path: str) -> ForgeRepository:
        return _Repository(self._http, f"/projects/{quote(path, safe='')}", f"{self._url}/{path}", self._credentials)


class _Repository(RestRepository):
    """One GitLab project. The constants tell `RestRepository` the paths and conventions of GitLab's API."""

    _GIT_USER = "oauth2"
    _BY_ID = "/projects"
    _BRANCHES = "/repository/branches"
    _PULLS = "/merge_requests"
    _CLOSED = "/merge_requests?state=merged&order_by=updated_at&sort=desc"
    _PULLS_OF_COMMIT = "/repository/commits/{commit}/merge_requests"
    _COMMENTS = "/merge_requests/{number}/notes"
    _COMMENT = "/merge_requests/{number}/notes/{id}"
    _EDIT = "PUT"
    _COMMENT_SCOPES = "a token with the scope api"
    _COMMENT_WRITES_MAX: ClassVar[Mapping[int, int]] = {60: 30}  # 30 comments in 60 s, well below GitLab's limit
    delivery_hint = "GitLab calls private addresses only if its Admin area allows that under Network, Outbound requests"

    def commit_url(self, commit: str) -> str:
        return f"{self.url}/-/commit/{commit}"

    async def fetch_location(self, forge_id: str = "") -> ForgeLocation:
        found = await super().fetch_location(forge_id)
        is_in_subgroup = found.path.count("/") >= 2
        if not found.organization_id or not is_in_subgroup:
            return found
        # The project is in a subgroup, as in `group/subgroup/name`, and GitLab reports only that subgroup's id. Look up
        # the top-level group.
        path = f"/groups/{quote(found.path.partition('/')[0], safe='')}?with_projects=false"
        try:
            group = await self._http.fetch(ForgeItem, path, self._credentials.token)
        except PistageError as error:
            if error.code is Code.UNAVAILABLE:
                raise
            return replace(found, organization_id="")
        return replace(found, organization_id=str(group.id))

    async def fetch_access(self) -> ForgeAccess:
        about = await self._fetch_about()
        levels = [member.access_level for member in (about.permissions or {}).values() if member is not None]
        level = max(levels, default=_MAINTAINER)  # a token without a membership may be an administrator's
        warning = _DEVELOPER_WARNING if _DEVELOPER <= level < _MAINTAINER else ""
        return ForgeAccess(
            may_post=level >= _DEVELOPER,
            can_test=not about.empty_repo,
            warning=warning,
            id=str(about.id),
            path=about.path_with_namespace,
        )

    async def fetch_pushes(self, pages: int) -> Sequence[Push]:
        events = await self._fetch_newest(_Event, "/events?action=pushed&", pages)
        return [push for one in events for push in one.pushes]

    async def fetch_pull_requests(self) -> Sequence[OpenPullRequest]:
        try:
            merges = await self._fetch_open(_Merge, "/merge_requests?state=opened&order_by=created_at&sort=asc")
        except ForgeRefusalError as refusal:
            if refusal.status != 403:
                raise
            # A 403 is expected from a project that has merge requests turned off.
            about = await self._fetch_about()
            if about.merge_requests_access_level != "disabled":
                raise
            return []
        return [one for merge in merges for one in self._opened(merge)]

    async def post_status(self, status: CommitStatus) -> None:
        body = {
            "state": _STATES[status.state],
            "name": status_text(status.context, _CHARS_MAX),
            "description": status_text(status.description, _CHARS_MAX),
            "target_url": status.url if len(status.url) <= _CHARS_MAX else "",
            "ref": await self._fetch_ref(status.ref),
        }
        try:
            await self._post(f"/statuses/{status.commit}", {key: value for key, value in body.items() if value})
        except ForgeRefusalError as refusal:
            # GitLab returns this error for `pending` or `running` if the status has already reached that state.
            if refusal.status != 400 or "Cannot transition status" not in refusal.said:
                raise

    async def add_hook(self, url: str, secret: str) -> str:
        return await self._add_hook({"url": url, "token": secret} | dict.fromkeys(_EVENTS, True))

    async def send_test(self, hook_id: str) -> None:
        path = f"{self._path}/hooks/{hook_id}/test/push_events"
        await self._http.send("POST", path, await self._token(), pauses=False)

    async def _fetch_about(self) -> _About:
        return await self._http.fetch(_About, self._path, await self._token())

    async def _fetch_ref(self, ref: str) -> str:
        """Return the ref name to send to GitLab with a commit status, so that the status appears in the right GitLab
        pipeline.

        For a merge request, that is its source branch. A fork's branch is not in this repository, so the merge
        request's own ref is used instead.
        """
        if not ref.startswith(PULL_REQUESTS):
            return ref.removeprefix(BRANCHES if ref.startswith(BRANCHES) else TAGS)
        path = f"{self._path}/merge_requests/{ref.removeprefix(PULL_REQUESTS)}"
        merge = await self._http.fetch(_Merge, path, await self._token())
        return merge.git_ref if merge.is_fork else merge.source_branch

    def _opened(self, merge: _Merge) -> list[OpenPullRequest]:
        about = PullRequest(
            number=merge.iid,
            branch=merge.source_branch,
            base=merge.target_branch,
            is_fork=merge.is_fork,
            title=merge.title,
            is_draft=merge.draft,
            labels=tuple(merge.labels or ()),
            author=merge.author.login if merge.author else "",
            url=f"{self.url}/-/merge_requests/{merge.iid}",
        )
        return open_pull_requests_of(about, merge.sha, merge.git_ref, merge.author)
