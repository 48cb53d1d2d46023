"""Caches of runs that overlap, with a real master and agent."""

import asyncio
from pathlib import Path

import pytest

from tests.support.master.reuse import a_cluster, run
from tests.support.waiting import until

PIPELINE = """\
name: CI
with: {{version: '', gate: 'true'}}
tasks:
  build:
    artifacts: {{found: found}}
    steps:
      - run: '{{{{ .gate | raw }}}}'
      - run: echo "$PISTAGE_CACHE_HIT" >found; echo {{{{ .version }}}} >{path}
        cache: {{paths: [{path}], key: k}}
"""


@pytest.mark.parametrize(("path", "is_hit"), [("app", "false"), ("{tmp}/download", "true")])
async def test_cache_that_another_run_has_just_saved_is_restored_only_outside_the_workspace(
    tmp_path: Path, path: str, is_hit: str
) -> None:
    text = PIPELINE.format(path=path.format(tmp=tmp_path))
    gate = f"touch {tmp_path}/waiting; until [ -e {tmp_path}/open ]; do sleep 0.05; done"
    async with a_cluster(tmp_path) as api, asyncio.TaskGroup() as group:
        slow = group.create_task(run(api, text, **{"with": {"version": "1", "gate": gate}}))
        await until((tmp_path / "waiting").exists)
        await run(api, text, **{"with": {"version": "2"}})
        (tmp_path / "open").touch()
        assert await (await slow).file("build/found/found") == f"{is_hit}\n"
        later = await run(api, text, **{"with": {"version": "3"}})
        assert await later.file("build/found/found") == "true\n"
