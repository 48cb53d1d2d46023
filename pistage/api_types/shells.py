"""API response types for debug shells."""

from __future__ import annotations

from typing import TypedDict


class Shell(TypedDict, total=False):
    """A debug shell, which starts when the client opens its WebSocket."""

    id: str
    run_id: str
    task: str
    step: str  # the step's id
    step_name: str
    agent_name: str
    runtime: str


class Debugged(TypedDict, total=False):
    """A record that a user opened a debug shell in this run, or in a run that this one is derived from."""

    by: list[str]
    at: str  # `at`, `run` and `task` describe the first shell
    run: str  # such as CI#12
    task: str
