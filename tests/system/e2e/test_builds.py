"""End-to-end tests of `build` steps, with a real private engine and a real registry that requires a password."""

import asyncio
import base64
import json
import os
import signal
import subprocess
import urllib.request
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pistage.core.plans.builds import ENGINE_IMAGE
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.agent.runtimes.registries import BASIC, PASSWORD, USER, a_registry, with_passwords
from tests.support.e2e.engine_events import Engine
from tests.support.e2e.local_runs import Here
from tests.support.e2e.processes import Processes, a_cluster, ended, output_of, until
from tests.support.e2e.progress import nothing_left
from tests.support.engine import remove_packages, require_engine
from tests.support.live_files import contents_in
from tests.support.manual_examples import examples_of
from tests.support.master.fakes import Api
from tests.support.master.triggers import deliveries

nightly = pytest.mark.nightly(__file__)
pytestmark = pytest.mark.engine

TOKEN = "the token of the package index"
#: Gives each build of this layer other content.
FRESH = "RUN cat /proc/sys/kernel/random/uuid >/id"
_MANIFESTS = ("docker.distribution.manifest.v2", "docker.distribution.manifest.list.v2", "oci.image.index.v1")


@pytest.fixture
def registry(tmp_path: Path, engine: Engine) -> Iterator[str]:
    """Yield the address of a registry. Afterwards, remove the images and layer caches that the test has made."""
    require_engine(ENGINE_IMAGE)
    with a_registry(tmp_path, auth=with_passwords(tmp_path)) as address:
        yield address
    for _, agent_id in contents_in(tmp_path, "id"):
        asyncio.run(remove_packages(f"unix://{engine.socket}", agent_id.decode().strip()))
    docker = ("docker", "-H", f"unix://{engine.socket}")
    listed = (*docker, "images", "--digests", "--format", "{{.Repository}} {{.ID}}")
    rows = subprocess.run(listed, check=True, capture_output=True, text=True).stdout.splitlines()
    if own := {row.split()[1] for row in rows if row.startswith(address)}:
        subprocess.run((*docker, "rmi", "--force", *own), check=True, capture_output=True)


def fetch(registry: str, path: str) -> tuple[str, Any]:
    """Return the digest and the content of a document in the repository `shop`."""
    accept = ", ".join(f"application/vnd.{one}+json" for one in (*_MANIFESTS, "oci.image.manifest.v1"))
    asked = urllib.request.Request(
        f"http://{registry}/v2/shop/{path}", headers={"Authorization": BASIC, "Accept": accept}
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(asked) as answer:
        return answer.headers["Docker-Content-Digest"], json.load(answer)


# --- a working tree ---------------------------------------------------------------------------------------------------


def a_project(here: Here, monkeypatch: pytest.MonkeyPatch, files: dict[str, str]) -> str:
    """Commit a project whose image has the program `shop`, enter it, and return the commit."""
    here.begin_repository()
    dockerfile = f"FROM busybox\n{FRESH}\nCOPY --chmod=755 shop /bin/\n"
    for name, text in ({"Dockerfile": dockerfile, "shop": "#!/bin/sh\necho shop 1.0\n"} | files).items():
        (path := here.home / "src" / name).parent.mkdir(exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(here.home / "src")
    monkeypatch.setenv("PISTAGE_PULL", "missing")
    return here.commit({})


def log_in(here: Here, *words: str) -> None:
    (here.home / "password").write_text(PASSWORD)
    before = os.dup(0)
    try:
        with (here.home / "password").open() as file:
            os.dup2(file.fileno(), 0)
        assert here.call("registry", "login", "-u", USER, *words)[0] == 0
    finally:
        os.dup2(before, 0)
        os.close(before)


def guide_file(section: str) -> str:
    return next(one.text for one in examples_of("guides/images") if one.section == section and one.language == "yaml")


def test_a_pushed_image_runs_in_the_next_task_by_its_digest(
    here: Here, registry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = guide_file("Push the image").replace("registry.example.org", registry)
    commit = a_project(here, monkeypatch, {".pistage/ci.yaml": text})
    log_in(here, registry)
    log_in(here, registry, "--push")
    code, said = here.call("run", "--runtime", "docker")
    assert (code, "shop 1.0" in said) == (0, True), said
    digest = fetch(registry, f"manifests/{commit}")[0]
    assert here.shown("src/CI#1")["image"]["outputs"] == {"image": f"{registry}/shop@{digest}", "digest": digest}


@nightly
@pytest.mark.usefixtures("registry")
@pytest.mark.parametrize("section", ["Build and test", "Push the image"])
def test_the_guide_runs_in_a_working_tree_without_any_registry(
    section: str, here: Here, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A documentation domain has no registry, so a push could only fail.
    commit = a_project(here, monkeypatch, {".pistage/ci.yaml": guide_file(section)})
    code, said = here.call("run", "--runtime", "docker")
    assert (code, "shop 1.0" in said, "not pushed" in said) == (0, True, section == "Push the image"), said
    tags = [f"registry.example.org/shop:{commit}"] if section == "Push the image" else []
    image = here.shown("src/CI#1")["image"]["outputs"]["image"]
    subprocess.run(("docker", "-H", f"unix://{engine.socket}", "rmi", image, *tags), check=True, capture_output=True)


@nightly
def test_a_checkout_that_other_users_may_write_to_gives_the_image_its_usual_modes(
    here: Here, registry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = {"build": {"tags": f"{registry}/shop", "push": True}}
    steps = [build, {"image": "busybox", "user": "7", "run": "echo more >>web/page"}]
    files = {
        ".pistage/ci.yaml": json.dumps({"name": "CI", "on": "push", "tasks": {"image": steps}}),
        ".dockerignore": "shop\n",
        "Dockerfile": "FROM busybox\nCOPY . /app\nRUN cd /app && ! test -e shop && stat -c '%n has %a' web web/page\n",
        "web/page": "",
    }
    a_project(here, monkeypatch, files)
    log_in(here, registry, "--push")
    code, said = here.call("run", "--runtime", "docker")
    assert (code, "web has 755" in said, "web/page has 644" in said) == (0, True, True), said


# --- a cluster --------------------------------------------------------------------------------------------------------


@dataclass
class Builder:
    """A cluster whose agent builds. Its registry has a stored login for pulls only."""

    owned: Processes
    api: Api
    registry: str

    def file(self, dockerfile: str, build: dict[str, Any], *after: Any, before: str = "", **keys: Any) -> str:
        write = {"run": f'printf %s "$TEXT" >Dockerfile; {before}', "env": {"TEXT": dockerfile}}
        steps = [write, {"build": build or True, **keys}, *after]
        text = json.dumps({"name": "CI", "image": "busybox", "retry": 0, "tasks": {"image": steps}})
        return text.replace("REGISTRY", self.registry)

    async def run(self, *words: Any, **keys: Any) -> dict[str, Any]:
        return await self.result((await self.api.submit(self.file(*words, **keys)))["id"])

    async def result(self, run_id: str) -> dict[str, Any]:
        """Wait for a run. Return its state, its reason, the outputs of its task and its whole log."""
        run = await ended(self.api, run_id)
        log = b"".join([await output_of(self.api, run_id, stream=stream) for stream in ("stderr", "stdout")])
        return {"state": run["state"], "reason": run["reason"], "log": log.decode()} | (
            run["tasks"][0]["outputs"] or {}
        )

    async def digest(self, *words: Any, **keys: Any) -> str:
        result = await self.run(*words, **keys)
        assert result["state"] == "succeeded", f"{result['reason']}\n{result['log']}"
        return str(result["digest"])

    async def log_in(self, *words: str, password: str = PASSWORD) -> None:
        login = ("registry", "login", self.registry, "-u", USER, *words)
        assert (await self.owned.cli(*login, stdin=password.encode()))[0] == 0


PUSH = {"tags": ["REGISTRY/shop:1"], "push": True}


@pytest.fixture
async def builder(
    tmp_path: Path, engine: Engine, registry: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Builder]:
    make_key_file(tmp_path / "key")
    monkeypatch.setenv("ftp_proxy", "http://ftp-proxy.invalid:3128")
    flags = ("--allow-build", "--allow-untrusted-build", "--allow-docker")
    async with a_cluster(tmp_path, "docker", flags, ("--cluster-key-file", str(tmp_path / "key"))) as (owned, api):
        await api.call("PUT", f"/api/v1/registries/{registry}", json={"username": USER, "password": PASSWORD})
        for name, value in (("token", TOKEN), ("password", PASSWORD)):
            await api.call("PUT", f"/api/v1/secrets/{name}", json={"value": value})
        yield Builder(owned, api, registry)
        owned.kill("agent", signal.SIGTERM)  # removes its warm builders
        await nothing_left(engine)


@nightly
async def test_stages_arguments_labels_tags_and_secrets_reach_the_image(builder: Builder) -> None:
    dockerfile = (
        "FROM busybox AS make\nARG TEXT DATE\n"
        'RUN --mount=type=secret,id=index cat /run/secrets/index; echo; echo "proxy $ftp_proxy"; \\\n'
        '  echo "$TEXT $DATE $(wc -c </run/secrets/index)" >/made\n'
        "FROM busybox AS runtime\nCOPY --from=make /made /\nCOPY data /\n"
        "FROM runtime\nRUN false\n"
    )
    text = "a,b='c' $(id) --push"
    build = {
        "context": "app",
        "dockerfile": "Dockerfile",
        "target": "runtime",
        "args": {"TEXT": text, "DATE": {"from_env": "DATE"}},
        "labels": {"note": text},
        "tags": ["REGISTRY/shop:1", {"from_env": "TAGS"}],
        "secrets": {"index": "token"},
        "push": True,
        "login": {"registry": "REGISTRY", "username": USER, "password": "password"},
    }
    before = "mkdir app; touch app/data; cd $PISTAGE_ENV; echo today >DATE; echo REGISTRY/shop:2,REGISTRY/shop:3 >TAGS"
    result = await builder.run(dockerfile, build, {"run": 'echo "next $BUILD_IMAGE $BUILD_DIGEST"'}, before=before)
    assert result["state"] == "succeeded", result
    assert f"next {result['image']} {result['digest']}" in result["log"]
    assert "***" in result["log"] and TOKEN not in result["log"] and "proxy http://ftp-proxy.invalid" in result["log"]
    assert {fetch(builder.registry, f"manifests/{tag}")[0] for tag in "123"} == {result["digest"]}
    config = fetch(builder.registry, f"blobs/{fetch(builder.registry, 'manifests/1')[1]['config']['digest']}")[1]
    assert config["config"]["Labels"]["note"] == text and "proxy" not in str(config)
    run = await builder.api.submit(json.dumps({"name": "Use", "image": result["image"], "run": "cat /made /data"}))
    assert (await builder.result(run["id"]))["log"] == f"{text} today {len(TOKEN)}\n"


@nightly
async def test_a_later_step_with_docker_runs_the_pushed_image(builder: Builder) -> None:
    await builder.log_in("--push")
    use = {"image": ENGINE_IMAGE, "run": "docker run --pull never REGISTRY/shop:1 cat /id"}
    file = json.loads(builder.file("FROM busybox\nRUN echo made $((6 * 7)) >/id", PUSH, use)) | {"docker": True}
    result = await builder.result((await builder.api.submit(json.dumps(file)))["id"])
    assert (result["state"], result["log"].endswith("made 42\n")) == ("succeeded", True), result


@nightly
async def test_only_a_login_for_pushes_pushes_and_no_fork_gets_it(builder: Builder) -> None:
    command = f"pistage registry login {builder.registry} --push"
    assert command in (await builder.run("FROM busybox", PUSH))["reason"]
    await builder.log_in("--push", password="wrong password")
    rejected = await builder.run("FROM busybox", PUSH, retry=1)
    assert rejected["log"].count("\nimage: ") == 2
    assert "check the password" in rejected["reason"] and "image" not in rejected
    await builder.log_in("--push")
    await deliveries.put(
        builder.api, definition=builder.file("FROM busybox", PUSH), inputs={}, untrusted={"fork": True}
    )
    for is_fork in (True, False):
        result = await builder.result((await deliveries.send(builder.api, {"fork": is_fork}))[1]["run"]["id"])
        assert (result["state"], "untrusted get no login" in result["reason"]) == (
            "failed" if is_fork else "succeeded",
            is_fork,
        )


@nightly
async def test_run_finds_the_login_nowhere(builder: Builder, tmp_path: Path) -> None:
    await builder.log_in("--push")
    encoded = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    # The patterns are in pieces, so that the search does not find itself.
    patterns = " ".join(f"-e {one[:5]}'{one[5:]}'" for one in (PASSWORD, encoded))
    search = (
        "FROM busybox\nCOPY . /context\nRUN (env; cat /proc/[0-9]*/environ /proc/[0-9]*/cmdline; "
        "find / -type f ! -path '/proc/*' ! -path '/sys/*' ! -path '/bin/*' ! -name all | xargs cat) >/tmp/all 2>&1; "
        f"grep -q canary /tmp/all && ! grep -q {patterns} /tmp/all && ! test -e /pistage -o -e /var/run/docker.sock"
    )
    await builder.digest(search, PUSH, before="ln -s /dev/shm link; ln -s /tmp/pistage-docker/config.json config")
    for build, before in (
        ({"context": "link", "dockerfile": "Dockerfile"}, "ln -s /dev/shm link"),
        ({"dockerfile": "link"}, "ln -s /etc/hosts link"),
    ):
        assert "link that leaves the workspace" in (await builder.run(search, PUSH | build, before=before))["reason"]
    result = await builder.run(f"FROM busybox\nRUN echo {PASSWORD[:5]}'{PASSWORD[5:]}' | rev | rev", PUSH)
    assert "***" in result["log"] and PASSWORD not in result["log"]
    for name in ("agent", "master"):
        for file, content in contents_in(tmp_path / name):
            assert PASSWORD.encode() not in content and encoded.encode() not in content, file


@nightly
async def test_the_cache_keeps_the_digest_until_the_base_image_moves(builder: Builder) -> None:
    await builder.log_in("--push")
    base, dockerfile = PUSH | {"tags": "REGISTRY/shop:base", "cache": False}, f"FROM REGISTRY/shop:base\n{FRESH}"
    bases = [await builder.digest(f"FROM busybox\n{FRESH}", base)]
    first = await builder.digest(dockerfile, PUSH | {"labels": {"a": "b"}})
    assert await builder.digest(dockerfile, PUSH | {"labels": {"a": "b"}}) == first
    bases.append(await builder.digest(f"FROM busybox\n{FRESH}", base))
    assert bases[0] != bases[1]
    assert await builder.digest(dockerfile, PUSH | {"labels": {"a": "b"}}, pull="missing") == first
    assert await builder.digest(dockerfile, PUSH | {"labels": {"a": "b"}}) != first


@nightly
async def test_a_registry_cache_serves_a_build_without_the_agents_cache(builder: Builder) -> None:
    await builder.log_in("--push")
    text = builder.file(f"FROM busybox\n{FRESH}", PUSH | {"cache": "REGISTRY/shop:cache"})
    # Each pipeline has a layer cache of its own.
    results = [
        await builder.result((await builder.api.submit(text.replace('"CI"', name)))["id"]) for name in ('"A"', '"B"')
    ]
    assert results[0]["digest"] == results[1]["digest"], results[1]["log"]


@nightly
async def test_several_platforms_build_unless_run_needs_a_missing_emulator(builder: Builder) -> None:
    await builder.log_in("--push")
    build = PUSH | {"platforms": ["linux/amd64", "linux/s390x"]}
    digest = await builder.digest("FROM scratch\nCOPY Dockerfile /", build)
    found, index = fetch(builder.registry, "manifests/1")
    assert (found, [one["platform"]["architecture"] for one in index["manifests"]]) == (digest, ["amd64", "s390x"])
    # The header names a machine type for which no emulator exists.
    foreign = "cp /bin/busybox .; printf '\\377\\377' | dd of=busybox bs=1 seek=18 conv=notrunc"
    dockerfile = f'FROM scratch\nCOPY busybox /\nRUN ["/busybox", "true", "{"x" * 2_000}"]'
    assert "has no emulator" in (await builder.run(dockerfile, build, before=foreign))["reason"]


@nightly
async def test_a_failed_build_names_its_cause(builder: Builder) -> None:
    for build, cause in (
        ({"dockerfile": "Containerfile"}, "there is no file /workspace/Containerfile"),
        ({"context": "https://example.org/shop.git"}, "there is no directory /workspace/https:"),
        ({"tags": {"from_env": "TAGS"}}, "the build reads the variable TAGS, which is not set"),
        ({}, '"/bin/sh -c exit 3" did not complete successfully: exit code: 3'),
    ):
        result = await builder.run("FROM busybox\nRUN exit 3", build)
        assert (result["state"], cause in result["reason"]) == ("failed", True), result


@nightly
async def test_a_timeout_and_a_cancellation_stop_a_build_that_logs_live(builder: Builder) -> None:
    dockerfile = "FROM busybox\nRUN echo began $((6 * 7)); sleep 3600"
    assert "exceeded its timeout" in (await builder.run(dockerfile, {}, timeout="5s"))["reason"]
    run_id = (await builder.api.submit(builder.file(dockerfile, {})))["id"]

    async def has_begun() -> bool:
        return b"began 42" in await output_of(builder.api, run_id, stream="stderr")

    await until(has_begun)
    await builder.api.call("POST", f"/api/v1/runs/{run_id}/cancel")
    assert (await builder.result(run_id))["state"] == "cancelled"


@nightly
async def test_a_build_never_takes_a_file_of_an_earlier_one_with_the_same_size_and_time(builder: Builder) -> None:
    # BuildKit transfers a context incrementally, and all files of a checkout have the same time.
    write = "for one in a b; do mkdir -p $one/app; echo $one >$one/app/v; touch -t 202001010000 $one/app/v; done"
    dockerfile = 'FROM busybox\nARG WANT\nCOPY v /\nRUN test "$(cat /v)" = "$WANT"'
    first, second = ({"context": f"{one}/app", "dockerfile": "Dockerfile", "args": {"WANT": one}} for one in "ab")
    await builder.log_in("--push")
    await builder.digest(dockerfile, PUSH | first, {"build": PUSH | second}, before=write)


@nightly
async def test_a_long_log_of_run_is_complete(builder: Builder) -> None:
    result = await builder.run("FROM busybox\nRUN yes $(printf %0999d 0) | head -n 3000; false", {})
    assert "clipped" not in result["log"] and result["log"].count("0" * 999) >= 3_000
