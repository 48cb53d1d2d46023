"""Recognizes GitHub Actions jobs that only maintain the project at GitHub, such as labelers and CodeQL scans.

The rule is an allow-list: a job with an unknown action or command is never taken for housekeeping.
"""

from __future__ import annotations

import re
from typing import Any, Final

from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.importers.conversion import Conversion, as_texts

_ACTIONS: Final = re.compile(
    r"actions/(?:stale|labeler|first-interaction|add-to-project|dependency-review-action)|github/codeql-action/analyze"
    r"|ossf/scorecard-action|dependabot/fetch-metadata|release-drafter/.*|dessant/.*|github/ai-moderator"
    r"|amannn/action-semantic-pull-request|peter-evans/(?:close-issue|create-or-update-comment|find-comment)"
    r"|contributor-assistant/github-action|actions-cool/issues-helper|peakoss/anti-slop|pierotofy/issuewhiz"
    r"|klaasnicolaas/action-inactivity-lock|gcampbell-msft/fixed-pending-release|jamesives/github-sponsors-readme-action"
    r"|determinatesystems/update-flake-lock|saadmk11/github-actions-version-updater|vrslev/pre-commit-autoupdate"
    r"|actions/delete-package-versions|dataaxiom/ghcr-cleanup-action|stumpylog/image-cleaner-action/\w+"
    r"|.*/(?:.*[_-])?(?:stale|labell?er|labels?|auto-?merge|auto-approve|auto-assign|no-response|lock-threads)(?:[_-].*)?"
)
_NEUTRAL: Final = re.compile(
    r"actions/(?:checkout|cache|setup-\w+|upload-artifact|create-github-app-token)|github/codeql-action/(?!analyze).*"
    r"|step-security/harden-runner|peter-evans/create-pull-request"
)
_ISSUE_COMMAND: Final = re.compile(r"\bgh (?:issue|label|cache|pr (?:merge|review|edit|comment|close|view|list))\b")
_SHELL_WORDS: Final = re.compile(r"(?:echo|printf|jq|grep|exit|set|true|for|done|fi|\[\[?|test)(?![^\s)])|$")
# A comment, a line continuation, or a word that runs no command: a GitHub expression or a quoted string.
_INERT: Final = re.compile(r"""(?<!\S)#.*|\\\n|(\$\{\{.*?\}\}|'[^']*'|"(?:[^"$`]|\$(?!\())*")""")
_TESTS: Final = re.compile(
    r"(?i)(?<![a-z])(?:(?:py|c|vi|unit)?tests?|\w*lint|rspec|phpunit|jest|tox)(?![a-z])|\b(?:check|verify|deploy|publish|push)\b"
)


def without_housekeeping(jobs: MapNode, conversion: Conversion) -> MapNode:
    """Drop the jobs that only maintain the project at GitHub, unless another job needs them."""
    chores = {name for name, job in jobs.entries.items() if _is_housekeeping(name, job)}
    others = (job for name, job in jobs.entries.items() if name not in chores and isinstance(job, MapNode))
    if any(not chores.isdisjoint(as_texts(job.get("needs"))) for job in others):
        return jobs
    for name in sorted(chores):
        conversion.drop(jobs.keys[name], f"the job '{shortened(name)}': it only maintains the project at GitHub")
    return jobs.without(*chores)


def _is_housekeeping(name: str, job: Node) -> bool:
    """Return whether a job only handles issues, labels, pull requests, old packages or GitHub's security dashboards."""
    keys = text_values(job)
    steps = keys.get("steps") if isinstance(keys, dict) and "environment" not in keys else None
    if not isinstance(steps, list) or not all(isinstance(step, dict) for step in steps):
        return False
    actions = [str(step.get("uses", "")).partition("@")[0].lower() for step in steps]
    work = [(one, step) for one, step in zip(actions, steps, strict=True) if not _NEUTRAL.fullmatch(one)]
    if "github/codeql-action/analyze" in actions and re.search("(?i)codeql|analy[sz]|scan", name):
        # Its scripts compile the code for the analysis.
        work = [(one, step) for one, step in work if one or _TESTS.search(str(step.get("run")))]
    return bool(work) and all(_is_chore(action, step) for action, step in work)


def _is_chore(action: str, step: dict[str, Any]) -> bool:
    if action == "actions/github-script":
        script = str(step.get("with"))
        is_active = re.search(r"(?i)exec|require\(|import\(|fetch\(|dispatch|\.(?:repos|git)\.(?!get|list)", script)
        return re.search(r"\.(?:issues|pulls|reactions)\.|graphql", script) is not None and not is_active
    if action:
        return _ACTIONS.fullmatch(action) is not None and "'publish'" not in str(step.get("with"))
    script = _INERT.sub(lambda found: "WORD" if found[1] else "", str(step.get("run")))
    commands = [
        re.sub(r"^(?:\s|!|\w+=\S*|(?:if|then|else|elif|do)\b)*", "", one) for one in re.split(r"[\n;&|`]|\$\(", script)
    ]
    return any(map(_ISSUE_COMMAND.match, commands)) and all(
        _ISSUE_COMMAND.match(one) or _SHELL_WORDS.match(one) for one in commands
    )
