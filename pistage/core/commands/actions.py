"""Raft commands that register, accept and delete registered actions."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import CreateKey, Since
from pistage.value import Tagged


class PutAction(Tagged, tag="put_action"):
    """Register `text` as a new version of the action (reusable pipeline) `name`.

    No version is added if the latest version has the same text.

    By default, the command also marks the version with this text as accepted, which allows the action to use restricted
    (bound) secrets. Set `needs_acceptance` to leave that step to a separate review.
    """

    at: int = 0
    project: str
    owner: str
    name: str
    text: str
    # Whether untrusted runs may use the action. None leaves the setting unchanged (off for a new action).
    allows_untrusted: Annotated[bool | None, Since(5)] = None
    sha256: str
    needs_acceptance: Annotated[bool, Since(5)] = False
    create_key: CreateKey = ""


class AcceptAction(Tagged, tag="accept_action", since=5):
    """Mark the latest version of a registered action (a reusable pipeline) as reviewed and accepted.

    Only an accepted version may use restricted (bound) secrets. The command is rejected unless the hash of that
    version's text is `sha256`.
    """

    at: int = 0
    project: str
    name: str
    sha256: str


class DeleteAction(Tagged, tag="delete_action"):
    """Delete every version of an action. Existing runs keep their plans."""

    at: int = 0
    project: str
    name: str


ActionCommand = PutAction | AcceptAction | DeleteAction
