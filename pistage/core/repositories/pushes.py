"""What a forge says about who moved a ref, and which of these moves have caused a run."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.value import Frozen

#: In place of the commit that a ref was at, where the forge does not tell it.
UNTOLD: Final = "?"


class ForgeAccount(Frozen, order=True):
    """An account at a forge. Its `id` outlasts a change of its login; both that and `email` may be unknown."""

    login: str
    id: str = ""
    email: str = ""


class Push(Frozen):
    """An account has moved a ref from one commit to another; "" is a ref that is not there.

    One that `is_author` has opened the pull request that brought the commit, whoever pushed or merged it. `at` is the
    time of a deletion by the forge's clock, if its history tells of that and no delivery.
    """

    ref: str
    before: str = UNTOLD
    after: str
    account: ForgeAccount
    is_author: bool = False
    at: int | None = None


class RefSpan(Frozen):
    """All pushes that took a ref from `before` to `after`; with `UNTOLD`, the last one."""

    ref: str
    before: str
    after: str
    is_repeat: bool = False  # the ref has been at `after` before
    is_traced: bool = False  # each of these pushes is known


class Causes(Frozen):
    """The pushes behind a commit that arrived `at` some time, and the `accounts` of those that are known.

    With `has_gap` there are further causes, which nobody can tell any more. `authors` opened the pull requests that
    these pushes merged.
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
        """Up to this time the forge may still be about to tell who pushed."""
        return 0 if self.is_traced else self.at + limits.PUSHER_WAIT_MS
