"""Secrets are where a step uses them, and nowhere else: in no file of masters and agents, no answer, log or backup."""

from __future__ import annotations

import codecs
import hashlib
import hmac
import json
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.master.secrets.cluster_key import make_key_file, replace_key
from tests.support.agent.runtimes.oci import ON_OCI, no_containers_left, oci_flags
from tests.support.e2e.leaks import OTHERS, VALUES, secrets_in, stored
from tests.support.e2e.masters import Asking, Masters, a_group
from tests.support.e2e.processes import Processes, a_cluster, ended, output_of, until
from tests.support.live_files import files_in
from tests.support.master.fakes import HELLO_YAML, Api

#: Routes that never end, or that need a question.
UNASKED = {"/api/v1/events", "/api/v1/logs", "/api/v1/crontab", "/api/v1/pipelines"}
#: A step that tells, without holding a secret itself, whether it got what it should: rot13 is no encoding of a mask.
TELL = "printf %s {value} | tr A-Za-z N-ZA-Mn-za-m"


def definition() -> dict[str, Any]:
    """Secrets as variables and as files, of a group and of a step, told and printed in the ways of careless scripts."""
    printing = 'echo "$PASSWORD $TOKEN"; echo "$PASSWORD" | base64; cat "$KEY"; base64 <"$KEY"; cat "$KEY" >&2; set -x'
    steps = [
        {"run": TELL.format(value='"$PASSWORD"')},
        {"run": TELL.format(value='"$TOKEN"'), "secrets": {"TOKEN": "token"}},
        {"run": 'tr A-Za-z N-ZA-Mn-za-m <"$KEY"', "secrets": {"KEY": {"name": "ssh-key", "as": "file"}}},
        {
            "run": f'{printing}; : "$TOKEN"; exit 3',
            "secrets": {"TOKEN": "token", "KEY": {"name": "ssh-key", "as": "file"}},
            "may_fail": True,
        },
    ]
    steps += [
        {"run": TELL.format(value='"$LOGIN"'), "env": {"LOGIN": "ada:{{ .given }}"}},
        {"run": 'echo "$PISTAGE_PARAM_GIVEN"'},
        {
            "run": 'echo "$FAR $WHO"; ' + TELL.format(value='"$FAR $WHO"'),
            "secrets": {"FAR": "elsewhere"},
            "id_tokens": {"WHO": {"audience": "sts.example.org"}},
        },
    ]
    group = {"image": "busybox", "secrets": {"PASSWORD": "password"}, "steps": steps}
    alone = {"image": "busybox", "secrets": {"PASSWORD": "password"}, "steps": [{"run": 'echo "$PASSWORD"; exit 1'}]}
    inputs = {"given": {"secret": True}}
    return {
        "name": "Use",
        "inputs": inputs,
        "retry": 0,
        "uses": {"several": group | {"deploys": "production"}, "alone": alone | {"may_fail": True}},
    }


def pipeline() -> dict[str, Any]:
    """A definition with the password of a registry in it."""
    auth = {"username": "robot", "password": OTHERS["registry"], "serveraddress": "registry.example.org"}
    step = {"name": "step", "image": "busybox", "command": ["true"], "authConfig": auth}
    return {"name": "Pull", "pipelineTasks": [{"name": "only", "steps": [step]}]}


async def set_others(api: Api) -> None:
    """Set a webhook, a receiver, a login and a source, register an action with a password, and schedule it."""
    receiver = {
        "url": f"https://chat.example.org/{OTHERS['receiver']}",
        "secret": OTHERS["webhook"],
        "headers": {"Authorization": f"Bearer {OTHERS['header']}"},
        "pipelines": ["none"],
    }
    for path, body in (
        ("webhooks/push", {"definition": HELLO_YAML, "secret": OTHERS["webhook"]}),
        ("notices/chat", receiver),
        ("registries/registry.example.org", {"username": "ada", "password": OTHERS["login"]}),
        ("secrets/elsewhere", {"source": "file:elsewhere"}),
        ("actions/Pull", pipeline()),
        ("schedules/yearly", {"definition": json.dumps(pipeline()), "schedule": {"cron": "0 3 1 1 *"}}),
    ):
        status, answer = await api.call("PUT", f"/api/v1/{path}", json=body)
        assert status in {200, 201}, (path, answer)


async def set_all(owned: Processes) -> None:
    for name, value in VALUES.items():
        code, _, said = await owned.cli("secret", "set", name, stdin=value.encode())
        assert code == 0, said


async def test_a_backup_opens_with_its_key_alone_which_is_tried_first(tmp_path: Path) -> None:
    key, other = tmp_path / "cluster-key", tmp_path / "other-key"
    needed = make_key_file(key).fingerprint
    make_key_file(other)
    flags = ("--allow-host-runtime", "--ignore-images")
    async with a_cluster(tmp_path, "host", flags, ("--cluster-key-file", str(key))) as (owned, api):
        await set_all(owned)
        _, _, said = await owned.cli("cluster", "snapshot", "state.backup")
        assert needed in said.decode()
        owned.kill("master")
        restore = ("cluster", "restore", "state.backup", "--listen", f"127.0.0.1:{owned.port}", "--data-dir")
        for wrong in ((), ("--cluster-key-file", str(other))):
            code, _, said = await owned.cli(*restore, "new", *wrong)
            assert (code, needed in said.decode()) == (2, True), said
            assert [path.name for path in (tmp_path / "new").iterdir()] == ["lock"]
        code, _, said = await owned.cli(*restore, "lost", "--without-key")
        assert code == 0, said
        code, _, said = await owned.cli(*restore, "new", "--cluster-key-file", str(key))
        assert code == 0, said
        owned.start_master("--cluster-key-file", str(key), name="new")
        run = await until(lambda: submitted(api))
        assert (await ended(api, run["id"]))["state"] == "succeeded"


async def submitted(api: Api) -> dict[str, Any]:
    definition = {"name": "Use", "secrets": {"TOKEN": "token"}, "run": 'test -n "$TOKEN"'}
    return await api.submit(json.dumps(definition))


async def answers(api: Api, *run_ids: str) -> list[str]:
    """Which answers of the API hold a secret: those of every route that can be read, for all that was set."""
    names = {"runs": run_ids, "secrets": [*VALUES, "elsewhere"], "webhooks": ["push"], "actions": ["Pull"]}
    names |= {"schedules": ["yearly"], "statistics": ["Use"], "environments": ["production"]}
    _, described = await api.call("GET", "/openapi.json")
    paths = {"/metrics"}
    for route in (route for route, methods in described["paths"].items() if "get" in methods):
        if route.startswith("/api/v1/") and route not in UNASKED and "/sso/" not in route:  # this cluster has none
            kinds = names.get(route.split("/")[3], [])
            paths |= {route, *(route.replace("{id}", name).replace("{name}", name) for name in kinds)}
    paths = {path for path in paths if "{" not in path and not path.endswith("/changes")}
    paths.add(f"/api/v1/runs/{run_ids[0]}/changes?task=several")  # only a task that deploys has changes
    assert {"/api/v1/cluster/snapshot", "/api/v1/actions/Pull", f"/api/v1/runs/{run_ids[0]}/plan"} <= paths
    found = []
    for path in sorted(paths):
        async with api.session.get(api.url + path) as response:
            assert response.status == 200, path
            found += [f"{path} shows {name}" for name in secrets_in(await response.read())]
    return found


@pytest.mark.parametrize("runtime", ["host", pytest.param("docker", marks=pytest.mark.engine), ON_OCI])
async def test_after_a_run_its_secrets_are_found_nowhere(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, runtime: str, request: pytest.FixtureRequest
) -> None:
    if runtime == "docker":
        request.getfixturevalue("engine")
    flags = ("--allow-host-runtime", "--ignore-images") if runtime == "host" else ()
    flags += oci_flags() if runtime == "oci" else ()
    key = tmp_path / "cluster-key"
    make_key_file(key)
    files = tmp_path_factory.mktemp("secret-files")
    (files / "elsewhere").write_text(OTHERS["elsewhere"])
    settings = ("--cluster-key-file", str(key), "--secret-files", str(files), "--issuer", "https://ci.example.org")
    async with a_cluster(tmp_path, runtime, flags, settings) as (owned, api):
        await set_all(owned)
        await set_others(api)
        body = {"definition": json.dumps(definition()), "with": {"given": OTHERS["input"]}}
        run = await ended(api, (await api.submit(json.dumps(body)))["id"])
        assert run["state"] == "succeeded", run
        pulls = await ended(api, (await api.submit(json.dumps(pipeline())))["id"])
        assert pulls["state"] == "succeeded", pulls
        printed = (await output_of(api, run["id"], task="several")).decode()
        for name in ("password", "token", "ssh-key"):
            assert codecs.encode(VALUES[name], "rot13") in printed, name
        assert codecs.encode(f"ada:{OTHERS['input']}", "rot13") in printed
        assert codecs.encode(f"{OTHERS['elsewhere']} {OTHERS['id-token']}", "rot13") in printed
        assert "***" in printed
        code, _, said = await owned.cli("cluster", "snapshot", "state.backup")
        assert code == 0, said
        assert await answers(api, run["id"], pulls["id"]) == []
        await no_containers_left(tmp_path / "agent")  # those of oci have what their steps printed
        assert stored(tmp_path) == []
        await until(lambda: files_in(tmp_path, "*.sealed"))
        owned.kill("agent")
        owned.kill("master")
        assert stored(tmp_path) == []


async def delivered(masters: Masters, name: str, number: int) -> int:
    """The status with which a master answers a signed delivery."""
    body = json.dumps({"number": number}).encode()
    signature = hmac.new(VALUES["token"].encode(), body, hashlib.sha256).hexdigest()
    headers = {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Delivery": f"{name}-{number}"}
    url = masters.urls[name] + "/hooks/push"
    async with aiohttp.ClientSession() as anybody, anybody.post(url, data=body, headers=headers) as answer:
        return answer.status


async def test_each_of_three_masters_checks_a_delivery_with_a_sealed_secret(tmp_path: Path) -> None:
    key = tmp_path / "cluster-key"
    make_key_file(key)
    async with a_group(tmp_path, PISTAGE_CLUSTER_KEY_FILE=str(key)) as (masters, ask):
        leader = await ask.leader()

        async def is_sealed() -> bool:
            """Whether the leader knows by now that all have the key: then nothing of the secret is written down."""
            url = f"{masters.urls[leader]}/api/v1/webhooks/push"
            webhook = {"definition": HELLO_YAML, "secret": VALUES["token"]}
            async with ask.session.put(url, json=webhook) as answer:
                assert answer.status in {200, 201, 503}, await answer.text()
            async with ask.session.get(f"{masters.urls[leader]}/api/v1/cluster") as answer:
                return bool((await answer.json())["cluster_keys"])

        await until(is_sealed)
        assert [await delivered(masters, name, 1) for name in masters.founders] == [201, 201, 201]
        masters.kill(leader)
        await ask.leader()
        assert [await delivered(masters, name, 2) for name in masters.founders if name != leader] == [201, 201]


async def test_three_masters_get_a_new_cluster_key_in_turn_while_runs_are_submitted(tmp_path: Path) -> None:
    key = tmp_path / "cluster-key"
    make_key_file(key)
    async with a_group(tmp_path, PISTAGE_CLUSTER_KEY_FILE=str(key)) as (masters, ask):
        await set_all(masters)
        async with ask.steady_load():
            replace_key(key)
            await restarted_in_turn(masters, ask)
            await until(lambda: is_rotated(masters))
            key.write_text(key.read_text().splitlines()[0])
            await restarted_in_turn(masters, ask)
        await ask.all_is_there()


async def restarted_in_turn(masters: Masters, ask: Asking) -> None:
    """Each master is stopped and started, with the keys that the file has now."""
    for name in masters.founders:
        masters.stop(name)
        masters.serve(name)
        await ask.voting(3)


async def is_rotated(masters: Masters) -> bool:
    """Whether all secrets are sealed anew: refused until each master is known to have the new key."""
    code, _, said = await masters.cli("secret", "rotate-key")
    assert code == 0 or "not every master" in said.decode(), said
    return code == 0


@pytest.mark.engine
async def test_what_a_step_prints_is_masked_although_its_agent_was_killed_meanwhile(
    tmp_path: Path, engine: object
) -> None:
    key = tmp_path / "cluster-key"
    make_key_file(key)
    run = 'echo "before $TOKEN"; until [ -e /dev/shm/go ]; do sleep 0.1; done; echo "after $TOKEN"; cat "$KEY"'
    wanted = {"TOKEN": "token", "KEY": {"name": "ssh-key", "as": "file"}}
    steps = [{"run": run, "secrets": wanted, "async": True}, {"run": "sleep 3; touch /dev/shm/go"}]
    text = json.dumps({"name": "Killed", "uses": {"main": {"image": "busybox", "steps": steps}}, "retry": 0})
    async with a_cluster(tmp_path, "docker", (), ("--cluster-key-file", str(key))) as (owned, api):
        await set_all(owned)
        run_id = (await api.submit(text))["id"]
        await until(lambda: has_printed(api, run_id))
        owned.kill("agent")
        owned.start_agent()
        ended_run = await ended(api, run_id)
        assert ended_run["state"] == "succeeded", ended_run
        assert await output_of(api, run_id) == b"before ***\nafter ***\n***"
        assert stored(tmp_path) == []


async def has_printed(api: Api, run_id: str) -> bool:
    return b"before" in await output_of(api, run_id, follow="0")
