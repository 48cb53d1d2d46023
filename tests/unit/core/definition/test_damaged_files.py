"""Tests that accidental damage to a pipeline file never silently changes what it does.

The damaged file is rejected, behaves as before, or gets a warning that names the line.
"""

from collections import Counter
from random import Random

import pytest

from pistage.core.definition.document import fields
from tests.support import nightly
from tests.support.core.definition.damage import classify, evaluate, generate, mutations, written_files


def try_mutations(text: str, rng: Random, count: int) -> tuple[Counter[str], list[str]]:
    """Return how often each result occurred, and the damaged files that violate the property."""
    original, damaged = evaluate(text), list(mutations(text, rng))
    assert original is not None
    results = [(classify(original, one), one.text) for one in rng.sample(damaged, min(count, len(damaged)))]
    return Counter(result for result, _ in results), [text for result, text in results if result == "silent"]


def test_damaged_examples_lose_nothing_silently() -> None:
    files, total = written_files(), Counter[str]()
    for name, text in files.items():
        counts, silent = try_mutations(text, Random(name), nightly.seeds(3, 10_000))
        assert silent == [], name
        total += counts
    assert len(files) > 80 and total["error"] > 100 and total["same"] > 20


@pytest.mark.parametrize("seed", range(nightly.seeds(8, 100)))
def test_damaged_generated_files_lose_nothing_silently(seed: int) -> None:
    counts, silent = try_mutations(generate(seed), Random(seed), nightly.seeds(60, 10_000))
    assert silent == []
    if seed not in nightly.EXPLORED_SEEDS:
        assert counts["error"] > 10


def test_a_command_that_joins_the_build_above_it_gets_a_warning_on_its_line() -> None:
    text = "image: i\ntasks:\n  a:\n    - build:\n        context: web\n        target: runtime\n    - run: make\n"
    assert try_mutations(text, Random(0), 10_000)[1] == []


def test_a_step_that_joins_the_script_above_it_is_reported() -> None:
    text = "image: i\ntasks:\n  a:\n    - run: |\n        make\n    - run: |\n        make check\n"
    assert try_mutations(text, Random(0), 10_000)[1] == []


def test_a_guard_at_the_end_of_a_script_is_an_error_unless_it_is_quoted() -> None:
    assert evaluate("image: i\nrun: |\n  # it's a comment\n  make\n  when: always\n") is None
    assert evaluate("image: i\nrun: |\n  echo $((1<<3))\n  when: failure\n") is None
    assert evaluate("image: i\nrun: |\n  echo \"it's\"\n  echo '\n  when: always'\n") is not None


def test_damage_test_fails_if_a_validation_check_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "on: push\ntasks:\n  a:\n    run: make\n    env:\n      A: b\n    deploys: production\n"
    assert try_mutations(text, Random(0), 10_000)[1] == []
    monkeypatch.setattr(fields, "check_values", lambda *_: None)
    assert text.replace("deploys", "  deploys") in try_mutations(text, Random(0), 10_000)[1]
