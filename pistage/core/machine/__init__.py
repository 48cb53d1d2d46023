"""The replicated state machine. Only `apply(db, index, command)` writes its tables.

It is deterministic: the same commands in the same order give the same tables on every master, since everything that
depends on time or random numbers is in the command. A command that cannot be carried out is answered with an error and
changes nothing. Any other exception is a bug, and the process must stop without committing.

Masters compare a digest of all answers, including the messages of errors, and some reasons are stored in the tables. So
the texts in this package must stay the same for as long as masters of both versions may run in one cluster.
"""

from pistage.core.machine.apply import apply
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.masters import command_version, forget_all_but
from pistage.core.machine.meta import Position, applied_index, position, set_position
from pistage.core.machine.outcome import (
    AccessChange,
    CancelAttempt,
    Effect,
    Outcome,
    ReleaseRun,
    SeekPlace,
    SendAssignment,
    SendHoldOutcome,
)
from pistage.core.machine.source_redaction import TEXTS, log_forgotten_to
from pistage.core.machine.tables import SCHEMA, create_tables
