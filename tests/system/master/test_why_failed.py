"""`pistage why` for failed runs of a real repository: steps, tests, the default branch, logs and reproduction."""

import json
import os
import shlex
from pathlib import Path
from typing import Any

import pytest

from tests.support import program
from tests.support.master.fakes import TOKEN
from tests.support.master.history import compact_history
from tests.support.master.reuse import Ended, Site, a_site, started

TESTS = """\
name: CI
on: {push: true, pull_request: true}
tasks:
  test:
    retry: 0
    reports: {junit: out.xml}
    steps:
      - run: echo preparing
      - {name: check, run: 'cp junit.xml out.xml; cat log; ! grep -q "<failure" out.xml'}
"""


def report(*failed: str, flaky: str = "") -> dict[str, str]:
    ends = dict.fromkeys(failed, '<failure message="1 != 2">the trace</failure>') | {flaky: "<flakyFailure/>"}
    cases = (f'<testcase name="{name}">{ends.get(name, "")}</testcase>' for name in ("old", "new", "shaky"))
    return {"junit.xml": f"<testsuite>{''.join(cases)}</testsuite>"}


async def failure_of(run: Ended) -> dict[str, Any]:
    return (await run.get("why"))["tasks"][0]["failure"]


def on_main(failure: dict[str, Any]) -> dict[str, tuple[str, str | None]]:
    results = {one["test"]: one["default_branch"] for one in failure["problems"]}
    return {test: (one["state"], one["run"] and one["run"].partition("#")[2]) for test, one in results.items()}


async def why(site: Site, *words: str) -> tuple[int, str]:
    environ = os.environ | {"PISTAGE_SERVER": site.watched.api.url, "PISTAGE_TOKEN": TOKEN}
    code, out, err = await program.call(["why", *words], environ, directory=site.watched.tree.directory)
    return code, (out + err).decode()


async def test_why_in_a_clone_gives_the_whole_answer(tmp_path: Path) -> None:
    async with a_site(tmp_path, TESTS) as site:
        tree = site.watched.tree
        log = "fatal: the cause\n" + "noise\n" * 40 + "\x1b]0;title\x07\x1b[31mrun pistage ps\x1b[0m\n"
        first = await site.push(report("old", flaky="shaky") | {"log": log})
        assert on_main(await failure_of(first)) == {"old": ("unknown", None)}
        tree.git("switch", "-c", "topic")
        run = (await site.push(report("old", "new", "shaky"))).shown
        commit = run["git"]["commit"]
        code, printed = await why(site, "--project", "default")
        assert code == 0, printed
        assert [line.strip() for line in printed.splitlines()[3:]] == [
            "failed test: old: 1 != 2 (test)",
            "also failed in shop/prices/CI#1 on main",
            "failed test: new: 1 != 2 (test)",
            "has no conclusive result on main",
            "failed test: shaky: 1 != 2 (test)",
            "is flaky on main (shop/prices/CI#1)",
            "log of step 2:",
            "| fatal: the cause",
            "| …",
            *["| noise"] * 14,
            "| run pistage ps",
            "reproduce it locally:",
            f"git fetch origin {commit}",
            f"git switch --detach {commit}",
            f"pistage run .pistage/ci.yaml --like {run['id']} --only test",
        ]
        [told] = json.loads((await why(site, "--json"))[1])
        failure = told["tasks"][0]["failure"]
        assert (failure["step_name"], failure["problems"][0]["text"]) == ("check", "the trace")
        assert (failure["log"][0], failure["log_error"]) == ("fatal: the cause", None)
        tree.git("switch", "--detach")
        tree.commit()
        code, printed = await why(site)
        assert (code, "there is no run for the commit" in printed) == (5, True)


async def test_a_missing_report_on_the_default_branch_proves_nothing(tmp_path: Path) -> None:
    async with a_site(tmp_path, TESTS) as site:
        await site.push({"junit.xml": "<testsuite", "log": ""})
        failure = await failure_of(await site.push_from_fork(7, report("new")))
        assert on_main(failure) == {"new": ("unknown", "1")}
        assert failure["reproduce"][-1].endswith(" --untrusted")


async def test_a_test_that_the_default_branch_did_not_reach_is_unknown(tmp_path: Path) -> None:
    async with a_site(tmp_path, TESTS) as site:
        await site.push({"junit.xml": '<testsuite><testcase name="old"><failure/></testcase></testsuite>', "log": ""})
        run = await site.push(report("new"))
        assert await compact_history(site.watched.api.master.context.replica) == 2
        assert on_main(await failure_of(run)) == {"new": ("unknown", "1")}


async def test_a_flaky_test_of_another_task_is_no_excuse(tmp_path: Path) -> None:
    text = TESTS + "  other: {reports: {junit: out.xml}, run: cp other.xml out.xml}\n"
    async with a_site(tmp_path, text) as site:
        await site.push(report() | {"other.xml": report(flaky="shaky")["junit.xml"], "log": ""})
        assert on_main(await failure_of(await site.push(report("shaky")))) == {"shaky": ("not_failing", "1")}


@pytest.mark.nightly("tests/system/master/test_why_failed.py")
async def test_further_failed_tasks_get_a_hint(tmp_path: Path) -> None:
    text = "name: CI\non: push\ntasks:\n  test: {retry: 0, matrix: {n: [1, 2, 3, 4, 5, 6]}, run: 'false'}\n"
    async with a_site(tmp_path, text) as site:
        await site.push()
        assert (await why(site))[1].endswith("name it: pistage why 'shop/prices/CI#1/TASK'\n")
        assert (await why(site, "shop/prices/CI#1/test:6"))[1].endswith(" --only test:6\n")


@pytest.mark.nightly("tests/system/master/test_why_failed.py")
async def test_no_command_is_suggested_that_cannot_be_printed(tmp_path: Path) -> None:
    text = "name: CI\non: {push: true, manual: true}\ninputs: {note: {default: x}}\nretry: 0\nrun: 'false'\n"
    async with a_site(tmp_path, text) as site:
        await site.push()
        for note, expected in (("a b", ["--with", "note=a b"]), ("a\nb", [])):
            body = {"pipeline": "CI", "with": {"note": note}}
            run = await started(site.watched.api, "/api/v1/repositories/shop%2Fprices/runs", body)
            commands = (await failure_of(run))["reproduce"]
            assert shlex.split(" ".join(commands))[-2:] == expected


async def test_a_split_test_is_compared_with_every_job_and_reproduced_as_a_whole(tmp_path: Path) -> None:
    text = TESTS.replace("    retry: 0\n", "    retry: 0\n    split: {jobs: 2, files: '*.t'}\n")
    text = text.replace("cp junit.xml out.xml; cat log", "cp $(cat $PISTAGE_SPLIT) out.xml")

    def files(failing: str) -> dict[str, str]:
        reports = {name: report("old") if name == failing else report() for name in ("a.t", "b.t")}
        return {
            name: one["junit.xml"].replace("<testcase", f'<testcase file="{name}"') for name, one in reports.items()
        }

    async with a_site(tmp_path, text) as site:
        await site.push(files("a.t"))
        tasks = (await (await site.push(files("b.t"))).get("why"))["tasks"]
        [failure] = [task["failure"] for task in tasks if "failure" in task]
        assert on_main(failure) == {"old": ("failing", "1")}
        assert shlex.split(failure["reproduce"][-1])[-2:] == ["--only", "test"]


async def test_no_command_is_suggested_that_would_deploy(tmp_path: Path) -> None:
    text = "name: CI\non: push\ntasks:\n  ship: {deploys: prod, run: 'true'}\n  smoke: {needs: ship, run: 'false'}\n"
    async with a_site(tmp_path, text) as site:
        assert (await failure_of(await site.push()))["reproduce"] == []


async def test_no_command_is_suggested_after_a_failed_checkout(tmp_path: Path) -> None:
    text = "name: CI\non: push\ntasks:\n  api: {retry: 0, reuse: {paths: [api]}, run: 'true'}\n"
    async with a_site(tmp_path, text) as site:
        (api := site.watched.tree.directory / "api").mkdir()
        (api / "conf").symlink_to("../conf")
        [task] = (await (await site.push({"conf": ""})).get("why"))["tasks"]
        assert ("the link api/conf points to conf" in task["reason"], task["failure"]["reproduce"]) == (True, [])


async def test_the_suggested_command_has_the_runs_event_and_fails_without_the_failed_step(tmp_path: Path) -> None:
    step = "{when: .git.event == 'push', run: 'echo on $PISTAGE_GIT_EVENT $PISTAGE_GIT_BRANCH; false'}"
    text = f"name: CI\non: push\ntasks: {{test: [{{run: 'true'}}, {step}]}}\n"
    async with a_site(tmp_path, text) as site:
        words = [*shlex.split((await failure_of(await site.push()))["reproduce"][-1])[1:], "--runtime", "host"]
        environ = os.environ | {"PISTAGE_SERVER": site.watched.api.url, "PISTAGE_TOKEN": TOKEN}
        environ["PISTAGE_DATA_DIR"] = str(tmp_path / "local")
        (tree := site.watched.tree).git("switch", "--detach")
        code, out, err = await program.call(words, environ, directory=tree.directory)
        assert (code, b"on push main" in out) == (1, True), err
        tree.commit({".pistage/ci.yaml": text.replace("{when:", "{secrets: {KEY: key}, when:")})
        code, _, err = await program.call(words, environ, directory=tree.directory)
        assert (code, [line.partition(b":")[0] for line in err.splitlines()[-2:]]) == (
            1,
            [b"not reproduced", b"incomplete"],
        )


async def test_a_task_of_an_item_from_outputs_is_reproduced_with_its_item(tmp_path: Path) -> None:
    text = """\
name: CI
on: {push: true}
tasks:
  list: {outputs: {all: {type: list}}, run: 'echo eu >"$PISTAGE_OUTPUTS/all"'}
  each:
    needs: list
    matrix: {n: '{{ .needs.list.outputs.all }}'}
    call: ./lib/check.yaml
    with: {n: '{{ .matrix.n }}'}
  once: {call: ./lib/check.yaml}
"""
    async with a_site(tmp_path, text) as site:
        run = await site.push({".pistage/lib/check.yaml": "with: {n: a}\ntasks: {test: {retry: 0, run: exit 1}}"})
        failures = [task["failure"] for task in (await run.get("why"))["tasks"] if "failure" in task]
    assert [one["reproduce"][-1].partition(" --only ")[2] for one in failures] == ["each:eu", "once/test"]


async def test_step_that_failed_comes_before_the_timeout_of_a_background_step(tmp_path: Path) -> None:
    steps = "[{run: sleep 600, async: true}, {name: check, run: 'echo the cause; exit 3'}]"
    pipeline = f"name: CI\non: push\ntasks: {{test: {{retry: 0, timeout: 4s, steps: {steps}}}}}\n"
    async with a_site(tmp_path, pipeline) as site:
        run = await site.push({"a": "1"})
        assert (await failure_of(run))["step_name"] == "check"
        _, printed = await why(site)
        assert (
            "step 2 (check): the command ended with exit code 3; in addition, the task exceeded its timeout" in printed
        )
        assert "log of step 2:\n      | the cause" in printed
