"""Tests of the login rate limit: how wrong passwords delay the next attempt."""

import pytest

from pistage.errors import PistageError
from pistage.master.access import login_throttle
from pistage.master.access.login_throttle import LoginThrottle, origin_of


def wait_s(counts: LoginThrottle, user: str, origin: str, now_s: float) -> int:
    try:
        counts.refuse_if_slowed(user, origin, now_s)
    except PistageError as refusal:
        return int(str(refusal.details["retry_after_s"]))
    return 0


def guess(counts: LoginThrottle, times: int) -> tuple[list[int], float]:
    """Try wrong passwords for ada from `there` as early as allowed, and return the waits and the final time."""
    waits, now_s = [], 0.0
    for _ in range(times):
        waits.append(wait_s(counts, "ada", "there", now_s))
        now_s += waits[-1]
        counts.begin("ada", "there", now_s)
    return waits, now_s


def test_wait_doubles_after_five_failures_up_to_15_minutes() -> None:
    waits, _ = guess(LoginThrottle(), 2000)
    assert waits[:16] == [0, 0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900]
    assert set(waits[16:]) == {900}


def test_throttle_applies_per_user_and_address() -> None:
    _, now_s = guess(counts := LoginThrottle(), 10)
    with pytest.raises(PistageError, match="try again in 32 s"):
        counts.begin("ada", "there", now_s)
    assert wait_s(counts, "ada", "there", now_s) == 32  # a refused try does not count
    assert wait_s(counts, "ada", "here", now_s) == wait_s(counts, "bob", "there", now_s) == 0


def test_count_resets_after_a_correct_password_or_a_timeout() -> None:
    _, now_s = guess(counts := LoginThrottle(), 10)
    counts.begin("ada", "there", now_s + login_throttle.KEPT_S)
    assert wait_s(counts, "ada", "there", now_s + login_throttle.KEPT_S) == 0
    _, now_s = guess(counts := LoginThrottle(), 10)
    counts.note_right("ada", "there")
    assert wait_s(counts, "ada", "there", now_s) == 0


def test_the_number_of_counts_is_limited() -> None:
    counts = LoginThrottle()
    for number in range(login_throttle.KEPT_MAX):
        counts.begin(f"user-{number}", f"origin-{number}", 0.0)
        counts.note_wrong(f"origin-{number}", 0.0)
    assert len(counts) == login_throttle.KEPT_MAX


def test_flood_of_other_names_evicts_no_active_throttle() -> None:
    _, now_s = guess(counts := LoginThrottle(), 16)
    for number in range(2 * login_throttle.KEPT_MAX):
        counts.begin(f"user-{number}", "there", now_s)
    assert (wait_s(counts, "ada", "there", now_s), len(counts)) == (900, login_throttle.KEPT_MAX + 1)
    counts.begin("bob", "there", now_s + 900)
    assert len(counts) == login_throttle.KEPT_MAX


def test_the_addresses_of_one_ipv6_network_count_as_one() -> None:
    assert origin_of("2001:db8:1:2::1") == origin_of("2001:db8:1:2:ffff::9") != origin_of("2001:db8:1:3::1")
    assert origin_of("::ffff:192.0.2.1") == origin_of("192.0.2.1") != origin_of("::ffff:192.0.2.2")
    assert (origin_of("fe80::1%eth0"), origin_of("")) == ("fe80::/64", "")
