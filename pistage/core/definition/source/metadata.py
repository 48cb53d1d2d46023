"""Extraction of metadata from a pipeline file without planning it: inputs, description, name, `notify` and schedule.

The readers add their errors and warnings to a `LintReport`, which has two options here:

- `is_stored` makes a probable mistake, such as a misspelled key, a warning instead of an error.
- `homes` says whether each key belongs to a file, task or step, so that a misplaced key is not reported as unknown.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from pistage.core.cron import Schedule
from pistage.core.definition.document.fields import name_field, scalar_field
from pistage.core.definition.document.findings import LintReport, StopError
from pistage.core.definition.inputs import Inputs, inputs_field, schema_of
from pistage.core.definition.keys.levels import HOMES
from pistage.core.definition.readers.notices import notify_field
from pistage.core.definition.readers.schedules import DROPS_TIMES, ODD_STEP, Schedules, schedules_field
from pistage.core.definition.source.loading import read_document
from pistage.core.definition.templates.template import is_template
from pistage.core.notices import Notify, without_events
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import MapNode, Node, ScalarNode, is_null
from pistage.core.values.parameters import value_of
from pistage.core.values.scalars import Boolean, Number
from pistage.errors import Code, PistageError

_COMMENT = re.compile(r"\A(?:# ?[^\n]+\n)+")
_EDITOR_LINE = re.compile(r"\A# yaml-language-server:.*\n")


def declared_inputs(text: str | bytes) -> Inputs | None:
    """Return the inputs that a file declares, or None. Raise PistageError `invalid` if the declaration is invalid."""
    _root, inputs = _read(text)
    return inputs


def inputs_schema(text: str | bytes) -> dict[str, object]:
    """Return the JSON Schema (2020-12) of a file's inputs. Raise PistageError `invalid` if they are invalid."""
    root, inputs = _read(text)
    ignored = LintReport().for_document()
    name, description = (scalar_field(ignored, root.get(key), key) or "" for key in ("name", "description"))
    return schema_of(name, description, inputs.for_manual_run() if inputs else None)


def form_schema(text: str | bytes) -> dict[str, object]:
    """Return a JSON Schema of a pipeline's parameters, for generating the form that starts a run.

    The schema is that of `inputs_schema`, plus the file's description. If the file declares no `inputs`, the schema
    lists the parameters in its `with` key instead.
    """
    schema = inputs_schema(text)
    description = file_description(text if isinstance(text, str) else text.decode(errors="replace"))
    if description:
        schema["description"] = description
    document = read_document(text, LintReport(is_stored=True))
    with_ = None if document is None else document.root.get("with")
    if "properties" in schema or not isinstance(with_, MapNode):
        return schema
    required = [name for name, value in with_.entries.items() if is_null(value)]
    return schema | {
        "properties": {name: _default(value) for name, value in with_.entries.items()},
        "required": required,
    }


def file_description(text: str) -> str:
    """Return a file's `description`, or else the first sentence of its leading comment."""
    document = read_document(text, LintReport(is_stored=True)) if "description" in text else None
    if document is not None:
        description = scalar_field(LintReport().for_document(), document.root.get("description"), "description")
        if description:
            return description
    comment = _COMMENT.match(_EDITOR_LINE.sub("", text))
    if comment is None:
        return ""
    words = comment[0].replace("#", " ").split()
    first_sentence, _, _ = " ".join(words).partition(". ")
    return first_sentence.rstrip(".")


def name_and_notify(text: str | bytes) -> tuple[str | None, tuple[Notify, ...]]:
    """Return a file's name and `notify`, as far as they can be read despite any errors."""
    ignored = LintReport(homes=HOMES)
    document = read_document(text, ignored)
    if document is None:
        return None, ()
    name: str | None = None
    notify: tuple[Notify, ...] = ()
    with suppress(StopError):
        report = ignored.for_document()
        name = name_field(report, document.root.get("name"), document.root)
        notify = notify_field(report, document.root.get("notify"))
    # Older masters cannot read the field `on_events`, so omit it. If the file has errors, its failed run can then be
    # recorded even while the cluster is only partly upgraded.
    return name, without_events(notify)


def parse_schedule(said: Mapping[str, Any]) -> Schedule:
    """Parse a schedule sent by an API client, in the format of the `schedule` key.

    Raise PistageError `invalid` with all diagnostics.
    """
    lint_report = LintReport(homes=HOMES)
    document = read_document(dumps({"schedule": said}), lint_report)
    found: Schedules = {}
    if document is not None:
        report = lint_report.for_document()
        # `has_group` is whether the pipeline has a concurrency group. No pipeline file is read here.
        found = schedules_field(report, document.root.get("schedule"), "schedule", has_group=False)
    if lint_report.errors or not found:
        raise lint_report.refusal()
    for warning in lint_report.warnings:  # for API clients, an unknown key is also an error
        if warning.code in {ODD_STEP, DROPS_TIMES}:  # the response includes these as warnings
            continue
        raise PistageError(Code.INVALID, f"{warning.path}: {warning.message}", hint=warning.hint)
    return next(iter(found.values()))


def _read(text: str | bytes) -> tuple[MapNode, Inputs | None]:
    """Return a file's root node and its inputs. Raise PistageError `invalid` if either cannot be read.

    Probable mistakes are tolerated, because the planner reports them.
    """
    lint_report = LintReport(is_stored=True, homes=HOMES)
    document = read_document(text, lint_report)
    if document is None:
        raise lint_report.refusal()
    root = document.root
    with_ = root.get("with")
    inputs = None
    with suppress(StopError):  # the error limit was reached
        report = lint_report.for_document()
        # `has_time` lets an input's default read `.schedule`, the date and time that the run is for.
        inputs = inputs_field(report, root.get("inputs"), with_ if isinstance(with_, MapNode) else None, has_time=True)
    if lint_report.errors:
        raise lint_report.refusal()
    return root, inputs


def _default(node: Node) -> dict[str, object]:
    """Return the JSON Schema fragment `{"default": value}` for a parameter whose value is `node`.

    Return an empty dict if the value is null, a template, a list or a mapping.
    """
    if not isinstance(node, ScalarNode) or is_null(node) or is_template(node.text):
        return {}
    value = value_of(node)
    return {"default": value.value if isinstance(value, Number | Boolean) else value}
