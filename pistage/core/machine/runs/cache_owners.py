"""Whose caches an attempt uses: those of its pipeline, apart for each stranger, registered action and ref.

Anybody can give a definition the name of an action, so the name alone must not lead to files that run with its secrets.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from pistage.core.commands import versions
from pistage.core.machine.runs.legs import SPEC
from pistage.core.plans.secrets import secret_uses_in

#: Selects the row for `cache_owner` by the id of an attempt.
OWNER_OF_ATTEMPT: Final = f"""
SELECT run.project, run.name, run.is_untrusted, COALESCE(run.stranger, 'run ' || run.id), run.plan, {SPEC},
  (SELECT sha256 FROM action WHERE action.project = run.project AND action.name = run.name AND text = run.source),
  (SELECT value FROM meta WHERE key = 'command_version'), run.repository_id, run.git_ref
FROM attempt JOIN run ON run.id = attempt.run_id
JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
WHERE attempt.id = ?
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheOwner:
    """Who stores a cache. `action` is the SHA-256 of the action that the run is, or of those that ask for secrets."""

    project: str
    pipeline: str
    is_untrusted: bool = False
    stranger: str = ""
    action: str = ""
    repository_id: str = ""
    git_ref: str = ""


def cache_owner(row: Sequence[Any]) -> CacheOwner:
    """The owner in a row of `OWNER_OF_ATTEMPT`."""
    project, pipeline, is_untrusted, stranger, plan, spec, whole, version, repository_id, git_ref = row
    if int(version or versions.FIRST) < versions.STRANGERS_SINCE:  # every master must store the same rows
        return CacheOwner(project=project, pipeline=pipeline, is_untrusted=bool(is_untrusted))
    asking = {use.action for use in secret_uses_in(json.loads(spec)["body"])}
    texts = (pin["sha256"] for pin in json.loads(plan)["pins"] if pin["name"] in asking and not pin["is_predefined"])
    return CacheOwner(
        project=project,
        pipeline=pipeline,
        is_untrusted=bool(is_untrusted),
        stranger=stranger if is_untrusted else "",
        action=whole or " ".join(texts),
        repository_id=repository_id or "",
        git_ref=git_ref if repository_id else "",
    )
