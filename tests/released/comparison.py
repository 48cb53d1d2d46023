"""Compares a response of this version with a recorded one, and allows only compatible changes."""

from __future__ import annotations

import re
from typing import Any

#: Messages that editors show for an invalid pipeline file. Their wording may change, but they must still exist.
REWORDED = re.compile(r"\.(errorMessage|patternErrorMessage)$")
#: The schema of pipeline files may require fewer keys than before, and may accept more types.
REQUIRED_OF_DEFINITIONS = re.compile(r"components\.schemas\.JsonDefinition\..*\.required$")
TYPES_IN_DEFINITIONS = re.compile(r"components\.schemas\.JsonDefinition\..*\.type$")

#: The required fields of responses, which may grow. The pattern excludes the schemas of requests.
FIELDS_OF_ANSWERS = re.compile(r"components\.schemas\.(?!JsonDefinition\.|\w+Body\.)\w+\.required$")
#: Enums may grow, because only users of a new feature encounter its new value.
CHOICES = re.compile(r"^/openapi\.json\..*\.enum$")
#: Each input type has a rule, so a new type appends one.
RULES_OF_INPUTS = re.compile(r"components\.schemas\.JsonDefinition\.input\..*allOf$")
#: Patterns in the schema of pipeline files, each mapped to the wider pattern that replaced it.
WIDENED = {
    r"^/|\{[{%]": r"\S",  # workdir
    "^(?:push|tag|pull_request)$": "^(?:push|tag|pull_request|pull_request_closed|manual)$",
    "^(?:push|tag|pull_request|manual)$": "^(?:push|tag|pull_request|pull_request_closed|manual)$",
}
#: The schema rejects a step that has none of these keys, so a further key makes it accept more.
COMMANDS_OF_A_STEP = re.compile(r"components\.schemas\.JsonDefinition\..*\.allOf\[0\]\.(.*\.)?if\.not\.anyOf$")
#: The rule that rejected `cache` beside `steps`, which a task may have.
CACHE_BESIDE_STEPS = re.compile(
    r"JsonDefinition\..*(uses\.additionalProperties|steps-or-task)\.allOf\[0\]\.then\.properties\.cache$"
)
#: Query parameters are optional, so there may be more of them.
QUERY_OF_A_PATH = re.compile(r"\.paths\.[^.]+\.parameters$")
#: The forms that a request body may have. A further form makes the route accept more.
FORMS_OF_A_REQUEST = re.compile(r"\.paths\.[^.]+\.\w+\.requestBody\.content\.[^.]+\.schema\.anyOf$")
#: Defaults that broke their own schema, which validators reject.
INVALID_DEFAULTS = re.compile(r"schemas\.ManualRunBody\.properties\.(branch|tag|commit)\.default$")
#: Types that shared a title with another one, so that generators of clients dropped them. They have their full name.
SHARED_TITLES = re.compile(r"schemas\.(\w+\.(?:Task|Step|Artifact|Approval|ForgeLoginBody|Role))\.title$")
MAY_GROW = (FIELDS_OF_ANSWERS, QUERY_OF_A_PATH, CHOICES, COMMANDS_OF_A_STEP, FORMS_OF_A_REQUEST)


def missing(old: Any, new: Any, where: str = "") -> list[str]:
    """Return the parts of the old response that are missing or different in the new one. Additions are allowed."""
    match old, new:
        case list(), list() | "nothing" if REQUIRED_OF_DEFINITIONS.search(where):
            return [f"{where}: {key} is required" for key in ([] if new == "nothing" else new) if key not in old]
        case str() | list(), list() if TYPES_IN_DEFINITIONS.search(where):
            return [f"{where}: {kind} is gone" for kind in ([old] if isinstance(old, str) else old) if kind not in new]
        case dict(), dict():
            is_wider = (str(old.get("pattern")), str(new.get("pattern"))) in WIDENED.items()
            keys = [key for key in old if not (is_wider and key in {"pattern", "patternErrorMessage"})]
            keys = [] if old.get("type") == "null" and CACHE_BESIDE_STEPS.search(where) else keys
            return [line for key in keys for line in missing(old[key], new.get(key, "nothing"), f"{where}.{key}")]
        case list(), list() if any(one.search(where) for one in MAY_GROW):
            return [f"{where}: {field} is gone" for field in old if field not in new]
        case list(), list() if len(old) == len(new) or (len(old) < len(new) and RULES_OF_INPUTS.search(where)):
            return [line for n in range(len(old)) for line in missing(old[n], new[n], f"{where}[{n}]")]
        case _:
            is_reworded = REWORDED.search(where) and isinstance(new, str) and new not in {"", "nothing"}
            return (
                [] if old == new or is_reworded or _is_corrected(new, where) else [f"{where}: was {old!r}, is {new!r}"]
            )


def _is_corrected(new: Any, where: str) -> bool:
    shared = SHARED_TITLES.search(where)
    return new == shared[1] if shared else bool(INVALID_DEFAULTS.search(where)) and new == "nothing"
