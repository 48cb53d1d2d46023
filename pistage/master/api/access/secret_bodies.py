"""Validates the body of a request that sets a secret, and converts its restrictions to the fields of a `SecretRule`.

A key that the body omits gets no field, so that restriction stays as it is. For example, `{"untrusted": true}` gives
only `{"allows_untrusted": True}`.
"""

from __future__ import annotations

from typing import Any

from pistage.api_types.requests.secrets import SecretBody
from pistage.core import limits
from pistage.core.approvals import APPROVERS, is_approver
from pistage.core.definition.document.units import constraint_of
from pistage.core.plans.plan import Constraint
from pistage.core.repositories.ref_rules import REF_PATTERNS, is_ref_pattern
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.sources import StoredLogin
from pistage.master.state.queries.repositories import repository_queries
from pistage.remedies import RemedyCode


async def repository_restrictions_in(replica: Replica, body: SecretBody, project: str) -> dict[str, Any]:
    """Validate the repositories, branches and tags in `body`, and return them as `SecretRule` fields."""
    lists = {"repositories": body.repositories, "branches": body.branches, "tags": body.tags}
    fields = {name: tuple(dict.fromkeys(items)) for name, items in lists.items() if items is not None}
    if "branches" in fields or "tags" in fields:  # they are one list, so that naming only branches narrows the rule
        fields = {"branches": (), "tags": ()} | fields
    for pattern in (*(body.branches or ()), *(body.tags or ())):
        if not is_ref_pattern(pattern):
            raise PistageError(Code.INVALID, f"{pattern!r} is not a valid branch or tag pattern", hint=REF_PATTERNS)
    if body.repositories is None:
        return fields
    ids = []
    async with replica.reader.single() as snapshot:
        for name in fields["repositories"]:
            if (repository := await repository_queries.named(snapshot, project, name)) is None:
                remedy = RemedyCode.ADD_REPOSITORY.of(repository=name)
                raise PistageError(Code.INVALID, f"there is no repository {name!r}", remedy=remedy)
            ids.append(repository.id)
    return fields | {"repository_ids": tuple(ids)}


def other_restrictions_in(body: SecretBody) -> dict[str, Any]:
    """Validate the restrictions that name no repository or environment, and return them as `SecretRule` fields."""
    fields: dict[str, Any] = {}
    if body.actions is not None:
        fields["actions"] = tuple(dict.fromkeys(body.actions))
    if body.agents is not None:
        fields["agents"] = tuple(map(_constraint, body.agents))
    if body.untrusted is not None:
        fields["allows_untrusted"] = body.untrusted
    if body.approved_by is not None:
        fields["approved_by"] = tuple(dict.fromkeys(map(_approver, body.approved_by)))
    return fields


def push_login_in(body: SecretBody) -> StoredLogin | None:
    """Parse the USER:PASSWORD of a `push:HOST` secret. Return None if the request keeps the value and the source."""
    if body.untrusted or body.actions:
        message = "a login for pushes cannot be for untrusted runs or an action"
        raise PistageError(Code.INVALID, message, hint="name an ordinary secret in the 'login' of the step")
    username, _, password = (body.value or "").partition(":")
    is_changed = body.value is not None or body.source is not None
    return StoredLogin(username=username, password=password, source=body.source or "") if is_changed else None


def checked_value(value: str) -> bytes:
    content = value.encode()
    if "\0" in value or len(content) > limits.SECRET_BYTES_MAX:
        raise PistageError(
            Code.INVALID,
            f"a secret is a string of at most {limits.SECRET_BYTES_MAX // limits.KIB} KiB",
            hint="encode other bytes in base64, and decode them in the step",
        )
    return content


def _constraint(text: str) -> Constraint:
    constraint = constraint_of(text)
    if constraint is None:
        raise PistageError(
            Code.INVALID, f"{text[:100]!r} is not a valid agent label selector", hint="write zone=prod, or ssd"
        )
    return constraint


def _approver(text: str) -> str:
    if not is_approver(text):
        raise PistageError(Code.INVALID, f"{text[:100]!r} is not a valid approver", hint=f"write {APPROVERS}")
    return text
