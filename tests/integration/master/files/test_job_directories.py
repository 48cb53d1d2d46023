"""A task that names the hidden directory of a matrix job gets that name besides the visible one."""

from pathlib import Path

import pytest

from pistage.agent import description
from pistage.core.features import Feature
from pistage.core.plans.job_directories import JobAliases, directory_of_leg
from tests.support.core.definition.job_directories import DOTTED_JOBS
from tests.support.master.reuse import a_cluster, run

pytestmark = pytest.mark.real_clock("runs real steps")

BUILD = """
name: Build
image: alpine
with: {branch: none}
tasks:
  make: {matrix: {target: [.NET8, .NET9]}, artifacts: {app: app}, run: echo "$PISTAGE_PARAM_BRANCH" >app}
"""
NESTED = """
name: Nested
image: alpine
retry: 0
tasks:
  list: {outputs: {branches: {type: list}}, run: 'printf ''[".%s", ".%s"]'' old new >"$PISTAGE_OUTPUTS/branches"'}
  each:
    needs: list
    call: Build
    matrix: {branch: '{{ .needs.list.outputs.branches }}'}
    with: {branch: '{{ .matrix.branch }}'}
  use:
    needs: each
    files: {in/: each.app}
    run: grep old in/.old/.NET8/app && grep new in/%2Enew/.NET8/app && test "$(find in -type l | wc -l)" = 3
"""
TAKEN = """
name: Taken
image: alpine
retry: 0
tasks:
  make: {matrix: {target: [.env, .github]}, artifacts: {app: app}, run: echo built >app}
  own: {artifacts: {all: [in, top]}, run: mkdir -p in/.github && echo own | tee top in/.env >in/.github/app}
  use:
    needs: [make, own]
    files: {in/: make.app, ./: own.all}
    run: test "$(cat in/.env in/.github/app in/%2Eenv/app | xargs)" = 'own own built'
"""
REUSED = """
name: Reused
image: alpine
tasks:
  make: {matrix: {target: [.NET8, .NET9]}, artifacts: {app: app}, reuse: true, run: echo built >app}
  names: {needs: make, files: {in/: make.app}, reuse: true, run: cat in/.NET8/app || echo none}
  other: {needs: make, files: {in/: make.app}, reuse: true, run: cat in/*/app}
"""


@pytest.mark.parametrize("text", [DOTTED_JOBS, NESTED, TAKEN], ids=["both names", "nested", "existing path"])
async def test_files_of_either_release_find_their_directories(tmp_path: Path, text: str) -> None:
    async with a_cluster(tmp_path) as api:
        status, _ = await api.call("PUT", "/api/v1/actions/Build", data=BUILD)
        ended = await run(api, text)
    assert (status, ended.shown["state"]) == (201, "succeeded"), ended.shown["reason"]


async def test_an_older_agent_gets_a_copy_instead_of_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(description.PROGRAMS, Feature.RELEASE_0_7, "no-such-program")
    async with a_cluster(tmp_path) as api:
        ended = await run(api, DOTTED_JOBS)
    assert [name for name, task in ended.tasks.items() if task["state"] != "succeeded"] == ["linked"]


async def test_a_result_that_was_made_without_the_link_is_not_reused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_cluster(tmp_path) as api:
        with monkeypatch.context() as as_released:
            as_released.setattr(JobAliases, "alias_of", lambda _, matrix, leg: directory_of_leg(matrix, leg))
            await run(api, REUSED)
        upgraded = await run(api, REUSED)
        assert upgraded.hits == ["make:.NET8", "make:.NET9", "other"]
        assert "in/.NET8" in upgraded.miss("names")
        assert "names" in (await run(api, REUSED)).hits
