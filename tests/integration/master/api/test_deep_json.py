"""Tests that deeply nested JSON in a request gets status 422, at every depth at which some recursion could overflow."""

import json

import pytest

from pistage.core import limits
from tests.support.master.fakes import Api
from tests.support.master.triggers.deliveries import put, send

FILE = "name: a\nimage: busybox\nrun: echo\n"
DEEP = "DEEP"  # stands for the nested value
SCRIPT_KEYS = {"args": [DEEP], "requirements": [DEEP], "agent": [DEEP]}
SCRIPT_MAPPINGS = ("env", "stdin", "retry", "resources", "agent")
REQUESTS = [
    ("POST", "runs", {"definition": FILE, "with": {"a": DEEP}}),
    ("POST", "runs/batch", {"definition": FILE, "runs": [{"with": {"a": DEEP}}]}),
    *(("POST", "scripts", {"script": "echo", key: value}) for key, value in SCRIPT_KEYS.items()),
    *(("POST", "scripts", {"script": "echo", key: {"a": DEEP}}) for key in SCRIPT_MAPPINGS),
    ("PUT", "schedules/s", {"definition": FILE, "schedule": {"cron": "0 0 1 1 *", "with": {"a": DEEP}}}),
    *(("PUT", "webhooks/w", {"definition": FILE, key: {"a": DEEP}}) for key in ("when", "with", "untrusted")),
]


@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"k":', "}")], ids=["lists", "objects"])
async def test_deep_request_is_refused(api: Api, opening: str, closing: str) -> None:
    headers = {"Content-Type": "application/json"}
    for depth in (100, limits.REQUEST_DEPTH_MAX - 4, 600, 990, 2_000, 20_000, 100_000):
        for method, path, body in REQUESTS:
            text = json.dumps(body).replace(f'"{DEEP}"', f"{opening * depth}1{closing * depth}")
            status, problem = await api.call(method, f"/api/v1/{path}", data=text, headers=headers)
            assert status == 422, (depth, body, problem)
            assert depth < limits.REQUEST_DEPTH_MAX or "nested deeper than" in problem["detail"], (depth, body)


async def test_deep_list_in_a_string_is_no_valid_input(api: Api) -> None:
    for depth in (600, limits.JSON_DEPTH_MAX, 2_000):
        body = {"definition": FILE + "inputs: {a: {type: list}}", "with": {"a": "[" * depth + "]" * depth}}
        status, problem = await api.call("POST", "/api/v1/runs", json=body)
        assert status == 422, (depth, problem)


def a_payload(depth: int, key: str = "extra") -> bytes:
    return f'{{"head": {{"ref": "main"}}, "{key}": {"[" * (depth - 1)}{"]" * (depth - 1)}}}'.encode()


async def test_payload_may_be_deeper_than_a_request_up_to_its_own_limit(api: Api) -> None:
    await put(api)
    assert (await send(api, a_payload(limits.JSON_DEPTH_MAX)))[0] == 201
    for depth in (limits.JSON_DEPTH_MAX + 1, 5_000):
        status, problem = await send(api, a_payload(depth))
        assert (status, "nested deeper than 1000 levels" in problem["hint"]) == (422, True)


async def test_deep_value_that_a_webhook_uses_is_no_internal_error(api: Api) -> None:
    await put(api)
    assert (await send(api, a_payload(limits.JSON_DEPTH_MAX, "note")))[0] == 422
    await put(api, when={"extra": "x"})
    assert (await send(api, a_payload(limits.JSON_DEPTH_MAX)))[0] == 202
