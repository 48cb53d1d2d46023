"""Tests of parsing timestamp arguments on the command line."""

from datetime import UTC, datetime

import pytest

from pistage.cli.arguments.timestamps import parse_timestamp_argument

NOW = datetime(2026, 1, 31, 9, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("1769851800", "2026-01-31T09:30:00.000Z"),
        ("1769851800.25", "2026-01-31T09:30:00.250Z"),
        ("90", "2026-01-31T09:28:30.000Z"),
        ("14610d", "1986-01-31T09:30:00.000Z"),
    ],
)
def test_a_large_number_is_a_unix_time_and_a_small_one_is_seconds_ago(text: str, moment: str) -> None:
    assert parse_timestamp_argument(text, now=NOW) == moment


@pytest.mark.parametrize("text", ["1769851800000", "1769851800000000000"])
def test_unix_time_in_a_unit_below_seconds_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="a Unix time in seconds"):
        parse_timestamp_argument(text, now=NOW)


def test_date_means_local_midnight() -> None:
    local = datetime.fromisoformat(parse_timestamp_argument("2026-01-31", now=NOW)).astimezone()
    assert local.strftime("%Y-%m-%d %H:%M") == "2026-01-31 00:00"
