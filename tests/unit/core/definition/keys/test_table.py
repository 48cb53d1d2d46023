"""The declarations of keys have none of the mistakes with which a value would be lost without a finding."""

from collections import Counter
from dataclasses import fields

from pistage.core.definition.document.declaration import KeyPlacement
from pistage.core.definition.keys.table import EVERYWHERE, KEYS, ROOTS, TASKS
from pistage.core.plans.plan import Plan, Step, Task


def test_a_name_is_declared_once_for_a_place() -> None:
    declared = Counter((key.name, place) for key in KEYS for place in KeyPlacement if place in key.places)
    assert [one for one, times in declared.items() if times > 1] == []


def test_a_key_sets_a_field_that_its_places_reach() -> None:
    reach = {Plan: ROOTS, Task: ROOTS | TASKS, Step: EVERYWHERE}
    for key in KEYS:
        if key.sets is not None:
            owner, name = key.sets
            assert key.read is not None and key.places in reach[owner], key.name
            assert name in {field.name for field in fields(owner)}, key.name
