"""Simulated developers' actions at the Git provider. An action that is not possible does nothing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

from pistage.core.plans.git import BRANCHES, TAGS, PullRequest
from pistage.core.repositories.settings import ForgeKind
from tests.support.ci_simulator.contents import Contents, edited
from tests.support.ci_simulator.forge import CommitModel, SimForge
from tests.support.ci_simulator.oracle import QUEUE

MAIN, RELEASE = f"{BRANCHES}main", f"{BRANCHES}release"
_TOPICS = tuple(f"{BRANCHES}{name}" for name in ("a", "b", "c"))


class Developers:
    """The developers of the repository. `of_forks` has the merge queue commits that contain a fork's code."""

    def __init__(self, forge: SimForge, rng: Random) -> None:
        self._forge, self._rng = forge, rng
        self.edit: Callable[[Any, Random], Contents] = edited
        self._closed: list[PullRequest] = []
        self._count = 0
        self._queue: list[str] = []
        self._queued: set[str] = set()  # commits that exist only in the merge queue
        self.of_forks: set[str] = set()

    def actions(self) -> dict[Callable[[], None], float]:
        """Return each action with its relative frequency."""
        return {
            self.push: 9,
            self.amend: 2,
            self.revert: 1.5,
            self.force_push: 1.5,
            self.push_elsewhere: 3,
            self.delete_branch: 0.7,
            self.tag: 0.5,
            self.open_pull_request: 2,
            self.open_from_fork: 1,
            self.change_base: 1,
            self.close: 0.8,
            self.reopen: 0.4,
            self.merge: 1,
            self.enqueue: 1.5 if self._forge.kind is ForgeKind.GITHUB else 0,
        }

    def push(self, ref: str = "") -> None:
        ref, tip = (ref, self._forge.commits[self._forge.refs[ref]]) if ref else self._a_tip()
        contents = self.edit(tip.contents, self._rng)
        self._forge.set_ref(ref, self._forge.commit(contents, tip.id, skips_ci=self._rng.random() < 0.1))

    def push_readme(self, ref: str) -> None:
        tip = self._forge.commits[self._forge.refs[ref]]
        self._forge.set_ref(ref, self._forge.commit(replace(tip.contents, readme=tip.contents.readme + 1), tip.id))

    def amend(self) -> None:
        """Amend a commit, changing only its message."""
        ref, tip = self._a_tip()
        self._forge.set_ref(ref, self._forge.commit(tip.contents, *tip.parents))

    def revert(self) -> None:
        ref, tip = self._a_tip()
        for parent in tip.parents[:1]:
            self._forge.set_ref(ref, self._forge.commit(self._forge.commits[parent].contents, tip.id))

    def force_push(self) -> None:
        self._forge.set_ref(
            self._a_tip()[0], self._rng.choice([one for one in self._forge.commits if one not in self._queued][-8:])
        )

    def push_elsewhere(self) -> None:
        """Push the commit of a branch or fork to another branch."""
        self._forge.set_ref(self._rng.choice((*_TOPICS, RELEASE)), self._a_tip()[1].id)

    def delete_branch(self) -> None:
        if (ref := self._rng.choice(_TOPICS)) in self._forge.refs:
            for about in [one for one in self._forge.pulls.values() if BRANCHES + one.branch == ref]:
                self._closed.append(self._forge.pulls.pop(about.number))
            self._forge.set_ref(ref, None)

    def tag(self) -> None:
        self._forge.set_ref(f"{TAGS}v{self._rng.randint(1, 2)}", self._a_tip()[1].id)

    def open_pull_request(self) -> None:
        if (ref := self._rng.choice(_TOPICS)) in self._forge.refs:
            self._open(ref.removeprefix(BRANCHES), is_fork=False)

    def open_from_fork(self) -> None:
        """Open a pull request from a fork, which can use any commit."""
        tip = self._a_tip()[1]
        if about := self._open("of-a-fork", is_fork=True):
            is_own = self._rng.random() < 0.7
            commit = self._forge.commit(self.edit(tip.contents, self._rng), tip.id) if is_own else tip.id
            self._forge.set_ref(about.ref, commit)

    def change_base(self) -> None:
        if about := self._a_pull_request():
            self._forge.retarget(about.number, "release" if about.base == "main" else "main")

    def close(self) -> None:
        if about := self._a_pull_request():
            self._closed.append(self._forge.pulls.pop(about.number))

    def reopen(self) -> None:
        if self._closed and ((about := self._closed.pop()).is_fork or BRANCHES + about.branch in self._forge.refs):
            self._forge.pulls[about.number] = about

    def merge(self) -> None:
        """Merge a pull request by merge commit or fast-forward, regardless of its checks."""
        if about := self._a_pull_request():
            head, base = self._forge.commits[self._forge.head_of(about)], BRANCHES + about.base
            merged = self._forge.commit(head.contents, self._forge.refs[base], head.id)
            self._forge.set_ref(base, self._rng.choice((merged, head.id)))
            self._forge.note_merge(about, self._forge.refs[base])

    def enqueue(self) -> None:
        """Append two squashed pull requests to the merge queue, or remove its first entry."""
        if len(self._queue) > 2:
            self._forge.set_ref(self._queue.pop(0), None)
            return
        self.open_pull_request()
        ready = [one for one in self._forge.pulls.values() if one.base == "main"]
        for about in self._rng.sample(ready, min(2, len(ready))):
            self._enqueue(about)

    def _enqueue(self, about: PullRequest) -> None:
        forge = self._forge
        onto = forge.refs[self._queue[-1] if self._queue else MAIN]
        commit = forge.commit(forge.commits[forge.head_of(about)].contents, onto)
        if about.is_fork or onto in self.of_forks:
            self.of_forks.add(commit)
        self._queue.append(ref := f"{QUEUE}main/pr-{about.number}-{onto}")
        self._queued.add(commit)
        forge.set_ref(ref, commit)

    def _open(self, branch: str, *, is_fork: bool) -> PullRequest | None:
        if len(self._forge.pulls) >= 4:
            return None
        self._count += 1
        base = self._rng.choice(("main", "main", "release"))
        self._forge.pulls[self._count] = PullRequest(number=self._count, branch=branch, base=base, is_fork=is_fork)
        return self._forge.pulls[self._count]

    def _a_pull_request(self) -> PullRequest | None:
        return self._rng.choice([*self._forge.pulls.values()] or [None])

    def _a_tip(self) -> tuple[str, CommitModel]:
        """Choose the tip of a branch or fork."""
        forks = [one.ref for one in self._forge.pulls.values() if one.is_fork]
        ref = self._rng.choice([MAIN, *(one for one in (MAIN, RELEASE, *_TOPICS) if one in self._forge.refs), *forks])
        return ref, self._forge.commits[self._forge.refs[ref]]
