"""The interfaces between the Raft driver, its parts, the network and the replica."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from pistage import raft
from pistage.core.machine import Outcome
from pistage.master.state.progress import ProgressLog


class PeerTransport(Protocol):
    """Sends messages to the other masters and fetches their snapshots."""

    def send(self, message: raft.Message) -> None:
        """Send a message without waiting. It may be lost."""

    async def fetch_snapshot(self, source: str, index: int, path: Path, progress: ProgressLog | None = None) -> None:
        """Download a verified snapshot to `path` and sync it, or raise `PistageError` or `OSError`.

        The snapshot is at `index` or later, or `fetch_entries` can bring it there.
        """

    async def fetch_entries(self, source: str, after: int) -> Sequence[raft.Entry]:
        """Download a batch of applied entries after an index, or raise `PistageError` (`not_found`: they are gone)."""


class Observer(Protocol):
    """Receives callbacks from the Raft driver. They run on the event loop and must not call `step`."""

    def replied(self, reply: raft.Reply) -> None:
        """Handle the Raft node's acceptance or rejection of a request, such as a proposal or a membership change."""

    def read_ready(self, ready: raft.ReadReady) -> None:
        """Handle the Raft node's confirmation that a pending linearizable read may be served."""

    def applied(self, entries: Sequence[raft.Entry], outcomes: Sequence[Outcome]) -> None:
        """Handle entries that were just applied to the state, with their outcomes."""

    def installed(self, index: int) -> None:
        """Handle the installation of another master's snapshot, which brought the state to `index`."""

    def role_changed(self) -> None:
        """Handle a change of role, term, leader or applied membership.

        This is also called when a new leader's state has caught up with its log.
        """


class NodeOwner(Protocol):
    """The Raft driver, as the parts that perform its disk I/O use it."""

    node: raft.Node
    is_closed: bool

    def step(self, event: raft.Event) -> None:
        """Pass an event to the Raft node and execute the resulting actions."""

    def fail(self, error: BaseException) -> None:
        """Stop participating in Raft because of `error`."""

    def stop_on_error(self) -> AbstractContextManager[None]:
        """Stop this master if the block raises."""
