"""Queries about a restore from backup that an administrator has not confirmed yet.

Until the restore is confirmed, nothing is deleted based on the restored state.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core.machine.cluster.restores import RestoreMark
from pistage.core.machine.meta import COUNTED_FROM, RESTORE
from pistage.master.state.database import Reader, Snapshot

#: The explanation for an administrator who is waiting for something to be deleted.
CONFIRM: Final = "retention is suspended until `pistage cluster confirm`"


async def unconfirmed_restore(reader: Reader) -> RestoreMark | None:
    """Return the details of a restore from backup, or of a recovery, that still awaits an administrator's confirmation.

    Return None if there is none.
    """
    async with reader.single() as snapshot:
        text = await snapshot.value("SELECT value FROM meta WHERE key = ?", (RESTORE,))
    mark: RestoreMark | None = None if text is None else codec.from_json(RestoreMark, text)
    return mark


async def counted_from(snapshot: Snapshot) -> int:
    """Return the number from which new runs and versions are counted since the last restore from backup.

    The result is 0 if the cluster was never restored.
    """
    return int(await snapshot.value("SELECT value FROM meta WHERE key = ?", (COUNTED_FROM,)) or 0)
