"""End-to-end tests of secret storage: secrets reach their steps, but no file, API response, log or backup.

They also cover verifying and rotating the cluster key, from which the encryption keys are derived.
"""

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

#: Routes that stream forever or need query parameters.
UNASKED = {"/api/v1/events", "/api/v1/logs", "/api/v1/crontab", "/api/v1/pipelines"}
UNASKED |= {"/api/v1/github-app", "/api/v1/github-app/callback"}  # these answer only a browser that began the flow
UNASKED |= {"/api/v1/session/accounts"}  # the cluster token belongs to no user
#: A command that proves which value a step received without containing the secret. ROT13 is not among the masked
#: encodings.
TELL = "printf %s {value} | tr A-Za-z N-ZA-Mn-za-m"


def definition() -> dict[str, Any]:
    """Return a pipeline that uses secrets as variables and files, on tasks and steps, and prints them as careless
    scripts do.
    """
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
    """Return a pipeline that contains a registry password."""
    auth = {"username": "robot", "password": OTHERS["registry"], "serveraddress": "registry.example.org"}
    step = {"name": "step", "image": "busybox", "command": ["true"], "authConfig": auth}
    return {"name": "Pull", "pipelineTasks": [{"name": "only", "steps": [step]}]}


async def set_others(api: Api) -> None:
    """Create a webhook, a notification channel, a registry login, a secret source, and an action and a schedule with a
    password.
    """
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


async def test_restore_verifies_the_cluster_key_of_the_backup_first(tmp_path: Path) -> None:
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
    """Request every readable API route for every object created, and return the responses that reveal a secret."""
    names = {"runs": run_ids, "secrets": [*VALUES, "elsewhere"], "webhooks": ["push"], "actions": ["Pull"]}
    names |= {"schedules": ["yearly"], "statistics": ["Use"], "environments": ["production"]}
    _, described = await api.call("GET", "/openapi.json")
    paths = {"/metrics"}
    for route in (route for route, methods in described["paths"].items() if "get" in methods):
        if route.startswith("/api/v1/") and route not in UNASKED and "/sso/" not in route:  # this cluster has no SSO
            kinds = names.get(route.split("/")[3], [])
            paths |= {route, *(route.replace("{id}", name).replace("{name}", name) for name in kinds)}
    paths = {path for path in paths if "{" not in path and not path.endswith(("/changes", "/retry"))}
    paths.add(f"/api/v1/runs/{run_ids[0]}/retry?from=several")  # a run without failures has nothing else to retry
    paths.add(f"/api/v1/runs/{run_ids[0]}/changes?task=several")  # only a task that deploys has changes
    assert {"/api/v1/cluster/snapshot", "/api/v1/actions/Pull", f"/api/v1/runs/{run_ids[0]}/plan"} <= paths
    found = []
    for path in sorted(paths):
        async with api.session.get(api.url + path) as response:
            assert response.status == 200, path
            found += [f"{path} shows {name}" for name in secrets_in(await response.read())]
    return found


@pytest.mark.parametrize("runtime", ["host", pytest.param("docker", marks=pytest.mark.engine), ON_OCI])
async def test_secrets_are_found_nowhere_after_a_run(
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
        await no_containers_left(tmp_path / "agent")  # the directories of oci containers hold their steps' raw output
        assert stored(tmp_path) == []
        await until(lambda: files_in(tmp_path, "*.sealed"))
        owned.kill("agent")
        owned.kill("master")
        assert stored(tmp_path) == []


async def delivered(masters: Masters, name: str, number: int) -> int:
    """Send a signed webhook delivery to a master and return the response status."""
    body = json.dumps({"number": number}).encode()
    signature = hmac.new(VALUES["token"].encode(), body, hashlib.sha256).hexdigest()
    headers = {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Delivery": f"{name}-{number}"}
    url = masters.urls[name] + "/hooks/push"
    async with aiohttp.ClientSession() as anybody, anybody.post(url, data=body, headers=headers) as answer:
        return answer.status


async def test_every_master_verifies_webhooks_with_an_encrypted_secret(tmp_path: Path) -> None:
    key = tmp_path / "cluster-key"
    make_key_file(key)
    async with a_group(tmp_path, PISTAGE_CLUSTER_KEY_FILE=str(key)) as (masters, ask):
        leader = await ask.leader()

        async def is_sealed() -> bool:
            """Set the webhook, and return whether the leader knows that all masters have the key.

            From then on, the secret is stored only encrypted.
            """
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


async def test_cluster_key_is_rotated_on_three_masters_under_load(tmp_path: Path) -> None:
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
    """Restart each master in turn with the current contents of the key file."""
    for name in masters.founders:
        masters.stop(name)
        masters.serve(name)
        await ask.voting(3)


async def is_rotated(masters: Masters) -> bool:
    """Try to re-encrypt all secrets, and return whether it succeeded.

    It is rejected until every master is known to have the new key.
    """
    code, _, said = await masters.cli("secret", "rotate-key")
    assert code == 0 or "not every master" in said.decode(), said
    return code == 0


@pytest.mark.engine
async def test_logs_stay_masked_across_an_agent_restart(tmp_path: Path, engine: object) -> None:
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
