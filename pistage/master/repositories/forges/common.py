"""Base class, response models and helpers shared by the API clients of all Git providers."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Annotated, ClassVar, Final
from urllib.parse import quote

from pistage.core import limits
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, PullRequest
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, ForgeRefusalError
from pistage.master.repositories.forges.interface import (
    ForgeCredentials,
    ForgeLocation,
    MergedPullRequest,
    OpenPullRequest,
    PostedComment,
    PullRequestState,
)
from pistage.master.repositories.forges.locations import LocatedRepository
from pistage.validation import AlternativeKeys, Model
from pistage.value import replace

# A commit id with SHA-1 or SHA-256.
_COMMIT: Final = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_COMMENTS_MAX: Final = 5_000  # of one pull request
_HOOKS_MAX: Final = 500
_MERGES: Final = 30  # recently closed pull requests read per request
_TEXT_CHARS_MAX: Final = 300


class ForgeUser(Model):
    """A user account, as returned by any Git provider."""

    login: Annotated[str, AlternativeKeys(("login", "username"))] = ""
    id: int | None = None
    email: str | None = None

    @property
    def account(self) -> ForgeAccount:
        login, email = (truncate_end(text, limits.NAME_CHARS_MAX) for text in (self.login, self.email or ""))
        return ForgeAccount(login=login, id=str(self.id or ""), email=email)


class _Visibility(Model):
    private: bool = False
    internal: bool = False  # Gitea: in a private organization
    visibility: str = "public"  # GitLab has only this field


class ForgeLabel(Model):
    """A label of a pull request at Gitea or GitHub."""

    name: str


class _Base(Model):
    ref: str


class ClosedPull(Model):
    """A closed pull request, accepting the field names of Gitea, GitHub and GitLab.

    GitHub reports who merged it only in a webhook delivery.
    """

    merged_at: str | None = None
    merge_commit_sha: str | None = None
    squash_commit_sha: str | None = None
    sha: str | None = None  # the merged commit of a GitLab fast-forward merge
    base: _Base | None = None
    target_branch: str = ""
    user: Annotated[ForgeUser | None, AlternativeKeys(("user", "author"))] = None
    merged_by: Annotated[ForgeUser | None, AlternativeKeys(("merge_user", "merged_by"))] = None

    @property
    def commit(self) -> str | None:
        """Return the commit that the merge put on the base branch, or None if the pull request was not merged."""
        # `merged_at` is null unless it was merged. Which of the three fields is set depends on the merge method.
        return self.merged_at and (self.merge_commit_sha or self.squash_commit_sha or self.sha)

    @property
    def pushes(self) -> list[Push]:
        """Return who is responsible for the merged commit: the pull request's author and the user who merged it.

        Each is recorded as a `Push` of that commit to the base branch. A user who is not known is left out.
        """
        ref = BRANCHES + (self.target_branch if self.base is None else self.base.ref)
        commit = self.commit
        pushes = []
        if commit and self.user:
            pushes.append(Push(ref=ref, after=commit, account=self.user.account, is_author=True))
        if commit and self.merged_by:
            pushes.append(Push(ref=ref, after=commit, account=self.merged_by.account, is_author=False))
        return pushes


class _SinglePull(ClosedPull):
    state: str


class _Repository(Model):
    id: int | None = None


class _Side(_Base):
    """The head or the base of a pull request at Gitea or GitHub."""

    label: str | None = None
    sha: str = ""
    repo: _Repository | None = None

    @property
    def branch(self) -> str:
        """Return the name of the branch. Gitea has it only in `label` once the branch is deleted."""
        return (self.label or "") if self.ref.startswith(PULL_REQUESTS) else self.ref


class ListedPull(ClosedPull):
    """A closed pull request with its source, as the providers list it."""

    number: Annotated[int, AlternativeKeys(("number", "iid"))] = 0
    head: _Side | None = None
    base: _Side | None = None
    source_branch: str = ""
    source_project_id: int | None = None
    target_project_id: int | None = None

    @property
    def merged(self) -> MergedPullRequest | None:
        """Describe the merge, or return None if there is no merge commit."""
        if self.head is None or self.base is None:  # GitLab
            branch = self.source_branch
            base = self.target_branch
            head = self.sha or ""
            is_same_repository = self.source_project_id is not None and self.source_project_id == self.target_project_id
        else:
            branch = self.head.branch
            base = self.base.ref
            head = self.head.sha
            is_source_known = self.head.repo is not None and self.head.repo.id is not None
            is_same_repository = is_source_known and self.head.repo == self.base.repo
        about = PullRequest(number=self.number, branch=branch, base=base, is_fork=not is_same_repository)
        commit = self.commit or ""
        if not _COMMIT.fullmatch(commit):
            return None
        return MergedPullRequest(about=about, merge_commit=commit, listed_head=head)


class _Branch(Model):
    protected: bool


class _Config(Model):
    url: str = ""


class _Hook(ForgeItem):
    url: str = ""  # the delivery URL on GitLab; other providers have it in `config`
    config: _Config | None = None


class ListedComment(ForgeItem):
    """A comment, as returned by any Git provider."""

    body: str | None = None
    user: Annotated[ForgeUser | None, AlternativeKeys(("user", "author"))] = None


class RestRepository:
    """Base class of the `ForgeRepository` implementations.

    `path` is the repository's API path, and `url` its web page. Subclasses override the class constants where their
    provider differs. The public methods are documented in `ForgeRepository`.

    A parameter `below` is a path relative to `path`. `_fetch_all` and `_fetch_newest` append the page size to it, so it
    must end in `?` or `&`, as in "/hooks?". `_fetch_open` takes a path that has a query, and adds the `&` itself.
    """

    _GIT_USER = "pistage"
    _PAGE_SIZE = ("per_page", 100)  # the query parameter and its value
    _BY_ID = "/repositories"
    _BRANCHES = "/branches"
    _PULLS = "/pulls"
    _CLOSED = "/pulls?state=closed&sort=updated&direction=desc"  # most recently updated first
    _PULLS_OF_COMMIT = "/commits/{commit}/pulls"
    _COMMENTS = "/issues/{number}/comments"
    _COMMENT = "/issues/comments/{id}"
    _EDIT = "PATCH"
    _COMMENT_SCOPES: ClassVar[str]  # the token's permissions that comments need, for a hint
    _COMMENT_WRITES_MAX: ClassVar[Mapping[int, int]] = {}  # period in seconds -> comment writes allowed in it

    def __init__(self, http: ForgeHttp, path: str, url: str, credentials: ForgeCredentials) -> None:
        self._http = http
        self._path = path
        self.url = url
        self._credentials = credentials
        self.queue = http.queue

    def commit_url(self, commit: str) -> str:
        return f"{self.url}/commit/{commit}"

    async def fetch_git_login(self) -> tuple[str, str]:
        return self._GIT_USER, self._credentials.clone_token or self._credentials.token

    async def create_token(self, forge_id: str, permissions: Mapping[str, str]) -> str:
        raise PistageError(Code.CONFLICT, "only a GitHub App creates tokens for steps")

    async def revoke_token(self, token: str) -> None:
        """Do nothing, because this provider creates no tokens."""

    async def fetch_id(self) -> str:
        """Return the repository's id. This is kept for code written against 0.5.0."""
        return (await self.fetch_location()).id

    async def fetch_location(self, forge_id: str = "") -> ForgeLocation:
        """Look the repository up by `forge_id`, its id at the Git provider, or by its path if that is empty."""
        if forge_id:
            found = await self._http.fetch(
                LocatedRepository, f"{self._BY_ID}/{forge_id}", await self._token_for_id(forge_id)
            )
        else:
            found = await self._http.fetch(LocatedRepository, self._path, await self._token())
        return found.location

    async def fetch_is_private(self) -> bool:
        found = await self._http.fetch(_Visibility, self._path, await self._token())
        return found.private or found.internal or found.visibility != "public"

    async def fetch_protection(self, branch: str) -> bool:
        path = f"{self._path}{self._BRANCHES}/{quote(branch, safe='')}"
        return (await self._http.fetch(_Branch, path, await self._token())).protected

    async def fetch_pull_request_state(self, number: int) -> PullRequestState:
        try:
            pull = await self._http.fetch(_SinglePull, f"{self._path}{self._PULLS}/{number}", await self._token())
        except ForgeRefusalError as refusal:
            if refusal.status != 404:
                raise
            return PullRequestState()
        return PullRequestState(
            is_open=pull.state not in {"closed", "merged"},  # GitLab's `locked` is a merge that may still fail
            is_merged=pull.state == "merged" or bool(pull.merged_at),
            merged_by=pull.merged_by.account.login if pull.merged_by else "",
        )

    async def fetch_merges(self, pages: int = 1) -> Sequence[Push]:
        """List some recent merges. This is kept for code written against 0.5.0; use `fetch_merges_of` instead."""
        pulls = await self._fetch_newest(ClosedPull, f"{self._CLOSED}&", pages)
        return [push for pull in pulls for push in pull.pushes]

    async def fetch_merges_of(self, commit: str) -> Sequence[Push]:
        path = self._path + self._PULLS_OF_COMMIT.format(commit=commit)
        pulls = await self._http.fetch(list[ClosedPull], path, await self._token())
        pushes = [push for pull in pulls for push in pull.pushes]
        # Both pushes name the merge commit, but `commit` may be one of the pull request's own commits. The author is
        # responsible for that commit, so the author's push is changed to name it.
        return [replace(push, after=commit) if push.is_author else push for push in pushes]

    async def fetch_merged_pulls(self) -> Sequence[MergedPullRequest]:
        closed = await self._fetch_newest(ListedPull, f"{self._CLOSED}&", pages=1, size=_MERGES)
        merged = [one.merged for one in closed]
        return [one for one in merged if one is not None]

    async def fetch_merged_head(self, pull: MergedPullRequest) -> str:
        return checked_commit(pull.listed_head)

    async def fetch_own_comments(self, number: int) -> Sequence[PostedComment]:
        with self._naming_comment_scopes():
            login = (await self._fetch_login()).casefold()
            listed = await self._fetch_comments(self._path + self._COMMENTS.format(number=number))
        own = (one for one in listed if one.user is not None and one.user.login.casefold() == login)
        return [PostedComment(id=one.id, body=one.body or "") for one in sorted(own, key=lambda one: one.id)]

    async def post_comment(self, number: int, body: str, comment_id: int | None = None) -> None:
        if comment_id is None:
            method = "POST"
            below = self._COMMENTS
        else:  # edit the existing comment
            method = self._EDIT
            below = self._COMMENT
        await self._write_comment(method, below.format(number=number, id=comment_id), {"body": body})

    async def delete_comment(self, number: int, comment_id: int) -> None:
        await self._write_comment("DELETE", self._COMMENT.format(number=number, id=comment_id))

    async def fetch_hooks(self) -> Mapping[str, str]:
        hooks = await self._fetch_all(_Hook, "/hooks?", _HOOKS_MAX)
        return {str(hook.id): hook.url if hook.config is None else hook.config.url for hook in hooks}

    async def remove_hook(self, hook_id: str) -> None:
        try:
            await self._http.send("DELETE", f"{self._path}/hooks/{hook_id}", await self._token())
        except ForgeRefusalError as refusal:
            # A 404 normally means that the webhook is gone already. But providers also respond with 404 if the token
            # may not see the webhooks. Listing them tells the two apart, because it fails in the second case.
            if refusal.status != 404 or hook_id in await self.fetch_hooks():
                raise

    async def _token(self) -> str:
        return self._credentials.token

    async def _token_for_id(self, forge_id: str) -> str:
        return self._credentials.token

    async def _post(self, below: str, body: object = None) -> None:
        await self._http.send("POST", self._path + below, await self._token(), body)

    async def _fetch_login(self) -> str:
        return (await self._http.fetch(ForgeUser, "/user", await self._token())).login

    async def _fetch_comments(self, path: str) -> list[ListedComment]:
        name, size = self._PAGE_SIZE
        return await self._http.fetch_all(
            ListedComment, f"{path}?{name}={size}", await self._token(), per_page=size, most=_COMMENTS_MAX
        )

    async def _write_comment(self, method: str, below: str, body: object = None) -> None:
        self._http.count_write(self._COMMENT_WRITES_MAX)
        with self._naming_comment_scopes():
            await self._http.send(method, self._path + below, await self._token(), body)

    @contextmanager
    def _naming_comment_scopes(self) -> Iterator[None]:
        try:
            yield
        except ForgeRefusalError as refusal:
            if refusal.status in {403, 404}:
                refusal.hint = f"comments need {self._COMMENT_SCOPES}"
            raise

    async def _add_hook(self, body: object) -> str:
        return str((await self._http.fetch(ForgeItem, f"{self._path}/hooks", await self._token(), body)).id)

    async def _fetch_all[Item: ForgeItem](self, kind: type[Item], below: str, most: int) -> list[Item]:
        name, size = self._PAGE_SIZE
        path = f"{self._path}{below}{name}={size}"
        return await self._http.fetch_all(kind, path, await self._token(), per_page=size, most=most)

    async def _fetch_newest[T](self, kind: type[T], below: str, pages: int, size: int = 0) -> list[T]:
        """Fetch the first `pages` pages of a list that may be arbitrarily long, without any null items.

        `size` is the number of items per page, or 0 for the provider's `_PAGE_SIZE`.
        """
        name, default_size = self._PAGE_SIZE
        size = size or default_size
        items = list[T]()
        for number in range(1, pages + 1):
            path = f"{self._path}{below}{name}={size}&page={number}"
            # The type is built at run time, so the type checker cannot verify it.
            page = await self._http.fetch(list[kind | None], path, await self._token())  # type: ignore[valid-type]
            items += filter(None, page)
            if len(page) < size:
                break
        return items

    async def _fetch_open[Item: ForgeItem](self, kind: type[Item], below: str) -> list[Item]:
        try:
            return await self._fetch_all(kind, f"{below}&", limits.PULL_REQUESTS_MAX)
        except PistageError as error:
            if error.code is Code.TOO_LARGE:
                error.hint = f"at most {limits.PULL_REQUESTS_MAX} pull requests may be open"
            raise


def checked_commit(text: str) -> str:
    """Return the head of a merged pull request, or raise PistageError if it is not a commit id."""
    if not _COMMIT.fullmatch(text):
        raise PistageError(Code.UNAVAILABLE, "the Git provider does not report the pull request's last commit")
    return text


def commit_in(text: str | None) -> str:
    """Return a commit id, or "" for the all-zero id that Git providers use for a nonexistent ref."""
    return text if text and text.strip("0") else ""


def open_pull_requests_of(
    about: PullRequest, commit: str | None, git_ref: str, author: ForgeUser | None = None
) -> list[OpenPullRequest]:
    """Build an `OpenPullRequest`, with its title, author and labels truncated, and return it as a one-element list.

    Returns an empty list if the Git provider has not determined the pull request's commit yet.
    """
    if not _COMMIT.fullmatch(commit or ""):
        return []
    truncated = replace(
        about,
        title=truncate_end(about.title, _TEXT_CHARS_MAX),
        author=truncate_end(about.author, _TEXT_CHARS_MAX),
        labels=tuple(sorted({truncate_end(one, _TEXT_CHARS_MAX) for one in about.labels})),
    )
    account = None if author is None else author.account
    return [OpenPullRequest(about=truncated, commit=str(commit), git_ref=git_ref, author=account)]


def status_text(text: str, chars_max: int) -> str:
    """Truncate a string for a commit status, and replace four-byte characters such as emoji with "?".

    GitHub rejects those characters, and so do other providers that run on MySQL.
    """
    return truncate_end("".join(char if char <= "\uffff" else "?" for char in text), chars_max)


async def fetch_logins_below(http: ForgeHttp, path: str, token: str, account_ids: Sequence[str]) -> dict[str, str]:
    """Return the logins of the accounts that exist at `path`/ID, by ID."""
    logins = {}
    for account_id in account_ids:
        try:
            logins[account_id] = (await http.fetch(ForgeUser, f"{path}/{quote(account_id, safe='')}", token)).login
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:
                raise
    return logins
