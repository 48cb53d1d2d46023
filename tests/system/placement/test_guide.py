"""The image guide's pipeline for `main`, a branch and a fork, with real Gitea, a real registry and one-task agents."""

import re
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.agent.runtimes.common.registry.documents import MANIFEST_TYPES
from tests.support.agent.runtimes.registries import BASIC, PASSWORD, USER, a_registry, with_passwords
from tests.support.e2e.processes import until
from tests.support.git.server import WorkingTree
from tests.support.gitea import server
from tests.support.manual_examples import examples_of
from tests.support.placement.clusters import PlacementCluster, a_placement_cluster

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.gitea]

DOCKERFILE = "FROM alpine:3\nRUN cat /proc/sys/kernel/random/uuid >/id\nCOPY --chmod=755 shop /bin/\n"


class Shop:
    def __init__(self, cluster: PlacementCluster, gitea: server.Gitea, tree: WorkingTree) -> None:
        self._cluster, self._gitea, self._tree = cluster, gitea, tree

    async def connect(self) -> None:
        await self._gitea.add_organization("shop")
        await self._gitea.add_user("bob")
        await self._gitea.call("POST", "/orgs/shop/repos", {"name": "prices", "default_branch": "main"})
        asked = {"name": "pistage", "scopes": ["write:repository", "read:user"]}
        token = (await self._gitea.call("POST", f"/users/{server.ADMINISTRATOR}/tokens", asked))["sha1"]
        await self._cluster.pistage("forge", "add", "git", "--gitea", self._gitea.url, "--token-file", "-", stdin=token)
        await self._cluster.pistage("repo", "add", "git/shop/prices")

    async def push(self, version: int, branch: str = "main", owner: str = "shop") -> dict[str, Any]:
        """Push a version, in a pull request unless it is for `main`. Return its run, with the id of its `layer`."""
        commit = self._tree.commit({"shop": f"#!/bin/sh\necho shop {version} has $(cat /id)\n"})
        user = server.ADMINISTRATOR if owner == "shop" else owner
        url = self._gitea.url.replace("//", f"//{user}:{server.PASSWORD}@")
        self._tree.git("push", "-q", f"{url}/{owner}/prices.git", f"HEAD:refs/heads/{branch}")
        if branch != "main":
            asked = {"head": f"{owner}:{branch}", "base": "main", "title": branch}
            await self._gitea.call("POST", f"/repos/shop/prices/pulls?sudo={user}", asked)

        async def find() -> list[str]:
            runs = (await self._cluster.api.call("GET", "/api/v1/runs"))[1]["items"]
            return [one["id"] for one in runs if one["git"]["commit"] == commit]

        [run_id] = await until(find)
        if owner != "shop":
            await self._cluster.pistage("approve", run_id)
        run = await self._cluster.ended(run_id)
        assert run["state"] == "succeeded", (run["reason"], run["log"])
        assert all(len(task["attempts"]) <= 1 for task in run["tasks"])
        return run | {"layer": re.findall(rf"shop {version} has (\S+)", run["log"])[0]}


async def digest_of_dev(registry: str) -> str:
    headers = {"Authorization": BASIC, "Accept": ", ".join(MANIFEST_TYPES)}
    async with aiohttp.request("HEAD", f"http://{registry}/v2/shop/manifests/dev", headers=headers) as answer:
        return answer.headers["Docker-Content-Digest"]


@pytest.mark.nightly("tests/system/placement/test_oracle.py")
async def test_a_fork_shares_no_layer_with_main_and_only_main_publishes(tmp_path: Path) -> None:
    text = next(one.text for one in examples_of("guides/images") if one.section == "Publish after the tests")
    text = text.replace("pull_request: true", "pull_request: true, manual: true")
    with a_registry(tmp_path, auth=with_passwords(tmp_path)) as registry:
        async with (
            server.a_gitea(tmp_path / "gitea") as gitea,
            a_placement_cluster(tmp_path, "oci", "docker") as cluster,
        ):
            shop = Shop(cluster, gitea, tree := WorkingTree(tmp_path / "prices"))
            await shop.connect()
            only_main = ("--push", "--repo", "shop/prices", "--branch", "main")
            await cluster.pistage("registry", "login", registry, "-u", USER, *only_main, stdin=PASSWORD)
            tree.commit({".pistage/ci.yaml": text.replace("registry.example.org", registry), "Dockerfile": DOCKERFILE})
            first = await shop.push(1)
            await gitea.call("POST", "/repos/shop/prices/forks?sudo=bob", {})
            branch, fork = await shop.push(2, "topic"), await shop.push(3, "idea", "bob")
            assert await digest_of_dev(registry) == first["outputs"]["image"]["digest"]
            second = await shop.push(4)
            assert first["layer"] == branch["layer"] == second["layer"] != fork["layer"]
            assert await digest_of_dev(registry) == second["outputs"]["image"]["digest"]

            await cluster.pistage("environment", "rollback", "dev", "--repo", "shop/prices", "--detach")
            rollback = await cluster.ended((await cluster.api.call("GET", "/api/v1/runs"))[1]["items"][0]["id"])
            assert await digest_of_dev(registry) == first["outputs"]["image"]["digest"], rollback["reason"]
            await cluster.pistage("environment", "resume", "dev", "--repo", "shop/prices")

            asked = {"pipeline": "CI", "fresh": True}
            _, fresh = await cluster.api.call("POST", "/api/v1/repositories/shop%2Fprices/runs", json=asked)
            assert first["layer"] not in (await cluster.ended(fresh["id"]))["log"] + (await shop.push(5))["layer"]
