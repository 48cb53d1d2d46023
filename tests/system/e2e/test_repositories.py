"""End-to-end tests of CI with a real Gitea, masters and an agent, using the commands in docs/guides/repositories.md."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support import program
from tests.support.chaos.group import Group, Shape, a_group, until
from tests.support.git.server import WorkingTree
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, Gitea, a_gitea

pytestmark = pytest.mark.gitea

FILE = ".pistage/ci.yaml"
KEY = "the-key-of-production"
CI = """\
name: CI
on: {push: [main, 'release/*'], tag: 'v*', pull_request: true}
uses:
  test: {image: alpine, run: 'test "$(cat state)" = good'}
  deploy:
    needs: [test]
    when: .git.branch == 'main'
    secrets: {KEY: deploy-key}
    image: alpine
    run: echo "$PISTAGE_GIT_COMMIT $KEY" >>DEPLOYED
"""
REQUIRED = """\
on: {push: [main, preview], pull_request: true}
image: alpine
uses:
  test: {when: .git.branch != 'preview', paths: [src], run: grep -q good src/state}
  preview: {when: .git.branch == 'preview', run: 'true'}
"""
_PATIENCE_S = 240


@dataclass
class Team:
    gitea: Gitea
    group: Group
    tree: WorkingTree

    async def pistage(self, *words: str, stdin: str = "") -> str:
        environ = self.group.environ | {"PISTAGE_SERVER": ",".join(self.group.urls.values())}
        code, out, err = await program.call(words, environ, stdin=stdin.encode())
        assert code == 0, err.decode()
        return (out + err).decode()

    def push(self, *what: str, owner: str = "shop") -> None:
        login = f"//{'bob' if owner == 'bob' else ADMINISTRATOR}:{PASSWORD}@"
        self.tree.git("push", "-q", f"{self.gitea.url.replace('//', login)}/{owner}/prices.git", *what)

    async def status(self, commit: str, *states: str, context: str = "Pistage/ci", words: str = "") -> dict[str, Any]:
        """Wait until the commit's latest status has one of `states` and contains `words`, and return that status."""

        async def newest() -> dict[str, Any] | None:
            combined = await self.gitea.call("GET", f"/repos/shop/prices/commits/{commit}/status")
            return next((one for one in combined["statuses"] or () if one["context"] == context), None)

        def fits(one: dict[str, Any] | None) -> bool:
            return one is not None and one["status"] in states and words in one["description"]

        return dict(await until(newest, _PATIENCE_S, is_there=fits))

    async def runs(self) -> list[dict[str, Any]]:
        async def listed() -> Any:
            return await self.group.call(await self.group.leader(), "GET", "/api/v1/runs", timeout_s=30)

        return list(reversed((await until(listed, _PATIENCE_S))["items"]))

    async def kill_leader(self) -> None:
        self.group.kill(leader := await self.group.leader())
        self.group.start(leader)
        await until(self.group.is_whole, _PATIENCE_S)

    async def open_pull_request(self, head: str, user: str = ADMINISTRATOR) -> None:
        asked = {"head": head, "base": "main", "title": "$(touch x) {{ y }}"}
        await self.gitea.call("POST", f"/repos/shop/prices/pulls?sudo={user}", asked)


@pytest.mark.nightly("tests/system/ci_simulator/test_seeds.py")
async def test_each_git_event_gets_one_run_and_status_despite_leader_kills(tmp_path: Path) -> None:
    deployed, key_file = tmp_path / "deployed", tmp_path / "cluster.key"
    make_key_file(key_file)
    shape = Shape(agents=1, master_flags=("--cluster-key-file", str(key_file)))
    async with a_gitea(tmp_path / "gitea") as gitea, a_group(tmp_path, shape) as group:
        team, text = Team(gitea, group, WorkingTree(tmp_path / "prices")), CI.replace("DEPLOYED", str(deployed))
        await set_up(team)
        commits = [await a_push(team, text), *await a_pull_request(team, text), await a_fork(team, text)]
        team.push(f"{commits[0]}:refs/tags/v1", ":topic")
        await team.status(commits[0], "success", context="Pistage/ci (tag)")

        team.tree.git("switch", "main")
        team.tree.git("commit", "--amend", "-m", "Forced")
        forced = team.tree.git("rev-parse", "HEAD")
        team.push("+main")
        await team.status(forced, "success")

        group.kill_masters()
        late = team.tree.commit(message="While all masters are down")
        team.push("main")
        for name in group.masters:
            group.start(name)
        await team.status(late, "success")

        first, opened, greedy, of_fork = commits
        assert [(run["git"]["event"], run["git"]["commit"], run["state"]) for run in await team.runs()] == [
            ("push", first, "succeeded"),
            ("pull_request", opened, "cancelled"),
            ("pull_request", greedy, "failed"),
            ("pull_request", of_fork, "failed"),
            ("tag", first, "succeeded"),
            ("push", forced, "succeeded"),
            ("push", late, "succeeded"),
        ]
        assert deployed.read_text().splitlines() == [f"{commit} {KEY}" for commit in (first, forced, late)]
        assert "it was deleted" in await team.pistage("repo", "show", "shop/prices")


async def test_required_check_blocks_merging_a_broken_commit(tmp_path: Path) -> None:
    """A new commit message, a second branch and a debug shell all fail to bypass the check. The real fix is merged."""
    make_key_file(key_file := tmp_path / "cluster.key")
    shape = Shape(masters=1, agents=1, master_flags=("--cluster-key-file", str(key_file)))
    async with a_gitea(tmp_path / "gitea") as gitea, a_group(tmp_path, shape) as group:
        team = Team(gitea, group, tree := WorkingTree(tmp_path / "prices"))
        await set_up(team)
        first = tree.commit({FILE: REQUIRED, "src/state": "good"})
        team.push("main")
        await team.status(first, "success")
        rule = {"rule_name": "main", "enable_status_check": True, "status_check_contexts": ["Pistage/ci"]}
        await gitea.call("POST", "/repos/shop/prices/branch_protections", rule)

        async def try_to_merge() -> str:
            """Try to merge, and return Gitea's error, or "" on success."""
            try:
                await gitea.call("POST", "/repos/shop/prices/pulls/1/merge", {"Do": "merge"})
            except AssertionError as refusal:
                return str(refusal)
            return ""

        async def is_merged() -> bool:
            await until(lambda: gitea.call("GET", "/repos/shop/prices/pulls/1"), _PATIENCE_S, is_there=is_ready)
            # Gitea checks for conflicts again after a push, and postpones merge requests meanwhile.
            refusal = await until(try_to_merge, _PATIENCE_S, is_there=lambda text: "try again later" not in text)
            assert not refusal or "status checks" in refusal
            return not refusal

        def is_ready(pull: dict[str, Any]) -> bool:
            return bool(pull["mergeable"]) and pull["head"]["sha"] == tree.git("rev-parse", "HEAD")

        tree.git("switch", "-c", "topic")
        broken = tree.commit({"src/state": "bad"})
        team.push("topic")
        await team.open_pull_request("topic")
        await team.status(broken, "failure")

        tree.git("commit", "--amend", "-m", "Reworded")
        team.push("+topic")
        await team.status(reworded := tree.git("rev-parse", "HEAD"), "failure")
        failed = (await team.runs())[-1]["id"]
        assert not await is_merged()

        team.push("HEAD:refs/heads/preview")
        await until(team.runs, _PATIENCE_S, is_there=lambda runs: runs[-1]["state"] == "succeeded")
        await team.status(reworded, "failure", words="On pull request 1")
        assert not await is_merged()

        await team.pistage("retry", "--hold", "10m", "--detach", failed)
        held = (await until(team.runs, _PATIENCE_S, is_there=lambda runs: runs[-1]["held"]))[-1]["id"]
        await team.pistage("debug", held, "--", "sh", "-c", "echo good >src/state")
        assert "its check cannot turn green" in await team.pistage("resume", held)
        await team.status(reworded, "failure", words="does not count as passed")
        assert not await is_merged()

        fixed = tree.commit({"src/state": "good", "src/more": "1"})
        team.push("topic")
        await team.status(fixed, "success")
        assert await is_merged()


async def set_up(team: Team) -> None:
    gitea = team.gitea
    await gitea.add_organization("shop")
    await gitea.add_user("bob")
    await gitea.call("POST", "/orgs/shop/repos", {"name": "prices", "default_branch": "main"})
    asked = {"name": "pistage", "scopes": ["write:repository", "read:user"]}
    token = (await gitea.call("POST", f"/users/{ADMINISTRATOR}/tokens", asked))["sha1"]
    await team.pistage("forge", "add", "git", "--gitea", gitea.url, "--token-file", "-", stdin=token)
    await team.pistage("repo", "add", "git/shop/prices")
    await team.pistage("secret", "set", "deploy-key", "--repo", "shop/prices", "--branch", "main", stdin=KEY)


async def a_push(team: Team, text: str) -> str:
    commit = team.tree.commit({FILE: text, "state": "good"}, "Begin")
    team.push("main")
    await team.kill_leader()
    status = await team.status(commit, "success")
    assert status["target_url"].endswith(f"/runs/{(await team.runs())[0]['id']}")
    return commit


async def a_pull_request(team: Team, text: str) -> tuple[str, str]:
    """Open a pull request whose first run never finishes and whose second requests the deploy key. Return both
    commits.
    """
    team.tree.git("switch", "-c", "topic")
    opened = team.tree.commit({FILE: text.replace("test: {", "test: {agent: {never: 'yes'}, ")})
    team.push("topic")
    await team.open_pull_request("topic")
    await team.status(opened, "pending")
    await team.kill_leader()
    greedy = team.tree.commit({FILE: text.replace(".git.branch == 'main'", "always")})
    team.push("topic")
    await team.status(opened, "error", "failure", "warning", words="cancelled")
    await team.status(greedy, "failure", words="deploy-key")
    return opened, greedy


async def a_fork(team: Team, text: str) -> str:
    """Open a pull request from a fork's branch that is also called main, and return its commit."""
    await team.gitea.call("POST", "/repos/shop/prices/forks?sudo=bob", {})
    team.tree.git("switch", "--detach", "main")
    commit = team.tree.commit({FILE: text.replace(".git.branch == 'main'", "always")}, "Of a fork")
    team.push("HEAD:refs/heads/main", owner="bob")
    await team.open_pull_request("bob:main", "bob")
    await team.status(commit, "pending", words="approval")
    await team.pistage("approve", (await team.runs())[-1]["id"])
    assert "deploy-key" not in (await team.status(commit, "failure"))["description"]
    assert "deploy-key" in (await team.runs())[-1]["reason"]
    return commit
