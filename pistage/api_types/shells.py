"""Answers about shells."""

from __future__ import annotations

from typing import TypedDict


class Shell(TypedDict, total=False):
    """A shell that starts when its WebSocket is opened."""

    id: str
    run_id: str
    task: str
    step: str  # its id
    step_name: str
    agent_name: str
    runtime: str


class Debugged(TypedDict, total=False):
    """The mark of a run that somebody had a shell in, or that is made from such a run."""

    by: list[str]
    at: str  # this and the following are of the first shell
    run: str  # such as CI#12
    task: str
