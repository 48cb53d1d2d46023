"""Tracks the requests that are waiting for Raft.

A proposal waits for its log entry to be applied. A linearizable read waits for the state to reach a given log index.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from pistage import raft
from pistage.background import fail_future
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.value import Mutable

_WAITERS_MIN: Final = 64


class Proposal(Mutable, kw_only=False):
    """An encoded command that is waiting to be committed through Raft.

    The future `answer` completes when the command has been applied to the state, or is known to be lost.
    """

    payload: bytes
    answer: asyncio.Future[Outcome]


class _LoggedProposal(Mutable, kw_only=False):
    term: int
    proposal: Proposal


class _Waiter(Mutable, kw_only=False, order=True):
    """A wait for a log index. The unique `number` breaks ties in the heap, so that futures are never compared."""

    index: int
    number: int
    future: asyncio.Future[None]


class PendingRequests:
    """Tracks the proposals and reads that are waiting for Raft, and completes each when the Raft node replies or the
    relevant log entry is applied.

    A token is the id that matches a request to the node's reply. Use this class from one event loop only.
    """

    def __init__(self) -> None:
        self._last_token = 0
        self._reply_handlers: dict[int, Callable[[raft.Reply], None]] = {}
        self._reads: dict[int, asyncio.Future[int]] = {}  # by token
        self._logged: dict[int, _LoggedProposal] = {}  # by log index: the accepted proposals that are not yet applied
        self._waiters: list[_Waiter] = []  # a heap, with the lowest index first
        self._waiters_max = _WAITERS_MIN  # cancelled waiters are purged when the heap reaches this size
        self._last_waiter_number = 0

    def register(self, answered: Callable[[raft.Reply], None]) -> int:
        """Register a request that is about to be submitted to the Raft node, and return a new id for it.

        The callback `answered` is called with the node's reply.
        """
        self._last_token += 1
        self._reply_handlers[self._last_token] = answered
        return self._last_token

    def register_read(self) -> tuple[int, asyncio.Future[int]]:
        """Register a linearizable read that is about to be submitted to the Raft node.

        Returns the request's id, and a future for the Raft log index that the state must reach before the read is
        served.
        """
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        token = self.register(lambda reply: _refuse(future, reply))
        self._reads[token] = future
        return token, future

    def on_reply(self, reply: raft.Reply) -> None:
        """Pass a reply from the Raft node to the callback that was registered for its request."""
        self._reads.pop(reply.token, None)
        if answered := self._reply_handlers.pop(reply.token, None):
            answered(reply)

    def on_read_ready(self, ready: raft.ReadReady) -> None:
        """Resume a waiting linearizable read, now that the Raft node has confirmed it.

        The read's future receives the log index that the state must reach before the read is served.
        """
        self._reply_handlers.pop(ready.token, None)
        future = self._reads.pop(ready.token, None)
        if future is not None and not future.done():
            future.set_result(ready.index)

    def record_log_position(self, proposals: Sequence[Proposal], reply: raft.Reply) -> None:
        """Handle the Raft node's acceptance or rejection of a batch of proposed commands.

        Accepted proposals have consecutive log indexes, starting at `reply.index`. Those indexes are recorded, so that
        each proposer can be notified when its entry is applied. Rejected proposals fail at once.
        """
        if reply.refusal is not None:
            refusal = refusal_of(reply)
            for proposal in proposals:
                fail_future(proposal.answer, refusal)
            return
        for index, proposal in enumerate(proposals, start=reply.index):
            if overwritten := self._logged.pop(index, None):  # an earlier term had another proposal at this index
                fail_future(overwritten.proposal.answer, _lost())
            self._logged[index] = _LoggedProposal(reply.term, proposal)

    def settle(self, entries: Sequence[raft.Entry], outcomes: Iterable[Outcome]) -> None:
        """Complete the proposals of applied entries, and wake everything that waits for those indexes."""
        for entry, outcome in zip(entries, outcomes, strict=True):
            logged = self._logged.pop(entry.index, None)
            if logged is None:
                continue
            if logged.term != entry.term:  # another leader's entry has replaced the proposal
                fail_future(logged.proposal.answer, _lost())
            elif not logged.proposal.answer.done():
                logged.proposal.answer.set_result(outcome)
        self._wake_through(entries[-1].index)

    def installed(self, index: int) -> None:
        """Update the waiting requests after a Raft snapshot has brought the state to `index`.

        Requests that waited for an index up to that one are woken. Proposals up to that index fail with "outcome
        unknown", because the snapshot does not show their results.
        """
        self._wake_through(index)
        for passed in [at for at in self._logged if at <= index]:
            fail_future(self._logged.pop(passed).proposal.answer, outcome_unknown())

    def _wake_through(self, index: int) -> None:
        while self._waiters and self._waiters[0].index <= index:
            waiter = heapq.heappop(self._waiters)
            if not waiter.future.done():
                waiter.future.set_result(None)

    def fail_unapplied(self, term: int) -> None:
        """Fail the waiting Raft proposals that were logged in `term` or earlier and have not been applied.

        The error is "outcome unknown", because a later leader may still commit them.
        """
        for index in [index for index, logged in self._logged.items() if logged.term <= term]:
            fail_future(self._logged.pop(index).proposal.answer, outcome_unknown())

    def wait_for_index(self, index: int) -> asyncio.Future[None]:
        """Return a future that completes once the state has reached `index`."""
        self._last_waiter_number += 1
        waiter = _Waiter(index, self._last_waiter_number, asyncio.get_running_loop().create_future())
        if len(self._waiters) >= self._waiters_max:  # cancelled waiters for a distant index would otherwise accumulate
            self._waiters = [one for one in self._waiters if not one.future.done()]
            heapq.heapify(self._waiters)
            self._waiters_max = max(_WAITERS_MIN, 2 * len(self._waiters))
        heapq.heappush(self._waiters, waiter)
        return waiter.future

    def fail_all(self, refusal: PistageError) -> None:
        """Fail every pending request with `refusal`, because this master is stopping."""
        for logged in self._logged.values():
            fail_future(logged.proposal.answer, refusal)
        for future in self._reads.values():
            fail_future(future, refusal)
        for waiter in self._waiters:
            fail_future(waiter.future, refusal)
        self._logged.clear()
        self._reads.clear()
        self._waiters.clear()


_REFUSALS: Final[dict[raft.Refusal, tuple[Code, str, str]]] = {
    raft.Refusal.NOT_LEADER: (Code.UNAVAILABLE, "this master is not the leader", "try again in a moment"),
    raft.Refusal.TRANSFERRING: (Code.UNAVAILABLE, "a leadership transfer is in progress", "try again in a moment"),
    raft.Refusal.OVERLOADED: (Code.UNAVAILABLE, "too many changes are uncommitted", "try again in a second"),
    raft.Refusal.NOT_READY: (Code.UNAVAILABLE, "the new leader has no majority yet", "try again in a moment"),
    raft.Refusal.TIMED_OUT: (Code.UNAVAILABLE, "the leader did not answer in time", "try again in a moment"),
    raft.Refusal.BUSY: (Code.CONFLICT, "another membership change is in progress", "try again"),
    raft.Refusal.BEHIND: (Code.CONFLICT, "that master has to catch up first", "try again"),
    raft.Refusal.NO_MAJORITY: (
        Code.CONFLICT,
        "too few of the other masters are reachable to form a quorum without that one",
        "bring the others back first, or add one",
    ),
    raft.Refusal.UNKNOWN: (
        Code.NOT_FOUND,
        "no such master, or the operation does not apply to it",
        "see pistage cluster status",
    ),
}


def refusal_of(reply: raft.Reply) -> PistageError:
    """Convert the Raft node's rejection of a request, such as a proposal, into a `PistageError`.

    A rejected request has had no effect.
    """
    assert reply.refusal is not None, "the request was accepted"
    code, message, hint = _REFUSALS[reply.refusal]
    return PistageError(code, message, hint=hint)


def outcome_unknown() -> PistageError:
    """Return the error for a proposal whose leader is gone, and which may or may not be committed."""
    return PistageError(
        Code.UNAVAILABLE,
        "the leader changed before the result of this request was known",
        hint="repeat the request; with the same Idempotency-Key it is applied only once",
    )


def _lost() -> PistageError:
    return PistageError(Code.UNAVAILABLE, "the leader changed, so this was not done", hint="try again")


def _refuse(future: asyncio.Future[int], reply: raft.Reply) -> None:
    fail_future(future, refusal_of(reply))
