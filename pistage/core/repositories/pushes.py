"""Push attribution: who moved a ref according to the Git provider, and which pushes caused a run."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType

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

    - "" in place of a commit means that the ref does not exist.
    - `is_author` means that the account opened the pull request which contained the commit. Another account may have
      pushed or merged the commit.
    - `at` is the time when the ref was created or deleted, by the provider's clock. The field is set only if that was
      read from the provider's history rather than from a webhook.
    """

    ref: str
    before: str = UNTOLD
    after: str
    account: ForgeAccount
    is_author: bool = False
    at: int | None = None


class RefSpan(Frozen):
    """A change of a Git ref from the commit `before` to the commit `after`, made by one or more pushes.

    If the earlier commit is unknown, `before` is the constant `UNTOLD`. The record then refers only to the push that
    set the ref to `after`.
    """

    ref: str
    before: str
    after: str
    is_repeat: bool = False  # the ref has pointed to `after` before
    is_traced: bool = False  # all of these pushes are known
    # The commits between `before` and `after`. If there are none, the field is UNSET and so omitted from the JSON. That
    # matches what masters of command version 5 store.
    commits: tuple[str, ...] | UnsetType = UNSET
    # Whether the authors of all merged pull requests are known. It is set only if a service account pushed to a branch.
    are_authors_known: bool | UnsetType = UNSET

    @property
    def lacks_authors(self) -> bool:
        return self.are_authors_known is False


class Causes(Frozen):
    """A record of who caused a commit to arrive in a repository, by pushing or through a pull request.

    - `at` is the time when the commit arrived.
    - `accounts` lists the Git provider accounts that made the known pushes.
    - `authors` lists the accounts that opened the pull requests which these pushes merged.
    - `has_gap` is true if there were further pushes that can no longer be identified.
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
    def lacks_authors(self) -> bool:
        return any(span.lacks_authors for span in self.spans)

    @property
    def awaited_until(self) -> int:
        """Return the time until which to wait for the Git provider to report pushes or merges, or 0 for no wait."""
        is_everything_known = self.is_traced and not self.lacks_authors
        return 0 if is_everything_known else self.at + limits.PUSHER_WAIT_MS
