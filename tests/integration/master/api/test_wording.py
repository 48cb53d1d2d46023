"""Tests that the API rewrites stored status and error messages into clearer wording for users.

The replicated state must keep the original wording, because masters of different versions have to store identical
bytes.
"""

from pathlib import Path

from tests.support.master.approvals import waiting
from tests.support.master.fakes import HELLO_YAML, a_master


async def test_reason_is_reworded_in_api_responses_but_not_in_the_stored_state(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run_id = (await api.submit(HELLO_YAML + "approve: {timeout: 0.001}\n"))["id"]
        run, shown = await api.ended(run_id), "the approval timed out"
        assert (run["reason"], run["tasks"][0]["reason"]) == (f"task 'main': {shown}", shown)
        _, why = await api.call("GET", f"/api/v1/runs/{run_id}/why")
        assert why["tasks"][0]["reason"] == shown
        _, events = await api.call("GET", f"/api/v1/runs/{run_id}/events")
        reasons = {event["kind"]: event.get("reason") for event in events["items"]}
        assert (reasons["task_finished"], reasons["run_finished"]) == (shown, run["reason"])
        async with api.master.context.replica.reader.snapshot() as snapshot:
            assert await snapshot.value("SELECT reason FROM task") == "nobody approved it in time"


async def test_an_approval_message_that_equals_a_stored_reason_is_unchanged(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        message = "nobody approved it in time"
        run_id = (await api.submit(HELLO_YAML + f"approve: {{message: {message}}}\n"))["id"]
        await waiting(api, run_id)
        assert (await api.run(run_id))["tasks"][0]["approval"]["message"] == message
        _, events = await api.call("GET", f"/api/v1/runs/{run_id}/events")
        assert [event["message"] for event in events["items"] if event["kind"] == "approval_asked"] == [message]


async def test_the_error_of_a_command_is_reworded(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        status, problem = await api.call("DELETE", "/api/v1/queues/gpu")
        assert (status, problem["detail"]) == (404, "the queue 'gpu' has no settings")


async def test_the_origin_of_a_parameter_is_reworded_in_the_plan(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run_id = (await api.submit("name: CI\nimage: alpine\nwith: {x: 1}\nrun: echo {{ .x }}\n"))["id"]
        _, body = await api.call("GET", f"/api/v1/runs/{run_id}/plan")
        [step] = body["plan"]["tasks"][0]["body"]["children"]
        assert [one["origin"] for one in step["parameters"]] == ["with of the definition"]  # as released
