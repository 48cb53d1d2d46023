"""Converts the GitHub actions that only decide which jobs run or pass, such as `dorny/paths-filter`.

A `Draft` is a piece of the resulting pipeline, as plain data. `conversion.change` tells the user about a difference in
behavior. `as_mapping(node, *keys)` rejects a mapping that has any other keys than those given.

A path filter becomes a task with the key `changed`. That task is skipped if none of its `files` has changed. The
condition `unless` turns this check off, so that the task always runs.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import chain, count
from typing import Any, Final

from pistage.core.values.nodes import MapNode, shortened, text_values
from pistage.importers.conversion import Conversion, Draft, NotConvertedError, as_mapping, as_text, read_foreign
from pistage.importers.github.inlining import InlinedStep, node_of, output_of

_ON_OTHER_BRANCH: Final = ".git.event == 'push' and .git.branch != .git.default_branch"
#: With these inputs, `skip-duplicate-actions` does more than save time. It cannot be dropped, and is not handled here.
_PATH_INPUTS: Final = frozenset({"paths", "paths_filter"})
#: The values of `base` that mean the default branch, including the empty one.
_DEFAULT_BRANCH: Final = r"|main|master|\$\{\{ *github\.event\.repository\.default_branch *\}\}"
_BRACES_MAX: Final = 3  # pairs of braces in one pattern, each of which multiplies the number of patterns
_ALTERNATIVES_MAX: Final = 20  # within one pair of braces


def gate_steps(
    conversion: Conversion, needs: Sequence[str], filters: dict[str, Draft], step: MapNode, name: str
) -> InlinedStep | None:
    """Convert `step` if it uses an action that only decides which jobs run or pass. Otherwise return None.

    The result is a pair: the steps that replace `step`, and the text of each of its outputs. `needs` lists the jobs
    that the step's job depends on, and `name` identifies the step.

    Each path filter is added to `filters`, as the value for a task's `changed` key. The caller must create these tasks.
    """
    action = as_text(step.get("uses")).partition("@")[0].lower()
    if action == "re-actors/alls-green":
        return [_all_green(step, needs)], {}
    if action == "fkirc/skip-duplicate-actions" and _PATH_INPUTS.isdisjoint(as_mapping(step.get("with")).entries):
        conversion.change(step, f"{action}: no run is skipped or cancelled; see 'paths' and 'concurrency'")
        return [], {"should_skip": "false"}
    if action == "dorny/paths-filter":
        return [], _path_filter_outputs(conversion, filters, step, name, action)
    return None


def _path_filter_outputs(
    conversion: Conversion, filters: dict[str, Draft], step: MapNode, name: str, action: str
) -> dict[str, str]:
    """Convert a `dorny/paths-filter` step, and return the text of each of its outputs.

    The filter `docs: ["docs/**"]` adds the entry `"docs": {"files": ["docs/**"]}` to `filters`, and its output is
    `${{ filters.docs }}`. The caller of `gate_steps` must add a task with that entry as its `changed` key, and make
    `filters.docs` true if that task succeeded.
    """
    inputs = as_mapping(step.get("with"), "filters", "base", "token", "initial-fetch-depth", "list-files")
    source = as_text(inputs.get("filters"))
    base = as_text(inputs.get("base"))
    is_since_previous_push = re.fullmatch(r"\$\{\{ *github\.ref(?:_name)? *\}\}", base)
    if not is_since_previous_push and not re.fullmatch(_DEFAULT_BRANCH, base):
        raise NotConvertedError("'changed' has no other 'base' than the previous push and a pull request's base")
    if ":" not in source:  # `filters` names a file instead of holding YAML
        # Without the file, use a word that is not a YAML mapping, so that `read_foreign` raises its usual error.
        source = conversion.read(source.strip()) or "missing"
    patterns_by_output = text_values(read_foreign(source))
    outputs = {}
    for key, patterns in patterns_by_output.items():
        filter_name = _filter_name(key, filters, step_name=name)
        files = list(dict.fromkeys(_files_in(patterns)))
        changed: Draft = {"files": files}
        if not is_since_previous_push:
            # `changed` cannot compare a push with the default branch, so the filter is always true on other branches.
            changed["unless"] = _ON_OTHER_BRANCH
        filters[filter_name] = changed
        # `output_of` makes the output a string, which is empty if the step's `if` is false.
        outputs[key] = output_of(step, f"${{{{ filters.{filter_name} }}}}")
    others = "" if is_since_previous_push else "on other branches than the default, and "
    conversion.change(step, f"{action}: each filter is a task, and is true {others}in tag, scheduled and manual runs")
    return outputs


def _filter_name(key: str, filters: dict[str, Draft], *, step_name: str) -> str:
    """Return a name such as `web-app` for the filter `Web_App`. A name that is in use gets a suffix."""
    numbered = (f"{key}-{step_name}-{number}" for number in count(2))
    candidates = chain([key, f"{key}-{step_name}"], numbered)
    names = (re.sub(r"[^a-z0-9]+", "-", one, flags=re.IGNORECASE).lower() for one in candidates)
    return next(name for name in names if name not in filters)


def _files_in(patterns: Any) -> list[str]:
    """Flatten a filter's patterns, and expand braces: `src/*.{c,h}` gives `src/*.c` and `src/*.h`.

    Raise NotConvertedError for a negation, an extended glob, an expression, or too many braces or alternatives.
    """
    if isinstance(patterns, list):
        return [one for item in patterns for one in _files_in(item)]
    # A negation is rejected, because it is not an exclusion here: in this action, `!docs/**` adds all other files.
    if not isinstance(patterns, str) or re.search(r"^!|[(|]|\$\{\{", patterns) or patterns.count("{") > _BRACES_MAX:
        raise _unconverted_filter(patterns)
    if found := re.search(r"\{([^{}]*,[^{}]*)\}", patterns):
        before = patterns[: found.start()]
        after = patterns[found.end() :]
        alternatives = found[1].split(",")
        if len(alternatives) > _ALTERNATIVES_MAX:
            raise _unconverted_filter(patterns)
        return _files_in([before + one + after for one in alternatives])
    return [patterns]


def _unconverted_filter(patterns: object) -> NotConvertedError:
    return NotConvertedError(f"the filter '{shortened(str(patterns))}' is not converted: write 'changed' on a task")


def _all_green(step: MapNode, needs: Sequence[str]) -> MapNode:
    """Convert `re-actors/alls-green` to a script that fails unless each needed job has an allowed result."""
    inputs = as_mapping(step.get("with"), "jobs", "allowed-failures", "allowed-skips")
    texts = {key: as_text(inputs.get(key)) for key in ("jobs", "allowed-failures", "allowed-skips")}
    names = {key: _job_names_in(text, needs) for key, text in texts.items()}  # the job names in each input
    has_other_expression = any("$" in words for words in names.values())
    if names["jobs"] != needs or has_other_expression:
        raise NotConvertedError("it is converted only with jobs: ${{ toJSON(needs) }} and literal lists of jobs")
    lines = []
    for need in (one for one in needs if one not in names["allowed-failures"]):
        result = f"${{{{ needs.{need}.result }}}}"
        good = "success|skipped" if need in names["allowed-skips"] else "success"
        lines.append(f'case "{result}" in {good}) ;; *) echo "{need}: {result}"; exit 1 ;; esac\n')
    keys = {"name": "Check the results", **step.without("uses", "with").entries}
    # The job's default `working-directory` applies only to scripts, so it must not apply to this former action.
    return node_of(keys | {"run": "".join(lines) or "true", "working-directory": "."}, step)


def _job_names_in(text: str, needs: Sequence[str]) -> Sequence[str]:
    """Split a list of jobs, such as "lint, test", into names. `${{ toJSON(needs) }}` means all jobs in `needs`.

    Any other expression cannot be converted. The result then contains the item "$", for which the caller must check.
    """
    if re.fullmatch(r"(?i)\$\{\{ *tojson\(needs\) *\}\}\s*", text):
        return needs
    return re.findall(r"[\w-]+|\$", text)
