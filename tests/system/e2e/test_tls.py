"""End-to-end tests of TLS clusters: setup, migration to TLS under load, join tokens and a lost cluster key."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pistage.client import Client
from pistage.master.secrets.cluster_key import make_key_file, read_cluster_keys
from pistage.master.tls.certificates import read_authorities
from tests.support.e2e.masters import LOAD_PAUSE_S
from tests.support.e2e.processes import TOKEN, until
from tests.support.e2e.tls_masters import SecureMasters

WITH_FILES = """
name: With files
agent: [zone=dev, os=linux]
inputs: {count: {type: string}}
uses:
  make:
    matrix: {leg: [x]}
    artifacts: {runs: c/}
    steps: [{run: 'mkdir -p c; echo "$PISTAGE_AGENT" >>c/runs', cache: {key: "of-{{ .matrix.leg }}", paths: [c]}}]
  use:
    needs: [make]
    files: {in/: make.runs}
    steps: [{run: 'test "$(grep -c granted in/x/runs)" = "$PISTAGE_PARAM_COUNT"'}]
"""
DOCUMENT = "name: Greet\nrun: echo hello\nretry: 0\n"


@pytest.fixture
def masters(tmp_path: Path) -> Iterator[SecureMasters]:
    masters = SecureMasters(tmp_path)
    yield masters
    for name in masters.urls:
        print(f"--- {name}\n{masters.log_of(name)[-3000:]}")
    masters.stop_all()


async def voters(client: Client) -> list[str]:
    """Return the URLs of the voting masters, or an empty list while there is no leader."""
    seen = await client.fetch_cluster()
    return sorted(master["url"] for master in seen["masters"] if master.get("is_voter")) if seen["leader"] else []


async def test_cluster_uses_tls_without_manual_certificates(masters: SecureMasters) -> None:
    for name in masters.founders:
        masters.serve_with(name, "on")
    masters.start_secure_agent("agent")
    async with masters.client() as client:
        assert await until(lambda: voters(client)) == sorted(masters.secure_urls)
        run = await client.submit_run({"definition": DOCUMENT})
        ended = await until(lambda: _ended(client, run["id"]))
        assert ended["state"] == "succeeded", ended
    masters.environ |= {"PISTAGE_SERVER": masters.secure_urls[1], "PISTAGE_TLS_CA": masters.authority}
    assert await masters.cli("logs", run["id"]) == (0, b"hello\n", b"")
    masters.environ["PISTAGE_SERVER"] = masters.urls["m1"]
    code, _, said = await masters.cli("ps")
    assert code != 0 and b"this master accepts only TLS" in said and b"https://" in said
    masters.environ |= {"PISTAGE_SERVER": masters.secure_urls[0], "PISTAGE_TLS_CA": ""}
    code, _, said = await masters.cli("ps")
    assert code != 0 and b"is not trusted" in said and b"tls_ca" in said


async def _ended(client: Client, run_id: str):
    run = await client.fetch_run(run_id)
    return run if run["state"] in {"succeeded", "failed", "lost", "cancelled"} else None


async def test_a_running_cluster_changes_to_tls_without_a_failed_request(masters: SecureMasters) -> None:
    made: list[str] = []

    @asynccontextmanager
    async def steady_load(*, is_secure: bool):
        async def submit() -> None:
            async with masters.client(is_secure=is_secure) as client:
                while True:
                    made.append((await client.submit_run({"definition": DOCUMENT}))["id"])
                    await asyncio.sleep(LOAD_PAUSE_S)

        async with asyncio.TaskGroup() as group:
            loading = group.create_task(submit())
            yield
            loading.cancel()

    async def restarted(tls: str) -> None:
        """Restart each master in turn, waiting until the previous one votes again."""
        for name in masters.founders:
            assert masters.stop(name) == 0
            masters.serve_with(name, tls)
            url = masters.secure_urls[masters.founders.index(name)]
            async with Client([url], TOKEN, tls_ca=masters.authority, first_patience_s=120, patience_s=120) as client:
                await until(lambda: voters(client))

    for name in masters.founders:
        masters.serve(name)
    async with masters.client(is_secure=False) as client:
        await until(lambda: voters(client))
    async with steady_load(is_secure=False):
        await restarted("migrate")
    masters.start_secure_agent("agent")
    async with steady_load(is_secure=True):
        await restarted("on")
        await until(lambda: len(made) > 10)
    async with masters.client() as client:
        assert await until(lambda: voters(client)) == sorted(masters.secure_urls)
        for run_id in made:
            assert (await until(lambda: _ended(client, run_id)))["state"] == "succeeded"  # noqa: B023 - awaited here


async def test_agent_joins_with_a_join_token_and_can_be_revoked(masters: SecureMasters, tmp_path: Path) -> None:
    masters.urls, masters.secure_urls = {"m1": masters.urls["m1"]}, masters.secure_urls[:1]
    masters.serve_with("m1", "on")
    masters.environ |= {"PISTAGE_SERVER": masters.secure_urls[0], "PISTAGE_TLS_CA": masters.authority}
    async with masters.client() as client:
        await until(lambda: voters(client))
        code, line, said = await masters.cli("agent", "token", "--name", "granted", "--label", "zone=dev")
        assert (code, len(line.split())) == (0, 1), said
        token = masters.environ.pop("PISTAGE_TOKEN")  # the agent needs only the join token
        clean = {key: value for key, value in masters.environ.items() if not key.startswith("PISTAGE_")}
        known, masters.environ = masters.environ, clean
        host = ("--runtime", "host", "--allow-host-runtime")
        masters._start("one", "serve", "--role", "agent", "--join", line.decode(), "--labels", "zone=prod", *host)
        assert await until(lambda: _agents(client)) == {"up"}
        for count in ("1", "2"):  # the second run restores the first run's cache
            run = await client.submit_run({"definition": WITH_FILES, "with": {"count": count}})
            assert (await until(lambda run=run: _ended(client, run["id"])))["state"] == "succeeded"
        assert "does not grant the labels zone=prod" in masters.log_of("one")

        masters._start("two", "serve", "--role", "agent", "--join", line.decode(), *host)
        assert masters.running["two"].wait(60) != 0
        assert "was already used" in masters.log_of("two")

        credential = json.loads((tmp_path / "one" / "credential").read_text())["secret"]
        masters.environ = clean | {"PISTAGE_SERVER": masters.secure_urls[0], "PISTAGE_TLS_CA": masters.authority}
        masters.environ["PISTAGE_TOKEN"] = credential
        code, _, said = await masters.cli("ps")
        assert code != 0 and b"this is an agent's credential" in said and b"cluster token" in said

        masters.environ = known | {"PISTAGE_TOKEN": token}
        listed = (await masters.cli("invitation", "ls", "--all"))[1].decode().splitlines()[1].split()
        assert listed[2:] == ["ended", "granted", "zone=dev", "(shared)", "granted", "cluster", "-"]
        assert b"agents that joined with it keep working" in (await masters.cli("invitation", "rm", listed[0]))[2]
        assert (await masters.cli("agent", "revoke", (await client.fetch_agents())["items"][0]["name"]))[0] == 0
        await until(lambda: "it was revoked" in masters.log_of("one"))
        assert "a new join token from `pistage agent token`" in masters.log_of("one")


async def test_cluster_continues_with_a_new_key_after_losing_its_key(masters: SecureMasters) -> None:
    masters.urls, masters.secure_urls = {"m1": masters.urls["m1"]}, masters.secure_urls[:1]
    needs_secret = 'name: Use\nretry: 0\nsecrets: {TOKEN: token}\nrun: test "$TOKEN" = the-second\n'

    async def outcome(definition: str) -> dict:
        run = await client.submit_run({"definition": definition})
        return await until(lambda: _ended(client, run["id"]))

    masters.serve_with("m1", "on")
    async with masters.client() as client:
        await client.put_secret("token", {"value": "the-first"})
        given = {"definition": f"{DOCUMENT}inputs: {{word: {{secret: true}}}}\n", "with": {"word": "unlisted"}}
        earlier = await client.submit_run(given)
    masters.kill("m1")
    lost = read_cluster_keys(masters.key)[0].fingerprint
    masters.key.unlink()
    make_key_file(masters.key)
    masters.serve_with("m1", "on")
    assert masters.running["m1"].wait(300) == 2
    assert f"add {lost} to lost_cluster_keys" in masters.log_of("m1")

    masters.environ["PISTAGE_LOST_CLUSTER_KEYS"] = lost
    masters.serve_with("m1", "on")
    masters.start_secure_agent("agent")
    await until(lambda: "set tls_ca to what `pistage cluster authority" in masters.log_of("agent"))
    masters.kill("agent")
    masters.authority = read_authorities(masters.key)
    masters.start_secure_agent("agent")
    async with masters.client() as client:
        assert (await outcome(DOCUMENT))["state"] == "succeeded"
        assert "a secret value of this run was lost" in (await until(lambda: _ended(client, earlier["id"])))["reason"]
        assert f"'token' was lost with the cluster key {lost}" in (await outcome(needs_secret))["reason"]
        await client.put_secret("token", {"value": "the-second"})
        masters.environ |= {"PISTAGE_SERVER": masters.secure_urls[0], "PISTAGE_TLS_CA": masters.authority}
        assert (await masters.cli("secret", "rotate-key"))[0] == 0
        assert (await outcome(needs_secret))["state"] == "succeeded"


async def _agents(client: Client) -> set[str]:
    return {agent["state"] for agent in (await client.fetch_agents())["items"] if agent["is_connected"]}
