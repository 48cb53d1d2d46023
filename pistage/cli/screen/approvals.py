"""Formats approval requests, approval decisions and the commits of a pending deployment for the terminal."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.commits import COMMIT_CHARS
from pistage.core.wording import actor_name


def request_lines(asked: Mapping[str, Any]) -> list[str]:
    """Format an `approval_asked` event: who may approve, the message, and the command that approves."""
    details = [asked["message"], f"to continue: {asked['command']}"]
    title = terminal.one_line(f"task {asked['task']}: {asked['reason']}")
    return [title, *(f"  {terminal.one_line(line)}" for line in details if line)]


def verdict(state: str, owner: str, comment: str) -> str:
    """Format an approval decision, such as "approved by ada: looks good"."""
    decision = f"{state} by {owner}"
    return terminal.one_line(f"{decision}: {comment}" if comment else decision)


def explained_lines(approval: Mapping[str, Any] | None) -> Iterator[str]:
    """Yield who can approve, why others cannot, and the remedies. Then yield the lines of `approval_lines`."""
    explanation = approval.get("explanation") if approval else None
    if approval and explanation:
        yield f"{explanation['who']} {explanation['why']}"
        yield from (f"hint: {one['hint']}" for one in explanation["remedies"])
        # `unknown_starter` is a message that says why it is unknown who started the run. The explanation already covers
        # that, so keep `approval_lines` from repeating it.
        approval = {**approval, "unknown_starter": ""}
    yield from approval_lines(approval)


def approval_lines(approval: Mapping[str, Any] | None) -> Iterator[str]:
    """Yield the lines shown below a task that describe the state of its approval."""
    if not approval:
        return
    if approval["message"]:
        yield f"asked: {terminal.one_line(approval['message'])}"
    if unknown := approval.get("unknown_starter"):
        yield f"starter: {terminal.one_line(unknown)}"
    if first := approval.get("first_approver"):
        yield terminal.one_line(f"first approved by {actor_name(first)}")
    if approval["state"] == "waiting":
        left_s = _seconds_until(approval["until"])
        yield terminal.one_line(f"to continue, within {stdio.duration(left_s)}: {approval['command']}")
    elif approval["decided_by"]:
        user = actor_name(approval["decided_by"])
        yield verdict(approval["state"], f"{user} at {approval['decided_at']}", approval["comment"])
    for name, text in approval["inputs"].items():
        yield terminal.one_line(f"with {name} = {text}")


def _seconds_until(deadline: str | None) -> float:
    """Return the time left until an RFC 3339 timestamp, or 0 if it has passed or is absent."""
    overdue_s = stdio.elapsed_s({"started_at": deadline}) or 0.0  # negative before the deadline
    return max(0.0, -overdue_s)


def change_lines(changes: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines that show what a pending deployment would change: the run that is deployed now, and the commits that
    would be added, dropped or reverted.

    The lines contain untrusted text, so sanitize them with `terminal.one_line` before printing.
    """
    if current := changes["current"]:
        short_commit = (current["commit"] or "")[:COMMIT_CHARS]
        yield f"deployed now: {current['name']}#{current['number']} {short_commit} {current['state']}"
    yield _commits_heading(changes)
    yield from map(_commit_line, changes["commits"])
    if dropped := changes.get("dropped"):
        yield "deployed commits that it drops:"
        yield from map(_commit_line, dropped)


def _commits_heading(changes: Mapping[str, Any]) -> str:
    if changes["problem"]:
        return f"cannot list the commits: {changes['problem']}"
    if changes.get("is_retirement"):
        return "this task retires the environment"
    if not changes["current"]:
        return "nothing is deployed yet; the latest commits:"
    count = f"{len(changes['commits'])}{'+' if changes['has_more'] else ''}"
    return f"commits {'that it reverts' if changes['is_rollback'] else 'since that deployment'}: {count}"


def _commit_line(commit: Mapping[str, str]) -> str:
    return f"{commit['commit'][:COMMIT_CHARS]} {commit['subject']} ({commit['author']})"


def awaited_approvals(run: Mapping[str, Any]) -> str:
    """Describe which tasks of a run await approval, or return "" if none does."""
    names = run.get("awaits_approval")
    if names == ["approval"]:  # the name of the approval task in a run from a fork
        return "waits for an approval"
    return terminal.one_line(f"waits for an approval of {', '.join(names)}") if names else ""
