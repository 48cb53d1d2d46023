"""A GitHub with one repository. It knows who did what, and its deliveries wait until the world sends them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS
from tests.support.access_simulator.truth import MAIN, REPOSITORY, Person, Pipeline, Push
from tests.support.ci_simulator.forge import SimForge
from tests.support.forges.github import FakeGitHub
from tests.support.forges.site import Kept, page_of

_NONE = "0" * 40
_FORK_ID = 1


@dataclass(eq=False)
class Delivery:
    """An event on its way to the hook of a project."""

    hook: dict[str, str]
    event: str
    payload: dict[str, Any]
    push: Push | None = None  # whose pusher it names
    deletion: int = 0  # of `main`, by its number


class ExploredForge(FakeGitHub):
    """`deletions` counts how often `main` has gone, and `default_refs` has every branch that was the default."""

    def __init__(self, root: Path, session: aiohttp.ClientSession) -> None:
        super().__init__(root, session)
        self._git: Any = SimForge(root / REPOSITORY, self.kind)
        self.refs: dict[str, str] = self._git.refs
        self.pushes: dict[tuple[str, str], Push] = {}  # by ref and commit
        self.outbox: list[Delivery] = []
        self.deletions, self.default_refs = 0, [MAIN]
        self.has_history = False  # whether its API tells who pushed
        self._is_api_down = False
        self._pulls: list[dict[str, Any]] = []
        self._activity: list[dict[str, Any]] = []
        self.replace_repository()

    def replace_repository(self) -> None:
        """Put an empty one at the path. It has another id, and no hooks."""
        self.id = next(self.ids)
        self.repositories[REPOSITORY] = Kept(self.id, REPOSITORY, self._git)
        self._pulls, self._activity = [], []
        for ref in list(self.refs):
            self._git.set_ref(ref, None)
        self._set_default(MAIN)

    @contextmanager
    def impersonated(self) -> Iterator[None]:
        """Another repository is at the path while the API is down. Then the former is back, with any refs."""
        former, self._is_api_down = self.repositories[REPOSITORY], True
        self.replace_repository()
        yield
        self.id, self.repositories[REPOSITORY], self._is_api_down = former.id, former, False

    def push(self, by: Person, ref: str, pipeline: Pipeline, commit: str = "") -> Push:
        """A new commit, unless one is given."""
        before = self.refs.get(ref, _NONE)
        parent = self.refs.get(ref) or self.refs.get(self.default_refs[-1])
        push = self._move(by, ref, commit or self._git.commit(pipeline, *filter(None, [parent])), pipeline)
        self._emit(by, "push", _moved(ref, before, push.commit), push=push)
        return push

    def push_two(self, by: Person, ref: str, hidden: Pipeline, pipeline: Pipeline) -> None:
        """Two commits at once: the ref never is at the first."""
        parent = self.refs.get(ref) or self.refs.get(self.default_refs[-1])
        self.push(by, ref, pipeline, self._git.commit(pipeline, self._git.commit(hidden, *filter(None, [parent]))))

    def history_of(self, ref: str) -> list[str]:
        """Its commits, the newest first."""
        commits = [self.refs[ref]]
        for commit in commits:  # which grows
            commits += self._git.commits[commit].parents
        return commits

    def arrival_of(self, ref: str, commit: str) -> Push:
        """The push that made a commit the head of a ref; for any other commit, one that never happened."""
        unpushed = replace(self.pushes[ref, self.refs[ref]], commit=commit, was_head=False, known_in=set())
        return self.pushes.get((ref, commit)) or replace(unpushed, pipeline=self._git.commits[commit].contents)

    def merge(self, by: Person, author: Person, pipeline: Pipeline) -> None:
        """Of a pull request that no poll has seen. Its delivery comes before that of the push."""
        push = self.push(by, MAIN, pipeline)
        push.helpers.append(author)
        merged = {"number": 900, "user": _account(author), "merged": True, "merged_by": _account(by)}
        merged |= {"merge_commit_sha": push.commit, "base": {"ref": "main"}}
        pushed = [one for one in self.outbox if one.push is push]
        self._emit(by, "pull_request", {"action": "closed", "pull_request": merged})
        self.outbox.sort(key=pushed.__contains__)

    def open_fork(self, by: Person, pipeline: Pipeline) -> None:
        """A pull request from a branch that is called `main`, too."""
        self._open_pull(by, pipeline, self._git.commit(pipeline), "main", repository_id=_FORK_ID)

    def open_pull(self, by: Person, pipeline: Pipeline) -> None:
        """A pull request from a new branch of the repository itself."""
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

    def rename_main(self, by: Person) -> None:
        """The default branch moves to the new name."""
        last, trunk = self.pushes[MAIN, self.refs[MAIN]], f"{BRANCHES}trunk-{self.deletions}"
        self._set_default(self.push(by, trunk, last.pipeline, last.commit).ref)
        self.delete_main(by)

    def delete_main(self, by: Person) -> None:
        self.deletions += 1
        self._emit(by, "push", _moved(MAIN, self.refs[MAIN], _NONE), deletion=self.deletions)
        self._git.set_ref(MAIN, None)

    def head_of(self, push: Push) -> str | None:
        """The commit that its ref has now; None if the ref has gone, even if another has its name."""
        is_same = push.repository_id == self.id and (push.ref != MAIN or push.deletions == self.deletions)
        return self.refs.get(_git_ref(push.ref)) if is_same else None

    def green_commits(self) -> set[tuple[str, bool]]:
        """Each with whether the status is that of manual runs."""
        statuses = self.repositories[REPOSITORY].statuses
        green = ((commit, one) for commit, sent in statuses.items() for one in sent if one["state"] == "success")
        return {(commit, one["context"].endswith("(manual)")) for commit, one in green}

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """The leader's polls are answered without Git: a process for each would take much of the explorer's time."""
        if not (request.path.endswith("/info/refs") and "Pistage" in request.headers["User-Agent"]):
            return await super().answer(request)
        lines = [f"{commit} {ref}\0symref=HEAD:{self.default_refs[-1]}\n" for ref, commit in sorted(self.refs.items())]
        packets = "".join(f"{len(line) + 4:04x}{line}" for line in lines)
        return web.Response(text=f"001e# service=git-upload-pack\n0000{packets}0000")

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        if self._is_api_down:
            return web.Response(status=503)
        if request.path.endswith("/pulls"):
            return page_of(request, self._pulls if request.query["state"] == "open" else [], 30)
        if request.path.endswith("/activity"):
            return page_of(request, self._activity[::-1] if self.has_history else [], 30)
        return await super().answer_api(request, token)

    def _move(self, by: Person, ref: str, commit: str, pipeline: Pipeline) -> Push:
        self._git.set_ref(_git_ref(ref), commit)
        push = self.pushes[ref, commit] = Push(ref, commit, pipeline, by, by.login, self.id, self.deletions)
        return push

    def _set_default(self, ref: str) -> None:
        self.default_refs.append(ref)
        (self._git.directory / "HEAD").write_text(f"ref: {ref}\n")

    def _emit(self, by: Person, event: str, payload: dict[str, Any], **about: Any) -> None:
        if event == "push":  # long ago by the forge's clock, so that no result depends on the time
            self._activity.append(payload | {"actor": _account(by), "timestamp": "2020-01-01T00:00:00Z"})
        payload |= {"sender": _account(by), "repository": {"id": self.id, "full_name": REPOSITORY}}
        hooks = self.repositories[REPOSITORY].hooks.values()
        self.outbox += [Delivery(hook["config"], event, payload, **about) for hook in hooks]


def _git_ref(ref: str) -> str:
    return f"{ref}/head" if ref.startswith(PULL_REQUESTS) else ref


def _account(person: Person) -> dict[str, Any]:
    return {"id": person.account_id, "login": person.login}


def _moved(ref: str, before: str, after: str) -> dict[str, Any]:
    return {"ref": ref, "before": before, "after": after, "created": before == _NONE, "deleted": after == _NONE}
