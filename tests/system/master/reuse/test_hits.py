"""Tests of task result caching (`reuse`) on a real cluster: when a cached result is used, and when it is not.

In a hit, a task takes over everything that an earlier run of it produced, and needs no agent. In a miss, it runs again.
Each known caching pitfall of other tools has a test here.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.client import Client, all_items
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.reuse import Ended, a_cluster, a_real_agent, put, results, run, started

BUILD = """\
name: Build
with: {target: staging}
tasks:
  build:
    reuse: true
    outputs: [stamp]
    artifacts: {bin: out/, notes: {paths: notes.txt, keep: 1h}}
    reports: {junit: junit.xml}
    run: |
      mkdir out; echo "$PISTAGE_PARAM_TARGET" >out/app; echo notes >notes.txt; echo building
      date +%s%N >"$PISTAGE_OUTPUTS/stamp"
      echo '<testsuite><testcase name="a"/></testsuite>' >junit.xml
"""


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_cluster(tmp_path) as api:
        yield api


async def test_a_hit_has_the_outputs_artifacts_reports_and_logs_without_an_agent(tmp_path: Path) -> None:
    async with a_master(tmp_path / "master") as api:
        async with a_real_agent([api.url], tmp_path):
            first = await run(api, BUILD)
        blocks = sorted((tmp_path / "master").rglob("files/**/*"))
        # The task has a different position in this run than in the run that stored its files.
        second = await run(api, BUILD.replace("tasks:\n", "tasks:\n  idle: {when: false, run: 'true'}\n"))
        assert (first.miss("build"), second.hits) == ("it has no earlier result", ["build"])
        task, ran = second.tasks["build"], first.tasks["build"]
        assert (second.shown["state"], task["state"], task["reason"]) == ("succeeded",) * 2 + ("reused from Build#1",)
        for field in ("outputs", "attempts", "tests"):
            assert task[field] == ran[field] != {}
        assert await second.file("build/bin/app") == "staging\n"
        assert await second.get("logs") == await second.get("logs?task=build") == "building\n"
        assert (await second.get("tests"))["items"] == (await first.get("tests"))["items"]
        page = await second.get("artifacts?limit=1")
        more = await second.get(f"artifacts?cursor={page['next']}")
        assert [one["name"] for one in (*page["items"], *more["items"])] == ["bin", "notes"]
        assert more["items"][0]["kept_until"] > ran["finished_at"]
        assert blocks == sorted((tmp_path / "master").rglob("files/**/*")) != []


async def test_miss_names_the_variable_or_parameter_that_changed(api: Api) -> None:
    await run(api, BUILD)
    production = await run(api, BUILD, **{"with": {"target": "production"}})
    assert await production.file("build/bin/app") == "production\n"
    (explained,) = (await production.get("why"))["tasks"]
    assert explained["reuse"]["reason"] == "changed since Build#1: the parameter target"
    assert (await run(api, f"{BUILD}    env: {{MODE: fast}}\n")).miss("build").count("the variable MODE")
    staging = await run(api, BUILD)
    assert (staging.hits, await staging.file("build/bin/app")) == (["build"], "staging\n")


async def test_later_tasks_are_reused_only_if_a_rebuild_gives_the_same_bytes(api: Api) -> None:
    text = """\
name: Chain
tasks:
  build:
    reuse: true
    artifacts: {bin: out/}
    outputs: [size]
    run: mkdir out; BUILD >out/app; echo 1 >$PISTAGE_OUTPUTS/size
  test: {needs: build, reuse: true, files: {bin/: build.bin}, run: cat bin/app}
  tell: {needs: build, reuse: true, env: {SIZE: '{{ .needs.build.outputs.size }}'}, run: echo $SIZE}
"""
    await run(api, text.replace("BUILD", "echo a"))
    assert (await run(api, text.replace("BUILD", "sleep 1; echo a"))).hits == ["tell", "test"]
    for build in ("echo b", "touch out/app; chmod +x out/app; echo a"):
        other = await run(api, text.replace("BUILD", build))
        assert (other.hits, other.miss("test").partition(": ")[2]) == (["tell"], "the artifact in bin")
    other = await run(api, text.replace("BUILD", "echo a").replace("echo 1", "echo 2"))
    assert (other.hits, other.miss("tell")) == (["test"], "changed since Chain#1: the variable SIZE")


async def test_each_job_of_a_matrix_has_its_own_result_also_in_a_retry(api: Api, tmp_path: Path) -> None:
    text = f"""\
name: Jobs
tasks:
  test:
    reuse: true
    matrix: {{n: LIST}}
    max_parallel: 1
    artifacts: {{n: n}}
    run: echo $PISTAGE_MATRIX_N >n
  sum: {{needs: test, retry: 0, files: {{in/: test.n}}, run: 'cat in/*/n; test -e {tmp_path}/ready'}}
"""
    await run(api, text.replace("LIST", "[1, 2]"))
    second = await run(api, text.replace("LIST", "[3, 2, 4, 1]"))
    assert (second.hits, second.shown["state"]) == (["test:1", "test:2"], "failed")
    (tmp_path / "ready").touch()
    again = await second.retry(failed=True)
    assert (again.shown["state"], await again.get("logs?task=sum")) == ("succeeded", "1\n2\n3\n4\n")
    assert again.tasks["test:1"]["attempts"] == second.tasks["test:1"]["attempts"]
    one = await again.retry(**{"from": "test:2"})
    assert (one.shown["state"], one.miss("test:2")) == ("succeeded", "a retry runs its tasks again")
    assert await api.call("DELETE", "/api/v1/caches/Jobs?key=test") == (200, {"removed": 4})


async def test_a_failure_is_never_stored_and_removes_an_earlier_success(api: Api, tmp_path: Path) -> None:
    text = f"name: Flaky\nreuse: true\nretry: 0\nrun: test -e {tmp_path}/up"
    assert (await run(api, text)).shown["state"] == "failed"
    (tmp_path / "up").touch()
    assert (await run(api, text)).miss() == "Flaky#1 had the same inputs, and ended as failed"
    (tmp_path / "up").unlink()
    assert (await run(api, text)).hits == ["main"]
    fresh = await run(api, text, fresh=True)
    assert (fresh.shown["state"], fresh.miss(), await results(api)) == (
        "failed",
        "the run was started with --fresh or `schedule run`",
        [],
    )
    assert (await run(api, text)).shown["state"] == "failed"


async def test_task_stores_a_reusable_result_only_if_it_passes_without_a_retry(api: Api, tmp_path: Path) -> None:
    action = f"name: Twice\nrun: test -e {tmp_path}/tried || ! touch {tmp_path}/tried"
    assert (await api.call("PUT", "/api/v1/actions/Twice", data=action))[0] == 201
    text = "name: Nested\ntasks:\n  main: {reuse: true, retry: {limit: 1, backoff: {initial: 10ms}}, dep: Twice}"
    assert len((await run(api, text)).tasks["main"]["attempts"]) == 2
    assert (await run(api, text)).miss() == "Nested#1 passed with the same inputs, but one of its attempts failed"
    assert (await run(api, text)).hits == ["main"]
    await api.call("PUT", "/api/v1/actions/Twice", data="name: Twice\nrun: exit 1")
    assert (await run(api, text)).shown["state"] == "failed"


async def test_changed_secret_is_a_miss_and_removed_secret_a_failure(api: Api) -> None:
    text = "name: Sign\nreuse: true\nsecrets: {KEY: key}\nrun: echo ${#KEY}"
    await put(api, "secrets/key", value="the first value")
    await run(api, text)
    assert (await run(api, text)).hits == ["main"]
    await put(api, "secrets/key", value="the second value")
    second = await run(api, text)
    assert (second.miss(), await second.get("logs")) == ("changed since Sign#1: the secret key", "16\n")
    untrusted = await run(api, text, untrusted=True)
    assert (untrusted.shown["state"], untrusted.hits, len(await results(api))) == ("failed", [], 2)
    await put(api, "secrets/key", untrusted=True)
    assert (await run(api, text)).miss() == "changed since Sign#3: the secret key"
    await api.call("DELETE", "/api/v1/secrets/key")
    assert (await run(api, text)).shown["state"] == "failed"
    await put(api, "secrets/key", value="the first value, again")
    assert await (await run(api, text)).get("logs") == "22\n"


async def test_a_task_with_an_external_secret_always_runs(tmp_path: Path) -> None:
    text = "name: Sign\nreuse: true\nsecrets: {KEY: key}\nrun: echo ${#KEY}"
    make_key_file(key := tmp_path / "key")
    (files := tmp_path / "secrets").mkdir()
    async with (
        a_master(tmp_path / "master", cluster_key_file=key, secret_files=files) as api,
        a_real_agent([api.url], tmp_path),
    ):
        (files / "key").write_text("the first value")
        await put(api, "secrets/key", source="file:key")
        await run(api, text)
        (files / "key").write_text("the second value")
        second = await run(api, text)
        assert (second.miss(), await second.get("logs"), await results(api)) == (
            "the secret 'key' is set with --from, so its version is unknown",
            "16\n",
            [],
        )


async def test_result_is_reused_only_for_the_same_value_of_a_secret_input(api: Api) -> None:
    text = "name: Given\ninputs: {key: {secret: true}}\nreuse: true\nrun: echo ${#PISTAGE_PARAM_KEY}"
    runs = [await run(api, text, **{"with": {"key": key}}) for key in ("first value", "second value", "first value")]
    assert [(one.hits, await one.get("logs")) for one in runs] == [([], "11\n"), ([], "12\n"), (["main"], "11\n")]


async def test_expired_result_or_scheduled_run_is_a_miss(api: Api) -> None:
    brief = "name: Brief\nreuse: {for: 1ms}\nrun: 'true'"
    await run(api, brief)
    assert (await run(api, brief)).miss().endswith("its result has expired (reuse.for)")
    assert len(await results(api)) == 1
    text = "name: Nightly\nreuse: true\nrun: 'true'"
    await run(api, text)
    await api.call("POST", "/api/v1/runs", data=f"{text}\nschedule: '0 3 * * *'")
    for body, said in (({"at": "2026-01-01T03:00:00Z"}, "a scheduled run always runs"), ({}, "`schedule run`")):
        assert said in (await started(api, "/api/v1/schedules/Nightly/run", body)).miss()


async def test_debugged_task_or_task_with_a_mount_stores_no_reusable_result(api: Api, tmp_path: Path) -> None:
    text = f"name: Held\nreuse: true\nretry: 0\nrun: test -e {tmp_path}/fixed"
    _, made = await api.call("POST", "/api/v1/runs", json={"definition": text, "hold_s": 60})
    await until(lambda: api.run(made["id"]), 60, is_there=lambda shown: shown["held"])
    (tmp_path / "fixed").touch()
    await api.call("POST", f"/api/v1/runs/{made['id']}/resume", json={"task": "main"})
    assert ((await api.ended(made["id"]))["state"], await results(api)) == ("succeeded", [])
    assert (await run(api, text)).miss() == "Held#1 passed with the same inputs, but it was debugged"
    mounted = await run(api, text, mounts=[{"source": str(tmp_path), "target": "/data"}])
    assert mounted.miss().startswith("it mounts a volume or a host directory")


async def test_logs_of_a_task_reused_in_mid_run_reach_followers_exactly_once(api: Api, tmp_path: Path) -> None:
    text = f"""\
name: Late
tasks:
  first: {{run: 'echo first; while ! test -e {tmp_path}/go; do sleep 0.02; done'}}
  second: {{needs: first, reuse: true, run: echo second}}
"""
    (tmp_path / "go").touch()
    origin = await run(api, text)
    (tmp_path / "go").unlink()
    late = Ended(api, await api.submit(text))
    events = {"Accept": "text/event-stream"}
    async with (
        api.session.get(f"{api.url}{late.path}/logs?follow=1") as plain,
        api.session.get(f"{api.url}{late.path}/logs", headers=events) as stream,
        Client([api.url], TOKEN) as client,
    ):
        assert await plain.content.readline() == b"first\n"
        seen = (await stream.content.readuntil(b"first")).decode().rpartition("id: ")[2].split()[0]
        # The same logs, in their original run.
        assert len([one async for one in client.follow_chunks(origin.shown["id"])]) >= 2
        (tmp_path / "go").touch()
        assert await plain.read() == b"second\n"
        rest = await stream.content.read()
    _, resumed = await api.call("GET", f"{late.path}/logs", headers=events | {"Last-Event-ID": seen})
    for said in (rest.decode(), resumed):
        pieces = [
            json.loads(line[6:]) for line in said.splitlines() if line.startswith('data: {"') and '"task"' in line
        ]
        assert [one["task"] for one in pieces] == ["second"]
    assert [line for line in rest.decode().splitlines() if line[:3] == "id:"] == [
        line for line in resumed.splitlines() if line[:3] == "id:"
    ]


async def test_reused_logs_do_not_shift_the_lines_of_a_running_run(api: Api, tmp_path: Path) -> None:
    text = f"""\
name: Live
tasks:
  first: {{reuse: true, run: echo first}}
  second: {{needs: first, run: 'echo second; while ! test -e {tmp_path}/go; do sleep 0.02; done; echo last'}}
"""
    (tmp_path / "go").touch()
    await run(api, text)
    (tmp_path / "go").unlink()
    live = Ended(api, await api.submit(text))
    assert await until(lambda: live.get("logs"), 60) == "second\n"
    assert await live.get("logs?task=first&follow=1") == "first\n"
    async with api.session.get(f"{api.url}{live.path}/logs?follow=1&by=line&offset=-1") as tail:
        assert await tail.content.readline() == b"second\n"
        (tmp_path / "go").touch()
        assert await tail.read() == b"last\nfirst\n"


async def test_run_that_waited_for_its_concurrency_group_reuses_the_previous_result(api: Api, tmp_path: Path) -> None:
    text = f"name: One\nconcurrency: 1\nreuse: true\nrun: while ! test -e {tmp_path}/go; do sleep 0.02; done"
    first = await api.submit(text)
    await until(lambda: api.run(first["id"]), 60, is_there=lambda shown: shown["state"] == "running")
    second = Ended(api, await api.submit(text))
    assert (await second.get("why"))["tasks"][0]["reason"] == "waits for its concurrency group"
    (tmp_path / "go").touch()
    assert Ended(api, await api.ended(second.shown["id"])).hits == ["main"]


async def test_run_reuses_only_results_of_older_runs(api: Api, tmp_path: Path) -> None:
    text = f"""\
name: Race
tasks:
  a: {{reuse: true, run: 'true'}}
  wait: {{needs: a, run: 'until test $PISTAGE_RUN_NUMBER = 2 -o -e {tmp_path}/go; do sleep 0.02; done'}}
  b: {{needs: wait, reuse: true, run: 'true'}}
"""
    older = await api.submit(text)
    await until(lambda: results(api), 60)
    newer = await run(api, text)
    (tmp_path / "go").touch()
    overtaken = Ended(api, await api.ended(older["id"]))
    assert (newer.hits, overtaken.miss("b").endswith("only the results of older runs")) == (["a"], True)
    assert [(await api.call("DELETE", one.path))[0] for one in (newer, overtaken)] == [204, 204]


async def test_task_with_a_tolerated_step_failure_stores_no_reusable_result(api: Api, tmp_path: Path) -> None:
    text = f"name: May\ntasks:\n  main: {{reuse: true, steps: [{{run: test -e {tmp_path}/up, may_fail: true}}]}}"
    assert (await run(api, text)).shown["state"] == "succeeded"
    (tmp_path / "up").touch()
    assert (await run(api, text)).miss().endswith("but one of its steps failed")
    assert (await run(api, text)).hits == ["main"]


async def test_tolerated_step_failure_removes_an_earlier_reusable_result(api: Api, tmp_path: Path) -> None:
    text = f"name: May\ntasks:\n  main: {{reuse: true, steps: [{{run: test ! -e {tmp_path}/down, may_fail: true}}]}}"
    await run(api, text)
    (tmp_path / "down").touch()
    assert (await run(api, text, fresh=True)).shown["state"] == "succeeded"
    assert (await run(api, text)).miss() == "May#2 passed with the same inputs, but one of its steps failed"


async def test_untrusted_run_reuses_no_result_from_an_agent_that_refuses_untrusted_runs(tmp_path: Path) -> None:
    text = "name: Closed\nreuse: true\nqueue_timeout: 1ms\nrun: 'true'"
    async with a_master(tmp_path / "master") as api, a_real_agent([api.url], tmp_path, allow_untrusted=False):
        await run(api, text.replace("1ms", "1m"))
        assert "not known to accept untrusted runs" in (await run(api, text, untrusted=True)).miss()


async def test_results_and_caches_are_listed_together_page_by_page(api: Api) -> None:
    job = "reuse: true, matrix: {n: [1, 2, 3]}, cache: {paths: [c], key: 'j{{ .matrix.n }}'}, run: touch c"
    for name in ("B", "A"):
        await run(api, f"name: {name}\ntasks:\n  job: {{{job}}}")
    async with Client([api.url], TOKEN) as client:
        listed = await all_items(lambda **page: client.fetch_caches(**page | {"limit": 2}))
    keys = ("j1", "j2", "j3", "job:1", "job:2", "job:3")
    assert [(one["pipeline"], one["key"], one["is_result"]) for one in listed] == [
        (name, key, ":" in key) for name in "AB" for key in keys
    ]
