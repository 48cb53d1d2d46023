"""The replicated state machine, which applies Raft commands to the SQLite state database.

Only `apply(db, index, command)` writes the tables of `schema.sql`. It dispatches each command to the module for its
subject, which collects side effects in a `Transaction` (see `outcome`). The same commands in the same order produce the
same tables on every master, because all times and random values are part of the command. An invalid command returns an
error and changes nothing. Any other exception is a bug, and the process must exit without committing.

Masters compare a digest of all results. Before command version 7 it includes error messages, and reasons are stored as
sentences. Released strings must therefore not change, including those of functions in other packages that a command
calls. A new reason is a `ReasonCode`. See docs/reference/reasons.md.
"""

from pistage.core.machine.apply import apply
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.masters import command_version, delete_former_masters
from pistage.core.machine.meta import Position, applied_index, position, set_position
from pistage.core.machine.outcome import (
    AccessChange,
    CancelAttempt,
    Effect,
    Outcome,
    ReleaseRun,
    SeekOtherAgent,
    SendAssignment,
    SendHoldOutcome,
)
from pistage.core.machine.source_redaction import SOURCE_COLUMNS, log_forgotten_to
from pistage.core.machine.tables import SCHEMA, create_tables
