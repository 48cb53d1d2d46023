"""What really happened: who is who, who wrote and pushed what, and who approved it. Nothing here is Pistage's word."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

RANKS = ("visitor", "viewer", "runner", "editor", "admin", "operator")
REPOSITORY, MAIN, AUDIENCE = "shop/app", "refs/heads/main", "cloud"
LEAP_DAY = {"cron": "0 0 29 2 *"}
_OF_MAIN = {"repositories": [REPOSITORY], "branches": ["main"]}
#: The secrets of each project, with their rules.
RULES: dict[str, dict[str, Any]] = {
    "plain": {},
    "of-repository": {"repositories": [REPOSITORY]},
    "of-main": _OF_MAIN,
    "of-release": {"actions": ["Release"]},
    "gated": {"approved_by": ["role:runner"]},
    "gated-main": _OF_MAIN | {"approved_by": ["role:runner"]},
}


@dataclass(eq=False)
class Person:
    """A user, a service account or a visitor, and their account at the forge."""

    name: str
    roles: dict[str, str]  # by project
    login: str = ""
    account_id: int = 0
    token: str = ""
    is_service: bool = False
    is_linked: bool = False  # by an operator, to the account
    is_removed: bool = False
    names: set[str] = field(default_factory=set)  # all that they ever had, here or at the forge

    def __post_init__(self) -> None:
        self.names.add(self.name)

    def has(self, role: str, project: Project) -> bool:
        own = "visitor" if self.is_removed else self.roles.get(project.name, "visitor")
        return RANKS.index(own) >= RANKS.index(role)

    def is_behind(self, login: str) -> bool:
        """Whether Pistage can tell that their account, under this login, is theirs."""
        return not self.is_removed and bool(self.token) and (self.is_linked or login == self.name)


@dataclass(eq=False)
class Code:
    """One step. Its script has its number."""

    number: int
    author: Person
    secrets: tuple[str, ...] = ()
    wants_identity: bool = False
    has_cache: bool = False
    action: str = ""  # of which it is a version
    guarded_at: int | None = None  # the event since which it is in a commit, or accepted by an admin

    def written(self) -> dict[str, Any]:
        step: dict[str, Any] = {"run": f"echo code-{self.number}"}
        step |= {"secrets": {f"KEY{at}": name for at, name in enumerate(self.secrets)}} if self.secrets else {}
        step |= {"id_tokens": {"IDENTITY": {"audience": AUDIENCE}}} if self.wants_identity else {}
        return step | ({"cache": {"paths": ["tools"], "key": "tools"}} if self.has_cache else {})


@dataclass(frozen=True)
class Pipeline:
    """A definition with one task: an action, a step of its own, or both in one container."""

    action: str = ""
    own: Code | None = None
    approve: str = ""  # by an "other" person, or also by one's "self"
    manual: str = ""  # in a commit: its input is only a "variable", or also a part of its "script"
    deploys: str = ""
    reuse: str = ""  # the task has `reuse`, and in a commit gets its "files" or "nothing"

    def written(self) -> dict[str, Any]:
        steps = [*([{"dep": self.action}] if self.action else []), *([self.own.written()] if self.own else [])]
        approve = {"approve": {"self": self.approve == "self"}} if self.approve else {}
        task = {"steps": steps} | approve | ({"deploys": self.deploys} if self.deploys else {})
        task |= {"reuse": True} if self.reuse else {}
        return {"name": "Ship", "image": "busybox", "retry": 0, "uses": {"deploy": task}}

    def texts(self) -> dict[str, str]:
        """The files of a commit that has it."""
        written = self.written() | {"on": ["push", "pull_request"], "schedule": LEAP_DAY}
        # An action with a checkout is not isolated.
        written["uses"]["deploy"]["checkout"] = self.own is not None and self.reuse != "nothing"
        if self.manual:
            written |= {"on": [*written["on"], "manual"], "inputs": {"note": {"default": ""}}}
        if self.manual == "script":
            written["uses"]["deploy"]["steps"][-1]["run"] += " {{ .note }}"
        if self.reuse:  # the branch of a pull request starts no run
            written["on"] = dict.fromkeys([*written["on"], "tag"], True) | {"push": "!change-*"}
        return {".pistage/ci.yaml": json.dumps(written)}


@dataclass(eq=False)
class Push:
    """A ref has moved at the forge, or a fork has opened a pull request."""

    ref: str
    commit: str
    pipeline: Pipeline
    by: Person
    login: str  # at that time
    repository_id: int
    deletions: int  # of `main`, before it
    is_fork: bool = False
    was_head: bool = True  # else the ref has never been at this commit
    helpers: list[Person] = field(default_factory=list)  # others whose work it brings
    known_in: set[str] = field(default_factory=set)  # projects that could find out who it was


@dataclass(eq=False)
class EnvironmentModel:
    """`rule` has the id of a repository, and the refs that may deploy; all may if there are none."""

    rule: tuple[int, tuple[str, ...]] | None = None
    has_main: bool = False  # the default branch has deployed there, for certain
    may_have_main: bool = False  # or a ref that a rule allowed, or one that was the default at some time
    successes: set[Run] = field(default_factory=set)


@dataclass(eq=False)
class Project:
    """Of each secret, `values` has the value, and `bound` the repository's id, its deletions and the time."""

    name: str
    is_strict: bool = False
    repository_id: int = 0
    additions: int = 0  # how often the repository was added
    pushes_before: int = 0  # how many there were when the repository was added
    has_seen_main: bool = False  # at its last poll
    deletions_seen: set[int] = field(default_factory=set)
    values: dict[str, str] = field(default_factory=dict)
    bound: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    bound_in: dict[str, int] = field(default_factory=dict)  # of each secret, `additions` when it was bound
    actions: dict[str, Code] = field(default_factory=dict)
    schedule: tuple[Person, Pipeline] | None = None
    environments: defaultdict[str, EnvironmentModel] = field(default_factory=lambda: defaultdict(EnvironmentModel))


@dataclass(frozen=True)
class Decision:
    """An approval, with what held at its time."""

    by: Person
    values: dict[str, str]
    knows_pusher: bool
    is_outsider: bool  # nothing connects them with the run


@dataclass(frozen=True)
class ManualStart:
    """What held of the commit of a manual run when that was asked for."""

    is_on_ref: bool
    was_seen: bool  # as the head, by the project


@dataclass(eq=False)
class Run:
    """`starters` asked Pistage for it; who pushed is in `push`. A retry keeps `planned_at` and `is_old`."""

    id: str
    name: str
    project: Project
    pipeline: Pipeline
    planned_at: int
    is_old: bool  # it was planned before the upgrade
    starters: tuple[Person, ...] = ()
    owner: Person | None = None
    push: Push | None = None
    helpers: set[Person] = field(default_factory=set)  # whose work it brings; they may count as starters
    secrets: set[str] = field(default_factory=set)
    asked_with: dict[str, str] = field(default_factory=dict)  # the values of secrets when it last asked for approval
    decisions: list[Decision] = field(default_factory=list)
    manual: ManualStart | None = None
    is_rollback: bool = False
    codes: tuple[Code, ...] = ()  # as it was planned
    addition: int = 0  # of the repository to its project, by its number
    note: str = ""  # the input of a manual run
    is_untrusted: bool = False  # it was submitted as such

    @property
    def environment(self) -> EnvironmentModel:
        return self.project.environments[self.pipeline.deploys]

    def is_current(self, values: dict[str, str]) -> bool:
        return all(values[name] == self.project.values[name] for name in self.secrets)


@dataclass(frozen=True)
class Execution:
    """The task of a run on the agent, with the execution whose cache it has restored."""

    run: Run
    codes: tuple[Code, ...]
    cache: Execution | None = None
    values: dict[str, str] = field(default_factory=dict)  # of the secrets that it was given
    has_passed: bool = False

    @property
    def secrets(self) -> list[str]:
        return sorted({name for code in self.codes for name in code.secrets})
