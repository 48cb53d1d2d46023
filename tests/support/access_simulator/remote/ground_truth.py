"""The working trees and runs of a history. None of it comes from Pistage."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

from tests.support.access_simulator.ground_truth import AUDIENCE, LEAP_DAY, REPOSITORY, Person, Project

PATHS = (REPOSITORY, "shop/api")
FILE = ".pistage/ci.yaml"
#: The secret, the action and the registry that untrusted runs may use.
OPEN = "open"
SECRETS: dict[str, dict[str, Any]] = {
    OPEN: {"untrusted": True},
    "closed": {},
    "bound": {"repositories": list(PATHS)},
    "open-bound": {"repositories": list(PATHS), "untrusted": True},
    "open-main": {"repositories": list(PATHS), "branches": ["main"], "untrusted": True},
    "provider-token": {"untrusted": True},
}


@dataclass(frozen=True)
class Tree:
    """The files of a commit or a working tree: a source file, and a pipeline with one task."""

    source: int = 0
    name: str = "CI"
    secret: str = ""
    is_optional: bool = False  # the step also runs without its secret
    token: str = ""  # the key that requests one: "id_tokens" or "provider_token"
    registry: str = ""
    action: str = ""
    deploys: bool = False
    builds: bool = False
    waits: bool = False  # for another pipeline's runs
    has_cache: bool = False
    reuses: bool = False
    overflow: str = ""  # of the concurrency group that all such trees name

    @property
    def is_open(self) -> bool:
        """Return whether an untrusted run may do all that the task asks for."""
        is_granted = self.secret in {"", OPEN} or self.is_optional
        return is_granted and self.action in {"", OPEN} and not (self.token or self.deploys or self.waits)

    def texts(self) -> dict[str, str]:
        pipeline: dict[str, Any] = {"name": self.name, "on": ["push", "pull_request"], "schedule": LEAP_DAY}
        pipeline |= {"image": f"{self.registry}.test/tools" if self.registry else "busybox", "retry": 0}
        pipeline |= {"notify": "chat", "tasks": {"work": self._task()}}
        if self.overflow:
            pipeline["concurrency"] = {"group": "one", "overflow": self.overflow}
        return {FILE: json.dumps(pipeline), "src/code": str(self.source)}

    def _task(self) -> dict[str, Any]:
        steps = [{"build": True}] * self.builds + [{"dep": self.action}] * bool(self.action)
        keys = {
            "steps": [*steps, self._step()],
            "deploys": self.deploys and "production",
            "wait": self.waits and {"runs": [f"{REPOSITORY}/CI"], "timeout": "1h"},
            "reuse": self.reuses and {"paths": ["src"]},
            "concurrency": self.overflow == "queue" and not self.deploys and "database",
        }
        return {key: value for key, value in keys.items() if value}

    def _step(self) -> dict[str, Any]:
        keys = {
            "run": "echo work",
            "secrets": self.secret and {"KEY": {"name": self.secret, "optional": self.is_optional}},
            "id_tokens": self.token == "id_tokens" and {"IDENTITY": {"audience": AUDIENCE}},
            "provider_token": self.token == "provider_token" and {"permissions": {"contents": "read"}},
            "cache": self.has_cache and {"paths": ["/opt/tools"], "key": "tools"},
        }
        return {key: value for key, value in keys.items() if value}


@dataclass(frozen=True)
class Scope:
    """Who a run works for: a ref of a repository, or with `user` that user's remote runs of the repository.

    With both, it is a retry of that user's tree that shares nothing, and `ref` is unique.
    """

    project: Project
    path: str
    addition: int  # how often the repository had been added to the project
    ref: str = ""
    user: Person | None = None

    def __str__(self) -> str:
        return f"{self.user.name if self.user else self.ref} in {self.path} ({self.addition}) of {self.project.name}"

    def of_ref(self, ref: str) -> Scope:
        return Scope(self.project, self.path, self.addition, ref)


@dataclass(eq=False)
class Started:
    """A run of a push, of a fork or of a working tree."""

    id: str
    name: str
    scope: Scope
    tree: Tree
    is_fresh: bool = False
    is_retry: bool = False
    original_id: str = ""  # for a retry, the first run in its chain of retries
    was_assigned: bool = False
    has_passed: bool = False

    @property
    def is_remote(self) -> bool:
        return self.scope.user is not None

    def __str__(self) -> str:
        return f"the {'retry' if self.is_retry else 'run'} of {self.scope}"
