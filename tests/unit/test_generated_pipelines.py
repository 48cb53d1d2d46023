"""Tests of the coverage of the random pipeline generator that the simulation tests use.

It must generate every key of a pipeline file, and every pair of keys.
"""

import pytest

from pistage.core.definition.document.declaration import KeyPlacement, KeySpec
from pistage.core.definition.keys.table import KEYS
from tests.support.ci_simulator.generated.key_coverage import KeyCoverage


@pytest.fixture(scope="module")
def coverage() -> KeyCoverage:
    return KeyCoverage(range(400))  # the seeds of 100,000 events


def test_every_key_is_generated_or_left_out_with_a_reason(coverage: KeyCoverage) -> None:
    assert coverage.unlisted(KEYS) == [], "generate these keys in tests/support/ci_simulator/generated"
    assert coverage.stale_entries(KEYS) == []


def test_every_pair_of_keys_is_generated_together(coverage: KeyCoverage) -> None:
    assert coverage.missing_pairs() == []


def test_a_new_key_or_a_known_key_at_a_new_level_is_reported(coverage: KeyCoverage) -> None:
    added = [
        KeySpec("sparkle", "A new key.", {}, KeyPlacement.TASK),
        KeySpec("reuse", "A new level.", {}, KeyPlacement.STEP),
    ]
    assert coverage.unlisted([*KEYS, *added]) == ["sparkle", "step.reuse"]


def test_coverage_check_reports_missing_pairs_for_a_single_seed() -> None:
    assert KeyCoverage([0]).missing_pairs() != []
