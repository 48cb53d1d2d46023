"""A sans-I/O implementation of the Raft consensus algorithm for opaque payloads.

`Node.step(event)` takes one of the `events` and returns the `actions` to execute. The core is deterministic: it has no
clock, socket, disk, thread or randomness of its own. `node` dispatches to `election`, `leader`, `replication`, `reads`,
`membership`, `transfer` and `snapshots`, which all operate on `state`. `pistage.master.consensus` is the production
driver. See docs/internals/decisions/0005-raft-cluster.md.

Section numbers in comments refer to "In Search of an Understandable Consensus Algorithm" (the paper) and "Consensus:
Bridging Theory and Practice" (Ongaro's dissertation).

**Writing a driver.** One loop owns the node, and nothing else may call it. Each iteration has three stages.

**1. Pass events to `step`.** Drain the received messages before passing a `Tick`, because after a stall, unread
responses could otherwise cause a needless election. Pass one `Tick` regardless of how many were missed. Pass all
waiting proposals as one `Propose`, which costs one write and one message per follower.

**2. Execute the actions in order.** A `Persist` always precedes the other actions of its step.

- `Persist`: queue it for the disk thread. That thread writes everything that is queued, in order and in one
  transaction, and syncs. One `Durable` for the latest write is then enough. If the disk is full, report
  `DiskFault(full)` and retry the same write while later ones wait. For any other failure, report `DiskFault(failed)`
  and never write again in this process.
- `Send`: with `after_seq`, hold the message until that write is durable. Otherwise send it at once, bypassing the disk
  queue. Messages may be lost, delayed, duplicated and reordered, but not altered.
- `Apply`: queue it for the state machine's thread. Apply every entry in order and exactly once, in the same transaction
  that stores its index. This includes `config` and `noop` entries: they advance the index, and the state must store the
  membership so that snapshots contain it. Then report `Applied` with the state's digest after each entry, computed from
  the previous digest, the entry and its effects. Masters whose states diverge detect this, and one of them stops.
- `Reply`: the proposal is at (`index`, `term`). Keep its caller waiting until the entry at that index is applied.
  Return the outcome if the term matches, and otherwise report that the proposal was lost and can be retried. When
  `RoleChanged` shows that this node has lost leadership, callers may be sent an unknown-outcome error.
- `ReadReady`: wait until the state has reached `index`, then read.
- `InstallSnap`: fetch a snapshot from that node (its latest is fine), verify it, store it alongside the state, and read
  its `Base` from the file itself. Then report `SnapInstalled`. The snapshot is accepted if and only if the resulting
  actions include a `Persist` with `install`. The transaction that empties the log must also make the new state current,
  and every earlier `Apply` must be finished or dropped first. If there is no such `Persist`, remove the files.
- `RoleChanged`: notify the components that wait for a leader or run only on the leader.
- `Fatal`: record the reason and exit the process.

**3. Compact the log.** When the state is durable through some index (after a checkpoint), pass `Compact` with a
somewhat lower index, so that a follower that was briefly away needs no snapshot.

**Starting.** Read the hard state, the base and the entries from the log, and the applied index and its digest from the
state. `Node` rejects a state and a log that do not belong together. Nothing else is persisted, and the commit index is
learned again. The core does not repair disk corruption, such as a broken checksum chain or a log that ends before a
write known to be durable. Such a node must be removed and rejoin as a learner under a new id, because a voter that has
lost its vote may vote twice. The same applies after a `Fatal` with `is_state_damaged`: never start the node on that
state again.

**Guarantees**, provided that writes are durable when `Durable` is reported:

- There is at most one leader per term.
- A committed entry is never lost or replaced.
- `Apply` delivers the same sequence of entries on every node.
- A `ReadReady` index is at or after every entry that was applied on any node before the `Read`.

Without a working majority, the cluster makes no progress, but these guarantees still hold.
"""

from pistage.raft.actions import (
    Action,
    Apply,
    Fatal,
    HardState,
    InstallSnap,
    Persist,
    ReadReady,
    Refusal,
    Reply,
    RoleChanged,
    RoleName,
    Send,
)
from pistage.raft.events import (
    Applied,
    Compact,
    Conf,
    DiskFault,
    Durable,
    Event,
    FaultKind,
    Propose,
    Read,
    Recv,
    SnapFailed,
    SnapInstalled,
    Tick,
    Transfer,
)
from pistage.raft.log import Base
from pistage.raft.messages import MESSAGE_KINDS, Append, Entry, EntryKind, Message
from pistage.raft.node import Node
from pistage.raft.quorum import Change, ChangeKind, Membership
from pistage.raft.settings import RaftSettings
