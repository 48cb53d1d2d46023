"""Converts a submitted script to a pipeline file, and lists the script languages that the master supports."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.api_types.common import Finding as FindingAnswer
from pistage.api_types.requests.runs import ScriptBody
from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.core.definition import Finding, script_document
from pistage.core.plans.languages import DEFAULTS, Language, merged
from pistage.errors import PistageError
from pistage.master.planning.planner import Submission, finding_view
from pistage.master.web import bodies

_EXPECTED = '{"script": code} and optionally language, file, args, stdin, requirements, env, timeout, …'


def parse_script(body: bytes) -> Submission:
    """Convert the script in a request body to a submission. Raises PistageError `invalid`, naming the invalid key."""
    sent = bodies.parse(body, ScriptBody, expected=_EXPECTED)
    text = script_document(sent.script, sent.model_dump(exclude={"script"}, exclude_none=True))
    return Submission(text=text, bytes_max=limits.SCRIPT_DOCUMENT_BYTES_MAX)


def script_finding_view(finding: Finding) -> FindingAnswer:
    """Convert a lint error or warning about a submitted script to JSON.

    Line and column are null, because they refer to a pipeline file that was generated from the script and that the
    client never sees.
    """
    return finding_view(finding) | {"line": None, "column": None}


def without_lines(error: PistageError) -> PistageError:
    """Return a copy of a validation error without line and column numbers, for a submitted script.

    The numbers refer to the pipeline file that was generated from the script, which the client never sees. The message
    of the copy names the first invalid key instead.
    """
    found = error.details.get("findings")
    if not isinstance(found, list) or not found:
        return error
    findings = [finding | {"line": None, "column": None} for finding in found]
    errors = [finding for finding in findings if finding["severity"] == "error"]
    first, *others = errors or findings
    more = f" (and {len(others)} more)" if others else ""
    message = f"{first['path']}: {first['message']}{more}"
    return PistageError(error.code, message, hint=error.hint, details=error.details | {"findings": findings})


def languages_of(settings: MasterConfig) -> Mapping[str, Language]:
    """Return the script languages that this master supports: the built-in ones and those in its configuration."""
    configured = {
        name: merged(name, image=one.image, command=one.command, endings=one.endings, installer=one.installer)
        for name, one in settings.languages.items()
    }
    return {**DEFAULTS, **configured}
