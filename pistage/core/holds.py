"""Builds the hint that shows users how to pause a failed step for debugging (a "hold").

Both the master and the CLI print this hint.
"""

from __future__ import annotations

import shlex


def hint_without_hold(title: str, state: str) -> str:
    """Return the hint for a user who tries to debug a run or task that has no paused step.

    For a failed or lost one, the hint shows how to retry it with pausing enabled. `title` is the run's title, such as
    CI#12.
    """
    if state in {"failed", "lost"}:
        return f"pistage retry --failed --hold 30m {shlex.quote(title)} reruns it and pauses when a step fails"
    return f"see pistage why {shlex.quote(title)}"
