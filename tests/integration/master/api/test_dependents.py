"""Tests of deleting an action (a reusable pipeline) or a notification channel that is still in use.

The API reports its dependents: the schedules, webhooks and other items that use it. With `?unused=1`, the removal is
rejected if there are any.
"""

from pathlib import Path
from typing import Any

from tests.support.master.fakes import Api, a_master

HELLO = "name: Say it\nimage: busybox\nrun: echo\nnotify: ops\n"
USES = 'name: {name}\nnotify: {{to: "ops", on: failed}}\nuses: {{g: [{{dep: "Say it"}}]}}\n{more}'


async def names_of_users(api: Api, path: str) -> list[str]:
    """Try to remove `path` with `?unused=1`, and return the dependents that the rejection lists."""
    status, problem = await api.call("DELETE", f"{path}?unused=1")
    assert (status, problem["code"]) == (409, "conflict")
    users: list[dict[str, Any]] = problem["used_by"]
    assert all(f"{user['kind']} {user['name']}" in problem["detail"] for user in users)
    return [f"{user['kind']} {user['name']}" for user in users]


async def test_removing_a_used_action_or_channel_reports_its_dependents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Say%20it", data=HELLO)
        await api.call("PUT", "/api/v1/notices/ops", json={"url": "https://hooks.example/x", "pipelines": []})
        assert (await api.call("PUT", "/api/v1/actions/Other", data=USES.format(name="Other", more="")))[0] == 201
        await api.call("POST", "/api/v1/runs", data=USES.format(name="Later", more="after: Build\n"))
        await api.call("POST", "/api/v1/runs", data=USES.format(name="Night", more="schedule: '@daily'\n"))
        by_name = {"action": "Say it", "schedule": {"cron": "@daily"}}
        assert (await api.call("PUT", "/api/v1/schedules/by-name", json=by_name))[0] == 200
        assert (await api.call("PUT", "/api/v1/webhooks/hook", json={"action": "Say it"}))[0] == 201
        assert await names_of_users(api, "/api/v1/actions/Say%20it") == [
            "action Other",
            "after Later",
            "schedule Night",
            "schedule by-name",
            "webhook hook",
        ]
        assert await names_of_users(api, "/api/v1/notices/ops") == [
            "action Other",
            "action Say it",
            "after Later",
            "schedule Night",
        ]
        for path in ("/api/v1/actions/Say%20it", "/api/v1/notices/ops"):
            status, answer = await api.call("DELETE", path)
            assert (status, len(answer["used_by"]) > 2) == (200, True)
        assert (await api.call("DELETE", "/api/v1/actions/Other?unused=1"))[0] == 204
