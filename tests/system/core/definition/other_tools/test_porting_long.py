"""Fuzz test that `pistage lint` never crashes on other CI tools' pipeline files with random values."""

import random

import pytest

from pistage.core.definition import lint_pipeline
from pistage.importers.diagnostics import check_import
from tests.support.core.definition.ported_files import PORTS


@pytest.mark.parametrize("seed", range(4))
def test_mutated_file_of_another_tool_gets_diagnostics_without_a_crash(seed: int) -> None:
    chance = random.Random(seed)
    values = ["", "x", "5", "[]", "{}", "[a, [b], {c: d}]", "{a: {b: }}", "'${{ a'", "'{{'", "[{}]", "/a", "[~]", "''"]
    for _ in range(100):
        lines = chance.choice(list(PORTS.values())).original.splitlines()
        for at in chance.sample(range(len(lines)), 2):
            before, colon, _ = lines[at].partition(": ")
            if colon and "{" not in before:
                lines[at] = f"{before}: {chance.choice(values)}"
        assert not lint_pipeline("\n".join(lines), actions=None, check_import=check_import).is_ok
