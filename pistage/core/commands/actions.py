"""Commands that register, accept and delete actions."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Tagged


class PutAction(Tagged, tag="put_action"):
    """Register `text` as a new version of the action `name`, unless the newest version has the same text.

    Unless it `needs_acceptance`, the version is accepted, also if it is not new.
    """

    at: int = 0
    project: str
    owner: str
    name: str
    text: str
    allows_untrusted: Annotated[bool | None, Since(5)] = (
        None  # whether strangers may use it; None: as before, and at first not
    )
    sha256: str
    needs_acceptance: Annotated[bool, Since(5)] = False


class AcceptAction(Tagged, tag="accept_action", since=5):
    """Let the newest version of an action have bound secrets. Refused unless its text has this SHA-256."""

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
