"""API response types for pipeline files, plans and actions.

For a version of an action, `is_accepted` means that an administrator has registered or accepted that version.
"""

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
    """A summary of a registered or predefined action, as shown in action lists."""

    name: str
    version: int
    is_predefined: bool
    sha256: str
    is_accepted: bool
    updated_at: str | None
    owner: NotRequired[str]
    allows_untrusted: NotRequired[bool]  # for registered actions: pipeline files of external contributors may use it
    about: str


class ActionVersion(TypedDict, total=False):
    """A version of a registered action."""

    version: int
    sha256: str
    is_accepted: bool
    owner: str
    at: str


class ShownAction(TypedDict, total=False):
    """A registered or predefined action with its source text."""

    name: str
    version: int
    is_predefined: bool
    sha256: str
    is_accepted: bool
    text: str


class ShownExample(TypedDict, total=False):
    """An example pipeline file that ships with Pistage as a starting point."""

    name: str
    file: str
    about: str
    text: str


class DeclaredTriggers(TypedDict, total=False):
    """The triggers that a pipeline file declares: its schedules, and the pipelines that it runs after."""

    schedules: list[str]
    after: list[str]


class Linted(TypedDict, total=False):
    """The result of linting a pipeline file."""

    name: str | None
    dialect: str | None
    findings: list[Finding]
    normalised: str | None
    parameters_needed: list[str]
    images_missing: list[str]
    inputs: dict[str, Any] | None
    triggers: DeclaredTriggers


class ShownPlan(TypedDict, total=False):
    """A run's plan (its pipeline with actions, parameters and defaults filled in), with credentials masked."""

    plan: Plan


class Planning(ShownPlan, total=False):
    """The plan built from a pipeline file, with its diagnostics."""

    findings: list[Finding]


class JsonDefinition:
    """A pipeline file in JSON. Its schema comes from `pistage.core.definition.keys.json_schema`."""
