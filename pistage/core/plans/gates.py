"""A gate: an approval or deployment that comes before a deployment, and that `when` skips or may skip."""

from __future__ import annotations

from pistage.value import Frozen


class Gate(Frozen):
    """A task whose skip fails a later deployment. `is_skipped` means that planning has already skipped the gate."""

    task: str
    is_skipped: bool = False
