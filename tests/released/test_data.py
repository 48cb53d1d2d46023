"""Tests of upgrading from every earlier release, using data directories that those releases wrote.

This version must read their data intact, and continue their interrupted runs.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.released.comparison import missing
from tests.released.forge import BILLING, WEBSITE
from tests.released.record import PRODUCTION_ROUTE, REPOSITORY_ROUTE, Cluster, answers, until, wait_for_runs
from tests.released.record_group import Group
from tests.support.e2e.upgrade.releases import LAST_RELEASE

HERE = Path(__file__).parent
# Records of one master and of three masters.
SINGLE_MASTERS = sorted(HERE.glob("data-*.tar.gz"))
ARCHIVES = [*SINGLE_MASTERS, *sorted(HERE.glob("group-*.tar.gz"))]
# Every format opens by day. The groups of the releases between the first and the last are variants.
pytestmark = pytest.mark.by_day(
    *SINGLE_MASTERS, HERE / "group-fdf35c0.tar.gz", HERE / f"group-{LAST_RELEASE.commit}.tar.gz"
)
#: Keys whose values change while a cluster runs, or are prose that may be reworded.
PASSING = {
    "applied_index",
    "next",
    "is_connected",
    "last_seen",
    "clock_offset_ms",
    "waiting",
    "info",
    "summary",
    "description",
}
#: Changing keys of a notification, a repository and a project, each recognized by one of its keys. `used` changes
#: because caches expire.
PASSING_BESIDE = {
    "tries": {"state", "tries", "status", "reason", "due_at", "ended_at"},
    "was_read": {"unposted"},
    "is_configured": {"used"},
}
#: The schema of the keys whose defaults 0.8.0 has changed. The changelog has the upgrade steps.
CHANGED_DEFAULTS = re.compile(
    r"/openapi\.json\.\S+\.(cache\.properties\.fallback\.(default|examples\[0\])|reports\.properties\.strict\.default):"
)


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.gz"))
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Start this version on the recorded data. All tests share the cluster, so only the first sees it unchanged."""
    tmp_path = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "-xzf", request.param, "--no-same-owner"], cwd=tmp_path, check=True)
    kind = Group if request.param.name.startswith("group-") else Cluster
    opened = kind([sys.executable, "-m", "pistage"], tmp_path)
    try:
        opened.start()
        yield opened
    finally:
        opened.close()


def lasting(value: Any) -> Any:
    """Return a response without its changing values, and without the predefined actions that each version ships."""
    match value:
        case {"outcome": "missed"}:  # an occurrence of a schedule after the recording
            return None
        case dict():
            passing = PASSING.union(*(keys for key, keys in PASSING_BESIDE.items() if key in value))
            return {key: lasting(inner) for key, inner in value.items() if key not in passing}
        case list():
            return [lasting(one) for one in value if not _is_of_today(one)]
        case _:
            return value


def _is_of_today(item: Any) -> bool:
    return isinstance(item, dict) and bool(item.get("is_predefined") or item.get("outcome") == "missed")


def with_task_inline(text: str) -> str:
    """Return the OpenAPI document with the reference to the task schema replaced by the equivalent inline schema."""
    document = json.loads(text)
    schemas = document.get("components", {}).get("schemas", {})
    uses = schemas.get("JsonDefinition.definition", {}).get("properties", {}).get("uses", {})
    if reference := uses.get("additionalProperties", {}).get("$ref"):
        uses["additionalProperties"] = schemas[reference.rpartition("/")[2]]
    return json.dumps(document)


def test_every_api_response_matches_the_one_recorded_from_the_release(cluster: Cluster) -> None:
    before = json.loads((cluster.directory / "answers.json").read_text())
    today = answers(cluster)
    assert len(before) > 40
    for version in (before, today):
        version["/openapi.json"] = with_task_inline(version["/openapi.json"])
    wrong = []
    for path, old in before.items():
        if path.endswith("/logs"):
            wrong += missing(old, today[path], path)
        else:
            wrong += missing(lasting(json.loads(old)), lasting(json.loads(today[path])), path)
    wrong = [one for one in wrong if not CHANGED_DEFAULTS.match(one)]
    assert wrong == [], "\n".join(wrong)


def test_interrupted_run_continues_to_completion(cluster: Cluster) -> None:
    cluster.start_agent()
    run = next(run for run in cluster.json("GET", "/api/v1/runs")["items"] if run["name"] == "goes on")
    cluster.reaches(run, "succeeded")
    tasks = cluster.json("GET", f"/api/v1/runs/{run['id']}")["tasks"]
    assert [(task["name"], task["state"], len(task["attempts"])) for task in tasks] == [
        ("first", "succeeded", 1),
        ("second", "succeeded", 2),
        ("third", "succeeded", 1),
    ]


def test_stored_secrets_and_artifacts_are_readable(cluster: Cluster) -> None:
    if not cluster.key.exists():
        return  # a release without secrets and artifacts
    cluster.start_agent()
    run = cluster.run("with files")
    cluster.reaches(run, "succeeded")
    assert b"opens with " in cluster.get(f"/api/v1/runs/{run['id']}/logs", Accept="application/octet-stream")
    stored = next(run for run in cluster.json("GET", "/api/v1/runs?name=with+files")["items"][1:])
    listed = cluster.json("GET", f"/api/v1/runs/{stored['id']}/artifacts/make:one/made")
    assert cluster.get(f"/api/v1/runs/{stored['id']}/artifacts/make:one/made/one.txt").count(b"\n") == 2000, listed


def test_only_unposted_commit_statuses_are_posted(cluster: Cluster) -> None:
    if (forge := cluster.forge) is None:
        return  # a release without repositories
    recorded = json.loads(json.loads((cluster.directory / "answers.json").read_text())[REPOSITORY_ROUTE])
    commit = recorded["head"]["commit"]
    assert (len(forge.saved_statuses), commit in forge.saved_statuses) == (4, False)
    until(lambda: forge.states(commit) == {"Pistage/ci": "success", "Pistage/lint": "success"})
    until(lambda: cluster.json("GET", REPOSITORY_ROUTE)["unposted"] == [])
    assert forge.kept.statuses.keys().isdisjoint(forge.saved_statuses)


def test_new_push_runs_without_rerunning_known_refs(cluster: Cluster) -> None:
    if (forge := cluster.forge) is None:
        return  # a release without repositories

    def runs() -> dict[str, tuple[str, str]]:
        listed = cluster.json("GET", "/api/v1/runs?repository=shop/prices")["items"]
        return {f"{run['name']}#{run['number']}": (run["git"]["commit"], run["state"]) for run in listed}

    before = runs()
    assert len(before) == 9
    cluster.start_agent()
    forge.deliver_to(cluster.url)
    commit = forge.push({"later.txt": "later\n"})
    until(lambda: forge.states(commit) == {"Pistage/ci": "success", "Pistage/lint": "success"})
    cluster.reaches(cluster.json("POST", "/api/v1/schedules/shop%2Fprices%2Fnightly/run"), "succeeded")
    new = ("shop/prices/CI#7", "shop/prices/Lint#3", "shop/prices/Nightly#2")
    assert runs() == before | dict.fromkeys(new, (commit, "succeeded"))


def test_recorded_preview_is_retired_when_its_pull_request_is_closed(cluster: Cluster) -> None:
    if (forge := cluster.forge) is None or not forge.website.pulls:
        return  # a release without previews
    cluster.start_agent()
    forge.deliver_to(cluster.url)
    forge.close_pull_request(2, path=WEBSITE)
    wait_for_runs(cluster, WEBSITE, 7)
    newest = cluster.json("GET", f"/api/v1/runs?repository={WEBSITE}")["items"][0]
    assert b"down\n" in cluster.get(f"/api/v1/runs/{newest['id']}/logs", Accept="application/octet-stream")


def test_recorded_pause_holds_a_deployment_until_it_is_resumed(cluster: Cluster) -> None:
    if (forge := cluster.forge) is None or not forge.billing.pulls:
        return  # a release without pauses
    cluster.start_agent()
    forge.deliver_to(cluster.url)
    commit = forge.push({"version": "3\n"}, path=BILLING)
    until(lambda: cluster.runs_of(commit))
    route = f"/api/v1/runs/{cluster.runs_of(commit)[0]['id']}"
    until(lambda: b"paused by a rollback" in cluster.get(route))
    cluster.json("POST", f"{PRODUCTION_ROUTE}/resume", {})
    wait_for_runs(cluster, BILLING, 6)
    assert b"shipped 3\n" in cluster.get(f"{route}/logs", Accept="application/octet-stream")


def test_unchanged_deployment_stays_one_release_and_an_old_one_can_be_restored(cluster: Cluster) -> None:
    """The deployment has a pipe, so its new plans differ from the recorded ones."""
    if (forge := cluster.forge) is None or not cluster.archive.exists():
        return  # a release before 0.7.0

    def releases() -> list[int]:
        return [one["release"] for one in cluster.json("GET", PRODUCTION_ROUTE)["history"] if one["begun_at"]]

    cluster.start_agent()
    forge.push({"version": "2\n"}, path=BILLING)
    wait_for_runs(cluster, BILLING, 7)
    again, third, _rollback, second, _first = releases()
    assert again == second != third
    first = cluster.json("GET", f"/api/v1/runs?repository={BILLING}")["items"][-1]
    rollback = cluster.json("POST", f"{PRODUCTION_ROUTE}/rollback", {"to": first["id"]})
    cluster.reaches(rollback, "succeeded")
    assert b"shipped 1\n" in cluster.get(f"/api/v1/runs/{rollback['id']}/logs", Accept="application/octet-stream")


def test_retry_keeps_the_rules_of_its_release_and_a_new_run_gets_the_current_ones(cluster: Cluster) -> None:
    recorded = cluster.json("GET", "/api/v1/runs?name=hides+failures")["items"]
    if not recorded:
        return  # a release before 0.7.0
    cluster.start_agent()
    cluster.reaches(cluster.json("POST", f"/api/v1/runs/{recorded[0]['id']}/retry", {}), "succeeded")
    cluster.reaches(cluster.json("POST", "/api/v1/schedules/tolerated/run"), "succeeded")
    cluster.reaches(cluster.run("hides failures"), "failed")
