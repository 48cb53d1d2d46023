"""Lint diagnostics for the files that `pistage import` converts."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.other_tools.documents import OtherTool
from pistage.core.values.nodes import MapNode
lazy from pistage.importers.github.workflow import ported_workflow
lazy from pistage.importers.gitlab.pipeline import ported_pipeline


def check_import(root: MapNode, tool: OtherTool, report: DocumentReport) -> None:
    """Reject a file of GitHub Actions or GitLab CI, and report the remarks of its conversion."""
    if tool is OtherTool.GITHUB:
        ported_workflow(root, report)
    else:
        ported_pipeline(root, report)
