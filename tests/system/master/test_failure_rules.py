"""By default, failed tests, a missing artifact, a stale cache and a skipped gate never end green. With a real agent."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.core.commands import versions
from tests.support.cases import each
from tests.support.core.definition.documents import plan_of, refused
from tests.support.master.fakes import Api
from tests.support.master.reuse import Ended, a_cluster, a_site, run, started

HEAD = "name: a\nretry: 0\ntasks:\n"
FAILED = """{run: 'echo ''<testsuite><testcase name="a"><failure/></testcase></testsuite>'' >junit.xml'}"""
PASS = "{run: 'true'}"
TOLERATED = "{run: 'false', may_fail: true}"
SKIPPED = "{run: 'true', when: false}"
FLAG = "  flag: {outputs: {go: {default: stop}}, run: 'true'}\n"
LATE = "needs: flag, when: .needs.flag.outputs.go == 'go'"
SHIP = "deploys: production, run: 'true'"
ACTIONS = {
    "Stage": "tasks: {stage: {deploys: staging, run: 'true'}}",
    "Maybe": f"tasks:\n{FLAG}  stage: {{{LATE}, approve: true, run: 'true'}}",
    "Build": "tasks: {make: {artifacts: {site: {paths: out, missing: ignore}, app: app}, run: touch app}}",
}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_cluster(tmp_path) as made:
        for name, text in ACTIONS.items():
            async with made.session.put(f"{made.url}/api/v1/actions/{name}", data=f"name: {name}\n{text}") as answer:
                assert answer.ok, await answer.text()
        yield made


def assert_ends(ended: Ended, name: str, reason: str) -> None:
    """Assert that a task failed with `reason`, or that it succeeded if that is empty."""
    task = ended.tasks[name]
    assert (task["state"], reason in task["reason"]) == ("failed" if reason else "succeeded", True), task["reason"]


@each(
    ("steps", "strict", "reason"),
    [
        (FAILED, "", "1 test (a) failed"),
        (f"{FAILED}, {SKIPPED}", "", "1 test (a) failed"),
        (f"{FAILED}, {TOLERATED}", "", ""),
        (f"{FAILED}, {TOLERATED}", ", strict: true", "1 test (a) failed"),
        (FAILED, ", strict: false", ""),
        (f"{PASS}, {{run: 'true', may_fail: true}}, {{run: 'true', when: failure}}", "", "no report at junit.xml"),
        (f"{PASS}, {SKIPPED}", "", ""),
        (f"{PASS}, {{run: 'true', when: .needs.flag.outputs.go == 'go'}}", "", ""),
        (TOLERATED, "", ""),
        (PASS, ", strict: false", ""),
    ],
)
async def test_report_decides(api: Api, steps: str, strict: str, reason: str) -> None:
    text = f"{HEAD}{FLAG}  test: {{needs: flag, reports: {{junit: junit.xml{strict}}}, steps: [{steps}]}}"
    assert_ends(await run(api, text), "test", reason)


@each(
    ("keys", "reason"),
    [
        ("artifacts: {app: [dist/app, dist/schema.sql]}", "nothing was found at dist/schema.sql"),
        ("artifacts: {app: {paths: [dist/app, gone], step: make}}", "nothing was found at gone"),
        ("artifacts: {app: [dist/app, 'dist/*.sql', empty/, ./link]}", ""),
        ("artifacts: {app: {paths: [dist/app, gone], missing: ignore}}", ""),
        ("artifacts: {app: [dist/app, gone]}, needs: flag, when: always", ""),
    ],
)
async def test_each_path_without_a_wildcard_must_exist(api: Api, keys: str, reason: str) -> None:
    step = "{name: make, run: mkdir dist empty; touch dist/app; ln -s dist link}"
    assert_ends(await run(api, f"{HEAD}{FLAG}  make: {{{keys}, steps: [{step}]}}"), "make", reason)


@each("code", [0, 1])
async def test_incomplete_logs_are_still_stored_for_a_failure(api: Api, code: int) -> None:
    artifacts = "{logs: {paths: [log, gone], when: always}}"
    ended = await run(api, f"{HEAD}  make: {{artifacts: {artifacts}, run: echo kept >log; exit {code}}}")
    assert (ended.shown["state"], await ended.file("make/logs/log")) == ("failed", "kept\n")


@each(
    ("build", "keys", "reason"),
    [
        ("when: false, artifacts: {site: out}, run: touch out", "files: [build.site]", "build left no artifact site"),
        (f"{LATE}, artifacts: {{site: out}}, run: touch out", "files: {./: build.site, in/: other.o}", "no artifact"),
        ("may_fail: true, artifacts: {site: out}, run: 'false'", "files: [build.site]", "no artifact site"),
        ("when: false, artifacts: {site: out}, run: touch out", "files: [build.site], when: always", ""),
        ("artifacts: {site: {paths: out, missing: ignore}}, run: 'true'", "files: [build.site]", ""),
        ("call: Build", "files: [build.site]", ""),
        ("call: Build, when: false", "files: [build.app]", "no artifact app"),
    ],
)
async def test_artifact_in_files_must_exist(api: Api, build: str, keys: str, reason: str) -> None:
    text = f"{HEAD}{FLAG}  other: {{artifacts: {{o: o}}, run: touch o}}\n  build: {{{build}}}\n"
    ended = await run(api, text + f"  publish: {{needs: [build, other], {keys}, run: 'true'}}")
    assert_ends(ended, "publish", reason)


@each(
    ("gate", "keys", "is_shut"),
    [
        ("when: false, approve: true, run: 'true'", "", True),
        ("when: false, deploys: staging, run: 'true'", "when: always,", True),
        (f"{LATE}, approve: true, run: 'true'", "", True),
        (f"{LATE}, deploys: staging, matrix: {{a: [1, 2]}}, run: 'true'", "", True),
        ("steps: [{run: 'true'}, {dep: Stage, when: false}]", "", True),
        ("call: Stage, when: false", "", True),
        ("deploys: staging, steps: [{run: 'true', when: false}]", "", True),
        (f"call: Stage, {LATE}", "", True),
        ("call: Maybe", "", True),
        (f"{LATE.replace('==', '!=')}, deploys: staging, run: 'true'", "", False),
        ("when: false, run: 'true'", "", False),
        ("when: false, approve: false, run: 'true'", "", False),
        ("when: false, approve: true, run: 'true'", "when: .needs.gate.state == 'skipped',", False),
        ("call: Maybe", "when: .needs.gate.state == 'succeeded',", False),
    ],
)
async def test_skipped_gate_stays_shut(api: Api, gate: str, keys: str, is_shut: bool) -> None:
    needs = "[gate, between]" if ".needs.gate" in keys else "between"
    text = f"{HEAD}{FLAG}  gate: {{{gate}}}\n  between: {{needs: gate, run: 'true'}}\n"
    ended = await run(api, text + f"  ship: {{needs: {needs}, {keys} {SHIP}}}")
    assert_ends(ended, "between", "")
    assert_ends(ended, "ship", "'when' skipped the approval or deployment in 'gate" if is_shut else "")
    if is_shut:
        assert not ended.tasks["ship"]["attempts"]
        assert_ends(await ended.retry(failed=True), "ship", "'when' skipped")


def test_gate_whose_steps_the_run_may_all_skip_is_refused() -> None:
    actions = {"Stage": f"name: Stage\n{ACTIONS['Stage']}"}
    when = "when: .needs.flag.outputs.go == 'go'"
    for gate in (f"steps: [{PASS}, {{dep: Stage, {when}}}]", f"deploys: staging, steps: [{{run: x, {when}}}]"):
        text = f"{HEAD}{FLAG}  gate: {{needs: flag, {gate}}}\n"
        assert plan_of(text, actions).task_of("gate").deploys == "staging"
        [finding] = refused(text + f"  ship: {{needs: gate, {SHIP}}}", actions)
        assert "may skip every step of the deployment in 'gate'" in str(finding["message"])


async def test_rollback_passes_a_gate_that_its_release_has_passed(tmp_path: Path) -> None:
    gate = f"  gate: {{{LATE.replace('==', '!=')}, deploys: staging, run: 'true'}}\n"
    async with a_site(tmp_path, f"on: push\ntasks:\n{FLAG}{gate}  ship: {{needs: gate, {SHIP}}}") as site:
        for version in "12":
            assert_ends(await site.push({"version": version}), "ship", "")
        assert_ends(await started(site.watched.api, "/api/v1/environments/production/rollback", {}), "ship", "")


async def test_cache_leaves_the_checkout_alone(tmp_path: Path) -> None:
    script = "cat build/*.mk build/*/*.mk >seen 2>/dev/null || true; ls build >>seen; touch build/made build/new.mk"
    cache = "{paths: [build], key: k}"
    text = f"on: push\ntasks:\n  make: {{artifacts: {{seen: seen}}, steps: [{{run: '{script}', cache: {cache}}}]}}"

    async with a_site(tmp_path, text) as site:

        async def seen(files: dict[str, str | None]) -> list[str]:
            return (await (await site.push(files)).file("make/seen/seen")).split()

        assert await seen({"build/rules.mk": "one\n", "build/old.mk": "old\n"}) == ["old", "one", "old.mk", "rules.mk"]
        assert await seen({"build/rules.mk": "two\n", "build/old.mk": None}) == ["two", "made", "new.mk", "rules.mk"]
        # The cache has a file at both paths.
        added = await seen({"build/new.mk": "new\n", "build/made/inner.mk": "inner\n"})
        assert added == ["new", "two", "inner", "made", "new.mk", "rules.mk"]


@each(("fallback", "seen"), [("", ["a"]), (", fallback: true", ["a", "b"])])
async def test_cache_falls_back_only_on_request(api: Api, fallback: str, seen: list[str]) -> None:
    cache = f"{{paths: [env], key: k, files: [lock]{fallback}}}"
    install = f"{{run: 'mkdir -p env; (cd env; touch $(cat ../lock)); ls env >seen', cache: {cache}}}"
    for lock in ("a b", "a"):
        ended = await run(
            api, f"{HEAD}  make: {{artifacts: {{seen: seen}}, steps: [{{run: echo {lock} >lock}}, {install}]}}"
        )
    assert (await ended.file("make/seen/seen")).split() == seen


async def test_rules_wait_for_every_master(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = f"{HEAD}  test: {{run: false | cat}}"
    monkeypatch.setattr(versions, "NEWEST", versions.FAILURE_RULES_SINCE - 1)
    async with a_cluster(tmp_path) as api:
        assert_ends(await run(api, text), "test", "")
