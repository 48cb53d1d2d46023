"""Tests of `todo`, which fails its own task, blocks the tasks that need it, and lets the others run."""

from pathlib import Path

import pytest

from tests.support.git.commit_statuses import a_checked

TEXT = """\
on: push
image: alpine
tasks:
  test: {run: make}
  open: OPEN
  next: {needs: open, when: always, may_fail: true, run: make}
  last: {needs: [test, next], when: failure, run: make}
"""


@pytest.mark.parametrize(
    "task",
    [
        "{todo: port it, when: false, may_fail: true, paths: [src], changed: [src], reuse: true}",
        "{needs: test, approve: true, deploys: production, steps: [{run: make}, {todo: port it, may_fail: true}]}",
        "[{dep: ./lib/open.yaml, when: false}]",
    ],
)
async def test_run_with_a_todo_runs_the_other_tasks_and_is_never_green(tmp_path: Path, task: str) -> None:
    async with a_checked(tmp_path, TEXT.replace("OPEN", task)) as ci:
        assert await ci.push({".pistage/lib/open.yaml": "tasks: {a: [{todo: port it}]}"}) == ["test"]
        assert (await ci.status()).endswith("task 'open': todo: port it")
        await ci.on_run("POST", 1, "/retry")
        assert await ci.work() == ["test"] and (await ci.status()).startswith("failure #2")
        assert await ci.push({"README": "1"}) == ["test"] and (await ci.status()).startswith("failure #3")


async def test_file_with_a_todo_gets_its_schedule(tmp_path: Path) -> None:
    async with a_checked(tmp_path, "schedule: '0 3 * * *'\n" + TEXT.replace("OPEN", "{todo: port it}")) as ci:
        assert await ci.watched.rows("SELECT name FROM schedule") == [("shop/prices/ci",)]
