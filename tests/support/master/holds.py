"""Helpers for runs whose step a fake agent pauses for debugging."""

from typing import Any

from pistage import wire
from pistage.core.commands import MarkDebugged, StepHeld
from tests.support.core.machine.cluster import FAILED
from tests.support.master.fakes import HELLO_YAML, Api, FakeAgent
from tests.support.master.people import propose


def key_of(assign: wire.Assign) -> dict[str, Any]:
    return {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}


async def hold(agent: FakeAgent, assign: wire.Assign, number: int = 1, *, step: str = "1") -> None:
    key = key_of(assign)
    until = key["at"] + 1000 * assign.task.hold_s
    await agent.report(StepHeld(**key, number=number, step=step, step_name="make", until=until, result=FAILED))


async def a_held_run(api: Api, agent: FakeAgent, text: str = HELLO_YAML) -> wire.Assign:
    status, run = await api.call("POST", "/api/v1/runs", json={"definition": text, "hold_s": 600})
    assert status == 201, run
    assign: wire.Assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await hold(agent, assign)
    return assign


async def mark_debugged(api: Api, agent: FakeAgent, assign: wire.Assign) -> None:
    """Mark a running attempt as if the user `ada` had opened a shell in it."""
    where = {"run_id": assign.run_id, "task": assign.task.name, "attempt_id": assign.attempt_id, "step": "1"}
    await propose(api, MarkDebugged(**where, owner="ada", agent_id=agent.id))


async def resume(api: Api, run_id: str, *, key: str = "", **body: object) -> tuple[int, Any]:
    headers = {"Idempotency-Key": key} if key else {}
    return await api.call("POST", f"/api/v1/runs/{run_id}/resume", json={"task": "main", **body}, headers=headers)
