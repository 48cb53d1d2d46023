"""The wire protocol between masters: a hello, followed by Raft messages and clock queries.

A Raft message is the msgpack list `[kind, src, dst, term, ...other fields in order]`. An entry in it is `[index, term,
kind, payload]`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, Final, get_args, get_origin, get_type_hints

from pistage.core import codec
from pistage.core.model import Instant
from pistage.errors import Code, PistageError
from pistage.raft.messages import Append, Entry, EntryKind, Message
from pistage.raft.quorum import Membership
from pistage.value import Frozen
from pistage.wire.packing import pack_value, unpack_value

PEER_PROTOCOL: Final = 1


class PeerHello(Frozen):
    """The handshake message with which a master introduces itself to another master.

    `group_id` identifies the sender's cluster, and is "" until the sender belongs to a cluster.

    `founders` has the node ids and URLs of the masters that created the cluster, so that a founder that missed the
    creation can learn of it.

    `members` has the ids of the current masters, so that a removed master learns of its removal. `members` is empty
    while the cluster has no leader.
    """

    protocol: int = PEER_PROTOCOL
    node_id: str
    group_id: str = ""
    url: str
    version: str
    command_version: int
    founders: dict[str, str]
    members: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()  # its configured peer URLs, on which all founders must agree
    clock_ms: Instant | None = None  # its machine's clock, or None if it does not support clock queries
    incarnation: str = ""  # id of the process; two live processes with one node id indicate a copied data directory
    cluster_keys: tuple[str, ...] = ()  # fingerprints of its cluster keys
    taken_by: str = ""  # in a response: the URL of another process with the caller's node id


def pack_hello(hello: PeerHello) -> bytes:
    """Serialize a hello, the first message on a connection between masters."""
    return pack_value(codec.to_plain(PeerHello, hello))


def unpack_hello(raw: bytes) -> PeerHello:
    """Deserialize the handshake message (`PeerHello`) with which another master introduces itself.

    Raise `PistageError` (`invalid`) if it is malformed.
    """
    hello: PeerHello = codec.from_plain(PeerHello, unpack_value(raw))
    return hello


_CLOCK: Final = "clock"
# A clock message is a list that starts with "clock". In msgpack, that is a list header followed by `_CLOCK_PREFIX`.
_LIST_HEADER_BYTES: Final = 1
_CLOCK_PREFIX: Final = pack_value(_CLOCK)


def pack_clock_question(sent_ms: int) -> bytes:
    """Serialize a query for another master's clock. The response repeats `sent_ms`."""
    return pack_value([_CLOCK, sent_ms])


def pack_clock_answer(question: bytes, heard_ms: int, answered_ms: int) -> bytes | None:
    """Serialize the response to another master's request for the current time, which is used to compare clocks.

    `heard_ms` is when the request arrived, and `answered_ms` is when the response is sent. Return None if the message
    `question` is not such a request.
    """
    return pack_value([*unpack_value(question), heard_ms, answered_ms]) if _is_clock_message(question) else None


def unpack_clock_answer(raw: bytes) -> tuple[int, int, int] | None:
    """Parse another master's response to a request for its current time, which is used to compare clocks.

    Return three times in milliseconds: when the request was sent, when it arrived, and when the response was sent. The
    last two are by the other master's clock. Return None if `raw` is a different kind of message.
    """
    if not _is_clock_message(raw):
        return None
    match unpack_value(raw):
        case [_, int(sent_ms), int(heard_ms), int(answered_ms)]:
            return sent_ms, heard_ms, answered_ms
        case _:
            raise PistageError(Code.INVALID, "not a message of the masters' protocol")


def _is_clock_message(raw: bytes) -> bool:
    """Recognize a clock message without decoding it. The list of a Raft message starts with a number instead."""
    return raw[_LIST_HEADER_BYTES : _LIST_HEADER_BYTES + len(_CLOCK_PREFIX)] == _CLOCK_PREFIX


#: A message class's position in this tuple is its wire code, so only append new ones.
_KINDS: Final[tuple[type[Any], ...]] = get_args(Message)
_CODE: Final[Mapping[type[Any], int]] = {kind: n for n, kind in enumerate(_KINDS)}
# Both are indexed by wire code: the names of a message's fields, and a function that returns their values as a tuple.
_NAMES_OF: Final = [kind.__struct_fields__ for kind in _KINDS]
_VALUES_OF: Final = [attrgetter(*names) for names in _NAMES_OF]
_NUMBER_MAX: Final = 1 << 63  # the limit of SQLite's integers
_APPEND: Final = _CODE[Append]
_ENTRIES_AT: Final = _NAMES_OF[_APPEND].index("entries")


def pack_peer_message(message: Message) -> bytes:
    """Serialize a Raft message as one WebSocket message."""
    code = _CODE[type(message)]
    values = list(_VALUES_OF[code](message))
    if isinstance(message, Append):
        values[_ENTRIES_AT] = [(entry.index, entry.term, entry.kind, entry.payload) for entry in message.entries]
    return pack_value([code, *values])


def unpack_peer_message(raw: bytes) -> Message:
    """Deserialize and validate a Raft message. Raise `PistageError` (`invalid`) if it is malformed."""
    try:
        code, *values = unpack_value(raw)
        if code == _APPEND:
            values[_ENTRIES_AT] = tuple(_entry_in(*parts) for parts in values[_ENTRIES_AT])
        _refuse_wrong_types(values, _types_of(code))
        message: Message = _KINDS[code](**dict(zip(_NAMES_OF[code], values, strict=True)))
        if isinstance(message, Append):
            _refuse_gaps(message)
    except TypeError, ValueError, LookupError:
        raise PistageError(Code.INVALID, "not a message of the masters' protocol") from None
    return message


@cache
def _types_of(code: int) -> tuple[type[Any], ...]:
    """Return the field types of the Raft message with the wire code `code`.

    Received messages are checked against these types here, because the Raft node does not check them itself.
    """
    hints = get_type_hints(_KINDS[code])
    return tuple(get_origin(hints[name]) or hints[name] for name in _NAMES_OF[code])


def _entry_in(index: Any, term: Any, kind: Any, payload: Any) -> Entry:
    _refuse_wrong_types((index, term, payload), (int, int, bytes))
    entry = Entry(index=index, term=term, kind=EntryKind(kind), payload=payload)
    if entry.kind is EntryKind.CONFIG:
        Membership.decode(payload)  # called only because it raises for a malformed payload
    return entry


def _refuse_wrong_types(values: Sequence[Any], types: Sequence[type[Any]]) -> None:
    for value, kind in zip(values, types, strict=True):
        if type(value) is not kind or (kind is int and not 0 <= value < _NUMBER_MAX):
            raise ValueError("a field has the wrong type or is out of range")


def _refuse_gaps(message: Append) -> None:
    """Check that the entries have consecutive indexes, and terms that never decrease or exceed the sender's."""
    previous_index = message.prev_index
    previous_term = message.prev_term
    for entry in message.entries:
        if entry.index != previous_index + 1 or not previous_term <= entry.term <= message.term:
            raise ValueError("the entries are not consecutive")
        previous_index = entry.index
        previous_term = entry.term
