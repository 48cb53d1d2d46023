"""Tests of serializing Raft commands and messages with msgpack.

The optimized packers must match plain msgpack, and values that cannot be serialized are rejected.
"""

from random import Random

import pytest

from pistage.core import codec
from pistage.core.commands import AuditEntry, PutAfter, SubmitRun
from pistage.core.trigger_settings import AfterRule
from pistage.errors import PistageError
from pistage.wire.entries import pack_command, unpack_entry
from pistage.wire.packing import pack_value, pack_with_bytes, unpack_value
from tests.support.core.plans import a_plan, a_task


@pytest.mark.parametrize("size", [0, 1, 255, 256, 65_536, 300_000])
@pytest.mark.parametrize("values", [[], ["log", "a" * 26, "1", 1, 1 << 40, 7, 0], list(range(14))])
def test_packing_with_trailing_bytes_equals_packing_a_single_list(values: list[object], size: int) -> None:
    data = b"\xc6" * size
    assert unpack_value(pack_with_bytes(values, data)) == unpack_value(pack_value([*values, data])) == [*values, data]


DEEP: list[object] = []
for _ in range(2_000):
    DEEP = [DEEP]


@pytest.mark.parametrize("value", [2**64, -(2**63) - 1, "\ud800", DEEP], ids=["large", "small", "no character", "deep"])
def test_command_with_an_unpackable_value_is_rejected(value: object) -> None:
    rule = AfterRule(afters=(), parameters={"n": value})
    command = PutAfter(at=1, id="a", project="p", owner="o", definition="d", source="", rule=rule)
    with pytest.raises(PistageError, match="a value that cannot be stored"):
        pack_command(command)


def test_submit_command_unpacks_the_same_wherever_its_plan_key_is() -> None:
    """Release 0.3.0 packs the plan as the first key."""
    rng = Random(1)
    for n in range(100):
        texts = ["".join(rng.choices(["plan", "\xa4plan\xc0", "x" * 300, "\0"], k=rng.randrange(4))) for _ in range(2)]
        plan = a_plan(a_task(script=texts[0]))
        command = SubmitRun(at=n, run_id=str(n), project="p", owner=texts[1], plan=plan, source=texts[1])
        audited = rng.choice([None, AuditEntry(user=texts[1], action="runs.create")])
        plain = codec.to_plain(SubmitRun, command)
        assert unpack_entry(pack_command(command)) == (command, None)
        assert unpack_entry(pack_value({"plan": None} | plain)) == (command, None)
        payload = pack_command(command, audited)
        assert unpack_entry(payload) == (command, audited)
        with pytest.raises(PistageError):
            unpack_entry(payload[: rng.randrange(len(payload))])
