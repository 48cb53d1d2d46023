"""Answers about definitions and actions."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from pistage.api_types.common import Finding
from pistage.core.plans.plan import Plan


class RegisteredAction(TypedDict, total=False):
    """The result of registering an action."""

    name: str
    version: int
    is_new: bool
    is_accepted: bool
    warnings: list[Finding]


class ListedAction(TypedDict, total=False):
    """An action in a list."""

    name: str
    version: int
    is_predefined: bool
    sha256: str
    is_accepted: bool
    updated_at: str | None
    owner: NotRequired[str]
    allows_untrusted: NotRequired[bool]  # of a registered one: the definitions of strangers may use it
    about: str


class ActionVersion(TypedDict, total=False):
    """A version of a registered action."""

    version: int
    sha256: str
    is_accepted: bool
    owner: str
    at: str


class ShownAction(TypedDict, total=False):
    """An action with its text."""

    name: str
    version: int
    is_predefined: bool
    sha256: str
    is_accepted: bool
    text: str


class ShownExample(TypedDict, total=False):
    """A definition that is shipped to start from."""

    name: str
    file: str
    about: str
    text: str


class Linted(TypedDict, total=False):
    """The result of checking a definition."""

    name: str | None
    dialect: str | None
    findings: list[Finding]
    normalised: str | None
    parameters_needed: list[str]
    images_missing: list[str]
    inputs: dict[str, Any] | None
    triggers: DeclaredTriggers


class DeclaredTriggers(TypedDict, total=False):
    """The schedules that a definition sets up, and the pipelines after which it runs."""

    schedules: list[str]
    after: list[str]


class ShownPlan(TypedDict, total=False):
    """The plan of a run, with credentials replaced by stars."""

    plan: Plan


class Planning(ShownPlan, total=False):
    """The plan of a definition, with its findings."""

    findings: list[Finding]


class JsonDefinition:
    """The type of a definition in JSON, whose schema comes from `pistage.core.definition.keys.json_schema`."""
