"""What released versions stored opens whole, and what was at work when they stopped goes on."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.released.record import REPOSITORY_ROUTE, Cluster, answers, until
from tests.released.record_group import Group

HERE = Path(__file__).parent
ARCHIVES = sorted([*HERE.glob("data-*.tar.gz"), *HERE.glob("group-*.tar.gz")])  # of one master, and of three
#: What changes while a cluster runs, or is said to people in words of today.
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
#: Messages that editors show for a wrong definition. Their words may change, but they must still be there.
REWORDED = re.compile(r"\.(errorMessage|patternErrorMessage)$")
#: The same of a notice, a repository and a project, each known by a key that it has. Caches expire, so `used` passes.
PASSING_BESIDE = {
    "tries": {"state", "tries", "status", "reason", "due_at", "ended_at"},
    "was_read": {"unposted"},
    "is_configured": {"used"},
}


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.gz"))
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """For all tests here, of which the first looks at what nobody has changed yet."""
    tmp_path = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "-xzf", request.param, "--no-same-owner"], cwd=tmp_path, check=True)
    kind = Group if request.param.name.startswith("group-") else Cluster
    opened = kind([sys.executable, "-m", "pistage"], tmp_path)
    try:
        opened.start()
        yield opened
    finally:
        opened.close()


#: A definition may have to say less than before, and may say it in more forms.
REQUIRED_OF_DEFINITIONS = re.compile(r"components\.schemas\.JsonDefinition\..*\.required$")
TYPES_IN_DEFINITIONS = re.compile(r"components\.schemas\.JsonDefinition\..*\.type$")

#: Fields that an answer always has: there may be more. What requests must have is in schemas of the names left out.
FIELDS_OF_ANSWERS = re.compile(r"components\.schemas\.(?!JsonDefinition\.|\w+Body\.)\w+\.required$")
#: A new feature brings a new choice, which only those meet who use it.
CHOICES = re.compile(r"^/openapi\.json\..*\.enum$")
#: There is a rule for each type of input, so a new type adds one at the end.
RULES_OF_INPUTS = re.compile(r"components\.schemas\.JsonDefinition\.input\..*allOf$")
#: Patterns of definitions, each with the one that replaced it and accepts more.
WIDENED = {
    r"^/|\{[{%]": r"\S",  # workdir
    "^(?:push|tag|pull_request)$": "^(?:push|tag|pull_request|manual)$",
}
#: None of these is required, so there may be more, too.
QUERY_OF_A_PATH = re.compile(r"\.paths\.[^.]+\.parameters$")


def lasting(value: Any) -> Any:
    """An answer without what passes, and without what is shipped with each version."""
    match value:
        case {"outcome": "missed"}:  # a time of a schedule that came after the recording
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


def missing(old: Any, new: Any, where: str = "") -> list[str]:
    """What the old answer has and the new one lacks, or says otherwise; a new answer may say more."""
    match old, new:
        case list(), list() | "nothing" if REQUIRED_OF_DEFINITIONS.search(where):
            return [f"{where}: {key} is required" for key in ([] if new == "nothing" else new) if key not in old]
        case str() | list(), list() if TYPES_IN_DEFINITIONS.search(where):
            return [f"{where}: {kind} is gone" for kind in ([old] if isinstance(old, str) else old) if kind not in new]
        case dict(), dict():
            is_wider = (str(old.get("pattern")), str(new.get("pattern"))) in WIDENED.items()
            keys = [key for key in old if not (is_wider and key in {"pattern", "patternErrorMessage"})]
            return [line for key in keys for line in missing(old[key], new.get(key, "nothing"), f"{where}.{key}")]
        case list(), list() if any(one.search(where) for one in (FIELDS_OF_ANSWERS, QUERY_OF_A_PATH, CHOICES)):
            return [f"{where}: {field} is gone" for field in old if field not in new]
        case list(), list() if len(old) == len(new) or (len(old) < len(new) and RULES_OF_INPUTS.search(where)):
            return [line for n in range(len(old)) for line in missing(old[n], new[n], f"{where}[{n}]")]
        case _:
            is_reworded = REWORDED.search(where) and isinstance(new, str) and new not in {"", "nothing"}
            return [] if old == new or is_reworded else [f"{where}: was {old!r}, is {new!r}"]


def with_task_inline(text: str) -> str:
    """The API's document with the schema of a task in place of the reference to it, which means the same."""
    document = json.loads(text)
    schemas = document.get("components", {}).get("schemas", {})
    uses = schemas.get("JsonDefinition.definition", {}).get("properties", {}).get("uses", {})
    if reference := uses.get("additionalProperties", {}).get("$ref"):
        uses["additionalProperties"] = schemas[reference.rpartition("/")[2]]
    return json.dumps(document)


def test_every_answer_is_as_it_was(cluster: Cluster) -> None:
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
    assert wrong == [], "\n".join(wrong)


def test_a_run_that_was_at_work_goes_on_to_its_end(cluster: Cluster) -> None:
    cluster.start_agent()
    run = next(run for run in cluster.json("GET", "/api/v1/runs")["items"] if run["name"] == "goes on")
    cluster.reaches(run, "succeeded")
    tasks = cluster.json("GET", f"/api/v1/runs/{run['id']}")["tasks"]
    assert [(task["name"], task["state"], len(task["attempts"])) for task in tasks] == [
        ("first", "succeeded", 1),
        ("second", "succeeded", 2),
        ("third", "succeeded", 1),
    ]


def test_a_stored_secret_opens_and_stored_files_are_found(cluster: Cluster) -> None:
    if not cluster.key.exists():
        return  # a release without them
    cluster.start_agent()
    run = cluster.run("with files")
    cluster.reaches(run, "succeeded")
    assert b"opens with " in cluster.get(f"/api/v1/runs/{run['id']}/logs", Accept="application/octet-stream")
    stored = next(run for run in cluster.json("GET", "/api/v1/runs?name=with+files")["items"][1:])
    listed = cluster.json("GET", f"/api/v1/runs/{stored['id']}/artifacts/make:one/made")
    assert cluster.get(f"/api/v1/runs/{stored['id']}/artifacts/make:one/made/one.txt").count(b"\n") == 2000, listed


def test_statuses_that_the_forge_lacks_are_posted_and_no_others(cluster: Cluster) -> None:
    if (forge := cluster.forge) is None:
        return  # a release without repositories
    recorded = json.loads(json.loads((cluster.directory / "answers.json").read_text())[REPOSITORY_ROUTE])
    commit = recorded["head"]["commit"]
    assert (len(forge.saved_statuses), commit in forge.saved_statuses) == (4, False)
    until(lambda: forge.states(commit) == {"Pistage/ci": "success", "Pistage/lint": "success"})
    until(lambda: cluster.json("GET", REPOSITORY_ROUTE)["unposted"] == [])
    assert forge.kept.statuses.keys().isdisjoint(forge.saved_statuses)


def test_a_push_runs_and_moves_the_schedule_of_a_file_and_known_heads_do_not_run_again(cluster: Cluster) -> None:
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
