"""Tests that an agent rejects a task if it does not understand all of its settings.

A newer master may send an assignment (the message that gives a task to an agent) with fields that an older agent does
not know.
"""

from collections.abc import Callable
from typing import Any

import pytest

from pistage import wire
from pistage.core.commands import Accepted
from pistage.core.model import State
from tests.support.agent.fake_master import FakeMaster, an_assign, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.cases import each

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")


async def sent(master: FakeMaster, change: Callable[[dict[str, Any]], object]) -> wire.Assign:
    assign = an_assign(task(script("true")), cluster_id=master.cluster_id)
    kind, fields = wire.unpack_value(wire.pack_message(assign))
    change(fields)
    await master.sockets[-1].send_bytes(wire.pack_value([kind, fields]))
    return assign


def step_in(fields: dict[str, Any]) -> dict[str, Any]:
    return fields["task"]["body"]["children"][0]


@each(
    ("change", "named"),
    [
        (lambda fields: fields.update(checkout={"commit": "abc"}), "checkout"),
        (lambda fields: fields["task"].update(gate=True), "gate"),
        (lambda fields: step_in(fields).update(dialect="pwsh"), "dialect"),
        (lambda fields: step_in(fields).update(when="manual"), "when"),
    ],
    shown=lambda value: value[1],
)
async def refuses(master: FakeMaster, change: Any, named: str) -> None:
    result = (await master.finished(await sent(master, change))).result
    assert result.state is State.LOST
    assert named in result.reason and "upgrade it" in result.reason


async def test_unknown_field_with_a_value_is_rejected_by_name(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    await refuses(master=master)
    assert not master.heard(Accepted)
    assert len(master.hellos) == 1


async def test_empty_unknown_field_is_ignored(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    assign = await sent(master, lambda fields: step_in(fields).update(dialect="", tools=[], is_held=False, git=None))
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
