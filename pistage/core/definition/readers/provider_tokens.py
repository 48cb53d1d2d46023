"""Reader for `provider_token`: a step's request for a token of its repository's Git provider."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import boolean_field, check_keys, choice_field, map_field, strings_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.env_vars import is_variable
from pistage.core.plans.plan import PROVIDER_TOKEN, StepSecret
from pistage.core.plans.secrets import TOKEN_PERMISSIONS
from pistage.core.values.nodes import MapNode, Node, shortened


class TokenAccess(StrEnum):
    """The access level of one permission of a provider token."""

    READ = "read"
    WRITE = "write"


_VARIABLE: Final = "PROVIDER_TOKEN"
_READ_ONLY: Final = "contents=read"
PROVIDER_TOKEN_KEYS: Final = level_of(
    "provider_token",
    KeySpec(
        "variable",
        "The variable that gets the token, or a list.",
        schemas.texts(),
        default=_VARIABLE,
        example="GH_TOKEN",
    ),
    KeySpec(
        "permissions",
        "`read` or `write` for each permission.",
        schemas.map_of(schemas.choice(TokenAccess), names=f"^(?:{'|'.join(TOKEN_PERMISSIONS)})$"),
        default={"contents": "read"},
        example={"contents": "write"},
    ),
)


def provider_token_schema() -> Schema:
    return schemas.any_of(schemas.boolean(), schemas.mapping(PROVIDER_TOKEN_KEYS))


def provider_token_field(report: DocumentReport, node: Node | None) -> Mapping[str, StepSecret]:
    """Read `provider_token`, keyed by environment variable. A step receives it as a secret that the masters fetch.

    The value is either `true`, for a read-only token, or a mapping with `variable` and `permissions`. The secret's name
    is `PROVIDER_TOKEN` followed by the permissions, such as "contents=read,issues=write".
    """
    if not isinstance(node, MapNode):
        # Older releases ignored this key, so in a stored file or a called action, a wrong value is only a warning.
        with report.errors_as_slips() as lenient:
            is_asked = boolean_field(lenient, node, "provider_token")
        return {_VARIABLE: StepSecret(variable=_VARIABLE, name=PROVIDER_TOKEN + _READ_ONLY)} if is_asked else {}
    check_keys(report, node, PROVIDER_TOKEN_KEYS)
    name = PROVIDER_TOKEN + (_permissions(report, node.get("permissions")) or _READ_ONLY)
    variables = strings_field(report, node.get("variable"), "variable") or (_VARIABLE,)
    at = node.get("variable") or node
    return {one: StepSecret(variable=one, name=name) for one in variables if is_variable(report, at, one)}


def _permissions(report: DocumentReport, node: Node | None) -> str:
    mapping = map_field(report, node, "permissions", "a mapping such as {contents: write}")
    if mapping is None:
        return ""
    found = []
    for name in sorted(mapping.entries):
        if name not in TOKEN_PERMISSIONS:
            hint = f"the permissions are {', '.join(TOKEN_PERMISSIONS)}"
            report.error(mapping.keys[name], "bad-permission", f"there is no permission '{shortened(name)}'", hint)
        elif access := choice_field(report, mapping.entries[name], name, TokenAccess):
            found.append(f"{name}={access}")
    return ",".join(found)
