"""Tests of how the API shows stored reasons and error messages."""

from pathlib import Path
from urllib.parse import quote

from pistage import wire
from pistage.core import commands as c
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.reasons import ReasonCode
from tests.support.core.reasons import scrambled_wording
from tests.support.master.approvals import waiting
from tests.support.master.fakes import HELLO_YAML, a_master, an_agent


async def test_reason_is_stored_as_a_code_and_shown_as_a_sentence(tmp_path: Path) -> None:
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
            assert await snapshot.value("SELECT reason FROM task") == '\x1e{"code":"approval_expired"}'
        assert run["cause"] == {"code": "task_ended", "task": "main", "cause": {"code": "approval_expired"}}
        assert run["tasks"][0]["cause"] == why["tasks"][0]["cause"] == run["cause"]["cause"]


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


async def test_why_names_the_failed_step_whatever_the_wording(tmp_path: Path) -> None:
    with scrambled_wording():
        async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
            run = await api.submit("name: A\nimage: i\nretry: 0\ntasks: {a: [{run: x}, {run: y, when: always}]}")
            await agent.accept(assign := await agent.receive(wire.Assign))
            result = Result(state=State.FAILED, failure=FailureClass.TIMEOUT, reason="step 2 failed")
            key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence, "result": result}
            await agent.report(c.StepFinished(**key, step="1"), c.Finished(**key))
            [task] = (await api.call("GET", f"/api/v1/runs/{run['id']}/why"))[1]["tasks"]
    assert (task["failure"]["step"], task["cause"]["step"], "step" in task["reason"]) == ("1", "1", False)


async def test_a_users_text_cannot_pose_as_a_code(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run_id, text = (await api.submit(HELLO_YAML))["id"], ReasonCode.APPROVAL_EXPIRED.of().dump()
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel?reason={quote(text)}")
        run = await api.ended(run_id)
    assert (run["reason"], run["cause"]["code"]) == (text, "cancelled")
