"""The wire formats: messages between agents and masters, messages between masters, and commands in the Raft log.

`session` defines the agent protocol, `peers` and `log_replication` the protocols between masters, and `entries` the
encoding of commands. The other modules define smaller requests and shared formats. Only what agents need is imported
here. Field order, names and tags are fixed, because other versions of Pistage read them. See
docs/internals/decisions/0008-leases-and-the-agents-journal.md and docs/internals/decisions/0005-raft-cluster.md.
"""

from pistage.wire.clock import now_ms
from pistage.wire.codecs import Codec
from pistage.wire.codecs import available as available_codecs
from pistage.wire.packing import continue_ids_after, new_id, pack_value, unpack_value
from pistage.wire.session import (
    PROTOCOL,
    STARTING,
    STOPPING,
    AgentHeartbeat,
    AskImages,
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
    ImageIds,
    Leaving,
    OpenShell,
    OutputAck,
    OutputFrame,
    OutputGap,
    OutputRefused,
    Recall,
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
