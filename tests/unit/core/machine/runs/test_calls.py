"""Calls during a run: their items, storage, approvals, cancellation and retries."""

import json
from functools import partial

import pytest

from pistage.agent.runtimes.common.volumes import volume_names
from pistage.core import codec
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.plans.plan import Task
from pistage.master.state.queries import image_queries, run_queries
from pistage.value import replace
from tests.support.calls.cluster import CallCluster
from tests.support.core.definition.documents import plan_of
from tests.support.core.machine.cluster import FAILED

CHAIN = """
name: Chain
image: i
retry: 0
with: {n: none}
tasks:
  first: {run: x, outputs: [count], artifacts: {rows: rows}, env: {SEEN: '{{ .n }}'}}
  second: {run: x, needs: first, files: [first.rows], env: {SEEN: '{{ .needs.first.outputs.count }}'}}
  tidy: {run: x, needs: second, when: always}
"""
LATE = "{{ .needs.list.outputs.all }}"
both_kinds = pytest.mark.parametrize("items", [["a", "b"], LATE], ids=["written", "late"])


def caller(items: object = LATE, more: dict | None = None, **keys: object) -> str:
    each = {"needs": "list", "matrix": {"n": items}, "call": "Chain", "with": {"n": "{{ .matrix.n }}"}} | keys
    tasks = {"list": {"run": "x", "outputs": {"all": {"type": "list"}}}, "each": each} | (more or {})
    return json.dumps({"name": "Root", "image": "i", "retry": 0, "tasks": tasks})


async def listed(text: str, callee: str = CHAIN, **options) -> CallCluster:
    cluster = CallCluster(text, {"Chain": callee}, **options)
    await cluster.start("list")
    cluster.end("list")
    await cluster.queued()
    return cluster


@both_kinds
async def test_a_slow_item_does_not_hold_back_another(items) -> None:
    cluster = await listed(caller(items))
    await cluster.start("each:a/first")
    assert await cluster.run_all() == "running"
    assert cluster.named("succeeded") == ["list", "each:b", "each:b/first", "each:b/second", "each:b/tidy"]


@both_kinds
async def test_a_retry_repeats_only_the_rest_of_the_failed_item(items) -> None:
    cluster = await listed(caller(items))
    assert await cluster.run_all("each:b/second") == "failed"
    assert cluster.run()[1] == "task 'each:b/second': exit code 1"
    await cluster.retry()
    assert (await cluster.run_all(), [*cluster.started]) == ("succeeded", ["each:b/second", "each:b/tidy"])
    await cluster.retry("each:a")
    assert await cluster.run_all() == "succeeded"
    assert [*cluster.started] == ["each:a/first", "each:a/second", "each:a/tidy"]


async def test_a_retry_from_the_list_makes_new_items() -> None:
    cluster = await listed(caller())
    await cluster.run_all()
    await cluster.retry("list")
    cluster.items = ["c"]
    assert await cluster.run_all() == "succeeded"
    assert [*cluster.states(cluster.run_id)] == [
        "list",
        "each",
        "each:c",
        "each:c/first",
        "each:c/second",
        "each:c/tidy",
    ]
    stored = await run_queries.plan_of(cluster.state, cluster.run_id)
    assert [one.name for one in stored.tasks] == [one.name for one in plan_of(caller(), {"Chain": CHAIN}).tasks]


@both_kinds
async def test_each_item_has_its_own_volume(items) -> None:
    cluster = await listed(caller(items), CHAIN + "volumes: ['stage:/stage']")
    await cluster.run_all()
    del cluster.started["list"]
    used = {
        (name[:6], volume_names(one)[one.task.contexts[0].mounts[0].source], one.task.gang)
        for name, one in cluster.started.items()
    }
    assert [len(set(column)) for column in (used, *zip(*used, strict=True))] == [2] * 4
    assert not cluster.started["each:b/first"].used_volumes


@both_kinds
async def test_each_item_has_its_own_approval_after_its_first_task(items) -> None:
    cluster = await listed(
        caller(items), CHAIN.replace("needs: first,", "needs: first, approve: {message: '{{ .n }}'},")
    )
    await cluster.run_all()
    assert sorted(cluster.db.execute("SELECT message FROM approval").fetchall()) == [("a",), ("b",)]
    about = {"at": cluster.now, "run_id": "r1", "owner": "cluster", "role_max": Role.ADMIN}
    cluster.apply(c.DecideApproval(**about, task="each:b/second", is_approved=True))
    assert await cluster.queued() == ["each:b/second"]


@both_kinds
@pytest.mark.parametrize("what", ["", "each"])
async def test_a_cancellation_cleans_up_only_the_items_that_started(items, what: str) -> None:
    cluster = await listed(caller(items))
    await cluster.start("each:a/first")
    cluster.cancel(what)
    cluster.end("each:a/first")
    assert (await cluster.run_all(), [*cluster.started][2:]) == ("cancelled", ["each:a/tidy"])


@both_kinds
async def test_a_call_with_always_cleans_up_a_cancelled_run(items) -> None:
    cluster = CallCluster(caller(items, when="always"), {"Chain": CHAIN})
    await cluster.start("list")
    cluster.cancel()
    cluster.end("list")
    await cluster.run_all()
    assert cluster.states()["each"] == "succeeded"


@both_kinds
async def test_fail_fast_cancels_the_other_items(items) -> None:
    cluster = await listed(caller(items, fail_fast=True))
    await cluster.start("each:a/first")
    cluster.end("each:a/first", FAILED)
    assert (await cluster.run_all(), [*cluster.started][2:]) == ("failed", ["each:a/tidy"])


@both_kinds
async def test_dependents_read_the_items_as_matrix_jobs(items) -> None:
    end = {"needs": "each", "run": "x", "env": {"SEEN": "{{ .needs.each.legs }}"}}
    cluster = await listed(caller(items, {"end": end}, when=".matrix.n == 'a'"))
    await cluster.run_all()
    count, seen = (cluster.started[name].task.first_step().env["SEEN"] for name in ("each:a/second", "end"))
    assert json.loads(seen) == [
        {"matrix": {"n": "a"}, "state": "succeeded", "outputs": {"count": count}},
        {"matrix": {"n": "b"}, "state": "skipped", "outputs": {}},
    ]


@both_kinds
async def test_an_item_gets_the_files_of_the_item_with_equal_values(items) -> None:
    again = json.loads(caller(items))["tasks"]["each"] | {"needs": ["list", "each"], "files": ["each.rows"]}
    cluster = await listed(caller(items, {"again": again}))
    await cluster.run_all()
    assert [one.job for one in cluster.started["again:a/first"].files if one.is_counterpart] == ["each:a/first"]


async def test_a_job_whose_counterpart_left_nothing_gets_no_files_of_another() -> None:
    load = {"needs": "each", "matrix": {"n": ["a", "b"]}, "files": ["each.rows"], "run": "x"}
    load["when"] = "always"  # any other task would fail without its artifact
    cluster = await listed(caller(LATE, {"load": load}, when=".matrix.n == 'b'"))
    await cluster.run_all()
    assert [len(cluster.started[name].files) for name in ("load:a", "load:b")] == [0, 1]


async def test_a_matrix_runs_over_the_items_of_a_call() -> None:
    load = {"needs": "each", "matrix": {"job": "{{ .needs.each.legs }}"}, "run": "x"}
    assert await (await listed(caller(LATE, {"load": load}))).run_all() == "succeeded"


async def test_an_approval_has_the_secrets_and_the_message_of_a_matrix_with_variants() -> None:
    own = {"needs": "list", "matrix": {"n": ["a", "b"]}, "when": ".matrix.n != 'c'", "run": "x"}
    own |= {"secrets": {"T": "token-{{ .matrix.n }}"}, "approve": {"message": "{{ .needs.list.state }}"}}
    cluster = await listed(caller(LATE, {"each": own}))
    ((message, terms),) = cluster.db.execute("SELECT message, terms FROM approval").fetchall()
    assert (message, json.loads(terms)["secrets"]) == ("succeeded", ["token-a", "token-b"])


async def test_labels_that_resemble_task_names_or_templates_stay_apart() -> None:
    cluster = await listed(caller(), items=(labels := ["a", "a/first", "*", "{{ .n }}"]))
    assert await cluster.run_all() == "succeeded"
    assert [one.task.first_step().env["SEEN"] for one in [*cluster.started.values()][1:5]] == labels


async def test_too_many_items_fail_the_call_before_any_is_made() -> None:
    cluster = await listed(caller(), CHAIN + "  more: {run: x}", items=list(map(str, range(1000))))
    assert cluster.states() == {"list": "succeeded", "each": "failed"}
    assert "more than 5000 tasks" in cluster.run()[1]


async def test_the_database_work_for_an_item_does_not_grow_with_their_number() -> None:
    async def work_with(count: int) -> int:
        cluster, steps = await listed(caller(), items=list(map(str, range(count)))), []
        await cluster.start("each:0/first")
        cluster.db.set_progress_handler(lambda: steps.append(1), 10)
        cluster.end("each:0/first")
        for name in ("each:0/second", "each:0/tidy"):
            await cluster.resolve()
            await cluster.start(name)
            cluster.end(name)
        return len(steps)

    assert await work_with(300) <= 1.2 * await work_with(30)


def test_a_run_that_turns_out_to_be_untrusted_gets_no_private_files() -> None:
    cluster = CallCluster(CHAIN, {})
    cluster.submit(replace(plan_of(CHAIN), has_private_files=True), "r2", is_untrusted=True)
    assert (cluster.run("r2"), cluster.states("r2")) == (
        ("failed", "an untrusted run cannot call a private repository"),
        {},
    )


@both_kinds
async def test_a_failed_call_counts_items(items) -> None:
    cluster = await listed(caller(items), items=["a", "b"])
    await cluster.run_all("each:b/first")
    (reason,) = cluster.db.execute("SELECT sentence(reason) FROM task WHERE name = 'each'").fetchone()
    assert reason == "1 of 2 items failed: each:b"


async def test_finding_the_users_of_an_image_does_not_read_other_items() -> None:
    last = {"needs": "each", "call": "Chain", "with": {"n": "{{ .needs.each.legs }}"}}
    costs = []
    for count in (3, 30):
        cluster, steps = await listed(caller(more={"last": last}), items=[*map(str, range(count))]), []
        assign = await cluster.start("each:1/first")
        cluster.db.set_progress_handler(partial(steps.append, 1), 1)
        rows = await image_queries.dependents(cluster.state, assign.attempt_id)
        costs.append(len(steps))
        tasks = [(name, codec.from_json(Task, spec)) for name, spec in rows]
        users = {task.name for name, task in tasks if image_queries.may_name_images(task, name)}
        assert users == {"each:1/second", "last/first", "last/second", "last/tidy"}
    assert costs[0] == costs[1]
