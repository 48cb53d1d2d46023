"""Scripts: turns a submitted script into a definition; and the languages that the configuration knows."""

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

_EXPECTED = '{"script": code} and beside it any of language, file, args, stdin, requirements, env, timeout, …'


def parse_script(body: bytes) -> Submission:
    """The definition for the script in a body. PistageError `invalid` names the wrong key."""
    sent = bodies.parse(body, ScriptBody, expected=_EXPECTED)
    text = script_document(sent.script, sent.model_dump(exclude={"script"}, exclude_none=True))
    return Submission(text=text, bytes_max=limits.SCRIPT_DOCUMENT_BYTES_MAX)


def script_finding_view(finding: Finding) -> FindingAnswer:
    """A finding in JSON without line and column: the client never saw the definition that was made from its script."""
    return finding_view(finding) | {"line": None, "column": None}


def without_lines(error: PistageError) -> PistageError:
    """The same error, without lines and columns in its findings. Its message names the key of the first one."""
    found = error.details.get("findings")
    if not isinstance(found, list) or not found:
        return error
    findings = [finding | {"line": None, "column": None} for finding in found]
    first, *others = [finding for finding in findings if finding["severity"] == "error"] or findings
    more = f" (and {len(others)} more)" if others else ""
    message = f"{first['path']}: {first['message']}{more}"
    return PistageError(error.code, message, hint=error.hint, details=error.details | {"findings": findings})


def languages_of(settings: MasterConfig) -> Mapping[str, Language]:
    """The languages that this master knows: the built-in ones and those of its configuration."""
    configured = {
        name: merged(name, image=one.image, command=one.command, endings=one.endings, installer=one.installer)
        for name, one in settings.languages.items()
    }
    return {**DEFAULTS, **configured}
