"""Builds the hint that shows users how to pause a failed step for debugging (a "hold").

Both the master and the CLI print this hint.
"""

from __future__ import annotations

import shlex


def hint_without_hold(title: str, state: str) -> str:
    """Suggest a command to a user who tries to debug a run or task in which no step is paused.

    If `state` is failed or lost, the command retries the run and pauses a step that fails. Otherwise the command is
    `pistage why`. `title` is the run's title, such as CI#12.
    """
    if state in {"failed", "lost"}:
        return f"pistage retry --failed --hold 30m {shlex.quote(title)} reruns it and pauses when a step fails"
    return f"see pistage why {shlex.quote(title)}"
