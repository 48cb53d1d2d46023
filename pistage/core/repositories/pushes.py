"""Push attribution: who moved a ref according to the Git provider, and which pushes caused a run."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.value import Frozen

#: Placeholder for a ref's previous commit when the Git provider does not report it.
UNTOLD: Final = "?"


class ForgeAccount(Frozen, order=True):
    """A user account at a Git provider. `id` survives a change of `login`. `id` and `email` may be unknown."""

    login: str
    id: str = ""
    email: str = ""


class Push(Frozen):
    """A record that an account at a Git provider moved `ref` from the commit `before` to the commit `after`.

    A commit of "" means that the ref does not exist.

    If `is_author` is set, the account instead opened the pull request that contained the commit, regardless of who
    pushed or merged it. `at` is set only for a deletion that was read from the provider's history rather than from a
    webhook. It is the time of that deletion by the provider's clock.
    """

    ref: str
    before: str = UNTOLD
    after: str
    account: ForgeAccount
    is_author: bool = False
    at: int | None = None


class RefSpan(Frozen):
    """The sequence of pushes that moved a Git ref from the commit `before` to the commit `after`.

    If the earlier commit is unknown, `before` is `UNTOLD`, and only the last push is meant.
    """

    ref: str
    before: str
    after: str
    is_repeat: bool = False  # the ref has pointed to `after` before
    is_traced: bool = False  # all of these pushes are known


class Causes(Frozen):
    """The pushes that led to a commit, and the accounts that made them.

    - `at` is the time when the commit arrived.
    - `accounts` lists who made the known pushes.
    - `authors` lists who opened the pull requests that these pushes merged.
    - `has_gap` is true if there were further pushes that cannot be identified any more.
    """

    repository_id: str = ""
    forge_url: str = ""
    at: int = 0
    spans: tuple[RefSpan, ...] = ()
    accounts: tuple[ForgeAccount, ...] = ()
    authors: tuple[ForgeAccount, ...] = ()
    has_gap: bool = False

    @property
    def is_traced(self) -> bool:
        return all(span.is_traced for span in self.spans)

    @property
    def awaited_until(self) -> int:
        """Return the time until which to wait for the Git provider to report who pushed, or 0 if all pushes are already
        known.
        """
        return 0 if self.is_traced else self.at + limits.PUSHER_WAIT_MS
