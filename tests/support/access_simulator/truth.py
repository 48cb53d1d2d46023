"""The ground truth: the users, and who wrote, pushed and approved what. None of it comes from Pistage."""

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
    """A user, service account or visitor, with their account at the Git provider."""

    name: str
    roles: dict[str, str]  # by project
    login: str = ""
    account_id: int = 0
    token: str = ""
    is_service: bool = False
    is_linked: bool = False  # a cluster administrator has linked the provider account
    is_removed: bool = False
    names: set[str] = field(default_factory=set)  # all names ever used, in Pistage or at the provider

    def __post_init__(self) -> None:
        self.names.add(self.name)

    def has(self, role: str, project: Project) -> bool:
        own = "visitor" if self.is_removed else self.roles.get(project.name, "visitor")
        return RANKS.index(own) >= RANKS.index(role)

    def is_behind(self, login: str) -> bool:
        """Return whether Pistage can attribute the provider account with this login to this user."""
        return not self.is_removed and bool(self.token) and (self.is_linked or login == self.name)


@dataclass(eq=False)
class Code:
    """The code of one step, identified by the number in its script."""

    number: int
    author: Person
    secrets: tuple[str, ...] = ()
    wants_identity: bool = False
    has_cache: bool = False
    action: str = ""  # the action that this code is a version of
    guarded_at: int | None = None  # the event at which it was committed, or accepted by an admin

    def written(self) -> dict[str, Any]:
        step: dict[str, Any] = {"run": f"echo code-{self.number}"}
        step |= {"secrets": {f"KEY{at}": name for at, name in enumerate(self.secrets)}} if self.secrets else {}
        step |= {"id_tokens": {"IDENTITY": {"audience": AUDIENCE}}} if self.wants_identity else {}
        return step | ({"cache": {"paths": ["tools"], "key": "tools"}} if self.has_cache else {})


@dataclass(frozen=True)
class Pipeline:
    """A pipeline file with one task: an action, its own step, or both in one container."""

    action: str = ""
    own: Code | None = None
    approve: str = ""  # "other": another user must approve; "self": the starter may too
    manual: str = ""  # use of the manual input: only as a "variable", or also in the "script"
    deploys: str = ""
    reuse: str = ""  # enables `reuse`; in a commit, the task checks out "files" or "nothing"

    def written(self) -> dict[str, Any]:
        steps = [*([{"dep": self.action}] if self.action else []), *([self.own.written()] if self.own else [])]
        approve = {"approve": {"self": self.approve == "self"}} if self.approve else {}
        task = {"steps": steps} | approve | ({"deploys": self.deploys} if self.deploys else {})
        task |= {"reuse": True} if self.reuse else {}
        return {"name": "Ship", "image": "busybox", "retry": 0, "uses": {"deploy": task}}

    def texts(self) -> dict[str, str]:
        """Return the files of a commit that contains this pipeline."""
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
    """A ref update at the Git provider, or a pull request opened from a fork."""

    ref: str
    commit: str
    pipeline: Pipeline
    by: Person
    login: str  # the pusher's login at that time
    repository_id: int
    deletions: int  # earlier deletions of `main`
    is_fork: bool = False
    was_head: bool = True  # false if the ref never pointed to this commit
    helpers: list[Person] = field(default_factory=list)  # other users whose work the push includes
    known_in: set[str] = field(default_factory=set)  # projects that could identify the pusher


@dataclass(eq=False)
class EnvironmentModel:
    """A deployment environment. `rule` has a repository id and the refs that may deploy (all, if empty)."""

    rule: tuple[int, tuple[str, ...]] | None = None
    has_main: bool = False  # the default branch has certainly deployed here
    may_have_main: bool = False  # also counts refs that a rule allowed, and former default branches
    successes: set[Run] = field(default_factory=set)


@dataclass(eq=False)
class Project:
    """A project.

    For each secret, `values` has its value and `bound` the repository id, deletion count and time of binding.
    """

    name: str
    is_strict: bool = False
    repository_id: int = 0
    additions: int = 0  # how often the repository was added
    pushes_before: int = 0  # number of pushes before the repository was added
    has_seen_main: bool = False  # at its last poll
    deletions_seen: set[int] = field(default_factory=set)
    values: dict[str, str] = field(default_factory=dict)
    bound: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    bound_in: dict[str, int] = field(default_factory=dict)  # by secret, the value of `additions` when it was bound
    actions: dict[str, Code] = field(default_factory=dict)
    schedule: tuple[Person, Pipeline] | None = None
    environments: defaultdict[str, EnvironmentModel] = field(default_factory=lambda: defaultdict(EnvironmentModel))


@dataclass(frozen=True)
class Decision:
    """An approval, with the facts at the time it was given."""

    by: Person
    values: dict[str, str]
    knows_pusher: bool
    is_outsider: bool  # the approver has no connection to the run


@dataclass(frozen=True)
class ManualStart:
    """The facts about a manual run's commit at the time of the request."""

    is_on_ref: bool
    was_seen: bool  # the project has seen the commit as the ref's tip


@dataclass(eq=False)
class Run:
    """A run. `starters` requested it, and `push` has the pusher. A retry inherits `planned_at` and `is_old`."""

    id: str
    name: str
    project: Project
    pipeline: Pipeline
    planned_at: int
    is_old: bool  # it was planned before the upgrade
    starters: tuple[Person, ...] = ()
    owner: Person | None = None
    push: Push | None = None
    helpers: set[Person] = field(default_factory=set)  # users whose work the run includes; they may count as starters
    secrets: set[str] = field(default_factory=set)
    asked_with: dict[str, str] = field(default_factory=dict)  # secret values at the last approval request
    decisions: list[Decision] = field(default_factory=list)
    manual: ManualStart | None = None
    is_rollback: bool = False
    codes: tuple[Code, ...] = ()  # the steps at planning time
    addition: int = 0  # the project's `additions` when the run was created
    note: str = ""  # the input of a manual run
    is_untrusted: bool = False  # submitted as untrusted

    @property
    def environment(self) -> EnvironmentModel:
        return self.project.environments[self.pipeline.deploys]

    def is_current(self, values: dict[str, str]) -> bool:
        return all(values[name] == self.project.values[name] for name in self.secrets)


@dataclass(frozen=True)
class Execution:
    """One execution of a run's task on the agent, with the execution whose cache it restored."""

    run: Run
    codes: tuple[Code, ...]
    cache: Execution | None = None
    values: dict[str, str] = field(default_factory=dict)  # the secret values that the task received
    has_passed: bool = False

    @property
    def secrets(self) -> list[str]:
        return sorted({name for code in self.codes for name in code.secrets})
