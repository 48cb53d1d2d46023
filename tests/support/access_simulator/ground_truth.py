"""The ground truth: the users, and who wrote, pushed and approved what. None of it comes from Pistage."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

RANKS = ("visitor", "viewer", "runner", "editor", "admin", "operator")
REPOSITORY, MAIN, AUDIENCE = "shop/app", "refs/heads/main", "cloud"
TOKEN_WRITE = ["contents"]  # what admins let provider tokens write
SHARED = ""  # the scope of an environment that all repositories of a project use
LEAP_DAY = {"cron": "0 0 29 2 *"}
_OF_MAIN = {"repositories": [REPOSITORY], "branches": ["main"]}
#: The secrets that each project starts with, and their rules.
RULES: dict[str, dict[str, Any]] = {
    "plain": {},
    "of-repository": {"repositories": [REPOSITORY]},
    "of-main": _OF_MAIN,
    "of-release": {"actions": ["Release"]},
    "gated": {"approved_by": ["role:runner"]},
    "gated-main": _OF_MAIN | {"approved_by": ["role:runner"]},
}
#: For each of these secrets, the registry `NAME.test` has a stored login for pushes, with the same rule and value.
PUSH_RULES = tuple(name for name, rule in RULES.items() if "actions" not in rule)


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
    creator: Person | None = None  # the user who created this service account's token
    names: set[str] = field(default_factory=set)  # all names ever used, in Pistage or at the provider

    def __post_init__(self) -> None:
        self.names.add(self.name)

    @property
    def with_creator(self) -> tuple[Person, ...]:
        """Return everyone who acts through this person's token."""
        return (self,) if self.creator is None else (self, self.creator)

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
    token: str = ""  # the permission that its provider token asks for, such as "issues=write"

    def written(self) -> dict[str, Any]:
        step: dict[str, Any] = {"run": f"echo code-{self.number}"}
        step |= {"secrets": {f"KEY{at}": name for at, name in enumerate(self.secrets)}} if self.secrets else {}
        step |= {"id_tokens": {"IDENTITY": {"audience": AUDIENCE}}} if self.wants_identity else {}
        step |= {"provider_token": {"permissions": dict([self.token.split("=")])}} if self.token else {}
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
    engine: str = ""  # "build" adds a first step that builds an image; "docker" adds `docker: true`
    pushes: str = ""  # one of `PUSH_RULES`: a build before the own step pushes with that login

    def written(self) -> dict[str, Any]:
        steps = [*([{"dep": self.action}] if self.action else []), *([self.own.written()] if self.own else [])]
        steps = [{"build": True}, *steps] if self.engine == "build" else steps
        if self.pushes:
            steps.insert(-1, {"build": {"tags": [f"{self.pushes}.test/app"], "push": True}, "may_fail": True})
        approve = {"approve": {"self": self.approve == "self"}} if self.approve else {}
        task = {"steps": steps} | approve | ({"deploys": self.deploys} if self.deploys else {})
        task |= {"reuse": True} if self.reuse else {}
        task |= {"docker": True} if self.engine == "docker" else {}
        return {"name": "Ship", "image": "busybox", "retry": 0, "uses": {"deploy": task}}

    def texts(self) -> dict[str, str]:
        """Return the files of a commit that contains this pipeline."""
        written = self.written() | {"on": ["push", "pull_request", "tag"], "schedule": LEAP_DAY}
        # An action with a checkout is not isolated.
        written["uses"]["deploy"]["checkout"] = self.own is not None and self.reuse != "nothing"
        if self.manual:
            written |= {"on": [*written["on"], "manual"], "inputs": {"note": {"default": ""}}}
        if self.manual == "script":
            written["uses"]["deploy"]["steps"][-1]["run"] += " {{ .note }}"
        if self.reuse:  # the branch of a pull request starts no run
            written["on"] = dict.fromkeys(written["on"], True) | {"push": "!change-*"}
        return {".pistage/ci.yaml": json.dumps(written)}


@dataclass(eq=False)
class Push:
    """A ref update at the Git provider, or a pull request opened from a fork."""

    ref: str
    commit: str
    pipeline: Pipeline
    by: Person
    login: str  # the pusher's login at that time
    repository: str
    repository_id: int
    number: int  # earlier pushes to the repository's path
    deletions: int  # earlier deletions of `main`
    is_fork: bool = False
    was_head: bool = True  # false if the ref never pointed to this commit
    helpers: list[Person] = field(default_factory=list)  # other users whose work the push includes
    known_in: set[str] = field(default_factory=set)  # projects that could identify the pusher
    #: The authors of the pull requests in a merge queue's batch, each with the projects that could identify them.
    authors: dict[Person, set[str]] = field(default_factory=dict)


@dataclass(frozen=True)
class DeploymentRule:
    """An environment's rule: repository ids by path, ref patterns (all refs, if empty), and approvers."""

    repositories: dict[str, int]
    refs: tuple[str, ...] = ()
    approvers: tuple[str, ...] = ()

    def allows_ref(self, ref: str) -> bool:
        return not self.refs or any(fnmatchcase(ref, one) for one in self.refs)

    def has_approver(self, who: Person, project: Project) -> bool:
        """Return whether a user is among the approvers, by name or by role. Removal does not undo an approval."""
        roles = RANKS[: RANKS.index(who.roles.get(project.name, "visitor")) + 1]
        return not {*who.names, *(f"role:{one}" for one in roles)}.isdisjoint(self.approvers)


@dataclass(eq=False)
class EnvironmentModel:
    """A deployment environment. An environment that is removed and created again is another object."""

    scope: str
    name: str
    rule: DeploymentRule | None = None
    is_frozen: bool = False
    let_through: set[str] | None = None  # after a rollback: the ids of the runs that may pass its pause
    is_used: bool = False  # an admin has configured it, or a deployment has taken its lock
    has_main: bool = False  # the default branch has certainly deployed here
    may_have_main: bool = False  # also counts refs that a rule allowed, and former default branches
    repositories: set[str] = field(default_factory=set)  # those whose runs have taken its lock
    holders: list[Run] = field(default_factory=list)  # the deployments that took the lock
    started: list[Run] = field(default_factory=list)  # the deployments that started a step, in order
    successes: set[Run] = field(default_factory=set)


@dataclass(eq=False)
class AddedRepository:
    """What a project could know about the repository at one path. Pushes are identified by their `number`."""

    id: int = 0
    additions: int = 0  # how often the repository was added
    pushes_before: int = 0  # the first push after the repository was added
    renewed_before: int = 0  # the first push after `main` was renewed
    polled_mains: set[int] = field(default_factory=set)  # the `deletions` of each `main` polled since the renewal
    seen_mains: set[int] = field(default_factory=set)  # those of `polled_mains` whose end the project must notice
    #: By branch, the first push after the last poll at which the branch may have been suspended.
    doubted_before: dict[str, int] = field(default_factory=dict)
    impostors: set[Push] = field(default_factory=set)  # pushes to a recreated `main` that no renewal covers

    def is_impostor(self, push: Push) -> bool:
        """Return whether a push went to another `main` than the one that an admin has vouched for."""
        return push in self.impostors or (push.ref == MAIN and any(one < push.deletions for one in self.seen_mains))


@dataclass(eq=False)
class Project:
    """A project. `rules`, `values`, `bound` and `owners` are indexed by the name of a secret."""

    name: str
    is_strict: bool = False
    repositories: defaultdict[str, AddedRepository] = field(default_factory=lambda: defaultdict(AddedRepository))
    rules: dict[str, dict[str, Any]] = field(default_factory=lambda: dict(RULES))
    values: dict[str, str] = field(default_factory=dict)
    bound: dict[str, tuple[int, int]] = field(default_factory=dict)  # the repository's `id` and `additions`
    owners: dict[str, EnvironmentModel] = field(default_factory=dict)
    actions: dict[str, Code] = field(default_factory=dict)
    schedule: tuple[Person, Pipeline] | None = None
    environments: dict[tuple[str, str], EnvironmentModel] = field(default_factory=dict)  # by scope and name

    def environment(self, name: str, repository: str = REPOSITORY) -> EnvironmentModel:
        """Return the environment that a repository means by a name: the shared one, or else its own."""
        key = (SHARED if (SHARED, name) in self.environments else repository, name)
        return self.environments.setdefault(key, EnvironmentModel(*key))


@dataclass(frozen=True)
class Decision:
    """An approval, with the facts at the time it was given."""

    by: Person
    values: dict[str, str]
    knows_pusher: bool
    is_outsider: bool  # the approver has no connection to the run
    request: int  # the run's `requests`
    is_only_approver: bool = False  # the environment's rule named nobody else


@dataclass(frozen=True)
class ManualStart:
    """The facts about a manual run's commit at the time of the request."""

    is_on_ref: bool
    was_seen: bool  # the project has seen the commit as the ref's tip


@dataclass(eq=False)
class Run:
    """A run. `starters` requested it, and `push` has the pusher. A retry inherits the event numbers and `is_old`."""

    id: str
    name: str
    project: Project
    pipeline: Pipeline
    created_at: int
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
    holders_before: int = 0  # for a rollback: how many deployments had taken the lock when it was requested
    was_ready: bool = False  # its deployment has waited only for the environment
    was_approved: bool = False  # a second person has approved the deployment that this rollback repeats
    codes: tuple[Code, ...] = ()  # the steps at planning time
    addition: int = 0  # the repository's `additions` when the run was created
    note: str = ""  # the input of a manual run
    is_untrusted: bool = False  # submitted as untrusted
    is_of_webhook: bool = False  # an unknown sender caused it
    requests: int = 0  # how often a deployment has asked for approval
    locked: EnvironmentModel | None = None  # the environment whose lock it took

    @property
    def repository(self) -> str:
        return REPOSITORY if self.push is None else self.push.repository

    @property
    def cause(self) -> Push | None:
        """Return the push whose users count as starters. A rollback has only the user who asked for it."""
        return None if self.is_rollback else self.push

    @property
    def environment(self) -> EnvironmentModel:
        return self.locked or self.project.environment(self.pipeline.deploys, self.repository)

    @property
    def rule(self) -> DeploymentRule | None:
        """Return the current rule of the environment that the run deploys to, if any."""
        return self.environment.rule if self.pipeline.deploys else None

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
    was_ready: bool = False  # its deployment has waited only for the environment
    was_approved: bool = False  # by a second person, as far as the webhooks had named the pushers when it ran

    @property
    def secrets(self) -> list[str]:
        return sorted({name for code in self.codes for name in code.secrets})
