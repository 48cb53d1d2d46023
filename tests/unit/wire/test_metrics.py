"""Tests of metrics in the Prometheus text format, and of the limit on label sets."""

from __future__ import annotations

from pistage.wire.metrics import LABEL_SETS_MAX, Histogram, Metric, Samples, metrics_text

GAUGE = Metric("A gauge.", labels=("queue",))
TIMES = Metric("A histogram.", labels=("queue",), buckets=(1, 10))


def lines_of(metric: Metric, samples: Samples) -> list[str]:
    return metrics_text({"m": metric}, {"m": samples}).splitlines()[2:]


def test_a_metric_without_a_value_is_only_declared() -> None:
    text = metrics_text({"a_total": Metric("A."), "b": Metric("B.")}, {"b": True})

    assert text == "# HELP a_total A.\n# TYPE a_total counter\n# HELP b B.\n# TYPE b gauge\nb 1\n"


def test_equal_labels_are_summed_and_escaped() -> None:
    assert lines_of(GAUGE, [(('a"\\',), 1), (('a"\\',), 2)]) == [r'm{queue="a\"\\"} 3']


def test_long_or_unprintable_label_values_stay_distinct() -> None:
    values = ["x" * 9000 + "a", "x" * 9000 + "b", "a", "a\n", "a\0", "a\ud800"]

    lines = lines_of(GAUGE, [((value,), 1) for value in values])

    assert len(set(lines)) == len(values)
    assert all(line.isprintable() and len(line) < 250 for line in lines)


def test_label_sets_beyond_the_bound_are_summed_in_one() -> None:
    lines = lines_of(GAUGE, [((str(n),), 2) for n in range(LABEL_SETS_MAX + 50)])

    assert lines[LABEL_SETS_MAX:] == ['m{queue="(other)"} 100']


def test_buckets_are_cumulative_and_include_their_bound() -> None:
    histogram = Histogram(TIMES)
    for value in (1, 1.5, 11):
        histogram.observe(("q",), value)

    assert lines_of(TIMES, histogram) == [
        'm_bucket{queue="q",le="1.0"} 1',
        'm_bucket{queue="q",le="10.0"} 2',
        'm_bucket{queue="q",le="+Inf"} 3',
        'm_sum{queue="q"} 13.5',
        'm_count{queue="q"} 3',
    ]


def test_full_histogram_still_counts_its_existing_label_sets() -> None:
    histogram = Histogram(TIMES)
    for n in [*range(LABEL_SETS_MAX + 50), 0]:
        histogram.observe((str(n),), 1)

    counts = [line for line in lines_of(TIMES, histogram) if line.startswith("m_count")]

    assert [counts[0], *counts[LABEL_SETS_MAX:]] == ['m_count{queue="0"} 2', 'm_count{queue="(other)"} 50']


def test_idle_label_sets_are_evicted_for_new_ones() -> None:
    histogram = Histogram(TIMES)
    for n in range(LABEL_SETS_MAX + 1):
        histogram.observe((str(n),), 1, now_s=0)
    histogram.observe(("0",), 1, now_s=3000)
    histogram.observe(("new",), 1, now_s=4000)

    counts = [line for line in lines_of(TIMES, histogram) if line.startswith("m_count")]

    assert counts[:2] == ['m_count{queue="0"} 2', 'm_count{queue="2"} 1']
    assert counts[LABEL_SETS_MAX - 1 :] == ['m_count{queue="(other)"} 1', 'm_count{queue="new"} 1']
