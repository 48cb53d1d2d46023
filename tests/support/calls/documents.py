"""Turns the text of a pipeline into a document that a test can change."""

import json
from typing import Any

from pistage.core.definition.document.findings import LintReport
from pistage.core.definition.source.loading import read_document
from pistage.core.definition.templates.values import value_of
from pistage.core.values.json_writer import dumps


def document_of(text: str) -> dict[str, Any]:
    """Read YAML as Pistage does, for which `on` is a string and `3.10` keeps its zero."""
    return json.loads(dumps(value_of(read_document(text, LintReport()).root)), parse_float=str)
