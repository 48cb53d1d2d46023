"""End-to-end test of the comment on a pull request, with a real Gitea, three masters and an agent."""

from __future__ import annotations

import html
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support import program
from tests.support.chaos.cluster import Group, Shape, a_group, until
from tests.support.git.server import WorkingTree
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, Gitea, a_gitea

pytestmark = [pytest.mark.gitea, pytest.mark.nightly("tests/integration/master/repositories/test_comment_poster.py")]

REPOSITORY = "/repos/shop/prices"
CI = """\
on: {push: [main], pull_request: true}
image: alpine
retry: 0
tasks:
  test: {reports: {junit: report.xml}, run: sh test.sh}
  lint: {reuse: {paths: [README]}, run: 'true'}
"""
FAILING = """\
echo '<testsuite><testcase name="test_adds" file="tests/sum.js" line="7">
<failure message="1 != 2"/></testcase></testsuite>' >report.xml
exit 1
"""
HOSTILE = "@carol #2 shop/prices#2 <img src=x onerror=alert(1)> ![i](i.png) ` `` | </details>"
HOSTILE_STEP = """\
until test -e '{gate}'; do sleep 0.1; done
cat summary.md >>"$PISTAGE_SUMMARY"
cat annotations
exit 1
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

    async def use_token(self, *scopes: str) -> None:
        token = await self.gitea.call("POST", "/users/bot/tokens", {"name": str(len(scopes)), "scopes": scopes})
        await self.pistage("forge", "add", "git", "--gitea", self.gitea.url, "--token-file", "-", stdin=token["sha1"])

    def push(self, files: dict[str, str]) -> str:
        commit = self.tree.commit(files)
        url = self.gitea.url.replace("//", f"//{ADMINISTRATOR}:{PASSWORD}@")
        self.tree.git("push", "-q", f"{url}/shop/prices.git", "HEAD")
        return commit

    async def comment(self, commit: str, outcome: str) -> dict[str, Any]:
        """Wait until the only comment of `bot` has this headline, and return it."""

        async def own() -> list[dict[str, Any]]:
            listed = await self.gitea.call("GET", f"{REPOSITORY}/issues/1/comments")
            return [one for one in listed if one["user"]["login"] == "bot"]

        headline = f"commit `{commit[:10]}` {outcome}"
        found = await until(own, _PATIENCE_S, is_there=lambda found: any(headline in one["body"] for one in found))
        assert len(found) == 1
        return dict(found[0])

    async def rendered(self, comment: dict[str, Any]) -> str:
        """Return a comment's HTML from the page of the pull request."""
        async with aiohttp.request("GET", f"{self.gitea.url}/shop/prices/pulls/1") as answer:
            before, found, _ = (await answer.text()).partition(f'<div id="issuecomment-{comment["id"]}-raw"')
        assert found
        return before.rpartition('<div class="render-content markup"')[2].partition(">")[2]


async def test_a_pull_request_has_one_current_and_harmless_comment(tmp_path: Path) -> None:
    make_key_file(key_file := tmp_path / "cluster.key")
    shape = Shape(agents=1, master_flags=("--cluster-key-file", str(key_file)))
    async with a_gitea(tmp_path / "gitea") as gitea, a_group(tmp_path, shape) as group:
        team = Team(gitea, group, WorkingTree(tmp_path / "prices"))
        await set_up(team)
        comment_id = await a_failure_and_its_fix(team)
        await a_killed_leader_and_two_pushes(team, comment_id)
        await hostile_text(team, tmp_path / "gate")


async def set_up(team: Team) -> None:
    gitea = team.gitea
    await gitea.add_organization("shop")
    await gitea.call("POST", "/orgs/shop/repos", {"name": "prices", "default_branch": "main"})
    for name, permission in (("bot", "admin"), ("carol", "read"), ("dave", "read")):
        await gitea.add_user(name)
        await gitea.call("PUT", f"{REPOSITORY}/collaborators/{name}", {"permission": permission})
    team.push({".pistage/ci.yaml": CI, "test.sh": "true", "README": "Prices", "tests/sum.js": "\n" * 9})
    await team.use_token("write:repository")
    await team.pistage("repo", "add", "git/shop/prices", "--comments")


async def a_failure_and_its_fix(team: Team) -> int:
    team.tree.git("switch", "-c", "topic")
    broken = team.push({"test.sh": FAILING})
    await team.gitea.call("POST", f"{REPOSITORY}/pulls", {"head": "topic", "base": "main", "title": "Add"})
    hint = "comments need a token with the scopes write:issue and read:user"
    await until(lambda: team.pistage("repo", "show", "shop/prices"), _PATIENCE_S, is_there=lambda text: hint in text)
    await team.use_token("write:repository", "write:issue", "read:user")

    failed = await team.comment(broken, "failed")
    assert "Failed test `test_adds` at [`tests/sum.js:7`]" in failed["body"]
    link = f"{team.gitea.url}/shop/prices/src/commit/{broken}/tests/sum.js#L7"
    assert f'href="{link}"' in await team.rendered(failed)
    async with aiohttp.request("GET", link) as answer:
        assert answer.status == 200
    # More comments than a page has, all of them copies.
    for _ in range(51):
        await team.gitea.call("POST", f"{REPOSITORY}/issues/1/comments", {"body": failed["body"]})

    passed = await team.comment(team.push({"test.sh": "true"}), "passed")
    assert (passed["id"], "test_adds" in passed["body"]) == (failed["id"], False)
    assert "Reusing the results of 1 task saved" in passed["body"]
    listed = await team.gitea.call("GET", f"{REPOSITORY}/issues/1/comments")
    assert [one["body"] for one in listed[1:]] == [failed["body"]] * 51
    return int(failed["id"])


async def a_killed_leader_and_two_pushes(team: Team, comment_id: int) -> None:
    leader = await team.group.leader()
    team.push({"test.sh": "true # again"})
    team.group.kill(leader)
    last = team.push({"test.sh": FAILING.replace("test_adds", "test_divides")})
    team.group.start(leader)
    failed = await team.comment(last, "failed")
    assert (failed["id"], "test_divides" in failed["body"]) == (comment_id, True)
    await until(team.group.is_whole, _PATIENCE_S)


async def hostile_text(team: Team, gate: Path) -> None:
    gitea = team.gitea
    issue = (await gitea.call("POST", f"{REPOSITORY}/issues", {"title": "Unrelated"}))["html_url"]
    references = f"Fixes #2, {issue} and [this]({issue}) ` | {issue} #2 ` ![i]({gitea.url}/assets/img/logo.png)"
    summary = f"{HOSTILE}\n\n/close\n\n{references}\n\n<script>x</script>\n\n```\n@carol"
    annotations = f"::error file={HOSTILE},line=1,title={HOSTILE}::{HOSTILE}%0A/close\n::warning::{issue} @carol\n"
    files = {"test.sh": HOSTILE_STEP.format(gate=gate), "summary.md": summary, "annotations": annotations}
    commit = team.push(files | {".pistage/@carol #2 `<b>.yaml": "on: pull_request\nrun: ["})
    # Gitea looks for mentions when a comment is created, so the hostile text must arrive in a new comment.
    waiting = await team.comment(commit, "failed")
    await gitea.call("DELETE", f"{REPOSITORY}/issues/comments/{waiting['id']}")
    gate.touch()
    comment = await until(
        lambda: team.comment(commit, "failed"), _PATIENCE_S, is_there=lambda one: "Summary of" in one["body"]
    )
    assert comment["id"] != waiting["id"]

    page = await team.rendered(comment)
    assert set(re.findall(r"<(\w+)", page)) <= set(
        re.findall(r"\w+", "h3 h4 p ul li a code pre div strong blockquote span")
    )
    assert not re.search(r'class="[^"]*(mention|ref-issue)', page)
    text = html.unescape(re.sub(r"<[^>]*>", "", page)).replace("\u2060", "")
    assert text.count(HOSTILE) == 3  # the annotation's file, title and message
    assert all(part in text for part in ("<script>x</script>", "/close", "@carol #2 `<b>.yaml"))

    # A real mention shows that Gitea has processed the earlier comments.
    await gitea.call("POST", f"{REPOSITORY}/issues/1/comments", {"body": "@dave"})
    await until(lambda: gitea.call("GET", "/notifications?sudo=dave"), _PATIENCE_S)
    assert await gitea.call("GET", "/notifications?sudo=carol") == []
    assert not await gitea.call("GET", f"{REPOSITORY}/issues/2/timeline")
