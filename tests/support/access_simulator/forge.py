"""A fake GitHub. It records who did what, and queues webhooks until the simulation delivers them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS
from tests.support.access_simulator.ground_truth import MAIN, REPOSITORY, Person, Pipeline, Push
from tests.support.ci_simulator.forge import SimForge
from tests.support.forges.github import FakeGitHub, body_of_app
from tests.support.forges.site import Kept, page_of

_NONE = "0" * 40
_FORK_ID = 1
_LONG_AGO = "2020-01-01T00:00:00Z"  # so that no result depends on the current time


@dataclass(eq=False)
class Delivery:
    """A pending webhook delivery to a project."""

    hook: dict[str, str]
    event: str
    payload: dict[str, Any]
    push: Push | None = None  # the push whose pusher the payload names
    merge: tuple[Push, Person] | None = None  # the batch and the author of the pull request that the payload names


class ExploredForge(FakeGitHub):
    """One repository at the simulator's GitHub. The first one also serves the others, which `by_path` lists.

    `deletions` counts deletions of `main`; `default_refs` lists every past and present default branch.
    """

    def __init__(self, root: Path, session: aiohttp.ClientSession, path: str = REPOSITORY) -> None:
        super().__init__(root, session)
        self._root, self.path, self.by_path = root, path, {path: self}
        self._git: Any = SimForge(root / path, self.kind)
        self.refs: dict[str, str] = self._git.refs
        self.pushes: dict[tuple[str, str], Push] = {}  # by ref and commit
        self.outbox: list[Delivery] = []
        self.deletions, self.default_refs = 0, [MAIN]
        self.has_history = False  # whether the API reports who pushed
        self.merged_heads: set[tuple[str, str]] = set()  # of pull requests that the default branch has merged
        self.has_app = False  # whether masters connect as a GitHub App
        self.protected_mains = {0}  # the `deletions` of each `main` that is protected
        self.may_hide = False
        self.login_handler_of: Callable[[web.Request], Handler | None] = lambda _: None  # for requests of OAuth logins
        self.hidden: dict[str, int] = {}  # the status of the empty answers, by the first word below the repository
        self._is_api_down = False
        self._pulls: list[dict[str, Any]] = []
        self._merged: list[dict[str, Any]] = []
        self._activity: list[dict[str, Any]] = []
        self.replace_repository()

    @property
    def body(self) -> dict[str, str]:
        return body_of_app(self.url) if self.has_app else super().body

    @property
    def is_main_protected(self) -> bool:
        return self.deletions in self.protected_mains

    def hide_answers(self, rng: Random, *, is_whole_api: bool) -> None:
        """Choose the answers that are empty or fail until the next call, and so arrive late or never."""
        statuses = dict.fromkeys(("activity", "commits", "branches"), (200, 404, 503))
        statuses |= dict.fromkeys(("", "pulls") if is_whole_api else (), (503,))
        self.hidden = {subject: rng.choice(some) for subject, some in statuses.items() if rng.random() < 0.25}
        self.may_hide = True

    def add_sibling(self, path: str) -> ExploredForge:
        """Create another repository on this server. Its webhooks join the same outbox."""
        sibling = self.by_path[path] = ExploredForge(self._root, self._session, path)
        sibling.url, sibling.ids, sibling.outbox, sibling.has_history = (
            self.url,
            self.ids,
            self.outbox,
            self.has_history,
        )
        sibling.replace_repository()  # for an id of its own
        return sibling

    def replace_repository(self) -> None:
        """Replace the repository with an empty one at the same path, with a new id and no webhooks."""
        self.id = next(self.ids)
        self.repositories[self.path] = Kept(self.id, self.path, self._git)
        self._pulls, self._merged, self._activity = [], [], []
        for ref in list(self.refs):
            self._git.set_ref(ref, None)
        self._set_default(MAIN)

    @contextmanager
    def impersonated(self) -> Iterator[None]:
        """Put another repository at the path while the API is down.

        Afterwards the original id is back, with whatever refs were pushed.
        """
        former, self._is_api_down = self.repositories[self.path], True
        self.replace_repository()
        yield
        self.id, self.repositories[self.path], self._is_api_down = former.id, former, False

    def push(self, by: Person, ref: str, pipeline: Pipeline, commit: str = "") -> Push:
        """Push `commit`, or a new commit if none is given."""
        before = self.refs.get(ref, _NONE)
        parent = self.refs.get(ref) or self.refs.get(self.default_refs[-1])
        push = self._move(by, ref, commit or self._git.commit(pipeline, *filter(None, [parent])), pipeline)
        self._emit(by, "push", _moved(ref, before, push.commit), push=push)
        return push

    def push_two(self, by: Person, ref: str, hidden: Pipeline, pipeline: Pipeline) -> None:
        """Push two commits at once, so that the ref never points to the first."""
        parent = self.refs.get(ref) or self.refs.get(self.default_refs[-1])
        self.push(by, ref, pipeline, self._git.commit(pipeline, self._git.commit(hidden, *filter(None, [parent]))))

    def history_of(self, ref: str) -> list[str]:
        """Return the commits of a ref, newest first."""
        return self.ancestors_of(self.refs[ref])

    def ancestors_of(self, commit: str) -> list[str]:
        """Return a commit and its ancestors, newest first."""
        commits = [commit]
        for one in commits:  # the list grows during the loop
            commits += self._git.commits[one].parents
        return commits

    def arrival_of(self, ref: str, commit: str) -> Push:
        """Return the push that moved a ref to a commit, or a fictitious push if the ref never pointed to it."""
        unpushed = replace(self.pushes[ref, self.refs[ref]], commit=commit, was_head=False, known_in=set())
        return self.pushes.get((ref, commit)) or replace(unpushed, pipeline=self._git.commits[commit].contents)

    def merge(self, by: Person, author: Person, pipeline: Pipeline) -> None:
        """Merge a pull request that no poll has seen. Its webhook is delivered before that of the push."""
        push = self.push(by, MAIN, pipeline)
        push.helpers.append(author)
        merged = {"number": 900, "user": _account(author), "merged": True, "merged_by": _account(by)}
        merged |= {"merge_commit_sha": push.commit, "base": {"ref": "main"}}
        pushed = [one for one in self.outbox if one.push is push]
        self._emit(by, "pull_request", {"action": "closed", "pull_request": merged})
        self.outbox.sort(key=pushed.__contains__)

    def merge_batch(self, queue: Person, changes: list[tuple[Person, Pipeline]]) -> Push:
        """Merge several pull requests with one push by the account of a merge queue, given their authors and files."""
        commits = [self.refs[MAIN]]
        for _, pipeline in changes:
            commits.append(self._git.commit(pipeline, commits[-1]))
        push = self.push(queue, MAIN, changes[-1][1], commits[-1])
        for commit, (author, _) in zip(commits[1:], changes, strict=True):
            push.authors[author] = set()
            pull = {"number": 900 + len(self._merged), "user": _account(author), "merged_at": _LONG_AGO}
            self._merged.append(pull := pull | {"merge_commit_sha": commit, "base": {"ref": "main"}})
            closed = {"action": "closed", "pull_request": pull | {"merged": True, "merged_by": _account(queue)}}
            self._emit(queue, "pull_request", closed, merge=(push, author))
        return push

    def open_fork(self, by: Person, pipeline: Pipeline) -> None:
        """Open a pull request from a fork's branch that is also called `main`."""
        self._open_pull(by, pipeline, self._git.commit(pipeline), "main", repository_id=_FORK_ID)

    def open_pull(self, by: Person, pipeline: Pipeline) -> None:
        """Open a pull request from a new branch of the repository itself."""
        branch, commit = f"change-{len(self.pushes)}", self._git.commit(pipeline)
        self._git.set_ref(BRANCHES + branch, commit)
        self._open_pull(by, pipeline, commit, branch, repository_id=self.id)

    def _open_pull(self, by: Person, pipeline: Pipeline, commit: str, branch: str, *, repository_id: int) -> None:
        number = len(self._pulls) + 1
        self._move(by, f"{PULL_REQUESTS}{number}", commit, pipeline).is_fork = repository_id != self.id
        pull = {"id": number, "number": number, "title": "Help", "user": _account(by)}
        pull |= {"head": {"ref": branch, "sha": commit, "repo": {"id": repository_id}}}
        self._pulls.append(pull | {"base": {"ref": "main", "sha": _NONE, "repo": {"id": self.id}}})
        self._emit(by, "pull_request", {"action": "opened", "pull_request": self._pulls[-1]})

    def replace_pull(self, by: Person, pipeline: Pipeline) -> None:
        """Force-push to the branch of the newest pull request."""
        pull, commit = self._pulls[-1], self._git.commit(pipeline)
        self._git.set_ref(BRANCHES + pull["head"]["ref"], commit)
        self._move(by, f"{PULL_REQUESTS}{pull['number']}", commit, pipeline)
        pull["head"]["sha"] = commit

    def close_pull(self, by: Person, base: str = "") -> None:
        """Close the newest pull request. With `base`, squash it onto that ref."""
        pull = self._pulls[-1]
        ref, head, pull["is_closed"] = f"{PULL_REQUESTS}{pull['number']}", pull["head"]["sha"], True
        closed = pull | {"merged_at": None, "merge_commit_sha": self.refs[self.default_refs[-1]]}
        if base:
            closed |= {"merged_at": _LONG_AGO, "base": pull["base"] | {"ref": base.removeprefix(BRANCHES)}}
            closed["merge_commit_sha"] = self.push(by, base, self.pushes[ref, head].pipeline).commit
        self._merged.append(closed)
        self.merged_heads |= {(ref, head)} if base == self.default_refs[-1] else set()

    def rename_main(self, by: Person) -> None:
        """Rename `main`, and make the new name the default branch."""
        last, trunk = self.pushes[MAIN, self.refs[MAIN]], f"{BRANCHES}trunk-{self.deletions}"
        self._set_default(self.push(by, trunk, last.pipeline, last.commit).ref)
        self.delete_main(by)

    def delete_main(self, by: Person) -> None:
        self.deletions += 1
        self._emit(by, "push", _moved(MAIN, self.refs[MAIN], _NONE))
        self._git.set_ref(MAIN, None)

    def head_of(self, push: Push) -> str | None:
        """Return the current commit of the push's ref, or None if that ref was deleted, even if its name has been
        reused.
        """
        is_same = push.repository_id == self.id and (push.ref != MAIN or push.deletions == self.deletions)
        return self.refs.get(_git_ref(push.ref)) if is_same else None

    def green_commits(self) -> set[tuple[str, bool]]:
        """Return the commits with a success status, each with whether the status belongs to a manual run."""
        statuses = self.repositories[self.path].statuses
        green = ((commit, one) for commit, sent in statuses.items() for one in sent if one["state"] == "success")
        return {(commit, one["context"].endswith("(manual)")) for commit, one in green}

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Answer the leader's polls without Git, because a process per poll would dominate the simulation time."""
        if handler := self.login_handler_of(request):
            return await handler(request)
        if (owner := next((one for path, one in self.by_path.items() if path in request.path), self)) is not self:
            return await owner.answer(request)
        if not (request.path.endswith("/info/refs") and "Pistage" in request.headers["User-Agent"]):
            return await super().answer(request)
        lines = [f"{commit} {ref}\0symref=HEAD:{self.default_refs[-1]}\n" for ref, commit in sorted(self.refs.items())]
        packets = "".join(f"{len(line) + 4:04x}{line}" for line in lines)
        return web.Response(text=f"001e# service=git-upload-pack\n0000{packets}0000")

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        subject = f"{request.path}/".partition(f"/repos/{self.path}/")[2].partition("/")[0]
        if self._is_api_down or (self.path in request.path and subject in self.hidden):
            return web.json_response([], status=503 if self._is_api_down else self.hidden[subject])
        if subject == "branches":
            return web.json_response({"protected": request.path.endswith("/main") and self.is_main_protected})
        if "/commits/" in request.path:
            return web.json_response(
                [one for one in self._merged if self.has_history and one["merge_commit_sha"] in request.path]
            )
        if request.path.endswith("/pulls"):
            merged = self._merged[::-1] if self.has_history else []
            opened = [one for one in self._pulls if "is_closed" not in one]
            return page_of(request, opened if request.query["state"] == "open" else merged, 30)
        if request.path.endswith("/activity"):
            return page_of(request, self._activity[::-1] if self.has_history else [], 30)
        return await super().answer_api(request, token)

    def _move(self, by: Person, ref: str, commit: str, pipeline: Pipeline) -> Push:
        self._git.set_ref(_git_ref(ref), commit)
        push = Push(ref, commit, pipeline, by, by.login, self.path, self.id, len(self.pushes), self.deletions)
        self.pushes[ref, commit] = push
        return push

    def _set_default(self, ref: str) -> None:
        self.default_refs.append(ref)
        (self._git.directory / "HEAD").write_text(f"ref: {ref}\n")

    def _emit(self, by: Person, event: str, payload: dict[str, Any], **about: Any) -> None:
        if event == "push":
            self._activity.append(payload | {"actor": _account(by), "timestamp": _LONG_AGO})
        payload |= {"sender": _account(by), "repository": {"id": self.id, "full_name": self.path}}
        hooks = self.repositories[self.path].hooks.values()
        self.outbox += [Delivery(hook["config"], event, payload, **about) for hook in hooks]


def _git_ref(ref: str) -> str:
    return f"{ref}/head" if ref.startswith(PULL_REQUESTS) else ref


def _account(person: Person) -> dict[str, Any]:
    return {"id": person.account_id, "login": person.login}


def _moved(ref: str, before: str, after: str) -> dict[str, Any]:
    return {"ref": ref, "before": before, "after": after, "created": before == _NONE, "deleted": after == _NONE}
