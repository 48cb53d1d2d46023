"""Recognizes GitHub Actions jobs that only maintain the project at GitHub, such as labelers and CodeQL scans.

A job is housekeeping if it deploys to no environment, has at least one chore, and does nothing else but prepare for its
chores. A chore is a step that is one of these:

- a known action, such as `actions/stale`;
- an `actions/github-script` that only works on issues and pull requests;
- a shell script that only manages issues, pull requests, labels or caches with `gh`.

The rule is an allow-list: a job with an unknown action or command is never taken for housekeeping.
"""

from __future__ import annotations

import re
from typing import Any, Final

from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.importers.conversion import Conversion, as_texts

_CODEQL_ANALYSIS: Final = "github/codeql-action/analyze"
#: Actions that are chores, in lowercase and without their version.
_CHORE_ACTIONS: Final = re.compile(
    r"""
    # Issues and pull requests
      actions/(?:stale|labeler|first-interaction|add-to-project)
    | actions-cool/issues-helper
    | amannn/action-semantic-pull-request
    | contributor-assistant/github-action
    | dessant/.*
    | gcampbell-msft/fixed-pending-release
    | github/ai-moderator
    | klaasnicolaas/action-inactivity-lock
    | peakoss/anti-slop
    | peter-evans/(?:close-issue|create-or-update-comment|find-comment)
    | pierotofy/issuewhiz
    # Security dashboards
    | actions/dependency-review-action
    | github/codeql-action/analyze
    | ossf/scorecard-action
    # Dependency updates
    | dependabot/fetch-metadata
    | determinatesystems/update-flake-lock
    | saadmk11/github-actions-version-updater
    | vrslev/pre-commit-autoupdate
    # Release notes and sponsors
    | jamesives/github-sponsors-readme-action
    | release-drafter/.*
    # Old packages
    | actions/delete-package-versions
    | dataaxiom/ghcr-cleanup-action
    | stumpylog/image-cleaner-action/\w+
    # Any owner's action with one of these words in its name, such as `someone/pr-labeler-action`
    | .*/(?:.*[_-])?
      (?:stale|labell?er|labels?|auto-?merge|auto-approve|auto-assign|no-response|lock-threads)
      (?:[_-].*)?
    """,
    re.VERBOSE,
)
#: Actions that only prepare other steps or pass on their results, and so do not tell what a job is for.
_NEUTRAL_ACTIONS: Final = re.compile(
    r"""
      actions/(?:checkout|cache|setup-\w+|upload-artifact|create-github-app-token)
    | github/codeql-action/(?!analyze).*
    | peter-evans/create-pull-request
    | step-security/harden-runner
    """,
    re.VERBOSE,
)

#: The name of a job whose purpose is a CodeQL scan.
_SCAN_NAME: Final = re.compile(r"codeql|analy[sz]|scan", re.IGNORECASE)
#: Words which show that a script does more than compile.
_TESTS_OR_DEPLOYS: Final = re.compile(
    r"""
      (?<![a-z]) (?:(?:py|c|vi|unit)?tests?|\w*lint|rspec|phpunit|jest|tox) (?![a-z])  # also in `run_tests.sh`
    | \b (?:check|verify|deploy|publish|push) \b
    """,
    re.VERBOSE | re.IGNORECASE,
)

#: JavaScript that calls GitHub's API for issues and pull requests.
_ISSUE_API: Final = re.compile(r"\.(?:issues|pulls|reactions)\.|graphql")
#: JavaScript that may do any other work.
_OTHER_JAVASCRIPT: Final = re.compile(
    r"""
      exec | require\( | import\(    # runs other code
    | fetch\(                        # calls another service
    | dispatch                       # starts a workflow
    | \.(?:repos|git)\.(?!get|list)  # changes the repository
    """,
    re.VERBOSE | re.IGNORECASE,
)

#: The parts of a shell script that run no command, although they may contain separators or names of commands.
_INERT_TEXT: Final = re.compile(
    r"""
      (?<!\S)\#.*                 # a comment
    | \\\n                        # a line continuation
    | (?P<word>
          \$\{\{.*?\}\}           # a GitHub expression
        | '[^']*'                 # a string in single quotes
        | "(?:[^"$`]|\$(?!\())*"  # a string in double quotes, unless it has a command substitution
      )
    """,
    re.VERBOSE,
)
#: What a new command follows: a line break, an operator, or the start of a command substitution.
_COMMAND_SEPARATOR: Final = re.compile(r"[\n;&|`]|\$\(")
#: What may precede the name of a command: spaces, a negation, variable assignments and keywords.
_COMMAND_PREFIX: Final = re.compile(r"^(?:\s|!|\w+=\S*|(?:if|then|else|elif|do)\b)*")
_CHORE_COMMAND: Final = re.compile(r"\bgh (?:issue|label|cache|pr (?:merge|review|edit|comment|close|view|list))\b")
#: A command that only filters text or controls the script, or an empty command. `(?![^\s)])` makes sure that the name
#: ends there: only a space, a `)` or the end may follow it.
_NEUTRAL_COMMAND: Final = re.compile(r"(?:echo|printf|jq|grep|exit|set|true|for|done|fi|\[\[?|test)(?![^\s)])|$")


def without_housekeeping(jobs: MapNode, conversion: Conversion) -> MapNode:
    """Drop the jobs that only maintain the project at GitHub. If another job needs one of them, keep them all."""
    housekeeping = {name for name, job in jobs.entries.items() if _is_housekeeping(name, job)}
    for name, job in jobs.entries.items():
        if name in housekeeping or not isinstance(job, MapNode):
            continue
        if housekeeping.intersection(as_texts(job.get("needs"))):
            return jobs
    for name in sorted(housekeeping):
        conversion.drop(jobs.keys[name], f"the job '{shortened(name)}': it only maintains the project at GitHub")
    return jobs.without(*housekeeping)


def _is_housekeeping(name: str, job: Node) -> bool:
    """Return whether a job only handles issues, labels, pull requests, old packages or GitHub's security dashboards."""
    keys = text_values(job)
    if not isinstance(keys, dict) or "environment" in keys:
        return False
    steps = keys.get("steps")
    if not isinstance(steps, list) or not all(isinstance(step, dict) for step in steps):
        return False
    work = [step for step in steps if not _NEUTRAL_ACTIONS.fullmatch(_action_of(step))]
    if _is_codeql_scan(name, steps):  # its scripts may compile the code for the analysis
        work = [step for step in work if not _only_compiles(step)]
    return bool(work) and all(_is_chore(step) for step in work)


def _action_of(step: dict[str, Any]) -> str:
    """Return the name of a step's action, in lowercase and without its version. Return "" for a shell script."""
    return str(step.get("uses", "")).partition("@")[0].lower()


def _is_codeql_scan(name: str, steps: list[dict[str, Any]]) -> bool:
    has_analysis = any(_action_of(step) == _CODEQL_ANALYSIS for step in steps)
    return has_analysis and _SCAN_NAME.search(name) is not None


def _only_compiles(step: dict[str, Any]) -> bool:
    return not _action_of(step) and not _TESTS_OR_DEPLOYS.search(str(step.get("run")))


def _is_chore(step: dict[str, Any]) -> bool:
    action = _action_of(step)
    if not action:
        return _is_chore_script(str(step.get("run")))
    inputs = str(step.get("with"))  # the mapping as Python prints it, with its keys in single quotes
    if action == "actions/github-script":
        return _ISSUE_API.search(inputs) is not None and not _OTHER_JAVASCRIPT.search(inputs)
    publishes_release = "'publish'" in inputs  # as `release-drafter` does with this input
    return _CHORE_ACTIONS.fullmatch(action) is not None and not publishes_release


def _is_chore_script(script: str) -> bool:
    """Return whether a shell script runs at least one of the chores of `gh`, and otherwise only neutral commands."""
    work = [command for command in _commands_in(script) if not _NEUTRAL_COMMAND.match(command)]
    return bool(work) and all(_CHORE_COMMAND.match(command) for command in work)


def _commands_in(script: str) -> list[str]:
    """Split a shell script into commands, each of which starts with its name. This only approximates a shell's parser.

    `if true; then gh issue close "a; b"; fi` gives `true`, `gh issue close WORD` and `fi`.
    """
    code = _INERT_TEXT.sub(lambda found: "WORD" if found["word"] else "", script)
    return [_COMMAND_PREFIX.sub("", command) for command in _COMMAND_SEPARATOR.split(code)]
