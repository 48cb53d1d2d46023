"""Removes repetition from a converted GitLab CI file.

The converter copies GitLab's `default`, `extends` and global variables into every task. This module finds the values
that tasks have in common, and moves them to the top level of the pipeline or behind YAML anchors.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from pistage.importers.conversion import Draft, escaped
from pistage.importers.writer import Anchored

_SHORT_CHARS: Final = 70  # a shorter value is easier to read in place than behind an alias


def share_repeated(draft: Draft) -> None:
    """Rewrite the pipeline `draft` in place, so that a value that several tasks repeat is written only once."""
    tasks = [task for task in draft["tasks"].values() if task.get("steps")]
    # Move the settings that the tasks have in common to the top level of the pipeline.
    draft["env"] = _lifted([task.setdefault("env", {}) for task in tasks])
    tasks_without_build = [task for task in tasks if "build" not in task["steps"][0]]
    draft |= _lifted(tasks_without_build, "image")
    draft |= _lifted(tasks, "docker", "agent")
    steps = [step for task in tasks for step in task["steps"]]
    _share_scripts(draft, steps)
    for key in ("when", "changed", "services", "env"):
        _anchor(draft, tasks, key)
    for key in ("secrets", "cache"):
        _anchor(draft, steps, key)


def _share_scripts(draft: Draft, steps: list[Draft]) -> None:
    """Put the repeated parts of the steps' scripts behind anchors, and give each `run` its final form.

    The converter may leave `run` as a mapping of parts, such as `{"before_script": …, "script": …}`. Text in them that
    looks like a Pistage template is escaped here. The mapping then becomes a single script, or a list of the parts if
    one of several parts has become an alias.
    """
    scripts = [step for step in steps if isinstance(step.get("run"), dict)]
    for step in scripts:
        step["run"] = {name: escaped(f"{text}\n" if "\n" in text else text) for name, text in step["run"].items()}
    for key in ("variables", "before_script", "script", "after_script"):
        _anchor(draft, [step["run"] for step in scripts], key)
    for step in scripts:
        parts = list(step["run"].values())
        if len(parts) <= 1:
            step["run"] = parts[0]
        elif all(isinstance(part, str) for part in parts):
            step["run"] = "".join(part if part.endswith("\n") else f"{part}\n" for part in parts)
        else:
            step["run"] = parts


def _lifted(owners: list[Draft], *keys: str) -> Draft:
    """Remove shared values from the mappings `owners`, and return them by key for the top level of the pipeline.

    Without `keys`, all keys are considered. The most common value of a key is lifted, and owners with another value
    keep theirs as an override: of the images `a`, `a` and `b`, `a` is returned and `b` stays. The exception is `agent`,
    which is lifted only if all owners agree.
    """
    if not owners:
        return {}
    common = {}
    for key in keys or list(owners[0]):
        for owner in _owners_to_lift_from(owners, key):
            common[key] = owner.pop(key)
    return common


def _owners_to_lift_from(owners: list[Draft], key: str) -> list[Draft]:
    """Return the owners that have the most common value of `key`, or no owners if the value must not be lifted."""
    if any(owner.get(key) is None for owner in owners):
        return []  # an owner without the key would inherit the lifted value
    # Values are compared by `repr`, because lists and dicts are not hashable.
    text, count = Counter(repr(owner[key]) for owner in owners).most_common(1)[0]
    all_agree = count == len(owners)
    is_shared_enough = all_agree if key == "agent" else all_agree or count > 1
    depends_on_its_task = ".matrix" in text or ".needs" in text
    if not is_shared_enough or depends_on_its_task:
        return []
    return [owner for owner in owners if repr(owner[key]) == text]


def _anchor(draft: Draft, owners: list[Draft], key: str) -> None:
    """Replace each value of `key` that several `owners` have with an alias, and define its anchor in the draft."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for one in owners:
        if one.get(key):
            groups.setdefault(repr(one[key]), []).append(one)
    repeated = []
    for text, group in groups.items():
        is_worth_an_anchor = len(text) > _SHORT_CHARS or key == "before_script"
        if len(group) > 1 and is_worth_an_anchor:
            repeated.append(group)
    for number, group in enumerate(repeated, start=1):
        name = key if number == 1 else f"{key}_{number}"
        anchored = Anchored(name, group[0][key])
        draft[f"x-{name}"] = anchored
        for one in group:
            one[key] = anchored
