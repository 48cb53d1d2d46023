"""Records a release's plans: `PYTHONPATH=RELEASE PYTHON tests/released/plans.py >plans-X.json`.

The record shows how the release plans pipeline files and renders parameters. RELEASE is a checkout of the release, and
PYTHON is the interpreter of a virtual environment with its dependencies.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from pistage.core.codec import to_json
from pistage.core.definition import ActionText, PlanningResult, form_schema, lint, make_plan
from pistage.core.plans.plan import Plan
from pistage.errors import PistageError
from pistage.predefined import predefined_actions

ROOT = Path(__file__).parents[2]
FOLDERS = ("conf/examples", "conf/actions", "tests/support/seeds", "tests/released/examples")
#: Templates that use a `--with` parameter, limited to those that had a sensible result.
TEMPLATES = (
    "{{ .x }}",
    "{{ .x | q }}",
    "{{ .x | length }}",
    "{{ .x | upper }}",
    "{{ .x | replace('.', '_') }}",
    "{{ .x | split('.') | join('-') }}",
    "{{ .x ~ '-rc' }}",
    "{{ .x + '-rc' }}",
    "{{ .x | default('none') }}",
    "{{ .x | first }}",
    "{% if .x == '1.20' %}same{% endif %}",
    "{% if '2' in .x %}in{% endif %}",
    "{% if .x in ['1.20', 'prod', 'true'] %}one{% endif %}",
    "{% if .x < '2' %}less{% endif %}",
    "{% if .x != 'prod' %}other{% endif %}",
    "{% if .x %}yes{% endif %}",
    "{{ .x | tojson }}",
)
GIVEN = (
    "1.20",
    "3",
    "prod",
    "v1.2",
    "a b",
    "true",
    "010",
    "0.5",
    "12:30",
    "no",
    "1.2.3",
    "2024-01-01",
    "-",
    "/a/b",
    "False",
    "0",
    "~",
)


def recorded(value_in: Callable[[str], object] = str) -> dict[str, Any]:
    """Return the plan of each pipeline file, the inputs of each action, and the script of each template with each
    value.

    `value_in` converts a `--with` string to its value, like `convert_input_value`.
    """
    return {"documents": documents(), "inputs": inputs(), "templates": templates(value_in)}


def documents() -> dict[str, Any]:
    return {name: _planned(text) for name, text in _documents().items()}


def inputs() -> dict[str, dict[str, dict[str, Any]]]:
    """Return the type, default and options of each input of each predefined action, and whether it is required."""
    schemas: dict[str, Any] = {name: form_schema(text) for name, text in predefined_actions().items()}
    return {
        action: {
            name: {"required": name in schema.get("required", ())}
            | {key: json.loads(json.dumps(one[key], default=str)) for key in ("type", "default", "enum") if key in one}
            for name, one in schema["properties"].items()
        }
        for action, schema in schemas.items()
    }


def templates(value_in: Callable[[str], object]) -> dict[str, dict[str, str | None]]:
    return {template: {text: _script(template, value_in(text)) for text in GIVEN} for template in TEMPLATES}


def _documents() -> Mapping[str, str]:
    files = [file for folder in FOLDERS for file in sorted((ROOT / folder).iterdir())]
    return {str(file.relative_to(ROOT)): file.read_text(encoding="utf-8") for file in files}


@cache
def _known() -> Mapping[str, str]:
    return {name: text for text in _documents().values() if (name := lint(text, actions=None).name)}


def _planned(text: str) -> Any:
    """Return the plan of a pipeline file, or None for an action that cannot run by itself."""

    def look_up(name: str) -> ActionText | None:
        return ActionText(name=name, text=_known()[name], version=1) if name in _known() else None

    given = dict.fromkeys(lint(text, actions=look_up).parameters_needed, "given")
    try:
        return _brief(json.loads(to_json(Plan, make_plan(text, actions=look_up, parameters=given).plan)))
    except PistageError:
        return None


def _script(template: str, value: object) -> str | None:
    text = json.dumps({"name": "a", "image": "i", "run": f"echo {template}"})
    try:
        # As the stored value of a schedule, it is rendered even if the shell would split it.
        planned: PlanningResult = make_plan(text, actions=lambda _: None, parameters={"x": value}, is_unattended=True)
    except PistageError:
        return None
    return next(iter(planned.plan.tasks[0].steps())).script


def _brief(value: Any) -> Any:
    """Return a plan without its empty, zero and false fields."""
    match value:
        case dict():
            return {key: _brief(item) for key, item in value.items() if item not in (None, "", 0, False, [], {})}
        case list():
            return [_brief(item) for item in value]
        case _:
            return value


if __name__ == "__main__":
    json.dump(recorded(), sys.stdout, ensure_ascii=False, sort_keys=True, indent=0)
