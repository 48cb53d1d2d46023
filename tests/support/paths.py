"""Paths of the checkout and its test data."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"
RELEASED = TESTS / "released"
SEEDS = ROOT / "tests/support/seeds"
