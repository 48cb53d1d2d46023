"""Tests of the stored format of compacted runs."""

from random import Random

import pytest

from pistage.core.machine.history.packing import PackedTables, pack

TEXTS = ["", "a b", "line\nbreak\r\n", "\u2028\x00\x85", "é😀", '"\\', "+at", "[1]"]
NUMBERS = [0, -1, 1_798_607_990_505, 2**63 - 1, -(2**63)]


@pytest.mark.parametrize("seed", range(50))
def test_generated_tables_are_restored_exactly(seed: int) -> None:
    rng = Random(seed)

    def column(rows: int) -> list[object]:
        values = rng.choice([TEXTS, NUMBERS, [*NUMBERS, None], [None], [*TEXTS, *NUMBERS, None, 0.1, 2.0]])
        return rng.choices(values, k=rows)

    tables = {}
    for table in ("task", "task_values", "event"):
        rows = rng.choice([0, 1, 30])
        tables[table] = {name: column(rows) for name in ("id", "at", "started_at", "name")} if rows else {}
    packed = PackedTables(pack(tables))
    assert repr({table: packed.columns_of(table) for table in tables}) == repr(tables)


def test_a_table_that_a_later_schema_adds_is_empty() -> None:
    assert PackedTables(pack({"task": {"name": ["a"]}})).columns_of("later") == {}
