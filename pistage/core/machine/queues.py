"""Stores the settings of queues. Queues without settings have the defaults."""

from __future__ import annotations

from pistage.core import commands as c
from pistage.core.changes import QueueChanged, QueueSettings
from pistage.core.machine.masters import has_allow_list
from pistage.core.machine.outcome import Transaction
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

# ?1 to ?5 are the new values of the five listed columns. If ?5 is NULL, an existing queue keeps its `allows_untrusted`,
# and a new queue does not allow untrusted runs.
_PUT = """
INSERT INTO queue (name, priority, run_limit, placing, allows_untrusted) VALUES (?1, ?2, ?3, ?4, COALESCE(?5, 0))
ON CONFLICT (name) DO UPDATE
SET priority = excluded.priority, run_limit = excluded.run_limit, placing = excluded.placing,
  allows_untrusted = COALESCE(?5, allows_untrusted)
"""


def carry_out(tx: Transaction, command: c.QueueCommand) -> dict[str, object]:
    """Change the settings of a queue, or reset them."""
    return _put(tx, command) if isinstance(command, c.PutQueue) else _delete(tx, command)


def _put(tx: Transaction, command: c.PutQueue) -> dict[str, object]:
    """Change the settings of a queue. Runs that have started are not affected."""
    queue = command.queue
    # Older masters let untrusted runs use every queue. The setting is honored only once all masters are upgraded.
    allows_untrusted = command.allows_untrusted if has_allow_list(tx.db) else True
    tx.db.execute(_PUT, (queue.name, queue.priority, queue.limit, queue.placing, allows_untrusted))
    tx.changes.append(QueueChanged(queue))
    return {}


def _delete(tx: Transaction, command: c.DeleteQueue) -> dict[str, object]:
    """Reset a queue to its defaults. Its runs stay."""
    if tx.db.execute("DELETE FROM queue WHERE name = ?", (command.name,)).rowcount == 0:
        raise PistageError(
            Code.NOT_FOUND, f"nothing was said about a queue {stable_repr(command.name)}", hint="see pistage queue ls"
        )
    tx.changes.append(QueueChanged(QueueSettings(name=command.name)))
    return {}
