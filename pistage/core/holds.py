"""What masters and verbs say alike about holds."""

from __future__ import annotations

import shlex


def hint_without_hold(title: str, state: str) -> str:
    """What to do about a run or a task in this `state` that is not held; `title` is that of the run."""
    if state in {"failed", "lost"}:
        return f"pistage retry --failed --hold 30m {shlex.quote(title)} holds a step that fails"
    return f"see pistage why {shlex.quote(title)}"
