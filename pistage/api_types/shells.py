"""API response types for debug shells."""

from typing import TypedDict


class Shell(TypedDict, total=False):
    """A debug shell that a user has requested in a step of a run.

    The shell's process starts only when the client connects to the shell's WebSocket.
    """

    id: str
    run_id: str
    task: str
    step: str  # the step's id
    step_name: str
    agent_name: str
    runtime: str


class Debugged(TypedDict, total=False):
    """The record that a run was debugged: who opened debug shells, and when and where the first was opened.

    The shells may have been opened in an earlier run from which this run is derived.
    """

    by: list[str]
    at: str  # when the first debug shell was opened; `run` and `task` state where
    run: str  # such as CI#12
    task: str
