"""End-to-end tests of unpushed images on a real Kubernetes cluster, with a real registry as the scratch registry."""

import json
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.agent.runtimes.common.registry.documents import MANIFEST_TYPES
from pistage.core.plans.builds import ENGINE_IMAGE, built_digest, built_owner
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.e2e.fleets import attempts_of
from tests.support.e2e.processes import Processes, a_cluster, ended, output_of, until
from tests.support.forges.gitea import GiteaSite
from tests.support.gitea.server import a_gitea
from tests.support.kubernetes.agents import flags_in
from tests.support.kubernetes.cluster import PRIVATE_LOGIN, PRIVATE_REGISTRY, Cluster
from tests.support.master.fakes import Api

pytestmark = pytest.mark.kubernetes
nightly = pytest.mark.nightly(__file__)

IMAGE = "{{ .needs.image.outputs.image }}"
SMOKE = {"needs": "image", "image": IMAGE, "run": "cat /made"}
GUIDE = """\
name: CI
on: {push: [main], pull_request: true}
tasks:
  image:
    build: true
  smoke:
    needs: image
    image: '{{ .needs.image.outputs.image }}'
    run: echo "layer $(cat /id)"
  release:
    needs: [image, smoke]
    when: .git.branch == 'main'
    deploys: dev
    publish: {image: '{{ .needs.image.outputs.image }}', tags: 'NAME:dev'}
"""


@asynccontextmanager
async def builders(kubernetes: Cluster, home: Path, scratch: str) -> AsyncIterator[tuple[Processes, Api]]:
    make_key_file(home / "key")
    (login := home / "login").write_text(":".join(PRIVATE_LOGIN.values()))
    own = {"kubernetes_scratch_registry": scratch, "kubernetes_scratch_login_file": login} if scratch else {}
    async with kubernetes.namespace(home, security="privileged") as namespace:
        allowed = ("--allow-build", "--allow-untrusted-build", "--allow-docker")
        flags = (*flags_in(namespace, kubernetes_security="baseline", **own), *allowed)
        async with a_cluster(home, "kubernetes", flags, ("--cluster-key-file", str(home / "key"))) as started:
            yield started


def building(base: str = "alpine:3", script: str = "echo made $((6 * 7)) >/made") -> list[dict[str, Any]]:
    return [{"run": 'echo "$TEXT" >Dockerfile', "env": {"TEXT": f"FROM {base}\nRUN {script}"}}, {"build": True}]


async def run_of(owned: Processes, *flags: str, **tasks: Any) -> tuple[int, str]:
    (owned.directory / "ci.json").write_text(json.dumps({"name": "CI", "image": "busybox", "retry": 0, "tasks": tasks}))
    code, out, err = await owned.cli("run", "ci.json", *flags)
    return code, (out + err).decode()


async def test_an_unpushed_image_runs_in_a_later_task_and_in_no_other_project(
    kubernetes: Cluster, tmp_path: Path
) -> None:
    async with builders(kubernetes, tmp_path, scratch := f"{kubernetes.address}:5001/scratch") as (owned, api):
        await api.call("PUT", f"/api/v1/registries/{PRIVATE_REGISTRY}", json=PRIVATE_LOGIN)
        code, log = await run_of(owned, image=building(f"{PRIVATE_REGISTRY}/library/alpine:3"), smoke=SMOKE)
        assert (code, "made 42" in log) == (0, True), log
        name = re.findall(r"pistage-build:\w+", log)[0]
        assert (await owned.cli("project", "add", "other"))[0] == 0
        for image, reason in {
            name: "by another project",
            f"{scratch}/{built_owner(name)}-images@{built_digest(name)}": "in the scratch registry",
            built_digest(name): "is an image ID",
        }.items():
            code, log = await run_of(owned, "--project", "other", read={"image": image, "run": "cat /made"})
            assert (code, reason in log, "made 42" in log) == (1, True, False), log


@nightly
async def test_an_unpushed_image_is_a_service(kubernetes: Cluster, tmp_path: Path) -> None:
    async with builders(kubernetes, tmp_path, f"{kubernetes.address}:5001/scratch") as (owned, _):
        services = {"shop": {"image": IMAGE, "command": ["httpd", "-f", "-h", "/"]}}
        use = {"needs": "image", "services": services, "run": "until wget -qO- shop/made; do sleep 0.1; done"}
        code, log = await run_of(owned, image=building(), use=use)
        assert (code, "made 42" in log) == (0, True), log


@nightly
async def test_a_scratch_registry_that_anyone_can_read_is_refused(kubernetes: Cluster, tmp_path: Path) -> None:
    async with builders(kubernetes, tmp_path, f"{kubernetes.address}:5000/scratch") as (owned, _):
        code, log = await run_of(owned, image=building(), smoke=SMOKE)
        assert (code, "make it require a login" in log) == (1, True), log


@nightly
async def test_without_a_scratch_registry_only_engines_get_an_unpushed_image(
    kubernetes: Cluster, tmp_path: Path
) -> None:
    async with builders(kubernetes, tmp_path, "") as (owned, _):
        code, log = await run_of(owned, image=building(), smoke=SMOKE)
        assert (code, "kubernetes_scratch_registry" in log, "FROM" in log) == (1, True, False), log
        run = {"needs": "image", "image": ENGINE_IMAGE, "docker": True, "env": {"IMAGE": IMAGE}}
        run["run"] = "docker run $IMAGE sed s/made/ran/ /made"
        child = {"needs": "image", "steps": building(IMAGE, "sed s/made/based/ /made")}
        code, log = await run_of(owned, image=building(), engine=run, child=child)
        assert (code, "ran 42" in log, "based 42" in log) == (0, True, True), log


@nightly
@pytest.mark.gitea
async def test_the_guides_pipeline_publishes_main_and_tests_a_fork(kubernetes: Cluster, tmp_path: Path) -> None:
    registry, shop = f"{kubernetes.address}:5001", f"shop-{secrets.token_hex(4)}"
    async with (
        a_gitea(tmp_path / "gitea") as gitea,
        builders(kubernetes, tmp_path, f"{registry}/scratch") as (owned, api),
    ):

        async def pistage(*words: str, stdin: str = "") -> None:
            code, _, errors = await owned.cli(*words, stdin=stdin.encode())
            assert code == 0, errors

        async def passed(commit: str, release: str) -> tuple[str, str]:
            """Check the run of a commit, and return its image's digest and the content of the first layer."""

            async def runs() -> list[dict[str, Any]]:
                listed = (await api.call("GET", "/api/v1/runs"))[1]["items"]
                return [one for one in listed if one["git"]["commit"] == commit]

            run = await ended(api, (await until(runs))[0]["id"])
            assert [one["state"] for one in run["tasks"]] == ["succeeded", "succeeded", release], run
            assert len(attempts_of(run)) == 2 + (release == "succeeded")
            return run["tasks"][0]["outputs"]["digest"], re.findall(
                r"layer \S{36}", (await output_of(api, run["id"])).decode()
            )[0]

        async def published() -> str:
            url = f"http://{kubernetes.address}:5000/v2/{shop}/manifests/dev"
            async with aiohttp.request("HEAD", url, headers={"Accept": ", ".join(MANIFEST_TYPES)}) as answer:
                return answer.headers["Docker-Content-Digest"]

        site = await GiteaSite.at(gitea)
        await site.add_repository("shop/prices")
        await site.push(
            "shop/prices", {"Dockerfile": "FROM alpine:3\nRUN cat /proc/sys/kernel/random/uuid >/id\nCOPY . /app\n"}
        )
        await pistage("forge", "add", "git", "--gitea", gitea.url, "--token-file", "-", stdin=site.body["token"])
        await pistage("repo", "add", "git/shop/prices", "--forks", "run", "--poll", "10s")
        login = ("registry", "login", registry, "-u", PRIVATE_LOGIN["username"], "--push")
        await pistage(*login, "--repo", "shop/prices", "--branch", "main", stdin=PRIVATE_LOGIN["password"])
        files = {".pistage/ci.yaml": GUIDE.replace("NAME", f"{registry}/{shop}")}
        first, layer = await passed(await site.push("shop/prices", files), "succeeded")
        _, of_fork = await passed((await site.open_pull_request("shop/prices", "idea", is_fork=True))[1], "skipped")
        assert (await published(), of_fork != layer) == (first, True)
        second, cached = await passed(await site.push("shop/prices", {"more": "1"}), "succeeded")
        assert (await published(), second != first, cached) == (second, True, layer)
