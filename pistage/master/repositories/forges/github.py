"""API client for GitHub and GitHub Enterprise Server, authenticated with a token or as a GitHub App."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, ClassVar, Final
from urllib.parse import quote, urlsplit

import aiohttp

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import Forge
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.master.repositories.forges.common import (
    ForgeLabel,
    ForgeUser,
    RestRepository,
    commit_in,
    fetch_logins_below,
    open_pull_requests_of,
    status_text,
)
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem
from pistage.master.repositories.forges.interface import (
    ForgeAccess,
    ForgeCredentials,
    ForgeLocation,
    ForgeRepository,
    OpenPullRequest,
)
from pistage.master.repositories.forges.locations import fetch_locations
from pistage.master.repositories.forges.request_queue import RequestQueue
from pistage.validation import Model
lazy from pistage.master.repositories.forges import github_app

if TYPE_CHECKING:
    from pistage.master.repositories.forges.github_app import GitHubApp

_STATES: Final = {
    StatusState.PENDING: "pending",
    StatusState.RUNNING: "pending",
    StatusState.SUCCESS: "success",
    StatusState.FAILURE: "failure",
    StatusState.CANCELLED: "error",
}
#: Most releases of GitHub Enterprise Server have only 2022-11-28, and the newer 2026-03-10 lacks `merge_commit_sha`.
API_VERSION: Final = {"X-GitHub-Api-Version": "2022-11-28"}
_EVENTS: Final = ("push", "pull_request")  # `push` also covers tags and deletions


class _Permissions(Model):
    push: bool = True


class _About(ForgeItem):
    full_name: str = ""
    permissions: _Permissions | None = None


class _Side(Model):
    ref: str
    sha: str
    repo: ForgeItem | None = None  # None for a fork that was deleted


class _Pull(ForgeItem):
    number: int
    title: str = ""
    draft: bool = False
    labels: list[ForgeLabel] | None = None
    user: ForgeUser | None = None
    head: _Side
    base: _Side


class _Activity(Model):
    ref: str
    before: str
    after: str
    timestamp: datetime
    actor: ForgeUser | None = None

    @property
    def push(self) -> Push:
        before = commit_in(self.before)
        after = commit_in(self.after)
        account = (self.actor or ForgeUser()).account
        is_created_or_deleted = not before or not after  # `Push.at` records only when a ref was created or deleted
        at = round(1000 * self.timestamp.timestamp()) if is_created_or_deleted else None
        return Push(ref=self.ref, before=before, after=after, account=account, at=at)


def api_url_of(url: str) -> str:
    """Return the API base URL of the GitHub instance whose home page is `url`."""
    host = (urlsplit(url).hostname or "").removeprefix("www.")
    return f"https://api.{host}" if host == "github.com" or host.endswith(".ghe.com") else f"{url}/api/v3"


class GitHubApi:
    """The `ForgeApi` implementation for GitHub."""

    def __init__(self, session: aiohttp.ClientSession, forge: Forge, credentials: ForgeCredentials) -> None:
        # `is_unchanged_free`: GitHub does not count "304 Not Modified" responses against the rate limit.
        self._http = ForgeHttp(
            session, api_url_of(forge.url), forge.authority, headers=API_VERSION, is_unchanged_free=True
        )
        self._url = forge.url
        self._credentials = credentials
        self._app: GitHubApp | None = None  # None if Pistage authenticates with a token
        # For an App: a client with a rate limit of its own for each account that owns repositories.
        self._by_owner: defaultdict[str, ForgeHttp] = defaultdict(self._http.with_own_limit)
        if forge.app_id:
            self._app = github_app.GitHubApp(self._http, forge.app_id, credentials.app_key)

    @property
    def queues(self) -> Mapping[str, RequestQueue]:
        """Return the request queues: one per account for an App, or a single one under the key "" for a token."""
        clients = {"": self._http} if self._app is None else self._by_owner
        return {account: http.queue for account, http in clients.items()}

    async def check(self) -> None:
        if self._app is None:
            await self._http.fetch(ForgeItem, "/user", self._credentials.token)
        else:
            await self._app.check()

    async def fetch_expiry(self, token: str) -> datetime | None:
        http = self._client_for(token)
        text = await http.fetch_header("GitHub-Authentication-Token-Expiration", "/user", token)
        try:
            return datetime.strptime(text.replace("UTC", "+0000"), "%Y-%m-%d %H:%M:%S %z")
        except ValueError:
            return None

    async def fetch_may_write(self, token: str) -> bool | None:
        """Return whether a token can write, or None for a fine-grained token, whose scopes GitHub does not report."""
        http = self._client_for(token)
        scopes = (await http.fetch_header("X-OAuth-Scopes", "/user", token)).replace(",", " ").split()
        return bool({"repo", "public_repo", "repo:status"}.intersection(scopes)) if scopes else None

    async def fetch_repositories(self) -> Sequence[ForgeLocation]:
        if self._app is None:
            return await fetch_locations(self._http, "/user/repos?per_page=100", self._credentials.token)
        return await self._app.fetch_repositories(self._by_owner)

    async def fetch_group_id(self, group: str) -> str:
        organization, _, team = (quote(one, safe="") for one in group.partition(":"))
        if self._app is None:
            path = f"/orgs/{organization}/teams/{team}" if team else f"/orgs/{organization}"
            return str((await self._http.fetch(ForgeItem, path, self._credentials.token)).id)
        return await self._app.fetch_group_id(organization, team)

    async def fetch_delivery_problem(self) -> str | None:
        """Return why all recent deliveries of the App's webhook failed, "" if one arrived, or None without any."""
        assert self._app is not None
        return await self._app.fetch_delivery_problem()

    async def configure_hook(self, url: str, secret: str) -> None:
        """Set the URL of the App's webhook, and its secret unless that is ""."""
        assert self._app is not None
        await self._app.configure_hook(url, secret)

    async def fetch_logins(self, account_ids: Sequence[str]) -> dict[str, str]:
        token = self._credentials.token if self._app is None else await self._app.fetch_any_token()
        return await fetch_logins_below(self._http, "/user", token, account_ids)

    def repository(self, path: str) -> ForgeRepository:
        # A GitHub App has a separate rate limit per installation, and each account has one installation.
        owner, _, _ = path.partition("/")
        http = self._http if self._app is None else self._by_owner[owner.lower()]
        return _Repository(http, path, self._url, self._credentials, self._app)

    def _client_for(self, token: str) -> ForgeHttp:
        """Return the HTTP client for a token. Any token other than the main one gets a rate limit of its own."""
        return self._http if token == self._credentials.token else self._http.with_own_limit()


class _Repository(RestRepository):
    _GIT_USER = "x-access-token"
    _COMMENT_SCOPES = "write access to Pull requests, or a classic token with the scope repo"
    # At most half of GitHub's limits on creating content, which are 80 requests a minute and 500 an hour.
    _COMMENT_WRITES_MAX: ClassVar[Mapping[int, int]] = {60: 30, 3_600: 250}
    delivery_hint = "GitHub shows why under Settings, Webhooks, Recent Deliveries of the repository"

    def __init__(
        self, http: ForgeHttp, path: str, forge_url: str, credentials: ForgeCredentials, app: GitHubApp | None
    ) -> None:
        super().__init__(http, f"/repos/{path}", f"{forge_url}/{path}", credentials)
        self._name = path
        self._app = app

    async def fetch_access(self) -> ForgeAccess:
        if self._app is not None:
            self._app.forget(self._name)  # the App may have been reinstalled or given more permissions
        about = await self._http.fetch(_About, self._path, await self._token())
        if self._app is None:  # `about.permissions` applies only to user tokens
            may_post = about.permissions is None or about.permissions.push
            return ForgeAccess(may_post=may_post, can_test=True, id=str(about.id), path=about.full_name)
        granted = await self._app.fetch_permissions(self._name)
        return ForgeAccess(
            may_post=granted.get("statuses") == "write",
            may_comment=granted.get("pull_requests") == "write",
            permissions=granted,
            can_test=True,
            id=str(about.id),
            path=about.full_name,
        )

    async def fetch_pushes(self, pages: int) -> Sequence[Push]:
        """Return recent pushes to branches, from the first page only.

        Further pages would need the cursor from the Link header, and URLs in responses are never followed.
        """
        listed = await self._http.fetch(list[_Activity], f"{self._path}/activity?per_page=100", await self._token())
        return [one.push for one in listed]

    async def fetch_git_login(self) -> tuple[str, str]:
        if self._app is None or self._credentials.clone_token:
            return await super().fetch_git_login()
        return self._GIT_USER, await self._app.fetch_token(self._name, is_for_git=True)

    async def create_token(self, forge_id: str, permissions: Mapping[str, str]) -> str:
        if self._app is None:
            return await super().create_token(forge_id, permissions)
        return await self._app.create_token(self._name, forge_id, permissions)

    async def revoke_token(self, token: str) -> None:
        await self._http.send("DELETE", "/installation/token", token)

    async def fetch_pull_requests(self) -> Sequence[OpenPullRequest]:
        pulls = await self._fetch_open(_Pull, "/pulls?state=open&sort=created&direction=asc")
        return [one for pull in pulls for one in self._opened(pull)]

    async def post_status(self, status: CommitStatus) -> None:
        texts = {"context": status_text(status.context, 255), "description": status_text(status.description, 140)}
        body = {"state": _STATES[status.state], "target_url": status.url or None} | texts
        await self._post(f"/statuses/{status.commit}", body)

    async def add_hook(self, url: str, secret: str) -> str:
        config = {"url": url, "content_type": "json", "secret": secret}
        return await self._add_hook({"name": "web", "active": True, "events": _EVENTS, "config": config})

    async def send_test(self, hook_id: str) -> None:
        await self._post(f"/hooks/{hook_id}/pings")

    async def _token(self) -> str:
        return self._credentials.token if self._app is None else await self._app.fetch_token(self._name)

    async def _token_for_id(self, forge_id: str) -> str:
        """Return a token for looking the repository up by its id. An App's usual tokens are requested by name."""
        return await (self._token() if self._app is None else self.create_token(forge_id, {"metadata": "read"}))

    async def _fetch_login(self) -> str:
        return await (super()._fetch_login() if self._app is None else self._app.fetch_login(self._http))

    def _opened(self, pull: _Pull) -> list[OpenPullRequest]:
        """Convert a pull request, and return it as a list of one item. The list is empty if it has no commit yet."""
        about = PullRequest(
            number=pull.number,
            branch=pull.head.ref,
            base=pull.base.ref,
            is_fork=pull.head.repo is None or pull.head.repo != pull.base.repo,
            title=pull.title,
            is_draft=pull.draft,
            labels=tuple(one.name for one in pull.labels or ()),
            author=pull.user.login if pull.user else "",
            url=f"{self.url}/pull/{pull.number}",
        )
        return open_pull_requests_of(about, pull.head.sha, f"refs/pull/{pull.number}/head", pull.user)
