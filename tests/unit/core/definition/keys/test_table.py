"""Consistency tests of the table that declares every key of a pipeline file.

They catch declaration mistakes that would silently drop a value on its way into the plan (the expanded pipeline).
"""

from collections import Counter
from dataclasses import fields

from pistage.core.definition.document.declaration import KeyPlacement
from pistage.core.definition.keys.table import EVERYWHERE, KEYS, ROOTS, TASKS
from pistage.core.plans.plan import Plan, Step, Task


def test_each_key_is_declared_once_per_level_of_the_file() -> None:
    declared = Counter((key.name, place) for key in KEYS for place in KeyPlacement if place in key.places)
    assert [one for one, times in declared.items() if times > 1] == []


def test_each_key_sets_a_plan_field_that_exists_at_the_levels_where_it_is_allowed() -> None:
    reach = {Plan: ROOTS, Task: ROOTS | TASKS, Step: EVERYWHERE}
    for key in KEYS:
        if key.sets is not None:
            owner, name = key.sets
            assert key.read is not None and key.places in reach[owner], key.name
            assert name in {field.name for field in fields(owner)}, key.name
