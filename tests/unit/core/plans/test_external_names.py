"""Test that different projects never get the same Docker name for an external volume or network.

An external volume or network outlives a run.
"""

import re

from pistage.core.plans.external_names import external_name


def test_names_are_unique_and_valid_for_any_project_name() -> None:
    pairs = [("a", "b.c"), ("a.b", "c"), ("a", "c"), ("a b", "c"), ("ä", "c"), ("a" * 500, "c" * 100), ("default", "c")]
    names = {external_name(project, name) for project, name in pairs}
    assert len(names) == len(pairs)
    assert all(re.fullmatch(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}", name) for name in names)
