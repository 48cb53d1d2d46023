"""End-to-end test of every pair of pipeline features: when combined, each must still behave as the manual describes.

The generated pipelines have three tasks: `first` sets an output, `make` does the work, and `use` runs after `make`. The
nightly run combines three features at a time.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support import nightly
from tests.support.cases import assert_none
from tests.support.e2e.fleets import a_fleet, connected
from tests.support.e2e.processes import ended, output_of
from tests.support.engine import require_engine
from tests.support.master.fakes import Api

FEATURES = {
    "retry": "the work fails at its first attempt, and `use` in the first run, which is retried",
    "matrix": "`make` has two legs",
    "dep": "the work is a registered action, to which the secret is bound",
    "async": "the work goes on in the background, beside a later step",
    "when": "a value of `first` lets the work run, and skips a step and a task",
    "artifacts": "`use` begins with the file that the work leaves",
    "cache": "the work keeps a file for later runs",
    "secrets": "the work prints a secret",
    "untrusted": "the runs are those of a stranger",
}
SECRET = "a-secret-of-pairs"
WORK = """
[ -e kept/file ] && cache=hit || cache=miss
mkdir -p kept out; touch kept/file; echo "made $PISTAGE_PARAM_LEG $PISTAGE_ATTEMPT" >out/file
echo "work $PISTAGE_PARAM_LEG $cache <${KEY:-}>"
[ "$PISTAGE_ATTEMPT" -ge %d ]
"""


class Pipeline:
    """The pipeline files for a combination of features, and the expected behavior of their runs."""

    def __init__(self, *features: str) -> None:
        self.name, self.has = " ".join(features), features.__contains__
        self.action, self.secret = f"Work of {self.name}", "-".join(features)
        self.legs = {f"make:{leg}": leg for leg in "ab"} if self.has("matrix") else {"make": "a"}
        self.attempts = 2 if self.has("retry") else 1

    def work(self, leg: str) -> dict[str, Any]:
        step: dict[str, Any] = {"image": "alpine", "run": WORK % self.attempts}
        step |= {"cache": {"paths": ["kept"], "key": f"of-{leg}"}} if self.has("cache") else {}
        return step | ({"secrets": {"KEY": self.secret}} if self.has("secrets") else {})

    def text_of_action(self) -> str:
        return json.dumps({"name": self.action, "with": {"leg": None}, "uses": {"main": [self.work("{{ .leg }}")]}})

    def text(self) -> str:
        has, leg = self.has, "{{ .matrix.leg }}" if self.has("matrix") else "a"
        steps = [({"dep": self.action} if has("dep") else self.work(leg)) | {"with": {"leg": leg}}]
        make: dict[str, Any] = {
            "needs": ["first"],
            "steps": steps,
            "retry": {"limit": 1, "backoff": {"initial": "10ms"}},
        }
        use: dict[str, Any] = {"needs": ["make"], "run": "echo use; cat in/file in/*/file 2>/dev/null || true"}
        uses = {"first": {"outputs": ["go"], "run": 'echo yes >"$PISTAGE_OUTPUTS/go"'}, "make": make, "use": use}
        if has("retry"):
            use["run"] += '\n[ "$PISTAGE_RUN_NUMBER" -gt 1 ]'
        if has("matrix"):
            make["matrix"] = {"leg": list(self.legs.values())}
        if has("when"):
            never = {"when": ".needs.first.outputs.go == 'no'", "image": "alpine", "run": "echo never"}
            steps[0]["when"] = ".needs.first.outputs.go == 'yes'"
            steps.append(never | {"env": {"FAULT": "{{ .needs.first.outputs.go + 1 }}"}, "secrets": {"GONE": "gone"}})
            uses["never"] = never | {"needs": ["first"]}
            use["needs"].append("never")
        if has("async"):
            steps[0]["async"] = True
            steps.append({"image": "alpine", "run": "true"})
        if has("artifacts"):
            make["artifacts"], use["files"] = {"out": "out/"}, {"in/": "make.out"}
        return json.dumps({"name": self.name, "image": "alpine", "retry": 0, "uses": uses})

    def refusal(self) -> str:
        """Return why the work is denied its secret, or "" if it gets the secret or needs none."""
        if self.has("secrets") and self.has("untrusted"):
            return "not for runs that are marked untrusted"
        return "gets a workspace" if all(map(self.has, ("secrets", "dep", "artifacts"))) else ""

    def printed_by(self, leg: str, *, is_first: bool) -> str:
        is_hit = self.has("cache") and not is_first and not self.has("untrusted")
        return f"work {leg} {'hit' if is_hit else 'miss'} <{'***' * self.has('secrets')}>\n" * self.attempts

    def used(self) -> str:
        return "use\n" + "".join(f"made {leg} {self.attempts}\n" for leg in self.legs.values() if self.has("artifacts"))


async def check_run(api: Api, pipeline: Pipeline, run_id: str, *, is_first: bool, state: str) -> dict[str, Any]:
    run = await ended(api, run_id)
    tasks = {task["name"]: task for task in run["tasks"]}
    assert run["is_untrusted"] is pipeline.has("untrusted")
    if refusal := pipeline.refusal():
        assert (run["state"], tasks["use"]["state"]) == ("failed", "skipped")
        assert all(refusal in tasks[name]["reason"] for name in pipeline.legs), tasks
        assert await output_of(api, run_id) == b""
        return run
    assert run["state"] == state, [(name, task["state"], task["reason"]) for name, task in tasks.items()]
    for name, leg in pipeline.legs.items():
        assert len(tasks[name]["attempts"]) == pipeline.attempts
        assert (await output_of(api, run_id, task=name)).decode() == pipeline.printed_by(leg, is_first=is_first)
    assert (await output_of(api, run_id, task="use")).decode() == pipeline.used()
    assert tasks.get("never", {"state": "skipped"})["state"] == "skipped"
    return run


async def check(api: Api, pipeline: Pipeline) -> None:
    async def call(method: str, path: str, **given: Any) -> Any:
        status, answer = await api.call(method, f"/api/v1/{path}", **given)
        assert status < 300, answer
        return answer

    await call("PUT", f"actions/{pipeline.action}?untrusted=1", data=pipeline.text_of_action().encode())
    rule = {"value": SECRET, "actions": [pipeline.action] * pipeline.has("dep")}
    await call("PUT", f"secrets/{pipeline.secret}", json=rule)
    body = {"definition": pipeline.text(), "untrusted": pipeline.has("untrusted")}
    first = (await call("POST", "runs", json=body))["id"]
    await check_run(api, pipeline, first, is_first=True, state="failed" if pipeline.has("retry") else "succeeded")
    if pipeline.has("retry"):
        again = await call("POST", f"runs/{first}/retry", json={"failed": True})
        run = await check_run(api, pipeline, again["id"], is_first=True, state="succeeded")
        kept = {task["name"] for task in run["tasks"] if task["kept_from"] == first}
        assert kept == {"first", *(() if pipeline.refusal() else pipeline.legs)}
    if pipeline.has("cache"):
        await check_run(api, pipeline, (await call("POST", "runs", json=body))["id"], is_first=False, state="succeeded")


@pytest.fixture(params=["sandbox", *nightly.only(pytest.param("docker", marks=pytest.mark.engine), "host")])
async def api(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Api]:
    socket = require_engine().removeprefix("unix://") if request.param == "docker" else ""
    make_key_file(tmp_path / "key")
    async with a_fleet(tmp_path, master_flags=("--cluster-key-file", str(tmp_path / "key")), socket=socket) as made:
        fleet, api = made
        fleet.start_agent("--slots", "4", *(("--ignore-images",) * (request.param == "sandbox")), runtime=request.param)
        await connected(api, "agent")
        yield api


async def test_combined_features_behave_as_they_do_alone(api: Api) -> None:
    pipelines = [Pipeline(*features) for features in combinations(FEATURES, nightly.seeds(2, 3))]
    room = asyncio.Semaphore(6)

    async def in_turn(pipeline: Pipeline) -> None:
        async with room:
            await check(api, pipeline)

    ends = await asyncio.gather(*(in_turn(pipeline) for pipeline in pipelines), return_exceptions=True)
    assert_none(f"{one.name}: {end!r}" for one, end in zip(pipelines, ends, strict=True) if end is not None)
