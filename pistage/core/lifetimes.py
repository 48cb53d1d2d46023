"""Lifetimes of tokens and certificates, and when a warning about their expiry starts."""

from __future__ import annotations

from typing import Final

from pistage.value import Frozen

_WEEK_MS: Final = 7 * 86_400_000
#: The longest time before an expiry at which a warning starts.
NOTICE_MS: Final = 2 * _WEEK_MS
#: A lifetime up to this long gets only a week's notice. Programs such as certbot renew a certificate when a third of
#: its lifetime is left, and the full notice would start before that renewal.
_SHORT_MS: Final = 3 * NOTICE_MS


class Lifetime(Frozen):
    """The time in which a token or certificate is valid, in milliseconds UTC. `begins_at` is 0 if it is unknown."""

    ends_at: int
    begins_at: int = 0

    def needs_warning(self, now: int) -> bool:
        """Return whether the end is near or has passed.

        Something that was issued for a week or less is meant to be replaced often, so only its expiry is reported.
        """
        length_ms = self.ends_at - self.begins_at
        if length_ms <= _WEEK_MS:
            return self.ends_at <= now
        notice_ms = _WEEK_MS if length_ms <= _SHORT_MS else NOTICE_MS
        return self.ends_at <= now + notice_ms
