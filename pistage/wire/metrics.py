"""Renders metrics in the Prometheus text format, with a limit on the number of series per metric.

prometheus_client has no such limit, and its registry of live values does not help when a scrape reads the state.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Final

from pistage.value import Frozen

#: Send this as the header `Content-Type`.
METRICS_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
#: The maximum number of label sets per metric. Further ones are summed into one series whose labels are all `OTHER`.
LABEL_SETS_MAX: Final = 200
OTHER: Final = "(other)"
_VALUE_CHARS_MAX: Final = 200
_IDLE_S: Final = 3600

#: The values of a metric's labels, in the order of their declaration.
type LabelValues = tuple[str, ...]


class Metric(Frozen, kw_only=False):
    """The declaration of a metric, for `/metrics` and the manual. With `buckets`, it is a histogram."""

    meaning: str
    watch_for: str = ""
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()


class Histogram:
    """Accumulates the observations of one Prometheus histogram, with one series for each combination of labels.

    The number of series is limited. At the limit, a series that has been idle for an hour is evicted to admit a new
    one.
    """

    def __init__(self, metric: Metric) -> None:
        self._metric = metric
        self._counts: dict[LabelValues, list[int]] = {}
        self._sums: dict[LabelValues, float] = {}
        self._seen_s: dict[LabelValues, float] = {}  # last observation time, least recent first

    def observe(self, labels: LabelValues, value: float, *, now_s: float = 0) -> None:
        """Add `value` to the histogram's series for `labels`.

        `now_s` is the current monotonic time, which is used to evict series that have been idle.
        """
        key = tuple(map(_shortened, labels))
        buckets = self._metric.buckets
        is_over_limit = _bounded(key, self._seen_s) != key
        if is_over_limit:
            self._evict_oldest_if_idle(now_s)
        key = _bounded(key, self._seen_s)  # the overflow series, if there is still no room
        is_overflow_series = set(key) == {OTHER}
        if not is_overflow_series:  # that series is never evicted, and does not count towards the limit
            self._seen_s.pop(key, None)  # moves the series to the end, as the most recently used
            self._seen_s[key] = now_s
        counts = self._counts.setdefault(key, [0] * (len(buckets) + 1))  # the last bucket is +Inf
        counts[bisect_left(buckets, value)] += 1
        self._sums[key] = self._sums.get(key, 0) + value

    def lines(self, name: str) -> Iterator[str]:
        """Yield the histogram in the Prometheus text format: the `_bucket`, `_sum` and `_count` lines for each
        combination of labels.
        """
        bounds = [*(repr(float(bound)) for bound in self._metric.buckets), "+Inf"]
        for key, counts in self._counts.items():
            pairs = _pairs(self._metric, key)
            for bound, count in zip(bounds, accumulate(counts), strict=True):
                yield _line(f"{name}_bucket", [*pairs, f'le="{bound}"'], count)
            yield _line(f"{name}_sum", pairs, self._sums[key])
            yield _line(f"{name}_count", pairs, sum(counts))

    def _evict_oldest_if_idle(self, now_s: float) -> None:
        oldest, seen_s = next(iter(self._seen_s.items()))
        if seen_s <= now_s - _IDLE_S:
            del self._seen_s[oldest], self._counts[oldest], self._sums[oldest]


#: The samples of one metric: a number without labels, pairs of label values and a number, or a histogram. Pairs with
#: equal labels are summed. If there are too many label sets, only the first ones get their own series.
type Samples = float | Iterable[tuple[LabelValues, float]] | Histogram


def metric_type(name: str, metric: Metric) -> str:
    """Return a metric's Prometheus type. By convention, only the names of counters end in `_total`."""
    if metric.buckets:
        return "histogram"
    return "counter" if name.endswith("_total") else "gauge"


def metrics_text(declared: Mapping[str, Metric], values: Mapping[str, Samples]) -> str:
    """Render metrics in the Prometheus text format.

    `declared` defines the metrics, and `values` has their samples, both by metric name.

    A metric that is missing from `values` is listed without samples. Label values may be arbitrary strings.
    """
    assert values.keys() <= declared.keys()
    lines = []
    for name, metric in declared.items():
        lines += [f"# HELP {name} {_escaped(metric.meaning)}", f"# TYPE {name} {metric_type(name, metric)}"]
        lines += _sample_lines(name, metric, values.get(name, ()))
    return "\n".join([*lines, ""])


def _sample_lines(name: str, metric: Metric, samples: Samples) -> Iterable[str]:
    if isinstance(samples, Histogram):
        return samples.lines(name)
    sums: dict[LabelValues, float] = {}
    if isinstance(samples, int | float):
        samples = [((), samples)]  # one sample without labels
    for labels, value in samples:
        key = _bounded(labels, sums)
        sums[key] = sums.get(key, 0) + value
    return [_line(name, _pairs(metric, key), value) for key, value in sums.items()]


def _bounded(labels: LabelValues, known: Collection[LabelValues]) -> LabelValues:
    """Return the key of the series for `labels`. If it would be one series too many, all its labels are `OTHER`."""
    key = tuple(map(_shortened, labels))
    return key if key in known or len(known) < LABEL_SETS_MAX else (OTHER,) * len(key)


def _shortened(value: str) -> str:
    """Make a Prometheus label value safe to export, by truncating it and removing unprintable characters.

    If the value had to be changed, a checksum of the original is appended, so that different values remain distinct.
    """
    if len(value) <= _VALUE_CHARS_MAX and value.isprintable():
        return value
    checksum = f"~{zlib.crc32(value.encode(errors='surrogatepass')):08x}"
    return "".join(filter(str.isprintable, value[: _VALUE_CHARS_MAX - len(checksum)])) + checksum


def _pairs(metric: Metric, labels: LabelValues) -> list[str]:
    quoted = (_escaped(value).replace('"', r"\"") for value in labels)
    return [f'{name}="{value}"' for name, value in zip(metric.labels, quoted, strict=True)]


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _line(name: str, pairs: list[str], value: float) -> str:
    return f"{name}{{{','.join(pairs)}}} {value}" if pairs else f"{name} {value}"
