"""Summary of a notification as a headline and a few lines, for chat services."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from pistage.core.definition.templates.chats import ChatMessage
from pistage.core.notices import DEPLOYMENT_PAUSED
from pistage.core.wording import actor_name

_PUSHED: Final = ("push", "tag", "pull_request")
_TRIGGERS: Final = ("schedule", "webhook", "run")


def message_of(content: Mapping[str, Any]) -> ChatMessage:
    """Summarize a notification as a chat message, with the most important lines first.

    `content` is the notification as a dict, as returned by `NoticeContent.to_plain()`.
    """
    run = content["run"]
    approval = content.get("approval") or {}
    if schedule := content.get("schedule"):
        headline = f"Schedule {schedule['name']} did not run"
    elif content.get("event") == DEPLOYMENT_PAUSED:
        headline = f"{run['name']}#{run['number']} waits for a paused environment"
    else:
        outcome = "needs approval" if approval else _outcome_of(run)
        headline = f"{run['name']}#{run['number']} {outcome}"
    return ChatMessage(
        headline=headline, lines=(run["reason"], approval.get("message", ""), *_about(run)), url=run["url"]
    )


def _outcome_of(run: Mapping[str, Any]) -> str:
    if run["is_fixed"]:
        return "is fixed"
    return "was lost" if run["state"] == "lost" else f"{run['state']}"


def _ref_of(git: Mapping[str, Any]) -> str:
    """Name the pull request, branch or tag that a run is for."""
    pull = git["pull_request"] if git["event"] in {"pull_request", "pull_request_closed"} else None
    if not pull:
        return f"{git['branch'] or git['tag']}"
    fork = " of a fork" if pull["is_fork"] else ""
    return f"pull request #{pull['number']}{fork}"


def _about(run: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines that describe a run. Some may be empty."""
    yield run.get("problems") or ""
    yield run.get("title", "")
    git = run.get("git")
    actor = run.get("actor")
    trigger = run.get("started_by") or {}
    is_pushed = bool(git and git["event"] in _PUSHED)
    if git:
        yield _commit_line(git, actor, is_pushed=is_pushed)
    if actor and not is_pushed:  # for a push, the line of the commit has already named the actor
        yield f"started by {actor_name(actor)}"
    elif trigger.get("kind") in _TRIGGERS:
        yield f"started by the {trigger['kind']} {trigger['name']}"
    if run.get("retried_by"):
        yield f"started again by {actor_name(run['retried_by'])}"
    if run.get("scheduled_at"):
        yield f"scheduled for {run['scheduled_at']}"
    yield ", ".join(f"{name}={value}" for name, value in run.get("parameters", {}).items())
    if run.get("finished_at") and run.get("duration_s"):
        minutes, seconds = divmod(round(run["duration_s"]), 60)
        yield f"took {minutes}m {seconds}s" if minutes else f"took {seconds}s"


def _commit_line(git: Mapping[str, Any], actor: str | None, *, is_pushed: bool) -> str:
    """Describe a run's commit, as in "main at 1a2b3c4 by ada: Fix the build". `actor` is who caused the run."""
    ref = _ref_of(git)
    subject = git["message"].partition("\n")[0]
    by = f" by {actor}" if actor else f", written by {git['author']}"
    return f"{ref} at {git['commit'][:7]}{by if is_pushed else ''}: {subject}"
