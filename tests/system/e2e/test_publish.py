"""`publish` with a real master, agent and registry."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support.agent.runtimes.registries import PASSWORD, USER, a_registry, with_passwords
from tests.support.e2e.processes import a_cluster, ended, output_of
from tests.support.image_archives import CONFIG, MANIFEST, Pusher
from tests.support.live_files import contents_in
from tests.support.master.fakes import Api

pytestmark = pytest.mark.engine


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[str, str]]:
    """Yield an open and a private address of the same images."""
    with a_registry(tmp_path) as public, a_registry(tmp_path, auth=with_passwords(tmp_path)) as private:
        yield public, private


def an_image(host: str) -> str:
    pusher = Pusher(host)
    return str(pusher.manifest("built", "1", config=pusher.blob("built", b"{}", CONFIG), layers=[])["digest"])


async def digest_at(host: str, tag: str) -> str | None:
    async with aiohttp.request("HEAD", f"http://{host}/v2/shop/manifests/{tag}", headers={"Accept": MANIFEST}) as head:
        return head.headers.get("Docker-Content-Digest")


async def run(api: Api, **tasks: Any) -> dict[str, Any]:
    return await ended(api, (await api.submit(json.dumps({"name": "P", "retry": 0, "tasks": tasks})))["id"])


@pytest.mark.parametrize("runtime", ["host", "docker"])
async def test_publish_takes_its_login_from_a_step_or_a_helper(
    tmp_path: Path, hosts: tuple[str, str], runtime: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    public, private = hosts
    digest, image = an_image(public), {} if runtime == "host" else {"image": "busybox", "pull": "never"}
    helper = tmp_path / "docker-credential-test"
    helper.write_text(f"#!/bin/sh\necho '{json.dumps({'Username': USER, 'Secret': PASSWORD})}'\n")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    make_key_file(tmp_path / "key")
    flags = ("--cluster-key-file", str(tmp_path / "key"), "--credential-helpers", "test")
    alone = {"publish": {"image": f"{public}/built:1", "tags": f"{private}/shop:dev"}}
    async with a_cluster(tmp_path, runtime, ("--allow-host-runtime",), flags) as (owned, api):
        assert "401, 'authentication required'; it needs a login" in str(await run(api, alone=alone))

        login = {"registry": private, "username": USER, "password": {"from_env": "TOKEN"}}
        steps = [
            {"publish": {"image": f"{public}/built:1", "tags": f"{public}/first"}},
            {"run": f'echo {PASSWORD.upper()} | tr A-Z a-z >"$PISTAGE_ENV/TOKEN"', **image},
            {"publish": {"image": {"from_env": "PUBLISH_IMAGE"}, "tags": f"{private}/shop:1", "login": login}},
            {"run": 'echo "got $TOKEN $PUBLISH_IMAGE"'},
        ]
        done = await run(api, mixed=steps)
        assert done["state"] == "succeeded", done
        assert f"got *** {private}/shop@{digest}".encode() in await output_of(api, done["id"])

        for more in ((), ("--push",)):
            code, _, said = await owned.cli("registry", "login", private, *more, "--from", "helper:test")
            assert code == 0, said
        done = await run(api, copy={"publish": {"image": f"{private}/built:1", "tags": f"{public}/shop:copy"}})
        assert await digest_at(public, "copy") == digest, done
        env = {"IMAGE": "{{ .needs.alone.outputs.image }}", "DIGEST": "{{ .needs.alone.outputs.digest }}"}
        done = await run(api, alone=alone, ship={"needs": "alone", "env": env, "run": "echo $IMAGE $DIGEST", **image})
        assert done["state"] == "succeeded", done
        assert f"{private}/shop@{digest} {digest}".encode() in await output_of(api, done["id"], task="ship")
        assert [await digest_at(public, tag) for tag in ("1", "dev")] == [digest, digest]
    for name in ("agent", "master"):
        assert not [file for file, content in contents_in(tmp_path / name) if PASSWORD.encode() in content]
