"""Models of the commits of a service: its pipeline, and the version that it deploys."""

from __future__ import annotations

import json
from dataclasses import dataclass
from random import Random

#: The environment of each deploying task, and of each test of a deployment.
DEPLOYS = {"stage": "staging", "ship": "production"}
TESTS = {"soak": "staging", "smoke": "production"}
RUN_TIMEOUT_S = 120
_SMOKES: dict[str, dict[str, object]] = {
    "run": {"run": "check"},
    "wait": {"wait": "30s"},
    "probe": {"wait": {"every": "10s", "timeout": "1h"}, "run": "check"},
}


@dataclass(frozen=True)
class ServiceContents:
    """The tree of a commit. The task `test` fails on a `version` that starts with `red`."""

    version: str
    smoke: str  # a key of `_SMOKES`, or "" for no test of production
    has_staging: bool
    is_gated: bool
    has_timeout: bool

    @property
    def tasks(self) -> dict[str, dict[str, object]]:
        tasks: dict[str, dict[str, object]] = {"test": {"run": "check"}}
        if self.has_staging:
            tasks["stage"] = {"needs": "test", "deploys": DEPLOYS["stage"], "run": "deploy"}
            tasks["soak"] = {"needs": "stage", "wait": "30s"}
        tasks["ship"] = {"needs": list(tasks)[-1], "deploys": DEPLOYS["ship"], "run": "deploy"}
        if self.is_gated:
            tasks["ship"]["approve"] = True
        if self.smoke:
            tasks["smoke"] = {"needs": "ship", **_SMOKES[self.smoke]}
        return tasks

    @property
    def is_good(self) -> bool:
        return not self.version.startswith("red")

    def texts(self) -> dict[str, str]:
        pipeline = {"on": {"push": "main"}, "image": "alpine", "retry": 0, "tasks": self.tasks}
        timeout = {"run_timeout": f"{RUN_TIMEOUT_S}s"} if self.has_timeout else {}
        return {".pistage/ci.yaml": json.dumps(pipeline | timeout), "version": self.version}


def first_contents(rng: Random, name: str, *, is_plain: bool) -> ServiceContents:
    """Generate the first commit of a service. A plain one has no task after its deployment, and no approval."""
    return ServiceContents(
        version=f"{name} 0",
        smoke="" if is_plain else rng.choice(list(_SMOKES)),
        has_staging=not is_plain and rng.random() < 0.4,
        is_gated=not is_plain and rng.random() < 0.25,
        has_timeout=rng.random() < 0.5,
    )
