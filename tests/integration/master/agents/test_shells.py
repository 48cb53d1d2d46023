"""Tests of debug shells, which give a user a terminal in a running task.

The masters relay each shell to a real agent, and report the reason when it is closed.
"""

from pathlib import Path

import aiohttp
import pytest

from pistage.client import Client
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.tls.certificates import read_authorities
from tests.support.agent.shells import read_until
from tests.support.fake_proxy import a_proxy
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.shells import WAITS, at_work
from tests.support.master.three_masters import three_masters
from tests.support.master.users import a_cookie, a_user
from tests.support.waiting import until

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")

LASTS = ("sh", "-c", "sleep 1000 & echo $! begun; wait")


async def end_of(client: Client, run_id: str, cause: object) -> PistageError:
    """Open a shell, await `cause`, and return the error that closes the shell.

    Also wait for the shell's processes to exit.
    """
    async with client.open_shell(run_id, "main", LASTS) as shell:
        pid = int((await read_until(shell, b"begun")).split()[0])
        await cause
        with pytest.raises(PistageError) as ended:
            await shell.communicate()
    await until(lambda: not Path(f"/proc/{pid}").exists())
    return ended.value


async def test_shell_closes_on_lost_access_idle_timeout_or_agent_stop(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await a_user(api, "ada", default="editor")
    async with at_work(api, tmp_path) as (run_id, agent), Client([api.url], TOKEN) as client:
        async with Client([api.url], ada.token) as own:
            ended = await end_of(own, run_id, api.call("DELETE", f"/api/v1/tokens/{ada.token_id}"))
        assert (ended.code, "your access was withdrawn" in ended.message) == (Code.FORBIDDEN, True)
        with monkeypatch.context() as patch, pytest.raises(PistageError, match="no input or output"):
            patch.setattr(limits, "SHELL_IDLE_S", 0.05)
            async with client.open_shell(run_id, "main", ["sleep", "1000"]) as shell:
                await shell.communicate()

        async def stop() -> None:
            agent.request_stop()

        assert "lost their connection to the agent" in (await end_of(client, run_id, stop())).message


async def test_unread_shell_output_does_not_block_other_work(api: Api, tmp_path: Path) -> None:
    size = 30_000_000  # more than all socket buffers on the path can hold
    async with (
        at_work(api, tmp_path) as (run_id, _),
        Client([api.url], TOKEN) as client,
        client.open_shell(run_id, "main", ["sh", "-c", f"head -c {size} /dev/zero; touch done"]) as unread,
    ):
        assert (await api.ended((await api.submit("name: Other\nrun: echo hello\n"))["id"]))["state"] == "succeeded"
        async with client.open_shell(run_id, "main", ["ls"]) as other:
            assert await other.communicate() == (b"", b"")
        assert sum([len(data) async for _, data in unread.output()]) == size
        assert (await api.call("GET", f"/api/v1/runs/{run_id}/logs"))[1] == ""


async def test_shell_opens_only_once_for_its_requester_and_origin(api: Api, tmp_path: Path) -> None:
    ada, bob = [await a_user(api, name, default="editor") for name in ("ada", "bob")]
    async with at_work(api, tmp_path) as (run_id, _):
        path, body = f"/api/v1/runs/{run_id}/shells", {"task": "main", "command": ["true"]}
        foreign = await a_cookie(api, "ada") | {"Origin": "http://elsewhere.example"}
        assert (await api.call("POST", path, json=body, headers=foreign))[0] == 403
        url = f"{api.url}{path}/{(await ada.call('POST', path, json=body))[1]['id']}"
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await api.session.ws_connect(url, headers=foreign)

        async def first_letter(headers: dict[str, str]) -> bytes:
            async with api.session.ws_connect(url, headers=headers) as socket:
                return (await socket.receive_bytes())[:1]

        assert [await first_letter(who.headers) for who in (bob, ada, ada)] == [b"E", b"B", b"E"]


async def test_shell_over_tls_hides_the_token_from_a_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_key_file(key := tmp_path / "key")
    async with a_master(tmp_path / "master", tls="migrate", cluster_key_file=key) as api:
        port = api.url.rpartition(":")[2]
        api.url = f"http://127.0.0.1:{port}"
        async with (
            at_work(api, tmp_path) as (run_id, _),
            a_proxy(monkeypatch) as proxy,
            Client([f"https://m.test:{port}"], TOKEN, tls_ca=read_authorities(key), first_patience_s=120) as client,
            client.open_shell(run_id, "main", ["cat"]) as shell,
        ):
            assert await shell.communicate(b"through") == (b"through", b"")
    assert {(head.split()[0], TOKEN in head) for head in proxy.heads} == {("CONNECT", False)}


async def test_shell_through_a_follower_closes_on_leader_change(tmp_path: Path) -> None:
    async with three_masters(tmp_path, election_timeout=3.0, lease=300.0) as masters:
        leader = await masters.leader()
        follower = next(url for url in masters.urls if url != leader.url)
        async with (
            at_work(leader, tmp_path, *masters.urls, text=WAITS + "on_partition: continue\n") as (run_id, _),
            Client([follower], TOKEN, first_patience_s=120, patience_s=120) as client,
        ):
            async with client.open_shell(run_id, "main", ["cat"]) as shell:
                assert await shell.communicate(b"there and back") == (b"there and back", b"")
            ended = await end_of(client, run_id, masters.stop((await masters.leader()).url))
            assert "the leader has changed" in ended.message
