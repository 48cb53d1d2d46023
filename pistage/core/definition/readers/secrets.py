"""Readers for `secrets` and `id_tokens` (OIDC identity tokens). A pipeline file names secrets but has no values."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import boolean_field, check_keys, choice_field, map_field, text_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.env_vars import is_variable, variables_schema
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.secrets import ID_TOKEN, SECRET_NAME
from pistage.core.values.nodes import MapNode, Node, ScalarNode, is_null, shortened

#: The syntax of an identity token's audience: printable ASCII without spaces.
AUDIENCE: Final = r"[!-~]{1,200}"


class SecretForm(StrEnum):
    """How a secret is passed to a step: as the value of a variable, or in a file whose path is in the variable."""

    VARIABLE = "variable"
    FILE = "file"


class OptionalSecret(StepSecret):
    """A secret that a step requests with `optional: true`.

    Planning either removes it or turns it into an ordinary `StepSecret`, so this class appears in no stored plan.
    """


#: Accepts a valid name, or any string with `{{` or `{%`, which is a template. The audience's schema does the same.
SECRET_NAME_SCHEMA: Final = schemas.text(rf"^{SECRET_NAME}$|\{{[{{%]")
SECRET: Final = level_of(
    "a secret",
    KeySpec("name", "The name of the secret.", SECRET_NAME_SCHEMA, example="ssh-key"),
    KeySpec(
        "as",
        "`file`: the variable contains the path of a file with the value.",
        schemas.choice(SecretForm),
        default="variable",
        example="file",
    ),
    KeySpec(
        "optional",
        "Whether the step also runs if the secret does not exist or the run is untrusted. The variable is then empty.",
        schemas.boolean(),
        default=False,
        example=True,
    ),
)
ID_TOKEN_KEYS: Final = level_of(
    "an identity token",
    KeySpec("audience", "The token's audience.", schemas.text(rf"^{AUDIENCE}$|\{{[{{%]"), example="sts.amazonaws.com"),
    KeySpec(
        "as",
        "`file`: the variable contains the path of a file with the token.",
        schemas.choice(SecretForm),
        default="variable",
        example="file",
    ),
)


def secrets_schema() -> Schema:
    return variables_schema(schemas.any_of(SECRET_NAME_SCHEMA, schemas.mapping(SECRET, "name")))


def id_tokens_schema() -> Schema:
    return variables_schema(schemas.mapping(ID_TOKEN_KEYS, "audience"))


def secrets_field(report: DocumentReport, node: Node | None) -> Mapping[str, StepSecret]:
    """Read `secrets`, keyed by environment variable. Null values are skipped."""
    hint = "write secrets: {TOKEN: upload-token}, with the variable first"
    mapping = map_field(report, node, "secrets", "a mapping of variables to names of secrets", hint)
    if mapping is None:
        return {}
    found: dict[str, StepSecret] = {}
    for variable, item in mapping.entries.items():
        if is_variable(report, mapping.keys[variable], variable) and not is_null(item):
            secret = secret_field(report, variable, item, may_be_optional=True)
            if secret is not None:
                found[variable] = secret
    return found


def id_tokens_field(report: DocumentReport, node: Node | None) -> Mapping[str, StepSecret]:
    """Read `id_tokens`, keyed by environment variable. A step receives them as secrets that the masters generate."""
    mapping = map_field(report, node, "id_tokens", "a mapping of variables to {audience: …}")
    if mapping is None:
        return {}
    found: dict[str, StepSecret] = {}
    for variable, item in mapping.entries.items():
        if not is_variable(report, mapping.keys[variable], variable) or is_null(item):
            continue
        label = f"the identity token '{shortened(variable, 40)}'"
        token = map_field(report, item, label, "{audience: …}")
        if token is None:
            continue
        check_keys(report, token, ID_TOKEN_KEYS)
        form = choice_field(report, token.get("as"), "as", SecretForm)
        audience = text_field(report, token.get("audience"), f"the audience of {label}")
        if audience is None:
            if token.get("audience") is None:
                report.error(item, "no-audience", f"{label} has no 'audience'", "add one, such as sts.amazonaws.com")
        elif not re.fullmatch(AUDIENCE, audience):
            message = f"{label} has the invalid audience '{shortened(audience)}'"
            report.error(token.entries["audience"], "bad-audience", message, "write a name or a URL without spaces")
        else:
            found[variable] = StepSecret(variable=variable, name=ID_TOKEN + audience, is_file=form is SecretForm.FILE)
    return found


def secret_field(
    report: DocumentReport, variable: str, item: Node, *, may_be_optional: bool = False
) -> StepSecret | None:
    """Read the secret for one variable, written as a name or as a mapping with `name`."""
    form = SecretForm.VARIABLE
    name_node = item
    kind = StepSecret
    if isinstance(item, MapNode):
        check_keys(report, item, SECRET)
        form = choice_field(report, item.get("as"), "as", SecretForm) or form
        if boolean_field(report, item.get("optional"), "optional"):
            kind = OptionalSecret
            if not may_be_optional:
                report.error(item, "bad-secret", "this secret cannot be optional", "remove 'optional'")
        found = item.get("name")
        if found is None:
            report.error(item, "no-name", f"the secret for '{shortened(variable)}' has no 'name'", "name the secret")
            return None
        name_node = found
    name = text_field(report, name_node, f"the secret for '{shortened(variable)}'")
    if name is None or (isinstance(name_node, ScalarNode) and name_node.is_unknown):
        return None
    if not re.fullmatch(SECRET_NAME, name):
        message = "this is not a valid secret name"  # never quote the value: it may be the secret itself
        report.error(
            name_node, "bad-secret", message, "store the secret with pistage secret set NAME, and write that name"
        )
        return None
    return kind(variable=variable, name=name, is_file=form is SecretForm.FILE)
