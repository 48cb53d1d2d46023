"""All values that leave a process: messages between agents and masters, between masters, and commands in the Raft log.

`session` has the protocol of agents, `peers` and `copies` those between masters, `entries` the commands. Only what
agents need is imported here. Field order, names and tags are fixed: other versions of the program read them.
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
