"""When the warning about an expiry starts."""

import pytest

from pistage.core.lifetimes import Lifetime

DAY_MS = 86_400_000


@pytest.mark.parametrize(("days", "notice_days"), [(1, 0), (7, 0), (8, 7), (30, 7), (42, 7), (45, 14), (3650, 14)])
def test_the_notice_depends_on_the_lifetime(days: int, notice_days: int) -> None:
    lifetime = Lifetime(begins_at=5 * DAY_MS, ends_at=(5 + days) * DAY_MS)
    first = lifetime.ends_at - notice_days * DAY_MS
    assert not lifetime.needs_warning(first - 1)
    assert lifetime.needs_warning(first)
    assert lifetime.needs_warning(lifetime.ends_at + 1000 * DAY_MS)
