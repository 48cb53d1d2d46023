"""Porting hints for Dagu: the changes that turn a Dagu DAG into a pipeline file, as reported by `lint`.

`_TOP` and `_STEP` have a rule for each of Dagu's keys that must change, at the top level and in a step. A rule reports
the change, and returns the entries that replace the key in a draft of the pipeline file. `lint` then checks that draft.

`key.is_called(name, hint, value)` reports that the key is called `name` in Pistage. It returns `{name: value}`, or no
entries if there is no `value`. `key.owner` is the mapping that contains the key.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.other_tools.rules import (
    Entries,
    ForeignKey,
    Rule,
    items_of,
    lines_of,
    list_node,
    listed,
    map_node,
    ported,
    ported_step,
    text_at,
    texts_of,
    unsupported_key,
)
from pistage.core.values.nodes import MapNode, Node, shortened


def ported_dag(root: MapNode, report: DocumentReport) -> Node:
    """Translate a workflow of the Dagu scheduler to a Pistage pipeline, reporting each change needed."""
    return ported(root, _TOP, report)


def _steps(key: ForeignKey) -> Entries:
    """Port `steps`, which Dagu takes as a list or as a mapping by name. The draft has them all in one task, `main`."""
    _warn_of_isolation(key)
    written = key.value.entries.values() if isinstance(key.value, MapNode) else items_of(key.value)
    steps = list_node(key.value, [ported_step(one, _STEP, key.report) for one in written])
    hint = "write tasks: {main: […]}, with the steps in it"
    if any(_needs_separate_tasks(step) for step in written):
        hint = "write tasks: {NAME: {needs: …, run: …}}, with a task for each step; tasks share files through 'volumes'"
    return key.is_called("tasks", hint, map_node(key.value, {"main": steps}))


def _warn_of_isolation(key: ForeignKey) -> None:
    hint = "set an 'image' that has the programs and mount the files with 'volumes', or use an agent with runtime: host"
    message = "in Dagu, steps use the host's programs and files; in Pistage they are isolated from the host"
    key.report.warn(key.at, "no-image", message, hint)


def _needs_separate_tasks(step: Node) -> bool:
    """Return whether a step has dependencies or an output, which in Pistage connect tasks instead of steps."""
    return isinstance(step, MapNode) and ("depends" in step.entries or "output" in step.entries)


def _command(key: ForeignKey) -> Entries:
    """Port `command`. Next to a `script`, it names the script's interpreter. Otherwise it is the step's command."""
    if "script" in key.owner.entries:
        return key.is_called("language", "write the language of the script: python, node, sh or bash")
    return key.is_called(
        "run", "write run: …; 'command' runs without a shell, so variables are not expanded", lines_of(key.value)
    )


def _script(key: ForeignKey) -> Entries:
    """Port `script`. If it has an interpreter, from `command` or from a `#!` line, the user need not change it."""
    if "command" in key.owner.entries or key.text.startswith("#!"):
        return {}
    return key.is_called("run", "write run: … for shell commands", lines_of(key.value))


def _env(key: ForeignKey) -> Entries:
    if isinstance(key.value, MapNode):
        return {"env": key.value}
    key.changes("write env: {NAME: value}", "is a mapping here")
    entries: Entries = {}
    for item in items_of(key.value):
        if isinstance(item, MapNode):
            entries |= item.entries
    return {"env": map_node(key.value, entries)}


def _params(key: ForeignKey) -> Entries:
    """Port `params`, which Dagu takes as a list of mappings, or as strings such as "REGION=eu COUNT=2"."""
    names = [name for item in items_of(key.value) if isinstance(item, MapNode) for name in item.entries]
    names += [name for text in texts_of(key.value) for name in re.findall(r"(?:^|\s)([A-Za-z_]\w*)=", text)]
    # Each parameter becomes a variable, as in REGION: '{{ .REGION }}'. Without parameters, NAME serves as an example.
    env = ", ".join(f"{name}: '{{{{ .{name} }}}}'" for name in names or ["NAME"])
    return key.is_called(
        "with", f"write with: {{NAME: value}} and env: {{{env}}}; parameters are named, so there is no $1"
    )


def _output(key: ForeignKey) -> Entries:
    name = shortened(key.text)
    hint = (
        f'write outputs: [{name}], and print into "$PISTAGE_OUTPUTS/{name}"; a task that needs this one reads it with'
        f" env: {{{name}: '{{{{ .needs.TASK.outputs.{name} }}}}'}}"
    )
    return key.is_called("outputs", hint)


def _retry(key: ForeignKey) -> Entries:
    """Port `retryPolicy`. Dagu's fixed interval becomes a backoff that does not grow.

    For example, `{limit: 3, intervalSec: 5}` becomes `{limit: 3, backoff: {initial: 5s, factor: 1, max: 5s}}`.
    """
    pause = text_at(key.value, "intervalSec") or text_at(key.value, "interval_sec")
    backoff = f", backoff: {{initial: {shortened(pause)}s, factor: 1, max: {shortened(pause)}s}}" if pause else ""
    limit = shortened(text_at(key.value, "limit")) or 1
    return key.is_called("retry", f"write retry: {{limit: {limit}{backoff}}}")


_PRECONDITIONS: Final = unsupported_key(
    "'when' cannot run commands, only compare parameters and outputs: write the value as an output of an earlier task"
)
_TO_FILE: Final = unsupported_key("remove it, or let the script write the file; pistage logs shows what steps print")
_HANDLERS: Final = unsupported_key(
    "write each handler as a task that needs all others, with when: failure, success or always"
)
_BOTH: Final[Mapping[str, Rule]] = {"env": _env, "precondition": _PRECONDITIONS, "preconditions": _PRECONDITIONS}
_TOP: Final[Mapping[str, Rule]] = {
    **_BOTH,
    "steps": _steps,
    "params": _params,
    "handlerOn": _HANDLERS,
    "handler_on": _HANDLERS,
}
_SUB_DAG: Final = unsupported_key(
    "register that DAG with pistage action put, and write dep: NAME; its 'params' are 'with'"
)
_STEP: Final[Mapping[str, Rule]] = {
    **_BOTH,
    "command": _command,
    "script": _script,
    "depends": lambda key: key.is_called("needs", f"write needs: {listed(texts_of(key.value))} in its task"),
    "output": _output,
    "dir": lambda key: key.is_called("workdir", "write it with an absolute path in the container", key.value),
    "retryPolicy": _retry,
    "retry_policy": _retry,
    "executor": unsupported_key(
        "for docker write 'image'; for mail, HTTP and SSH see pistage action ls, or write the command"
    ),
    "call": _SUB_DAG,
    "stdout": _TO_FILE,
    "stderr": _TO_FILE,
}
