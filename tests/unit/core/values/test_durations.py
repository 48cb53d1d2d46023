"""Tests of parsing durations, which have one syntax in pipeline files, configuration and options."""

import pytest

from pistage.core.values.durations import seconds_of


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90s", 90),
        ("10m", 600),
        ("1h30m", 5400),
        ("500ms", 0.5),
        ("1d", 86400),
        ("45", 45),
        ("1.5", 1.5),
        ("1.5h", 5400),
        ("", None),
        ("soon", None),
        ("10", 10),
        ("10 m", None),
        ("-1s", None),
        ("1h 30m", None),
        ("m", None),
        ("1e3", None),
    ],
)
def test_a_duration_is_read_in_seconds_or_refused(text: str, seconds: float | None) -> None:
    assert seconds_of(text) == seconds
