"""Reads a Git provider's rate limit from a response, and decides how long to pause requests.

The headers are `RateLimit-Limit`, `RateLimit-Remaining` and `RateLimit-Reset`, which is a Unix time. GitHub prefixes
them with `X-`. A refusal may also have `Retry-After`, in seconds.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from email.utils import mktime_tz, parsedate_tz
from typing import Any, Final

from pistage.value import Frozen

_PAUSE_S: Final = 60.0  # pause after a rate limit response without a reset time
_PAUSE_MAX_S: Final = 3600.0


class ReportedRateLimit(Frozen):
    """The number of requests that a provider allows, how many of them are left, and when it allows all again."""

    limit: float
    remaining: float
    reset_in_s: float


def read_rate_limit(headers: Mapping[str, str]) -> ReportedRateLimit | None:
    """Return the rate limit that a response reports, or None unless it has all three headers."""
    limit = _limit_in(headers, "Limit")
    remaining = _limit_in(headers, "Remaining")
    if not limit or remaining is None:
        return None
    reset_in_s = _reset_in(headers)
    if reset_in_s is None:
        return None
    return ReportedRateLimit(limit=limit, remaining=remaining, reset_in_s=_bounded_wait_s(reset_in_s))


def pause_after_response(status: int, headers: Mapping[str, str], provider_error: str) -> float:
    """Return how many seconds to pause requests after this response, or 0 for no pause."""
    is_refused = status in {403, 429}
    if is_refused and (retry_after_s := number_in_headers(headers, "Retry-After")) is not None:
        return _bounded_wait_s(retry_after_s)
    if _limit_in(headers, "Remaining") == 0:  # the limit is used up, even if this request succeeded
        reset_in_s = _reset_in(headers)
        return _bounded_wait_s(_PAUSE_S if reset_in_s is None else reset_in_s)
    is_rate_limited = status == 429 or (is_refused and "rate limit" in provider_error.lower())
    return _bounded_wait_s(_PAUSE_S) if is_rate_limited else 0.0


def number_in_headers(headers: Mapping[str, str], *names: str) -> float | None:
    """Return the value of the first of these headers that holds a whole number, or None."""
    for name in names:
        text = headers.get(name, "").strip()
        if text.isascii() and text.isdigit() and len(text) < 16:
            return float(text)
    return None


def _bounded_wait_s(wait_s: float) -> float:
    """Limit a waiting time to between one second and `_PAUSE_MAX_S`."""
    return min(max(wait_s, 1.0), _PAUSE_MAX_S)


def _limit_in(headers: Mapping[str, str], name: str) -> float | None:
    return number_in_headers(headers, f"X-RateLimit-{name}", f"RateLimit-{name}")


def _reset_in(headers: Mapping[str, str]) -> float | None:
    """Return the seconds until the rate limit resets, by the provider's clock, which may differ from ours."""
    reset = _limit_in(headers, "Reset")
    if reset is None:
        return None
    providers_now = _seconds_of(parsedate_tz(headers.get("Date", "")))
    return reset - providers_now


def _seconds_of(date: tuple[Any, ...] | None) -> float:
    """Convert a parsed `Date` header to Unix time. Use our own clock if it is missing or invalid."""
    try:
        return time.time() if date is None else mktime_tz(date)
    except ValueError, OverflowError:
        return time.time()
