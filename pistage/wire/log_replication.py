"""Replication of output between masters: the leader's questions and their answers. Output is not in the Raft log.

A question is one msgpack list, `[kind, group id, ...its fields in order]`, an answer `[...its fields]`. Records of the
index have the same bytes as on disk. `term` is that of the leader: a master that has answered it refuses lower terms
from then on.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final

from pistage.errors import Code, PistageError
from pistage.value import Frozen
from pistage.wire.packing import pack_value, unpack_value


class Extent(Frozen, kw_only=False):
    """How much output of a run a master has: the number of records in its index, and the term of the last one."""

    run_id: str
    count: int
    term: int

    @property
    def rank(self) -> tuple[int, int]:
        """The master with the higher rank has all acknowledged output of the two, as with Raft logs (§5.4.1)."""
        return (self.term, self.count)


class RecordBatch(Frozen, kw_only=False):
    """Records of a run from number `start` on, with their bytes. `before` is the record before them, b"" if none.

    `stubs` are pairs of attempt and stub, and replace the bytes of attempts that only the archive has.
    """

    run_id: str
    start: int
    before: bytes
    records: bytes
    data: bytes
    stubs: tuple[tuple[str, bytes], ...] = ()


class Fit(Frozen, kw_only=False):
    """Whether a batch follows what the master has. `count` is the length of its copy then, else where to try next."""

    is_taken: bool
    count: int


class Extents(Frozen, kw_only=False):
    """The answer to Survey and Inventory."""

    extents: tuple[Extent, ...]


class Copied(Frozen, kw_only=False):
    """The answer to Copy: a Fit for each batch."""

    fits: tuple[Fit, ...]


class Fetched(Frozen, kw_only=False):
    """The answer to Fetch: the next records with their bytes; if the records before differ, only `fit` counts."""

    fit: Fit
    records: bytes
    data: bytes
    stubs: tuple[tuple[str, bytes], ...] = ()


class Survey(Frozen, kw_only=False):
    """Asks how much output of these runs there is."""

    term: int
    run_ids: tuple[str, ...]


class Inventory(Frozen, kw_only=False):
    """Asks for all runs with output, the newest first: at most `limit` before run `before`, "" for the newest."""

    term: int
    before: str
    limit: int


class Copy(Frozen, kw_only=False):
    """Asks to store these batches."""

    term: int
    batches: tuple[RecordBatch, ...]


class Fetch(Frozen, kw_only=False):
    """Asks for the records from `start` on. `before` is the record before them in the leader's copy."""

    term: int
    run_id: str
    start: int
    before: bytes


CopyQuestion = Survey | Inventory | Copy | Fetch
CopyAnswer = Extents | Copied | Fetched

_QUESTIONS: Final[tuple[type[Any], ...]] = (Survey, Inventory, Copy, Fetch)
_RECORDS: Final[tuple[type[Any], ...]] = (*_QUESTIONS, Fetched, Extent, RecordBatch, Fit)
_VALUES: Final = {kind: attrgetter(*kind.__struct_fields__) for kind in _RECORDS}


def pack_copy_question(group_id: str, question: CopyQuestion) -> bytes:
    """A question as the body of a request."""
    values = list(_VALUES[type(question)](question))
    if isinstance(question, Copy):
        values[1] = [_VALUES[RecordBatch](batch) for batch in question.batches]
    return pack_value([_QUESTIONS.index(type(question)), group_id, *values])


def unpack_copy_question(raw: bytes) -> tuple[str, CopyQuestion]:
    """The group id and the question in a body. PistageError `invalid` for anything else."""
    match unpack_value(raw):
        case [0, str(group_id), int(term), [*run_ids]] if all(isinstance(run_id, str) for run_id in run_ids):
            return group_id, Survey(term, tuple(run_ids))
        case [1, str(group_id), int(term), str(before), int(limit)]:
            return group_id, Inventory(term, before, limit)
        case [2, str(group_id), int(term), [*batches]]:
            return group_id, Copy(term, tuple(_batch(batch) for batch in batches))
        case [3, str(group_id), int(term), str(run_id), int(start), bytes(before)]:
            return group_id, Fetch(term, run_id, start, before)
    raise _no_message()


def pack_copy_answer(answer: CopyAnswer) -> bytes:
    """An answer as the body of a response."""
    match answer:
        case Extents(extents=extents):
            return pack_value([_VALUES[Extent](extent) for extent in extents])
        case Copied(fits=fits):
            return pack_value([_VALUES[Fit](fit) for fit in fits])
        case Fetched(fit=fit, records=records, data=data, stubs=stubs):
            return pack_value([_VALUES[Fit](fit), records, data, stubs])


def unpack_copy_answer(question: CopyQuestion, raw: bytes) -> CopyAnswer:
    """The answer to `question` in a body. PistageError `invalid` for anything else."""
    match question, unpack_value(raw):
        case Survey() | Inventory(), [*extents]:
            return Extents(tuple(_extent(extent) for extent in extents))
        case Copy(), [*fits]:
            return Copied(tuple(_fit(fit) for fit in fits))
        case Fetch(), [fit, bytes(records), bytes(data), [*stubs]]:
            return Fetched(_fit(fit), records, data, _stubs(stubs))
    raise _no_message()


def _batch(plain: Any) -> RecordBatch:
    match plain:
        case [str(run_id), int(start), bytes(before), bytes(records), bytes(data), [*stubs]] if start >= 0:
            return RecordBatch(run_id, start, before, records, data, _stubs(stubs))
    raise _no_message()


def _stubs(plain: list[Any]) -> tuple[tuple[str, bytes], ...]:
    if not all(isinstance(one, list) and list(map(type, one)) == [str, bytes] for one in plain):
        raise _no_message()
    return tuple((attempt_id, stub) for attempt_id, stub in plain)


def _extent(plain: Any) -> Extent:
    match plain:
        case [str(run_id), int(count), int(term)]:
            return Extent(run_id, count, term)
    raise _no_message()


def _fit(plain: Any) -> Fit:
    match plain:
        case [bool(is_taken), int(count)]:
            return Fit(is_taken, count)
    raise _no_message()


def _no_message() -> PistageError:
    return PistageError(Code.INVALID, "not a message of the masters about output")
