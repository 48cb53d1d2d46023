"""Follows the tutorial in a network whose only exit is an intercepting proxy with a private CA and a password."""

import asyncio
import json
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from aiohttp import web

from tests.support.agent.runtimes.oci import leaving_nothing, oci_settings
from tests.support.chaos.cluster import until
from tests.support.e2e.script_packages import tarball, wheel
from tests.support.forges.gitea import GiteaSite
from tests.support.gitea.server import ADMINISTRATOR, Gitea, a_gitea
from tests.support.gitea.server import PASSWORD as GIT_PASSWORD
from tests.support.manual_examples import Reader, examples_of
from tests.support.master.fake_receiver import Answer, a_receiver
from tests.support.squid import PASSWORD, CompanyNetwork, a_company_network

pytestmark = [
    pytest.mark.squid,
    pytest.mark.gitea,
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.nightly("tests/system/agent/runtimes/common/test_step_defaults.py"),
]

IMAGES = ("alpine:3", "python:3.12-slim", "node:22-slim")
CHAT = "pistage notification add slack https://hooks.slack.com/services/T0/B0/X --on succeeded"
REQUIRE = "echo 'import tiny' >one.py; pistage script --require tiny one.py; echo $?"
INSTALLS = """\
  pip:
    image: python:3.12-slim
    steps:
      - run: python3 -m pip install --target /tmp/packages tiny && ls /tmp/packages/tiny*/METADATA && env
        user: "1000"
  npm:
    image: node:22-slim
    steps:
      - run: npm install tiny && cat node_modules/tiny/package.json
"""


def index_of(directory: Path) -> Answer:
    """Return a handler that serves the package `tiny` as PyPI and the npm registry do."""
    directory.mkdir()
    version = "1.0.0"
    wheel(directory, "tiny", version, "")
    tarball(directory, "tiny", version, "")
    (of_pip,), (of_npm,) = directory.glob("*.whl"), directory.glob("*.tgz")
    release = {"name": "tiny", "version": version, "dist": {"tarball": f"https://registry.npmjs.org/{of_npm.name}"}}

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.path == "/simple/tiny/":
            return web.Response(text=f'<a href="/{of_pip.name}">{of_pip.name}</a>', content_type="text/html")
        if request.path == "/tiny":
            return web.json_response({"name": "tiny", "dist-tags": {"latest": version}, "versions": {version: release}})
        return web.FileResponse(directory / Path(request.path).name)

    return answer


def a_reader(home: Path, network: CompanyNetwork, token: str) -> Reader:
    home.mkdir()
    reader = Reader(home, runtime="oci", prefix=network.prefix)
    images = oci_settings(*IMAGES)
    reader.env = {name: reader.env[name] for name in ("PATH", "HOME", "TERM", "DOCKER_HOST")} | {
        **network.env,
        "PISTAGE_NOTICE_PROXY_RESOLVES": "true",
        "PISTAGE_DATA_DIR": str(home.with_name("data")),
        "PISTAGE_PULL": "never",
        "PISTAGE_IMAGE_ARCHIVES": ",".join(map(str, images["image_archives"])),
    }
    (home / "bot.token").write_text(token)
    (home / ".netrc").write_text(f"machine git.example.org login {ADMINISTRATOR} password {GIT_PASSWORD}\n")
    identity = "[user]\nname = Ann\nemail = ann@example.org\n"
    (home / ".gitconfig").write_text(f"{identity}[http]\nsslCAInfo = {network.env['SSL_CERT_FILE']}\n")
    return reader


def follow_tutorial(reader: Reader) -> None:
    for example in examples_of("start/tutorial"):
        if example.said == "needs a Git provider":
            with (reader.directory / ".pistage/ci.yaml").open("a") as file:
                file.write(INSTALLS)
            print(reader.type(f"git commit -am 'Install packages'; {CHAT}"))
            print(reader.type(example.text))
        else:
            reader.follow(example)
        if "pistage init" in example.text:  # the tests' image with Node.js has another tag
            reader.type("sed -i s/node:22/node:22-slim/ .pistage/ci.yaml")


async def test_tutorial_ends_with_a_green_check_and_a_chat_message(tmp_path: Path) -> None:
    async with (
        a_gitea(tmp_path / "gitea", public_url="https://git.example.org") as gitea,
        a_receiver(answer=index_of(tmp_path / "packages")) as pypi,
        a_receiver(answer=pypi.answer) as npm,
        a_receiver() as chat,
    ):
        site = await GiteaSite.at(gitea)
        await site.add_repository("shop/prices")
        servers = {"git.example.org": gitea, "pypi.org": pypi, "registry.npmjs.org": npm, "hooks.slack.com": chat}
        ports = {host: urlsplit(server.url).port or 0 for host, server in servers.items()}
        async with a_company_network(tmp_path / "network", ports) as network:
            reader = a_reader(tmp_path / "home", network, site.body["token"])
            async with leaving_nothing(tmp_path / "data/agent"):
                try:
                    await asyncio.to_thread(follow_tutorial, reader)
                    status = await final_status(gitea)
                    logs = await asyncio.to_thread(reader.type, "pistage logs 'shop/prices/CI#1'")
                    assert status == ("Pistage/ci", "success"), logs
                    await chat.until(lambda got: any(b"shop/prices/CI" in one.body for one in got))
                    required = await asyncio.to_thread(reader.type, REQUIRE)
                finally:
                    await asyncio.to_thread(reader.leave)
    assert "0" in required.splitlines(), required
    assert "succeeded" in json.loads(chat.got[0].body)["text"]
    assert "HTTPS_PROXY=http://***@" in logs
    assert PASSWORD not in logs and quote(PASSWORD, safe="") not in logs
    requests = network.access_log.read_text()
    assert all(f" https://{host}/" in requests for host in servers), "Squid has decrypted the requests"


async def final_status(gitea: Gitea) -> tuple[str, str]:
    async def ended() -> list[tuple[str, str]]:
        statuses = await gitea.call("GET", "/repos/shop/prices/commits/main/statuses")
        return [(one["context"], one["status"]) for one in statuses if one["status"] != "pending"]

    return (await until(ended, 600))[0]
