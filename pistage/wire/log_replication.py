"""The protocol with which masters replicate the output logs of steps, separately from the Raft log.

The leader sends each request as one msgpack list, `[kind, group id, ...fields in order]`, and the response is the list
`[...fields]`. In names, a request is a "question". The records of a log's index are sent exactly as they are stored
on disk.

The field `term` is the leader's Raft term. Once a master has responded to a request, that master rejects all requests
with a lower term.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final

from pistage.errors import Code, PistageError
from pistage.value import Frozen
from pistage.wire.packing import pack_value, unpack_value


class Extent(Frozen, kw_only=False):
    """How complete one master's copy of a run's step logs is: the number of records in its index, and the Raft term of
    the last record.
    """

    run_id: str
    count: int
    term: int

    @property
    def rank(self) -> tuple[int, int]:
        """Return a sort key for finding the master whose copy of a run's logs is the most up to date.

        The key is the Raft term of the copy's last record, followed by the number of records. As with Raft logs
        (§5.4.1), the copy with the higher key has all output that was acknowledged in either copy.
        """
        return (self.term, self.count)


class RecordBatch(Frozen, kw_only=False):
    """A part of a run's step logs that one master sends to another for replication.

    `data` is the log output, and `records` holds the index records that describe that output, from record number
    `start` on. `before` is the preceding index record, or b"" if there is none.

    The logs of some attempts may exist only in the archive, an object store for old runs. Their output is not sent.
    Instead, `stubs` pairs each such attempt's id with a small pointer into the archive.
    """

    run_id: str
    start: int
    before: bytes
    records: bytes
    data: bytes
    stubs: tuple[tuple[str, bytes], ...] = ()


class Fit(Frozen, kw_only=False):
    """Whether a batch of replicated step log records matches the end of a master's own copy of a run's logs.

    If the batch matches, `is_taken` is true, and `count` is the new number of records in the master's copy. Otherwise
    `count` is the record number from which the sender should try next.
    """

    is_taken: bool
    count: int


class Extents(Frozen, kw_only=False):
    """A master's report to the leader of how much of each run's step logs it has.

    It is the response to `Survey` and `Inventory`.
    """

    extents: tuple[Extent, ...]


class Copied(Frozen, kw_only=False):
    """A master's response to the leader's request to store copies of step logs (`Copy`).

    `fits` has one result for each batch of log records in the request. The result shows whether the batch matched the
    logs that the master already had.
    """

    fits: tuple[Fit, ...]


class Fetched(Frozen, kw_only=False):
    """A master's response to the leader's request for part of a run's step logs (`Fetch`).

    `data` is the log output, and `records` holds the index entries that describe that output.

    If the master's copy of the logs differs from the leader's copy before the requested part, `fit.is_taken` is false,
    and the other fields have no meaning.
    """

    fit: Fit
    records: bytes
    data: bytes
    stubs: tuple[tuple[str, bytes], ...] = ()


class Survey(Frozen, kw_only=False):
    """The leader's request to another master to report how much of the step logs of the runs in `run_ids` it has
    stored.
    """

    term: int
    run_ids: tuple[str, ...]


class Inventory(Frozen, kw_only=False):
    """The leader's request for a page of the runs for which a master has logs, newest first.

    The page has at most `limit` runs that are older than run `before`, or starts at the newest if that is "".
    """

    term: int
    before: str
    limit: int


class Copy(Frozen, kw_only=False):
    """The leader's request to another master to store copies of step logs, which `batches` contains."""

    term: int
    batches: tuple[RecordBatch, ...]


class Fetch(Frozen, kw_only=False):
    """The leader's request to another master to send that master's copy of a run's step logs.

    The logs are a sequence of records, and the request is for those from number `start` on. `before` is the preceding
    record in the leader's copy. The other master uses `before` to check that the two copies match.
    """

    term: int
    run_id: str
    start: int
    before: bytes


CopyQuestion = Survey | Inventory | Copy | Fetch
CopyAnswer = Extents | Copied | Fetched

# A class's position in this tuple is its `kind` on the wire.
_QUESTIONS: Final[tuple[type[Any], ...]] = (Survey, Inventory, Copy, Fetch)
_RECORDS: Final[tuple[type[Any], ...]] = (*_QUESTIONS, Fetched, Extent, RecordBatch, Fit)
# For each class, a function that returns the fields of an instance as a tuple, in the order of their declaration.
_FIELD_VALUES_OF: Final = {kind: attrgetter(*kind.__struct_fields__) for kind in _RECORDS}


def pack_copy_question(group_id: str, question: CopyQuestion) -> bytes:
    """Serialize a log replication request as an HTTP body."""
    values = list(_FIELD_VALUES_OF[type(question)](question))
    if isinstance(question, Copy):
        values = [question.term, [_FIELD_VALUES_OF[RecordBatch](batch) for batch in question.batches]]
    return pack_value([_QUESTIONS.index(type(question)), group_id, *values])


def unpack_copy_question(raw: bytes) -> tuple[str, CopyQuestion]:
    """Deserialize a log replication request from an HTTP body, and return the sender's Raft group id and the request.

    Raise `PistageError` (`invalid`) if the body is malformed.
    """
    # The first item is the request's position in `_QUESTIONS`: 0 for Survey, 1 for Inventory, 2 for Copy, 3 for Fetch.
    match unpack_value(raw):
        case [0, str(group_id), int(term), [*run_ids]] if all(isinstance(run_id, str) for run_id in run_ids):
            return group_id, Survey(term, tuple(run_ids))
        case [1, str(group_id), int(term), str(before), int(limit)]:
            return group_id, Inventory(term, before, limit)
        case [2, str(group_id), int(term), [*batches]]:
            return group_id, Copy(term, tuple(_batch(batch) for batch in batches))
        case [3, str(group_id), int(term), str(run_id), int(start), bytes(before)]:
            return group_id, Fetch(term, run_id, start, before)
    raise _invalid_message()


def pack_copy_answer(answer: CopyAnswer) -> bytes:
    """Serialize a log replication response as an HTTP body."""
    match answer:
        case Extents(extents=extents):
            return pack_value([_FIELD_VALUES_OF[Extent](extent) for extent in extents])
        case Copied(fits=fits):
            return pack_value([_FIELD_VALUES_OF[Fit](fit) for fit in fits])
        case Fetched(fit=fit, records=records, data=data, stubs=stubs):
            return pack_value([_FIELD_VALUES_OF[Fit](fit), records, data, stubs])


def unpack_copy_answer(question: CopyQuestion, raw: bytes) -> CopyAnswer:
    """Deserialize another master's response to the log replication request `question`.

    Raise `PistageError` (`invalid`) if it is malformed.
    """
    match question, unpack_value(raw):
        case Survey() | Inventory(), [*extents]:
            return Extents(tuple(_extent(extent) for extent in extents))
        case Copy(), [*fits]:
            return Copied(tuple(_fit(fit) for fit in fits))
        case Fetch(), [fit, bytes(records), bytes(data), [*stubs]]:
            return Fetched(_fit(fit), records, data, _stubs(stubs))
    raise _invalid_message()


def _batch(plain: Any) -> RecordBatch:
    match plain:
        case [str(run_id), int(start), bytes(before), bytes(records), bytes(data), [*stubs]] if start >= 0:
            return RecordBatch(run_id, start, before, records, data, _stubs(stubs))
    raise _invalid_message()


def _stubs(plain: list[Any]) -> tuple[tuple[str, bytes], ...]:
    """Convert a list of [attempt id, pointer into the archive] pairs, after checking the types in each pair."""
    if not all(isinstance(one, list) and list(map(type, one)) == [str, bytes] for one in plain):
        raise _invalid_message()
    return tuple((attempt_id, stub) for attempt_id, stub in plain)


def _extent(plain: Any) -> Extent:
    match plain:
        case [str(run_id), int(count), int(term)]:
            return Extent(run_id, count, term)
    raise _invalid_message()


def _fit(plain: Any) -> Fit:
    match plain:
        case [bool(is_taken), int(count)]:
            return Fit(is_taken, count)
    raise _invalid_message()


def _invalid_message() -> PistageError:
    return PistageError(Code.INVALID, "not a valid log replication message")
