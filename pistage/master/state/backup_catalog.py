"""The catalog of a backup: a SQLite database that locates each run's logs and each content block in the packs.

- A *pack* is a tar file of the backup.
- A *member* is the range of a pack that holds one run's logs or one block.
- An *item* is something that the cluster's state refers to: a run, or the bundle of an artifact.
- A *part* records that an item needs a member. A run needs its logs, and a bundle needs each of its blocks, which other
  bundles may share.

A member that no item needs is pruned, and a pack with too much unused space is rewritten.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from pistage.master.state.directories import read_only_uri
from pistage.value import Frozen

#: Each pack is verified once in this many backups.
CHECK_PERIOD: Final = 30
_SCHEMA: Final = """
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS pack (
  id INTEGER PRIMARY KEY AUTOINCREMENT,
  size INTEGER NOT NULL DEFAULT 0,
  mtime_ns INTEGER NOT NULL DEFAULT 0,
  due_in INTEGER NOT NULL DEFAULT 0, -- the number of backups until the next check
  is_checked INTEGER NOT NULL DEFAULT 0 -- 1: the current backup has checked it
);
-- The tar entries of one run or one block.
CREATE TABLE IF NOT EXISTS member (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE, -- the id of the run, or the SHA-256 of the block
  pack INTEGER NOT NULL,
  start INTEGER NOT NULL,
  size INTEGER NOT NULL, -- without the padding of the last entry
  crc32 INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS member_by_pack ON member (pack, start, size);
-- A run or an artifact's bundle that the state refers to.
CREATE TABLE IF NOT EXISTS item (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE,
  is_run INTEGER NOT NULL,
  finished_at INTEGER, -- a run that was unfinished in a restored state finishes again, with other logs
  is_complete INTEGER NOT NULL DEFAULT 0 -- 1: verified and final, so later backups skip it
);
CREATE INDEX IF NOT EXISTS item_pending ON item (is_run) WHERE NOT is_complete;
CREATE TABLE IF NOT EXISTS part (
  item INTEGER NOT NULL REFERENCES item ON DELETE CASCADE,
  member INTEGER NOT NULL REFERENCES member ON DELETE CASCADE,
  PRIMARY KEY (item, member)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS part_by_member ON part (member);
"""
# Makes the items match the attached database `state`, in three statements:
# 1. Delete each item that is neither the bundle of an artifact nor a run that still has logs.
# 2. Add the new bundles. SQLite needs `WHERE true` to parse ON CONFLICT after a SELECT.
# 3. Add the new runs that have logs. A known run whose end time has changed becomes incomplete again.
_FOLLOW_STATE: Final = """
BEGIN;
DELETE FROM item WHERE name IN (
  SELECT name FROM item EXCEPT SELECT bundle FROM state.artifact
  EXCEPT SELECT id FROM state.run WHERE output_dropped_at IS NULL ORDER BY 1);
INSERT INTO item (name, is_run) SELECT bundle, 0 FROM state.artifact WHERE true ORDER BY bundle ON CONFLICT DO NOTHING;
INSERT INTO item (name, is_run, finished_at) SELECT id, 1, finished_at FROM state.run WHERE output_dropped_at IS NULL
ON CONFLICT (name) DO UPDATE SET finished_at = excluded.finished_at, is_complete = 0
WHERE finished_at IS NOT excluded.finished_at;
COMMIT;
DETACH state;
"""
_MEMBER: Final = "SELECT name, pack, start, size, crc32 FROM member"
_PUT: Final = """
INSERT INTO member (name, pack, start, size, crc32) VALUES (?, ?, ?, ?, ?) ON CONFLICT (name)
DO UPDATE SET pack = excluded.pack, start = excluded.start, size = excluded.size, crc32 = excluded.crc32
"""
# Adds the part that links an item and a member, given their names.
_ATTACH: Final = """
INSERT OR IGNORE INTO part SELECT item.id, member.id FROM item, member WHERE item.name = ? AND member.name = ?
"""
# Marks as incomplete the items that need the member with the given name.
_REOPEN: Final = """
UPDATE item SET is_complete = 0 WHERE id IN (SELECT item FROM part JOIN member ON member.id = member WHERE name = ?)
"""
# Selects the packs to rewrite: those with too much unused space, and those without members.
# - The used space is the total size of the members, each rounded up to 512 bytes, because tar pads its entries.
# - The available space is the pack's size without the 1,024 zeros at the end of a tar file.
# A pack that was just checked must use all of the available space. Any other pack must use at least half.
_WASTEFUL: Final = """
SELECT id FROM pack
WHERE (SELECT TOTAL((member.size + 511) / 512 * 512) FROM member WHERE member.pack = pack.id)
    < (size - 1024) * CASE WHEN is_checked THEN 1 ELSE 0.5 END
  OR NOT EXISTS (SELECT 1 FROM member WHERE pack = pack.id)
ORDER BY id
"""


class PackMember(Frozen, kw_only=False):
    """The location and checksum of a run's logs or of a content block in a pack."""

    name: str
    pack: int
    start: int
    size: int
    crc32: int


def find_member(db: sqlite3.Connection, name: str) -> PackMember | None:
    """Look up a run id or the hexadecimal digest of a block in the catalog `db`."""
    row = db.execute(f"{_MEMBER} WHERE name = ?", (name,)).fetchone()
    return None if row is None else PackMember(*row)


class BackupCatalog:
    """The catalog of the backup that is being written. Changes are lost unless `db` is committed."""

    def __init__(self, path: Path) -> None:
        self.db = sqlite3.connect(path.absolute().as_uri(), uri=True)
        self.db.executescript(_SCHEMA)

    def follow_state(self, snapshot: Path) -> None:
        """Add the runs and bundles that are new in the state `snapshot` as items, and remove those that are gone."""
        self.db.commit()
        self.db.execute("ATTACH ? AS state", (f"{read_only_uri(snapshot)}&immutable=1",))
        self.db.executescript(_FOLLOW_STATE)

    def pending(self, *, is_run: bool) -> Iterator[tuple[str, int, int]]:
        """Yield the name of each incomplete run or bundle, how many came before it, and their total."""
        from_pending = "FROM item WHERE NOT is_complete AND is_run = ?"
        (total,) = self.db.execute(f"SELECT COUNT(*) {from_pending}", (is_run,)).fetchone()
        last_id = 0
        # Each item gets a query of its own, so that no cursor is open while the caller changes the catalog.
        for done in range(total):
            sql = f"SELECT id, name {from_pending} AND id > ? ORDER BY id LIMIT 1"
            last_id, name = self.db.execute(sql, (is_run, last_id)).fetchone()
            yield name, done, total

    def complete(self, item: str) -> None:
        """Let later backups skip an item, unless it is an unfinished run."""
        # The new value is true for a bundle (`NOT is_run`), and for a run that has finished.
        self.db.execute("UPDATE item SET is_complete = NOT is_run OR finished_at IS NOT NULL WHERE name = ?", (item,))

    def count_runs(self) -> int:
        """Count the runs whose logs the packs hold."""
        return int(self.db.execute("SELECT COUNT(*) FROM item JOIN part ON part.item = id WHERE is_run").fetchone()[0])

    def put(self, member: PackMember) -> None:
        """Add a member, or record its new location."""
        self.db.execute(_PUT, (member.name, member.pack, member.start, member.size, member.crc32))

    def attach(self, item: str, member: str) -> None:
        """Record that an item needs a member."""
        self.db.execute(_ATTACH, (item, member))

    def remove(self, member: str) -> None:
        """Remove a member, and mark the items that need it as incomplete."""
        self.db.execute(_REOPEN, (member,))
        self.db.execute("DELETE FROM member WHERE name = ?", (member,))

    def members_of(self, pack: int) -> list[PackMember]:
        return [PackMember(*row) for row in self.db.execute(f"{_MEMBER} WHERE pack = ? ORDER BY start", (pack,))]

    def packs(self) -> list[tuple[int, int, int, bool]]:
        """Return the id, size and modification time of each pack, and whether its check is due."""
        return self.db.execute("SELECT id, size, mtime_ns, due_in <= 0 FROM pack ORDER BY id").fetchall()

    def add_pack(self) -> int:
        """Add a pack, and return its id.

        Consecutive packs get their first check in different backups, so that no single backup has to check them all.
        """
        pack: int = self.db.execute("INSERT INTO pack DEFAULT VALUES").lastrowid or 0
        self.db.execute("UPDATE pack SET due_in = ? WHERE id = ?", (CHECK_PERIOD - pack % CHECK_PERIOD, pack))
        return pack

    def record_file(self, pack: int, size: int, mtime_ns: int) -> None:
        self.db.execute("UPDATE pack SET size = ?, mtime_ns = ? WHERE id = ?", (size, mtime_ns, pack))

    def record_check(self, pack: int) -> None:
        self.db.execute("UPDATE pack SET is_checked = 1, due_in = ? WHERE id = ?", (CHECK_PERIOD, pack))

    def prune(self) -> list[int]:
        """Remove the members that no item needs, and return the packs to rewrite.

        These are the packs that are more than half unused, and those with any unused data that were just checked.
        """
        self.db.execute("DELETE FROM member WHERE NOT EXISTS (SELECT 1 FROM part WHERE part.member = member.id)")
        return [pack for (pack,) in self.db.execute(_WASTEFUL)]

    def remove_pack(self, pack: int) -> None:
        self.db.execute("DELETE FROM pack WHERE id = ?", (pack,))

    def finish(self) -> None:
        """End this backup: bring each pack's next check one backup closer, and commit."""
        self.db.execute("UPDATE pack SET is_checked = 0, due_in = due_in - 1")
        self.db.commit()
