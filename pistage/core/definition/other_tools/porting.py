"""Lists all the changes that are needed to port another tool's pipeline to Pistage, for `lint`.

Each tool's rules report its keys and build a draft: the pipeline that would result from following the hints. The draft
is then checked like any pipeline file, so that the first `lint` already reports what a second one would find.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_expressions import EXPRESSION, translated
from pistage.core.definition.document.unknown_keys import explain_unknown_key
from pistage.core.definition.keys.levels import DEFINITION, HOMES
from pistage.core.definition.other_tools import dagu, woodpecker
from pistage.core.definition.other_tools.documents import ImportCheck, OtherTool, suggest_import, work_key_of
from pistage.core.definition.other_tools.interpolation import check_texts
from pistage.core.definition.other_tools.rules import Entries, ForeignKey, map_node, ported, text_node, with_entries
from pistage.core.definition.templates.template import is_template
from pistage.core.values.nodes import ListNode, MapNode, Node
from pistage.value import replace

#: Keys that must have a known value for the rest of their step to be checked.
_NEEDED: Final = frozenset({"run", "script", "command", "entrypoint", "image", "name", "description"})
_LISTED_TASKS: Final = "write tasks: {build: {run: make}}; in pipeline JSON the list is called 'pipelineTasks'"


def ported_draft(
    root: MapNode,
    tool: OtherTool,
    report: DocumentReport,
    check_import: ImportCheck = suggest_import,
    *,
    default_name: str | None = None,
) -> MapNode:
    """Report what must change to port another CI tool's file to Pistage, and return the file with those changes
    applied.

    For GitHub Actions and GitLab, which `pistage import` converts, `check_import` reports instead, and the returned
    mapping is empty. `default_name` is the name that a repository's file gets from its path.
    """
    if tool in {OtherTool.GITHUB, OtherTool.GITLAB}:
        check_import(root, tool, report)
        return MapNode(entries={}, keys={})
    # Only Dagu needs this warning: other tools' files get an `on`, which turns off the default retry.
    if tool is OtherTool.DAGU and root.get("retry") is None:
        at = root.keys[work_key_of(root) or next(iter(root.entries))]
        report.warn(at, "no-retry", "Pistage retries a failed task once by default", "write retry: 0 in the pipeline")
    # An unrecognized file with the key `on` is probably meant for Pistage, so check its strings as Pistage's own.
    has_own_texts = tool is OtherTool.UNKNOWN and "on" in root.entries
    check_texts(root, report, None if has_own_texts else tool)
    port = _PORTS.get(tool, _ported_work)
    draft = _with_pistage_templates(port(root, report))
    assert isinstance(draft, MapNode), "a mapping stays one"
    if draft.get("name") is None:
        if default_name is None:
            report.error(root, "no-name", "there is no 'name'", "start with 'name: …'")
        return with_entries(draft, {"name": text_node(root, "draft")})
    return draft


def as_template(text: str) -> str | None:
    """Replace the GitHub expressions in `text` with Pistage templates. Return None if any has no equivalent."""
    parts = EXPRESSION.split(text)  # literal text at even indexes, and the expressions' sources at odd ones
    translations = [translated(source).text for source in parts[1::2]]
    parts[1::2] = [f"{{{{ {expression} }}}}" for expression in translations]
    return None if None in translations else "".join(parts)


def _ported_work(root: MapNode, report: DocumentReport) -> Node:
    """Port a file from a CI tool for which Pistage has no specific porting rules.

    The only change is to move its jobs or steps under `uses`, the older name of the key `tasks`.
    """

    def work(key: ForeignKey) -> Entries:
        unknown = explain_unknown_key(key.at.text, DEFINITION, homes=HOMES)
        message = (
            "'tasks' must be a mapping of tasks by name, not a list" if key.at.text == "tasks" else unknown.message
        )
        report.error(key.at, "no-dialect", message, _LISTED_TASKS if key.at.text == "tasks" else unknown.hint)
        if isinstance(key.value, ListNode):  # a list of steps becomes a single task, named `main`
            return {"uses": map_node(key.value, {"main": key.value})}
        return {"uses": key.value}

    key_of_jobs = work_key_of(root) or ""  # the key under which the file lists its jobs or steps
    return ported(root, {key_of_jobs: work}, report)  # applies `work` to that key, and copies the others


def _with_pistage_templates(node: Node, key: str = "") -> Node:
    """Replace the GitHub `${{ }}` expressions in a ported file with Pistage templates, so that the file can be linted.

    Strings that cannot be translated become placeholders. `check_texts` has already reported them, and they must not be
    reported twice. The result for a string that interpolates depends on `key`, the nearest key above it:

    - `when`: the string is left as it is.
    - `image`: its translation, or else the valid image name "x".
    - Any other key in `_NEEDED`: plain text without templates, so that its value is always known.
    - All other keys: its translation, or else a placeholder that is marked as unknown.
    """
    if isinstance(node, MapNode):
        return replace(node, entries={name: _with_pistage_templates(item, name) for name, item in node.entries.items()})
    if isinstance(node, ListNode):
        return replace(node, items=tuple(_with_pistage_templates(item, key) for item in node.items))
    if key == "when" or not _may_interpolate(node.text):
        return node
    template = _translated_string(node.text)
    if key == "image":
        return replace(node, text="x" if template is None else template)
    if key in _NEEDED:
        return replace(node, text=_as_plain_text(node.text))
    return replace(node, text="<…>", is_unknown=True) if template is None else replace(node, text=template)


def _may_interpolate(text: str) -> bool:
    return "$" in text or is_template(text)


def _translated_string(text: str) -> str | None:
    """Return `text` as a Pistage template. Return None if it also interpolates in other ways, such as `$NAME`."""
    outside_expressions = EXPRESSION.sub("", text)
    return None if _may_interpolate(outside_expressions) else as_template(text)


def _as_plain_text(text: str) -> str:
    """Replace each `${{ … }}` with the placeholder "x", and drop the first brace of each remaining `{{` and `{%`."""
    without_expressions = EXPRESSION.sub("x", text)
    return re.sub(r"\{(?=[{%])", "", without_expressions)


_PORTS: Final[Mapping[OtherTool, Callable[[MapNode, DocumentReport], Node]]] = {
    OtherTool.WOODPECKER: woodpecker.ported_workflow,
    OtherTool.DAGU: dagu.ported_dag,
}
