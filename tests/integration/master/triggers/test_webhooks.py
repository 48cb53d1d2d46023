"""Tests of incoming webhooks, which start a run when an external system sends an HTTP request (a delivery).

They use real masters, and cover signatures, duplicate deliveries, limits, filters and payload injection. A webhook maps
values of the payload to inputs of its pipeline.
"""

import asyncio
import hashlib
import hmac
import io
import json
import subprocess
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from pistage import wire
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.plans.env_vars import environment_of
from pistage.errors import PistageError
from pistage.master.api.triggers.webhook_delivery import Delivery, Proof
from tests.support import manual
from tests.support.cases import each
from tests.support.e2e.processes import until
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.three_masters import three_masters
from tests.support.master.triggers.deliveries import BUILD, INPUTS, PUSH, SECRET, put, runs, send, signed


def dated(body: bytes, at_s: int, secret: str = SECRET) -> dict[str, str]:
    """Return the headers of Pistage's own signature scheme, which includes a timestamp."""
    digest = hmac.new(secret.encode(), f"{at_s}.".encode() + body, hashlib.sha256).hexdigest()
    return {"X-Pistage-Timestamp": str(at_s), "X-Pistage-Signature-256": "sha256=" + digest}


async def test_signed_delivery_starts_a_run_with_payload_values(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        assert (await put(api))["definition"] == "Build"
        status, made = await send(api)
        assert (status, made["is_new"], made["run"]["name"], made["run"]["number"]) == (201, True, "Build", 1)
        run = await api.run(made["run"]["id"])
        assert run["started_by"] == {"kind": "webhook", "name": "build", "nominal": None, "run": None}
        _, plan = await api.call("GET", f"/api/v1/runs/{run['id']}/plan")
        assert "echo refs/heads/main 3" in json.dumps(plan)


async def test_webhook_url_accepts_a_trailing_slash(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        assert (await send(api, name="build/", headers=signed(b"another body")))[0] == 403
        assert (await send(api, name="build/"))[0] == 201


async def test_wrong_signature_and_unknown_webhook_get_the_same_response(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        body = json.dumps(PUSH).encode()
        wrong = await send(api, headers=signed(body, "another secret!!"))
        assert (wrong[0], wrong[1]["code"]) == (403, "forbidden")
        for other in (
            await send(api, name="nobody"),
            # The placeholder secret for unknown webhooks.
            await send(api, name="nobody", headers=signed(body, "\0" * 32)),
            await send(api, name="build?project=other"),
            await send(api, headers={"X-Hub-Signature-256": "sha1=00"}),
            await send(api, headers={"X-Hub-Signature-256": "sha256=" + "\u00e9" * 64}),
            await send(api, headers=signed(body[:-1])),
            await send(api, headers=dated(body, 1) | {"X-Pistage-Timestamp": "soon"}),
            await send(api, headers=dated(body, 1) | {"X-Pistage-Timestamp": "2"}),
            await send(api, headers={"X-Pistage-Signature-256": signed(body)["X-Hub-Signature-256"]}),
        ):
            assert other == wrong
        missing = await send(api, headers={})
        assert (missing[0], missing[1]["code"]) == (401, "unauthenticated")
        assert await send(api, name="nobody", headers={}) == missing
        token = {"Authorization": api.session.headers["Authorization"]}
        assert (await send(api, headers=token))[0] == 401  # the token is valid for the API, not for webhooks
        assert await runs(api) == 0


async def test_webhook_secret_grants_no_access_to_other_routes(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        body = json.dumps(PUSH).encode()
        headers = signed(body) | {"Authorization": ""}
        for method, path in (
            ("POST", "/api/v1/runs"),
            ("GET", "/hooks/build"),
            ("POST", "/hooks"),
            ("POST", "/hooks/build/x"),
            ("POST", "/hooks/..%2Fapi%2Fv1%2Fruns/x"),
            ("POST", "/hooks/../api/v1/runs"),
            ("GET", "/api/v1/webhooks"),
        ):
            assert (await api.call(method, path, data=body, headers=headers))[0] == 401, path


async def test_gitlab_push_starts_a_run(tmp_path: Path) -> None:
    """GitLab sends the secret itself instead of a signature, and uses different event names."""
    async with a_master(tmp_path) as api:
        await put(api, events=["push"])
        push = {"X-Gitlab-Token": SECRET, "X-Gitlab-Event": "Push Hook", "Idempotency-Key": "d-1"}
        status, made = await send(api, headers=push)
        assert (status, made["is_new"]) == (201, True)
        assert await send(api, headers=push) == (200, made | {"is_new": False})
        assert (await send(api, headers=push | {"Idempotency-Key": "d-2"}))[1]["run"]["number"] == 2
        status, answer = await send(api, headers=push | {"X-Gitlab-Event": "Tag Push Hook", "Idempotency-Key": "d-3"})
        assert (status, list(answer)) == (202, ["skipped"])
        for wrong in (
            {"X-Gitlab-Token": "another secret!!"},
            {"X-Gitlab-Token": ""},
            {"X-Hub-Signature-256": "sha256=00"},
        ):
            assert (await send(api, headers=push | wrong))[0] == 403
        assert (await send(api, name="nobody", headers=push))[0] == 403
        assert await runs(api) == 2


async def test_push_starts_a_run_only_if_it_changes_matching_files(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        made = await put(api, changes=["web/", "docs/**/*.md"])
        assert made["changes"] == ["web", "docs/**/*.md"]
        assert await send(api, PUSH | {"commits": [{"added": ["api/a"]}]}) == (
            202,
            {"skipped": "it changes none of web, docs/**/*.md"},
        )
        for file in ("web/a", "docs/b/c.md"):
            assert (await send(api, PUSH | {"commits": [{"added": ["api/a"]}, {"removed": [file]}]}))[0] == 201
        status, refused = await api.call("PUT", "/api/v1/webhooks/x", json={"definition": BUILD, "changes": ["../a"]})
        assert (status, "contains '..'" in refused["detail"]) == (422, True)


async def test_repeated_delivery_returns_the_original_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        named = {"X-GitHub-Delivery": "d-1"}
        first = await send(api, **named)
        for again in (await send(api, **named), await send(api, PUSH | {"more": 1}, **named)):
            assert again == (200, first[1] | {"is_new": False})
        # Two deliveries with the same content, such as manual dispatches, differ only in their delivery ids.
        assert (await send(api, **{"X-GitHub-Delivery": "d-2"}))[1]["run"]["number"] == 2
        unnamed = await send(api)
        assert (unnamed[0], await send(api)) == (201, (200, unnamed[1] | {"is_new": False}))
        assert await runs(api) == 3
        shown = (await api.call("GET", "/api/v1/webhooks/build"))[1]
        assert [one["run"]["number"] for one in shown["deliveries"]] == [3, 2, 1]


async def test_concurrent_repeats_of_a_delivery_make_one_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        answers = await asyncio.gather(*(send(api) for _ in range(20)))
        assert sorted(status for status, _ in answers) == [200] * 19 + [201]
        assert len({made["run"]["id"] for _, made in answers}) == 1
        assert await runs(api) == 1


async def test_repeated_delivery_returns_its_run_after_a_filter_change(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        first = await send(api)
        await put(api, when={"head.ref": "another"})
        assert await send(api) == (200, first[1] | {"is_new": False})


async def test_a_timestamped_delivery_is_accepted_once_and_within_its_window(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api, window_s=60)
        body, now = json.dumps(PUSH).encode(), int(time.time())
        first = await send(api, headers=dated(body, now))
        assert first[0] == 201
        assert (await send(api, headers=dated(body, now)))[0] == 200
        assert (await send(api, headers=dated(body, now - 30)))[0] == 201  # another timestamp makes it another delivery
        for at_s in (now - 90, now + 90):
            status, problem = await send(api, headers=dated(body, at_s))
            assert (status, "more than 60 s off" in problem["detail"]) == (403, True)
        undated = {"X-Hub-Signature-256": dated(body, now)["X-Pistage-Signature-256"]}
        # Replayed in GitHub's scheme, the signed body is not a JSON object.
        assert (await send(api, f"{now}.".encode() + body, headers=undated))[0] == 422
        assert await runs(api) == 2


async def test_only_the_mapped_values_of_a_large_payload_are_used(tmp_path: Path) -> None:
    large = {"files": [{"name": "x" * 100, "in": [n]} for n in range(20_000)]} | PUSH
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    async with a_master(tmp_path) as api:
        await put(api)
        _, made = await send(api, large)
        _, plan = await api.call("GET", f"/api/v1/runs/{made['run']['id']}/plan")
        assert "echo refs/heads/main 3" in json.dumps(plan)
        body = urlencode({"payload": json.dumps(large | {"note": "50% of a & b = 1+1 \u00fc"})}).encode()
        _, made = await send(api, body, **form)
        _, plan = await api.call("GET", f"/api/v1/runs/{made['run']['id']}/plan")
        assert "50% of a & b = 1+1 \u00fc" in json.dumps(plan, ensure_ascii=False)
        assert (await send(api, json.dumps(large).encode()[:-1]))[0] == 422
        await put(api, inputs={"ref": "files"})
        status, problem = await send(api, large, **{"X-GitHub-Delivery": "d"})
        assert (status, "values that this webhook uses are too large" in problem["detail"]) == (422, True)


async def test_oversized_body_returns_413(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        host, port = api.url.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"POST /hooks/build HTTP/1.1\r\nHost: x\r\nX-Hub-Signature-256: sha256=00\r\n")
        writer.write(b"Content-Length: 100000000\r\n\r\n")  # no body follows: the response must not wait for it
        async with asyncio.timeout(60):
            assert b"413" in await reader.readline()
        writer.close()
        monkeypatch.setattr(limits, "WEBHOOK_BODY_BYTES_MAX", 1000)
        status, problem = await api.call(
            "POST", "/hooks/build", data=io.BytesIO(b"x" * 10_000), headers=signed(b"") | {"Authorization": ""}
        )
        assert (status, problem["code"]) == (413, "too_large")


async def test_an_unsigned_body_is_refused_before_it_is_read(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        host, port = api.url.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"POST /hooks/build HTTP/1.1\r\nHost: x\r\nContent-Length: 9000\r\n\r\n")
        async with asyncio.timeout(60):
            assert b"401" in await reader.readline()
        writer.close()


async def test_large_deliveries_are_queued_and_slow_senders_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WEBHOOKS_AT_ONCE", 2)
    monkeypatch.setattr(limits, "WEBHOOK_TINY_BYTES_MAX", 0)
    async with a_master(tmp_path) as api:
        await put(api)
        monkeypatch.setattr(limits, "REQUEST_HEADER_TIMEOUT_S", 0.3)
        host, port = api.url.removeprefix("http://").split(":")
        slow = []
        for _ in range(2):
            reader, writer = await asyncio.open_connection(host, int(port))
            head = "POST /hooks/build HTTP/1.1\r\nHost: x\r\nX-Hub-Signature-256: sha256=00\r\nContent-Length: 9000\r\n"
            writer.write(head.encode() + b"Expect: 100-continue\r\n\r\n")
            assert b"100" in await reader.readline()
            slow.append((reader, writer))
        async with asyncio.timeout(60):
            answers = await asyncio.gather(*(send(api, PUSH | {"n": n}) for n in range(5)))
            assert [status for status, _ in answers] == [201] * 5
            for reader, writer in slow:
                await reader.read()  # the master closes the connection
                writer.close()


async def test_a_hundred_concurrent_deliveries_each_start_a_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        answers = await asyncio.gather(*(send(api, PUSH | {"n": n}) for n in range(100)))
        assert {status for status, _ in answers} <= {201, 202}

        async def are_made() -> bool:
            return len((await api.call("GET", "/api/v1/runs?limit=200"))[1]["items"]) == 100

        await until(are_made)


@each("body", [b"", b"[1]", b"{", b'{"a": NaN}', b"[" * 100_000, b"payload={}", b"\xff"])
async def test_body_that_is_not_a_json_object_is_rejected(api: Api, body: bytes) -> None:
    await put(api)
    status, problem = await send(api, body)
    assert (status, problem["detail"]) == (422, "the body is not a JSON object")


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b'{"a": 1,}', "trailing ',' before"),
        ('{\n"a":\u00a01}'.encode(), "line 2, column 5: JSON cannot have a no-"),
        (b'{"a": 1', "ends too early"),
        (b'{"a": "\xe9"}', "is not UTF-8"),
    ],
)
def test_invalid_payload_error_names_the_cause(body: bytes, cause: str) -> None:
    delivery = Delivery(proof=Proof(text=b""), name="", event=None, content_type="application/json", body=body)
    with pytest.raises(PistageError) as caught:
        delivery.payload()
    assert cause in str(caught.value.hint)


async def test_a_webhook_accepts_githubs_form_encoding(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        body = urlencode({"payload": json.dumps(PUSH)}).encode()
        assert (await send(api, body, **form))[0] == 201
        for other in (b"x&" + body, b"payload=%ff", b"payload=1", b"payload", b"\xff", b"&" * 1000, b"{&payload={}"):
            assert (await send(api, other, **form))[0] == 422, other
        assert (await send(api, json.dumps(PUSH | {"n": 2}).encode(), **form))[0] == 201  # as `curl -d` sends it


@pytest.mark.curl
@pytest.mark.openssl
async def test_example_delivery_from_the_manual_starts_a_run(tmp_path: Path) -> None:
    blocks = [text.partition("\n```")[0] for text in manual.TEXT.split("```sh\n")]
    [block] = [block for block in blocks if "openssl dgst" in block]
    block = block.partition("\npistage ")[0]  # the commands after the request would contact another master
    (tmp_path / "secret").write_text(SECRET)
    deploy = "name: Deploy\nimage: busybox\ninputs: {tag: {required: true}, by: {}}\nrun: echo\n"
    inputs = {"tag": "release.tag_name", "by": 'sender.login ?? "nobody"'}
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await put(api, "release", definition=deploy, inputs=inputs, events=["release"], when={"action": "published"})
        block = block.replace("http://127.0.0.1:8470", api.url)
        assert api.url in block
        curl = await asyncio.create_subprocess_exec(
            "sh", "-ec", block, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        answer = json.loads((await curl.communicate())[0])
        assert (answer["is_new"], answer["run"]["name"]) == (True, "Deploy")
        (step,) = list((await agent.receive(wire.Assign)).task.steps())
        assert environment_of(step) == {"PISTAGE_PARAM_TAG": "v1.2", "PISTAGE_PARAM_BY": "ada"}


async def test_all_fields_missing_in_a_payload_are_reported_together(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api, inputs={"ref": "head.name", "count": "commits[7].count", "note": "sender"})
        status, problem = await send(api)
        assert status == 422
        assert {one["path"]: one["code"] for one in problem["findings"]} == {
            "inputs.ref": "missing-in-payload",
            "inputs.count": "missing-in-payload",
            "inputs.note": "no-value",
        }
        told = " ".join(one["message"] for one in problem["findings"])
        assert "the payload has no head.name, which the input 'ref' needs" in told


async def test_unrunnable_delivery_creates_one_failed_run_and_notification(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api, definition=f"{BUILD}notify: ops\n", inputs={"ref": "head.name"})
        for _ in range(2):
            assert (await send(api))[0] == 422
        ((run),) = (await api.call("GET", "/api/v1/runs"))[1]["items"]
        assert (run["state"], run["started_by"]["kind"], run["started_at"]) == ("failed", "webhook", None)
        assert "the payload has no head.name" in run["reason"]
        assert [one["receiver"] for one in (await api.run(run["id"]))["notices"]] == ["ops"]
        await put(api, inputs={"ref": "head.ref"})
        assert (await send(api))[0] == 201, "the same delivery makes its run once this is mended"


async def test_all_inputs_of_a_wrong_type_in_a_delivery_are_reported_together(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        wrong = {"head": {"ref": ["a"]}, "commits": [{"count": "many"}]}
        status, problem = await send(api, wrong)
        assert status == 422
        assert [one["path"] for one in problem["findings"]] == ["with.ref", "with.count"]
        assert "must be an integer, not the string 'many'" in problem["findings"][1]["message"]
        await put(api, inputs={"ref": "commits[0].count"})
        assert (await send(api, wrong))[0] == 201  # a rejected delivery is not recorded as a duplicate


async def test_a_webhook_skips_deliveries_that_do_not_match(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api, when={"head.ref": ["refs/heads/main", "refs/heads/next"]}, events=["push"])
        push = {"X-GitHub-Event": "push"}
        assert (await send(api, **push))[0] == 201
        status, answer = await send(api, PUSH | {"head": {"ref": "\ud800"}}, **push)
        assert (status, answer["skipped"]) == (
            202,
            "head.ref is the string '?', which does not match the webhook's 'when'",
        )
        status, answer = await send(api, PUSH | {"more": 1}, **{"X-GitHub-Event": "issues"})
        assert (status, answer["skipped"]) == (202, "the event 'issues' is none of push")
        assert (await send(api, PUSH | {"more": 2}))[1]["skipped"] == "no event is none of push"
        assert await send(api, PUSH | {"more": 3}, **{"X-GitHub-Event": "ping"}) == (200, {"pong": True})
        assert await runs(api) == 1


async def test_runs_matching_the_untrusted_condition_are_untrusted(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        shown = await put(api, untrusted={"head.fork": True})
        assert shown["untrusted"] == {"head.fork": [True]}
        for number, head in enumerate([{"ref": "main", "fork": False}, {"ref": "main", "fork": True}, {"ref": "main"}]):
            status, answer = await send(api, {"head": head, "number": number})
            assert status == 201
            _, run = await api.call("GET", f"/api/v1/runs/{answer['run']['id']}")
            assert run["is_untrusted"] is head.get("fork", True)
        status, problem = await api.call(
            "PUT", "/api/v1/webhooks/build", json={"definition": BUILD, "inputs": INPUTS, "untrusted": "yes"}
        )
        assert status == 422 and "untrusted" in problem["detail"]


EVIL = [
    "{{ 7 * 7 }}",
    "{{ .ref }}",
    "{% raw %}",
    "{{ cycler.__init__.__globals__ }}",
    "$(touch /tmp/x)",
    "`id`",
    "; rm -rf /",
    "' || true #",
    '"; exit 1; "',
    "a\nb",
    "| tee x",
    "&& false",
    "\\",
    "${PATH}",
    "%s %n",
    "../../etc/passwd",
    "-rf",
    "\x1b[2J",
]


@each("evil", EVIL)
async def test_a_payload_can_change_only_the_mapped_inputs(api: Api, tmp_path: Path, evil: str) -> None:
    everywhere = {
        "head": {"ref": evil, evil: evil},
        "commits": [{"count": 3, evil: evil}, evil],
        "note": evil,
        evil: evil,
        "name": evil,
        "run": evil,
        "image": evil,
        "with": {"ref": evil, "count": evil},
        "secret": evil,
    }
    async with an_agent(api) as (agent, _):
        await put(api)
        headers = signed(json.dumps(everywhere).encode()) | {"Content-Type": "application/json"}
        status, made = await send(api, everywhere, headers=headers)
        assert status == 201, made
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.finish(assign)
        (step,) = list(assign.task.steps())
        given = environment_of(step)
        assert given == {"PISTAGE_PARAM_REF": evil, "PISTAGE_PARAM_COUNT": "3", "PISTAGE_PARAM_NOTE": evil}
        assert step.script is not None
        quoted = "'" + evil.replace("'", "'\"'\"'") + "'"
        assert step.script.rstrip() in {f"echo {quoted} 3", f"echo {evil} 3"}  # safe values are not quoted
        assert (assign.task.name, [one.image for one in assign.task.contexts]) == ("main", ["busybox"])
        process = await asyncio.create_subprocess_exec(
            "/bin/sh", "-e", "-c", step.script, stdout=asyncio.subprocess.PIPE, env={}, cwd=tmp_path
        )
        printed, _ = await process.communicate()
        if "\\" not in evil:  # the shell's builtin echo may interpret backslashes
            assert (process.returncode, printed.decode()) == (0, f"{evil} 3\n")


async def test_the_secret_of_a_webhook_is_shown_only_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with a_master(tmp_path) as api:
        body = {"definition": BUILD, "inputs": INPUTS}
        status, made = await api.call("PUT", "/api/v1/webhooks/build", json=body)
        assert (status, len(made["secret"]) >= 32) == (201, True)
        status, again = await api.call("PUT", "/api/v1/webhooks/build", json=body)
        assert (status, "secret" in again) == (200, False)
        payload = json.dumps(PUSH).encode()
        # The webhook still has its original secret.
        assert (await send(api, headers=signed(payload, made["secret"])))[0] == 201
        shown = [
            await api.call("GET", path)
            for path in ("/api/v1/webhooks", "/api/v1/webhooks/build", "/api/v1/runs", "/metrics", "/api/v1/cluster")
        ]
        assert made["secret"] not in json.dumps(shown) + caplog.text
        await put(api, secret="a secret of another kind")
        assert (await send(api, headers=signed(payload, made["secret"])))[0] == 403
        status, problem = await api.call("PUT", "/api/v1/webhooks/build", json=body | {"secret": "too short"})
        assert (status, "too short" in json.dumps(problem)) == (422, False)


@each(
    ("said", "message"),
    [
        ({"inputs": {"ref": "head..ref"}}, "the expression 'head..ref' has '.ref' where a name is expected"),
        ({"inputs": {"nothing": "a"}}, "there is no input 'nothing'"),
        ({"inputs": {"count": "a"}}, "the input 'ref' is required"),
        ({"with": {"count": "many"}}, "the input 'count' is both in 'inputs' and in 'with'"),
        ({"inputs": {"ref": "a"}, "with": {"count": "many"}}, "must be an integer, not the string 'many'"),
        ({"when": {"a b": "c"}}, "where a dot, or a number in brackets is expected"),
        ({"when": {"a": {"b": "c"}}}, "must be a string, a number, a boolean, null"),
        ({"window_s": 1}, "window_s must be 60 to 604800 s, not 1"),
        ({"events": [""]}, "'events' can have at most 100 names"),
        ({"definition": "name: x"}, "run"),
        (
            {"definition": "name: x\nimage: a\nrun: echo {{ .what }}\n", "inputs": {}},
            "the parameter 'what' has no value",
        ),
        ({"action": "nobody"}, "expected either action or definition"),
        ({"definition": None, "action": "nobody"}, "no action 'nobody'"),
        ({"more": 1}, "more"),
    ],
)
async def test_a_webhook_that_could_never_run_is_refused_when_it_is_set(
    api: Api, said: dict[str, Any], message: str
) -> None:
    body = {"definition": BUILD, "inputs": INPUTS, "secret": SECRET} | said
    status, problem = await api.call("PUT", "/api/v1/webhooks/build", json=body)
    assert status in {404, 422}
    assert message in json.dumps(problem, ensure_ascii=False)
    assert (await api.call("GET", "/api/v1/webhooks"))[1]["items"] == []


async def test_action_webhook_runs_the_newest_version_until_removed(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Build", data=BUILD.encode())
        await put(api, definition=None, action="Build")
        await api.call("PUT", "/api/v1/actions/Build", data=BUILD.replace("echo", "printf").encode())
        _, made = await send(api)
        _, plan = await api.call("GET", f"/api/v1/runs/{made['run']['id']}/plan")
        assert "printf refs/heads/main" in json.dumps(plan)
        assert (await api.call("DELETE", "/api/v1/webhooks/build"))[0] == 204
        assert (await api.call("DELETE", "/api/v1/webhooks/build"))[0] == 404
        assert (await api.call("GET", "/api/v1/webhooks/build"))[0] == 404
        assert (await send(api))[0] == 403
        assert (await api.run(made["run"]["id"]))["started_by"]["name"] == "build"


@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_delivery_to_any_master_starts_one_run_during_a_failover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_upgraded: bool
) -> None:
    if not is_upgraded:  # the leader then gets the raw request instead of the accepted delivery
        monkeypatch.setattr(versions, "NEWEST", versions.FIRST)
    async with three_masters(tmp_path) as masters:
        leader = await masters.leader()
        await put(leader)
        apis = [Api(masters.session, url) for url in masters.urls]
        answers = await asyncio.gather(*(send(api, **{"X-GitHub-Delivery": "d"}) for api in apis for _ in range(3)))
        assert sorted(status for status, _ in answers) == [200] * 8 + [201]
        (run,) = {made["run"]["id"] for _, made in answers}
        body = json.dumps(PUSH).encode()
        for api in apis:
            assert (await send(api, headers=signed(body, "another secret!!")))[0] == 403
        others = [api for api in apis if api.url != leader.url]
        during, _ = await asyncio.gather(
            asyncio.gather(*(send(api, PUSH | {"n": n}) for n in range(20) for api in others)), masters.stop(leader.url)
        )
        assert {status for status, _ in during} <= {200, 201, 202}
        next_leader = await masters.leader(other_than=leader.url)
        for master in masters.up.values():
            await master.context.inbox.until_empty(10)
        for api in others:
            assert await send(api, **{"X-GitHub-Delivery": "d"}) == (
                200,
                {"run": answers[0][1]["run"], "is_new": False},
            )
        assert await runs(next_leader) == 21
        assert (await next_leader.run(run))["number"] == 1
