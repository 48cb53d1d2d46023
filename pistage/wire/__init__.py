"""All values that leave a process: messages between agents and masters, between masters, and commands in the Raft log.

`session` has the protocol of agents, `peers` and `copies` those between masters, `entries` the commands. Field order,
names and `kind` strings are fixed: other versions of the program read them.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from pistage.wire.clock import now_ms
from pistage.wire.codecs import Codec
from pistage.wire.codecs import available as available_codecs
from pistage.wire.packing import continue_ids_after, new_id, pack_value, unpack_value
from pistage.wire.session import (
    PROTOCOL,
    AgentHeartbeat,
    Assign,
    Cancel,
    EndHold,
    EventReport,
    Evict,
    GapReason,
    Goodbye,
    HeartbeatAck,
    HeldAttempt,
    HeldVerdict,
    Hello,
    Leaving,
    OpenShell,
    OutputAck,
    OutputFrame,
    OutputGap,
    OutputRefused,
    Release,
    Reported,
    ShellTerminal,
    StoredFiles,
    ToAgent,
    ToMaster,
    UnknownAssign,
    Welcome,
    pack_message,
    unpack_message,
)

if TYPE_CHECKING:
    from pistage.wire.copies import (
        Copied,
        Copy,
        CopyAnswer,
        CopyQuestion,
        Extent,
        Extents,
        Fetch,
        Fetched,
        Fit,
        Inventory,
        RecordBatch,
        Survey,
        pack_copy_answer,
        pack_copy_question,
        unpack_copy_answer,
        unpack_copy_question,
    )
    from pistage.wire.deliveries import AcceptedDelivery, pack_accepted, unpack_accepted
    from pistage.wire.peers import (
        PEER_PROTOCOL,
        PeerHello,
        pack_clock_answer,
        pack_clock_question,
        pack_hello,
        pack_peer_message,
        unpack_clock_answer,
        unpack_hello,
        unpack_peer_message,
    )

__all__ = [
    "PEER_PROTOCOL",
    "PROTOCOL",
    "AcceptedDelivery",
    "AgentHeartbeat",
    "Assign",
    "Cancel",
    "Codec",
    "Copied",
    "Copy",
    "CopyAnswer",
    "CopyQuestion",
    "EndHold",
    "EventReport",
    "Evict",
    "Extent",
    "Extents",
    "Fetch",
    "Fetched",
    "Fit",
    "GapReason",
    "Goodbye",
    "HeartbeatAck",
    "HeldAttempt",
    "HeldVerdict",
    "Hello",
    "Inventory",
    "Leaving",
    "OpenShell",
    "OutputAck",
    "OutputFrame",
    "OutputGap",
    "OutputRefused",
    "PeerHello",
    "RecordBatch",
    "Release",
    "Reported",
    "ShellTerminal",
    "StoredFiles",
    "Survey",
    "ToAgent",
    "ToMaster",
    "UnknownAssign",
    "Welcome",
    "available_codecs",
    "continue_ids_after",
    "new_id",
    "now_ms",
    "pack_accepted",
    "pack_clock_answer",
    "pack_clock_question",
    "pack_copy_answer",
    "pack_copy_question",
    "pack_hello",
    "pack_message",
    "pack_peer_message",
    "pack_value",
    "unpack_accepted",
    "unpack_clock_answer",
    "unpack_copy_answer",
    "unpack_copy_question",
    "unpack_hello",
    "unpack_message",
    "unpack_peer_message",
    "unpack_value",
]

#: What only masters say to each other; agents start without it.
_OF_MASTERS = {
    **dict.fromkeys(
        (
            "Copied",
            "Copy",
            "CopyAnswer",
            "CopyQuestion",
            "Extent",
            "Extents",
            "Fetch",
            "Fetched",
            "Fit",
            "Inventory",
            "RecordBatch",
            "Survey",
            "pack_copy_answer",
            "pack_copy_question",
            "unpack_copy_answer",
            "unpack_copy_question",
        ),
        "copies",
    ),
    **dict.fromkeys(("AcceptedDelivery", "pack_accepted", "unpack_accepted"), "deliveries"),
    **dict.fromkeys(
        (
            "PEER_PROTOCOL",
            "PeerHello",
            "pack_clock_answer",
            "pack_clock_question",
            "pack_hello",
            "pack_peer_message",
            "unpack_clock_answer",
            "unpack_hello",
            "unpack_peer_message",
        ),
        "peers",
    ),
}


def __getattr__(name: str) -> object:
    """Import the modules of masters on first use."""
    if name not in _OF_MASTERS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    found = getattr(import_module(f"{__name__}.{_OF_MASTERS[name]}"), name)
    globals()[name] = found
    return found
