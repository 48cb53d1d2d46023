"""Removes repetition from a converted GitLab CI file, with keys of the pipeline and YAML anchors.

The converter writes `default`, `extends` and the global variables out in every task. This module finds what is equal.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from pistage.importers.conversion import Draft, escaped
from pistage.importers.writer import Anchored

_SHORT_CHARS: Final = 70  # a shorter value is easier to read in place than behind an alias


def share_repeated(draft: Draft) -> None:
    """State once what several tasks repeat.

    A step's `run` may be a mapping of its unescaped parts by name, such as `before_script`. It becomes a string, or a
    list with aliases.
    """
    tasks = [task for task in draft["tasks"].values() if task.get("steps")]
    # Move the settings that the tasks have in common to the top level of the pipeline.
    draft["env"] = _lifted([task.setdefault("env", {}) for task in tasks])
    draft |= _lifted([task for task in tasks if "build" not in task["steps"][0]], "image")
    draft |= _lifted(tasks, "docker", "agent")
    steps = [step for task in tasks for step in task["steps"]]
    scripts = [step for step in steps if isinstance(step.get("run"), dict)]
    for step in scripts:
        step["run"] = {name: escaped(f"{text}\n" if "\n" in text else text) for name, text in step["run"].items()}
    for key in ("variables", "before_script", "script", "after_script"):
        _anchor(draft, [step["run"] for step in scripts], key)
    for step in scripts:
        # Join the parts into one script, unless one of them has become an alias.
        parts = list(step["run"].values())
        if len(parts) > 1 and all(isinstance(part, str) for part in parts):
            parts = ["".join(part if part.endswith("\n") else f"{part}\n" for part in parts)]
        step["run"] = parts if len(parts) > 1 else parts[0]
    for key in ("when", "changed", "services", "env"):
        _anchor(draft, tasks, key)
    for key in ("secrets", "cache"):
        _anchor(draft, steps, key)


def _lifted(owners: list[Draft], *keys: str) -> Draft:
    """Remove shared values from the mappings `owners`, and return them by key for the top level of the pipeline.

    Without `keys`, all keys are considered. A key is lifted only if every owner sets it, since the others would inherit
    it. Its most common value is lifted, and owners with another value keep theirs as an override: of the images
    `a`, `a` and `b`, `a` is returned and `b` stays. `agent` is lifted only if all owners agree. A value that reads
    `.matrix` or `.needs` depends on its task, and always stays.
    """
    common = {}
    for key in keys or list(owners[0] if owners else ()):
        if owners and all(one.get(key) is not None for one in owners):
            ((text, count),) = Counter(repr(one[key]) for one in owners).most_common(1)
            is_enough = count == len(owners) or (count > 1 and key != "agent")
            if is_enough and ".matrix" not in text and ".needs" not in text:
                with_common_value = [one for one in owners if repr(one[key]) == text]
                for one in with_common_value:
                    common[key] = one.pop(key)
    return common


def _anchor(draft: Draft, owners: list[Draft], key: str) -> None:
    """Replace each value of `key` that several `owners` have with an alias, and define its anchor in the draft."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for one in owners:
        if one.get(key):
            groups.setdefault(repr(one[key]), []).append(one)
    repeated = []
    for text, some in groups.items():
        is_worth_an_anchor = len(text) > _SHORT_CHARS or key == "before_script"
        if len(some) > 1 and is_worth_an_anchor:
            repeated.append(some)
    for number, some in enumerate(repeated):
        name = f"{key}_{number + 1}" if number else key
        draft[f"x-{name}"] = anchored = Anchored(name, some[0][key])
        for one in some:
            one[key] = anchored
