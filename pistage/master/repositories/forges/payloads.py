"""Extracts push information from the webhook payloads of all Git providers.

Names and messages inside commits can be forged, so they are not read.
"""

from __future__ import annotations

from typing import Annotated, Final

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS
from pistage.core.repositories.addresses import has_same_owner
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.master.repositories.forges.common import ClosedPull, ForgeUser, commit_in
from pistage.validation import AlternativeKeys, Model
from pistage.value import replace

PUSH_EVENTS: Final = frozenset({"push", "tag_push"})


class _Named(Model):
    id: int | str | None = None


class _Repository(_Named):
    path: Annotated[str, AlternativeKeys(("full_name", "path_with_namespace"))] = ""


class _Head(Model):
    sha: str = ""


class _Pull(ClosedPull):
    number: int = 0
    head: _Head = _Head()


class ForgePayload(Model):
    """The body of a Git provider's webhook delivery.

    `user_id`, `user_username` and `checkout_sha` are GitLab's fields.
    """

    action: str = ""
    ref: str = ""
    ref_type: str = ""  # set in `delete` events, where `ref` is a short name
    before: str = ""
    after: str = ""
    head_commit: _Named | None = None
    checkout_sha: str | None = None
    pull_request: _Pull | None = None
    repository: Annotated[_Repository | None, AlternativeKeys(("project", "repository"))] = None
    sender: ForgeUser | None = None
    pusher: ForgeUser | None = None  # GitHub has the email address only here
    user_id: int | None = None
    user_username: str = ""

    @property
    def account(self) -> ForgeAccount:
        """Return the account that caused the event. If it has no email address, it gets that of `pusher`."""
        sender = self.sender or ForgeUser(login=self.user_username, id=self.user_id)
        pusher = self.pusher or ForgeUser()
        account = sender.account
        return replace(account, email=account.email or pusher.account.email)

    def is_about(self, forge_id: str) -> bool:
        """Return False if the payload names a repository other than the one with the id `forge_id`."""
        if not (forge_id and self.repository and self.repository.id):
            return True
        return str(self.repository.id) == forge_id

    def has_owner_of(self, path: str) -> bool:
        """Return False if the payload names an owner other than the one in `path`. Webhooks survive a transfer."""
        if not (self.repository and self.repository.path):
            return True
        return has_same_owner(self.repository.path, path)

    def pushes_of(self, event: str) -> list[Push]:
        """Return the pushes that a webhook event reports, or an empty list if no ref moved.

        In a `Push`, the commit "" means that the ref does not exist. `after=""` therefore describes a deletion.
        """
        if event == "delete" and self.ref_type == "branch":
            return [Push(ref=BRANCHES + self.ref.removeprefix(BRANCHES), after="", account=self.account)]
        if event == "pull_request" and self.pull_request:
            return self._pushes_of_pull_request(self.pull_request)
        moves_ref = bool(self.after) and self.before != self.after  # Gitea's test delivery moves no ref
        if event in PUSH_EVENTS and moves_ref:
            return [Push(ref=self.ref, before=commit_in(self.before), after=self._new_commit(), account=self.account)]
        return []

    def _pushes_of_pull_request(self, pull: _Pull) -> list[Push]:
        if self.action.startswith("synchronize"):  # the pull request has a new head commit
            return [Push(ref=f"{PULL_REQUESTS}{pull.number}", after=pull.head.sha, account=self.account)]
        return pull.pushes  # empty unless the pull request was merged

    def _new_commit(self) -> str:
        """Return the commit to which a push moved its ref, or "" if the push deleted the ref."""
        after = commit_in(self.after)
        if not after or not self.ref.startswith(TAGS):
            return after
        # For an annotated tag, `after` is the id of the tag object. The commit is in another field.
        head_id = self.head_commit.id if self.head_commit else None
        return self.checkout_sha or str(head_id or after)
