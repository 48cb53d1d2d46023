"""A hint about pausing failed steps for debugging ("holds"), shared by the master and the CLI."""

from __future__ import annotations

import shlex


def hint_without_hold(title: str, state: str) -> str:
    """Return the hint for a run or task in `state` that has no paused step. `title` is the title of the run."""
    if state in {"failed", "lost"}:
        return f"pistage retry --failed --hold 30m {shlex.quote(title)} reruns it and pauses when a step fails"
    return f"see pistage why {shlex.quote(title)}"
