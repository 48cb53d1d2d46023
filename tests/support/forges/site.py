"""`Site`, the user actions that tests perform at a real or fake Git provider, and the base class of the fakes."""

import asyncio
import hashlib
import hmac
import json
import time
import zlib
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any, Protocol

import aiohttp
from aiohttp import web

from pistage.core.repositories.settings import ForgeKind
from tests.support.git.server import GitServer, WorkingTree

TOKEN = "a-token-of-the-forge"
READER = "a-token-that-only-reads"
ZEROS = "0" * 40


class Site(Protocol):
    """A Git provider with private repositories. `body` is the request body that adds it to a master."""

    kind: ForgeKind
    url: str
    body: dict[str, str]

    async def add_repository(self, path: str) -> None:
        """Create an empty repository whose default branch will be `main`."""

    async def push(self, path: str, files: Mapping[str, str], branch: str = "main") -> str:
        """Commit new files to a branch and return the commit. A new branch starts from `main`."""

    async def open_pull_request(self, path: str, branch: str, *, is_fork: bool = False) -> tuple[int, str]:
        """Open a pull request by `bob` from a new branch with one commit. Return its number and that commit."""

    async def set_open(self, path: str, number: int, *, is_open: bool) -> None:
        """Close a pull request without merging it, or reopen it."""

    async def set_draft(self, path: str, number: int, *, is_draft: bool) -> None:
        """Convert a pull request to a draft, or mark it as ready."""

    async def add_label(self, path: str, number: int, name: str) -> None:
        """Create a label, and add it to a pull request."""

    async def merge(self, path: str, number: int) -> None:
        """Merge a pull request into `main`, and keep its branch."""

    async def rename(self, path: str, new_path: str) -> None:
        """Give a repository another name or owner. Its old path redirects, until another repository takes it."""

    async def delete_fork(self, path: str) -> None: ...

    async def statuses(self, path: str, commit: str) -> dict[str, dict[str, str]]:
        """Return the newest status of each context, with `state`, `description` and `target_url`."""


@dataclass
class Pull:
    number: int
    branch: str
    commit: str
    head_id: int | None  # id of the source repository
    merge: Moved | None = None
    is_closed: bool = False
    base: str = "main"
    title: str = ""
    is_draft: bool = False
    labels: tuple[str, ...] = ()


@dataclass
class Moved:
    """A push in a repository's history. An all-zero commit means that the ref does not exist."""

    branch: str
    before: str
    after: str
    login: str
    time: str = field(default_factory=lambda: datetime.fromtimestamp(time.time(), UTC).isoformat())

    @property
    def account_id(self) -> int:
        return zlib.crc32(self.login.encode())


@dataclass
class Kept:
    """A repository at a fake Git provider."""

    id: int
    path: str
    tree: WorkingTree
    is_empty: bool = True
    deletion: dict[str, str] = field(default_factory=dict)  # the fields with which GitLab marks it for deletion
    pulls: list[Pull] = field(default_factory=list)
    protected: set[str] = field(default_factory=set)  # branches
    history: list[Moved] = field(default_factory=list)  # the newest last
    hooks: dict[int, dict[str, Any]] = field(default_factory=dict)
    statuses: dict[str, list[dict[str, Any]]] = field(default_factory=dict)  # by commit, the newest last
    comments: dict[int, dict[str, Any]] = field(default_factory=dict)  # by id: `number`, `login` and `body`
    releases: list[dict[str, Any]] = field(default_factory=list)

    def pulls_of(self, commit: str) -> list[Pull]:
        return [one for one in self.pulls if commit in {one.commit, one.merge and one.merge.after}]


@dataclass
class Quota:
    """A rate limit. `used` has the number of counted requests in each period, the current one last."""

    limit: int
    period_s: int = 3600
    used: list[int] = field(default_factory=lambda: [0])
    reset_at: int = 0

    @property
    def remaining(self) -> int:
        if time.time() >= self.reset_at:
            self.used += [0] if self.reset_at else []
            self.reset_at = int(time.time()) + self.period_s
        return self.limit - self.used[-1]


class FakeForge:
    """The base class of the fake GitHub and GitLab.

    A response from `interfere` replaces the normal one of the API, and one from `interfere_with_git` that of Git.
    """

    kind: ForgeKind
    PULL_REF: str

    def __init__(self, root: Path, session: aiohttp.ClientSession) -> None:
        self.url, self.git, self._session, self.ids = "", GitServer(root), session, count(1000)
        self.repositories: dict[str, Kept] = {}
        self.redirects: dict[str, Kept] = {}  # by former path
        self.requests: list[tuple[str, str, int]] = []  # API requests: method, path and status
        self.git_logins: list[tuple[str, str]] = []
        self.interfere: Callable[[web.Request], Awaitable[web.Response | None]] | None = None
        self.interfere_with_git: Callable[[web.Request], Awaitable[web.Response | None]] | None = None
        self.quota: Quota | None = None
        self.expiries: dict[str, datetime] = {}  # by token
        self.may_write = self.delivers = True
        self.is_down = False  # Git and the API answer 503
        self.late: list[Callable[[], Awaitable[int]]] | None = None  # if set, it collects the deliveries for later

    @property
    def body(self) -> dict[str, str]:
        return {"kind": self.kind, "url": self.url, "token": TOKEN}

    async def add_repository(self, path: str) -> None:
        if self.redirects.pop(path, None):
            (self.git.root / path).unlink()
        tree = await asyncio.to_thread(self.git.repository, path)
        self.repositories[path] = Kept(next(self.ids), path, tree)

    async def rename(self, path: str, new_path: str) -> None:
        """Git keeps working at the old path, as on GitHub."""
        kept = self.redirects[path] = self.repositories[new_path] = self.repositories.pop(path)
        (self.git.root / new_path).parent.mkdir(exist_ok=True)
        kept.path, kept.tree.directory = new_path, kept.tree.directory.rename(self.git.root / new_path)
        (self.git.root / path).symlink_to(kept.tree.directory)

    def with_id(self, text: str) -> Kept | None:
        return next((one for one in self.repositories.values() if str(one.id) == text), None)

    async def push(self, path: str, files: Mapping[str, str], branch: str = "main", by: str = "ada") -> str:
        kept = self.repositories[path]
        before = next((one.after for one in kept.history[::-1] if one.branch == branch), ZEROS)
        commit = await asyncio.to_thread(_commit, kept, files, f"refs/heads/{branch}")
        kept.history.append(Moved(branch, before, commit, by))
        await self.tell(kept, "push", kept.history[-1])
        return commit

    async def protect(self, path: str, branch: str) -> None:
        self.repositories[path].protected.add(branch)

    async def delete_branch(self, path: str, branch: str) -> None:
        kept = self.repositories[path]
        before = await asyncio.to_thread(kept.tree.git, "rev-parse", branch)
        await asyncio.to_thread(kept.tree.git, "update-ref", "-d", f"refs/heads/{branch}")
        kept.history.append(Moved(branch, before, ZEROS, "ada"))
        await self.tell(kept, "push", kept.history[-1])

    async def open_pull_request(self, path: str, branch: str, *, is_fork: bool = False) -> tuple[int, str]:
        kept = self.repositories[path]
        number = len(kept.pulls) + 1
        refs = [self.PULL_REF.format(number), *([] if is_fork else [f"refs/heads/{branch}"])]
        commit = await asyncio.to_thread(_commit, kept, {f"{branch}.txt": branch}, *refs)
        kept.history += [] if is_fork else [Moved(branch, ZEROS, commit, "bob")]
        kept.pulls.append(Pull(number, branch, commit, kept.id + 500 if is_fork else kept.id))
        await self.tell(kept, "pull_request")
        return number, commit

    async def update_pull_request(self, path: str, number: int, files: Mapping[str, str]) -> str:
        """Add a commit to a pull request, and return it."""
        kept = self.repositories[path]
        pull = kept.pulls[number - 1]
        refs = [self.PULL_REF.format(number), *([f"refs/heads/{pull.branch}"] if pull.head_id == kept.id else [])]
        before, pull.commit = pull.commit, await asyncio.to_thread(_commit, kept, files, *refs)
        kept.history += [Moved(pull.branch, before, pull.commit, "bob")] if pull.head_id == kept.id else []
        await self.tell(kept, "pull_request")
        return pull.commit

    async def set_open(self, path: str, number: int, *, is_open: bool) -> None:
        kept = self.repositories[path]
        kept.pulls[number - 1].is_closed = not is_open
        await self.tell(kept, "pull_request")

    async def set_draft(self, path: str, number: int, *, is_draft: bool) -> None:
        kept = self.repositories[path]
        kept.pulls[number - 1].is_draft = is_draft
        await self.tell(kept, "pull_request")

    async def set_title(self, path: str, number: int, title: str) -> None:
        kept = self.repositories[path]
        kept.pulls[number - 1].title = title
        await self.tell(kept, "pull_request")

    async def add_label(self, path: str, number: int, name: str) -> None:
        kept = self.repositories[path]
        kept.pulls[number - 1].labels += (name,)
        await self.tell(kept, "pull_request")

    async def merge(self, path: str, number: int) -> None:
        kept, pull = self.repositories[path], self.repositories[path].pulls[number - 1]
        await self.push(path, {f"{pull.branch}.txt": pull.branch})
        pull.merge = kept.history[-1]
        await self.tell(kept, "pull_request")

    async def squash(self, path: str, branch: str) -> str:
        """Merge a branch into `main` as one commit through a new pull request, delete it, and return that commit."""
        kept = self.repositories[path]
        git, number = kept.tree.git, len(kept.pulls) + 1

        def merge() -> Pull:
            before, head = git("rev-parse", "main", branch).split()
            commit = git("commit-tree", "-m", "Squash", "-p", before, git("merge-tree", "--write-tree", before, head))
            git("update-ref", self.PULL_REF.format(number), head)
            return Pull(number, branch, head, kept.id, Moved("main", before, commit, "ada"))

        kept.pulls.append(pull := await asyncio.to_thread(merge))
        assert pull.merge is not None
        await asyncio.to_thread(git, "update-ref", "refs/heads/main", pull.merge.after)
        kept.history.append(pull.merge)
        await self.tell(kept, "push", pull.merge)
        await self.delete_branch(path, branch)
        return pull.merge.after

    async def delete_fork(self, path: str) -> None:
        kept = self.repositories[path]
        for pull in kept.pulls:
            pull.head_id = pull.head_id if pull.head_id == kept.id else None

    async def statuses(self, path: str, commit: str) -> dict[str, dict[str, str]]:
        return {one["context"]: one for one in self.repositories[path].statuses.get(commit, [])}

    async def tell(self, kept: Kept, event: str, moved: Moved | None = None) -> list[int]:
        """Deliver an event to the subscribed webhooks, and return their response statuses (0 for no response)."""
        raise NotImplementedError

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        raise NotImplementedError

    def shown_comment(self, comment_id: int, login: str, body: str) -> dict[str, Any]:
        raise NotImplementedError

    def may_clone(self, path: str, password: str) -> bool:
        return password in {TOKEN, READER}

    async def answer_comments(
        self, request: web.Request, kept: Kept, login: str, *, number: str = "", comment_id: str = ""
    ) -> web.Response:
        """List or create the comments of the pull request `number`, or change or delete the comment `comment_id`."""
        if request.method == "GET":
            own = {id_: one for id_, one in kept.comments.items() if one["number"] == int(number)}
            shown = [self.shown_comment(id_, one["login"], one["body"]) for id_, one in own.items()]
            return page_of(request, shown[::-1] if self.kind is ForgeKind.GITLAB else shown, 20)
        if comment_id and int(comment_id) not in kept.comments:
            return web.json_response({"message": "Not Found"}, status=404)
        if request.method == "DELETE":
            del kept.comments[int(comment_id)]
            return web.Response(status=204)
        if len(body := (await request.json())["body"]) > 65_536:
            return web.json_response({"message": "Body is too long"}, status=422)
        if not comment_id:
            kept.comments[(comment_id := next(self.ids))] = {"number": int(number), "login": login}
        kept.comments[int(comment_id)]["body"] = body.rstrip()
        written = self.shown_comment(int(comment_id), login, body.rstrip())
        return web.json_response(written, status=201 if request.method == "POST" else 200)

    async def deliver(self, url: str, payload: object, headers: Mapping[str, str], secret: str = "") -> int:
        if self.late is not None:
            self.late.append(lambda: self.deliver(url, payload, headers, secret))
            return 0
        body = json.dumps(payload).encode()
        signature = "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
        headers = {"Content-Type": "application/json", **headers} | (
            {"X-Hub-Signature-256": signature} if secret else {}
        )
        if not self.delivers:
            return 0
        try:
            async with self._session.post(url, data=body, headers=headers) as answer:
                return answer.status
        except aiohttp.ClientError:
            return 0

    async def answer(self, request: web.Request) -> web.Response:
        """Apply the rate limit. GitHub counts neither Git requests nor 304 responses; GitLab may count both."""
        if self.is_down:
            return web.Response(status=503, text="Service Unavailable")
        quota, is_github = self.quota, self.kind is ForgeKind.GITHUB
        if quota is None or (is_github and not request.path.startswith("/api/")):
            return await self._answer_admitted(request)
        if quota.remaining > 0:
            answer = await self._answer_admitted(request)
            quota.used[-1] += not (is_github and answer.status == 304)
        else:
            answer = web.json_response({"message": "API rate limit exceeded"}, status=403 if is_github else 429)
        for name, number in (("Limit", quota.limit), ("Remaining", max(0, quota.remaining)), ("Reset", quota.reset_at)):
            answer.headers[f"{'X-' * is_github}RateLimit-{name}"] = str(number)
        return answer

    async def _answer_admitted(self, request: web.Request) -> web.Response:
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        if not request.path.startswith("/api/"):
            answer = None if self.interfere_with_git is None else await self.interfere_with_git(request)
            return await self._answer_git(request, given if scheme == "Basic" else "") if answer is None else answer
        answer = None if self.interfere is None else await self.interfere(request)
        if answer is None:
            answer = await self.answer_api(request, given if scheme == "Bearer" else "")
        self.requests.append((request.method, request.path_qs, answer.status))
        return answer

    async def _answer_git(self, request: web.Request, encoded: str) -> web.Response:
        user, _, password = b64decode(encoded).decode().partition(":")
        if not self.may_clone(request.path[1:].partition(".git/")[0], password):
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="git"'})
        self.git_logins.append((user, password))
        return await self.git.answer(request)


def page_of(request: web.Request, items: list[Any], default_size: int) -> web.Response:
    """Paginate like both providers: at most 100 items, a Link to the next page, and 304 for a matching ETag."""
    size, number = min(int(request.query.get("per_page", default_size)), 100), int(request.query.get("page", 1))
    text = json.dumps(items[(number - 1) * size : number * size])
    headers = {"ETag": f'W/"{hashlib.sha256(text.encode()).hexdigest()}"'}
    if request.headers.get("If-None-Match") == headers["ETag"]:
        return web.Response(status=304, headers=headers)
    if number * size < len(items):
        headers["Link"] = f'<{request.url.update_query(page=number + 1)}>; rel="next"'
    return web.Response(text=text, content_type="application/json", headers=headers)


def _commit(kept: Kept, files: Mapping[str, str], *refs: str) -> str:
    """Commit without a checkout, so that HEAD still points to `main` for concurrent fetches."""
    tree = kept.tree
    parents = tree.git("for-each-ref", "--format=%(objectname)", refs[0]) or (
        "" if kept.is_empty else tree.git("rev-parse", "main")
    )
    tree.git("read-tree", parents or "--empty")
    for name, text in files.items():
        (tree.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (tree.directory / name).write_text(text)
    tree.git("add", *files)
    commit = tree.git("commit-tree", "-m", "Change", *(["-p", parents] if parents else []), tree.git("write-tree"))
    for ref in refs:
        tree.git("update-ref", ref, commit)
    kept.is_empty = False
    return commit
