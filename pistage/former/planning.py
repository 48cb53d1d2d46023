"""Compatibility shims for the planner's entry points of release 0.5.0, which list the remarks of an import.

Current code passes `check_import` itself. See docs/internals/decisions/0037-importers.md.
"""

from functools import partial

from pistage.core.definition import build_plan, checked_pipeline_name, lint_pipeline
from pistage.core.definition.other_tools.porting import ported_draft
from pistage.importers.diagnostics import check_import

document_name = partial(checked_pipeline_name, check_import=check_import)
draft_of = partial(ported_draft, check_import=check_import)
lint = partial(lint_pipeline, check_import=check_import)
make_plan = partial(build_plan, check_import=check_import)
