"""Offline recovery of a master's data directory: join a cluster, restore a snapshot, or recover from quorum loss.

No data is deleted: `state.layout` defines which files stay in place and which are moved aside. Every master prepared
here gets a new id, because a voter that came back without its data could vote twice in one Raft term.

Each copy of the state database has a number, its "generation", and the Raft log records which one is current. The
callback `progress(phase, done, total)` reports long work. `done` and `total` are 0 if the amount is unknown.

The step logs are in the directory `OUTPUT`. It also records the "promised term": the Raft term below which this master
rejects replicated logs. A new cluster must start above that term.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from pistage import platforms, raft, wire
from pistage.core import limits, machine
from pistage.core.machine.cluster import restores
from pistage.errors import Code, PistageError
from pistage.file_status import exists, is_file
from pistage.master.consensus.raft_log import Identity, RaftLog
from pistage.master.logs.promised_term import promised_term
from pistage.master.state.checksums import damaged, open_read_only
from pistage.master.state.database import StateDatabase, offline_transaction
from pistage.master.state.directories import locked, sync_directory
from pistage.master.state.layout import MasterPath, OnRepair, find_entries, find_undeclared, state_path
from pistage.master.state.queries import backup_queries
from pistage.master.state.snapshots import copy_state, read_position
from pistage.value import Frozen, replace

#: A pipeline may have had more runs after the snapshot was saved. So that their numbers are not reused, a restore skips
#: `_SKIPPED_MIN` run numbers, plus `_SKIPPED_PER_S` for each second of the snapshot's age.
_SKIPPED_MIN = 10_000
_SKIPPED_PER_S = 10
_COPY_BYTES: Final = 1 << 20
_FIRST_GENERATION: Final = 1
_SHA256_BYTES: Final = 32  # size of the checksum that the API appends to snapshots; smaller than any SQLite page


class GroupDescription(Frozen):
    """The Raft group that a master joins: the group's id, and the URL of each member by id."""

    group_id: str
    members: Mapping[str, str]


class MasterFiles(Frozen):
    """Summary of the Raft log and the matching state database in an undamaged master directory."""

    identity: Identity
    membership: raft.Membership
    masters: Mapping[str, str]  # URL by master id, as recorded in the state
    applied_index: int
    last_index: int
    last_term: int
    term: int
    generation: int


class PreparedMaster(Frozen):
    """A master whose data directory is ready for startup.

    `aside` is the directory that the previous data was moved to.
    """

    identity: Identity
    index: int = 0
    aside: Path | None = None


class RestoreChoices(Frozen):
    """Options for restoring a cluster from a snapshot of its state.

    `is_trial` marks a test restore. If `is_replacing` is set, the data of an existing master in the directory is moved
    aside.

    `skipped_numbers` is how many run numbers to skip, so that new runs do not reuse the numbers of runs that were
    created after the snapshot. If it is None, the amount is estimated.
    """

    is_trial: bool = False
    is_replacing: bool = False
    skipped_numbers: int | None = None


@contextmanager
def hold(data_dir: Path) -> Iterator[None]:
    """Lock a master's data directory for offline changes, until the `with` statement exits.

    Raises PistageError `usage` if the directory contains unrelated files, or `conflict` if a running master has it
    open.
    """
    if undeclared := find_undeclared(data_dir):
        name = undeclared[0].name
        raise PistageError(
            Code.USAGE,
            f"{data_dir} is not the directory of a master: it holds {name}",
            hint=f"give the master's configuration with --config, or its --data-dir; if this is it, move {name} away",
        )
    with locked(data_dir):
        yield


def inspect_directory(data_dir: Path) -> MasterFiles | None:
    """Return a summary of a locked data directory, or None if it is empty.

    Raises PistageError `storage` if its files are damaged.
    """
    path = MasterPath.RAFT_LOG.within(data_dir)
    if not exists(path):
        founder_id = MasterPath.FOUNDER_ID.within(data_dir)  # this file may exist before there is a Raft log
        left = [one for one in find_entries(data_dir, OnRepair.MOVE_ASIDE) if one != founder_id]
        if left:
            raise damaged(path, f"it is missing, but {left[0]} exists")
        return None
    try:
        with closing(RaftLog(path)) as log:
            return _read_files(data_dir, log)
    except (sqlite3.Error, OSError, ValueError, TypeError, KeyError) as error:
        raise damaged(path, str(error)) from None


def _read_files(data_dir: Path, log: RaftLog) -> MasterFiles:
    path = state_path(data_dir, log.generation)
    applied = 0
    masters = dict(log.identity.founders)
    if exists(path):
        with closing(StateDatabase(path)) as state:
            applied = state.position.index
        with closing(open_read_only(path)) as db:
            masters |= backup_queries.master_urls(db)
    elif log.last_index > 0:
        raise damaged(path, "it is missing")
    if not log.base.index <= applied <= log.last_index:
        raise damaged(path, f"it is at index {applied}, but raft.db covers {log.base.index} to {log.last_index}")
    # `log.base` describes the position just before the log's first entry. It applies where the log has no entry.
    membership_changes = [entry for entry in log.entries if entry.kind is raft.EntryKind.CONFIG]
    return MasterFiles(
        identity=log.identity,
        membership=raft.Membership.decode(membership_changes[-1].payload) if membership_changes else log.base.config,
        masters=masters,
        applied_index=applied,
        last_index=log.last_index,
        last_term=log.entries[-1].term if log.entries else log.base.term,
        term=log.hard_state.term,
        generation=log.generation,
    )


# --- join a cluster ---


def join(data_dir: Path, group: GroupDescription, *, is_replaced: bool) -> PreparedMaster:
    """Prepare a data directory for a new master that will join an existing cluster on startup.

    `group` describes that cluster. The caller must have locked the directory with `hold`.

    The files of a previous master are moved aside. An undamaged previous master is treated differently in two cases,
    unless `is_replaced` is set:

    - If it is already prepared to join this cluster (same group id, no members yet), nothing is changed.
    - If it belongs to another cluster, or is still a member of `group`, PistageError `conflict` is raised.
    """
    try:
        files = inspect_directory(data_dir)
    except PistageError as error:
        if error.code is not Code.STORAGE:
            raise
        files = None  # damaged: the new master replaces it
    if files is not None and not is_replaced:
        if files.identity.group_id == group.group_id and not files.membership.members:
            return PreparedMaster(identity=files.identity)
        _refuse_intact_member(data_dir, files, group)
    _delete_leftovers(data_dir)
    aside = _set_aside(data_dir, MasterPath.BEFORE_JOIN)
    identity = Identity(node_id=wire.new_id(), group_id=group.group_id, founders=dict(group.members))
    RaftLog.create(MasterPath.RAFT_LOG.within(data_dir), identity, raft.Base())
    return PreparedMaster(identity=identity, aside=aside)


def _refuse_intact_member(data_dir: Path, files: MasterFiles, group: GroupDescription) -> None:
    """Prevent a join from replacing an undamaged master by accident.

    Raises PistageError `conflict` if the master in the data directory belongs to another cluster, or is still a member
    of `group`, the cluster to join.
    """
    node_id = files.identity.node_id
    if files.identity.group_id != group.group_id:
        raise PistageError(
            Code.CONFLICT,
            f"{data_dir} holds master {node_id} of another cluster, and it is not damaged",
            hint="check peers and data_dir; to leave that cluster for this one, add --replace",
        )
    if node_id in group.members:
        raise PistageError(
            Code.CONFLICT,
            f"{data_dir} holds master {node_id}, which is a member of the cluster and not damaged",
            hint="start it; to rejoin with fresh data anyway, add --replace",
        )


def _delete_leftovers(data_dir: Path) -> None:
    for path in find_entries(data_dir, OnRepair.DELETE):
        shutil.rmtree(path, ignore_errors=True)


def _set_aside(data_dir: Path, into: MasterPath) -> Path | None:
    """Move the previous master's files to a new directory and return its path, or None if there are no files."""
    found = find_entries(data_dir, OnRepair.MOVE_ASIDE)
    if not found:
        return None
    aside = _fresh_directory(data_dir, into)
    for path in found:
        path.rename(aside / path.name)
    sync_directory(aside)
    sync_directory(data_dir)
    return aside


def _fresh_directory(data_dir: Path, entry: MasterPath) -> Path:
    at = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%fZ")
    made = Path(f"{entry.within(data_dir)}-{at}")
    made.mkdir(mode=0o700)
    return made


# --- restore a snapshot ---


def restore(
    data_dir: Path,
    snapshot: Path,
    url: str,
    *,
    check: Callable[[Path], None] = lambda state: None,
    fill: Callable[[sqlite3.Connection], None] = lambda state: None,
    choices: RestoreChoices | None = None,
    progress: Callable[[str, int, int], None] = lambda phase, done, total: None,
) -> PreparedMaster:
    """Prepare a new single-master cluster that starts from the state in `snapshot`. Lock the directory first.

    `check` is called with the path of the unpacked state before anything is changed. If it raises an error, the
    directory is left as it was. `fill` is called next, once the state has this version's tables, to restore the data
    that the tables refer to.

    Raises PistageError `storage` if the snapshot is damaged, or `conflict` if the directory is not empty.
    """
    choices = choices or RestoreChoices()
    left = [*find_entries(data_dir, OnRepair.MOVE_ASIDE), *find_entries(data_dir, OnRepair.KEEP)]
    left += find_undeclared(data_dir)
    if left and not choices.is_replacing:
        raise PistageError(
            Code.CONFLICT,
            f"{data_dir} is not empty: it holds {left[0].name}",
            hint="restore into a new directory, or add --replace to move this data aside; it may be the only copy",
        )
    restoring = MasterPath.RESTORING.within(data_dir)
    states = MasterPath.STATE.within(data_dir)
    # The state is prepared in the directory `restoring`, which is renamed to `states` once it is complete.
    fresh = restoring / state_path(data_dir, _FIRST_GENERATION).relative_to(states)
    _delete_leftovers(data_dir)
    fresh.parent.mkdir(parents=True)
    try:
        _unpack(snapshot, fresh, progress)
        progress("checking the state", 0, 0)
        read_position(fresh)  # raises if the file is not a usable state
        check(fresh)
        with offline_transaction(fresh) as db:
            progress("upgrading the state", 0, 0)
            machine.create_tables(db)
            fill(db)
            # Keep schedules and pushes that have run since the backup from running again, and end old logins.
            restores.avoid_repeats(db, wire.now_ms())
        term = promised_term(MasterPath.OUTPUT.within(data_dir))
        identity, base = _found_new_group(fresh, url, term=term, choices=choices)
        sync_directory(restoring)
        aside = _set_aside(data_dir, MasterPath.BEFORE_RESTORE)
        restoring.rename(states)
        RaftLog.create(MasterPath.RAFT_LOG.within(data_dir), identity, base, term=base.term)
        # The journal only serves to resume an interrupted restore.
        shutil.rmtree(MasterPath.RESTORE_JOURNAL.within(data_dir), ignore_errors=True)
    except (OSError, sqlite3.OperationalError) as error:
        raise PistageError(
            Code.STORAGE, f"cannot restore to {data_dir}: {error}", hint="check its disk, and restore again"
        ) from None
    finally:
        _delete_leftovers(data_dir)
    return PreparedMaster(identity=identity, index=base.index, aside=aside)


def has_checksum(snapshot: Path) -> bool:
    """Return whether a snapshot ends with the checksum that the API appends.

    A plain `state.db` has no checksum, but can be restored too. The size of a SQLite file is a multiple of 512 bytes,
    so any remainder is the checksum.
    """
    try:
        return snapshot.stat().st_size % 512 == _SHA256_BYTES
    except OSError as error:
        raise PistageError(Code.USAGE, f"cannot read {snapshot}: {error.strerror}") from None


def _unpack(snapshot: Path, to: Path, progress: Callable[[str, int, int], None]) -> None:
    """Verify a snapshot and write its state database to the path `to`."""
    progress("copying the state", 0, 0)
    if not has_checksum(snapshot):
        try:
            copy_state(snapshot.absolute(), to)
        except sqlite3.Error as error:
            raise PistageError(Code.STORAGE, f"{snapshot} is not a snapshot: {error}") from None
        return
    digest = hashlib.sha256()
    left = snapshot.stat().st_size - _SHA256_BYTES
    with snapshot.open("rb") as source, to.open("xb") as target:
        while left:
            piece = source.read(min(left, _COPY_BYTES))
            if not piece:
                break
            left -= len(piece)
            digest.update(piece)
            target.write(piece)
            progress("copying the state", target.tell(), target.tell() + left)
        if source.read() != digest.digest():
            raise PistageError(
                Code.STORAGE, f"{snapshot} is damaged: its checksum is wrong", hint="use an older snapshot"
            )
        target.flush()
        platforms.sync_file(target.fileno())
    sync_directory(to.parent)


def _found_new_group(path: Path, url: str, *, term: int, choices: RestoreChoices) -> tuple[Identity, raft.Base]:
    """Convert a restored state database into the initial state of a new single-master cluster.

    `path` is the database file. The new cluster starts with a Raft term above `term`. Returns the new master's
    identity, and the position at which its Raft log starts.
    """
    node_id = wire.new_id()
    config = raft.Membership(voters=(node_id,))
    with offline_transaction(path) as db:
        former = machine.position(db)
        now = max(wire.now_ms(), former.at)
        index = _beyond(former.index, former.at, now)
        term = _beyond(max(former.term, term), former.at, now)
        base = raft.Base(index=index, term=term, config=config)
        machine.set_position(db, replace(former, index=base.index, term=base.term, membership=config.encode().decode()))
        machine.delete_former_masters(db, config.members)
        skipped = choices.skipped_numbers
        if skipped is None:
            skipped = _SKIPPED_MIN + (now - former.at) * _SKIPPED_PER_S // 1000
        mark = restores.RestoreMark(at=now, state_at=former.at, is_trial=choices.is_trial)
        restores.mark_restored(db, mark, skipped=skipped)
        restores.cancel_unfinished(db, index, now)
    path.with_name(f"{path.name}-sums").unlink(missing_ok=True)  # recreated when the state is opened
    with path.open("rb") as file:
        platforms.sync_file(file.fileno())
    sync_directory(path.parent)
    return Identity(node_id=node_id, group_id=wire.new_id(), founders={node_id: url}), base


def _beyond(last: int, then_ms: int, now_ms: int) -> int:
    """Choose a Raft index or term for a restored cluster that the original cluster cannot have reached.

    `last` is the index or term at the time `then_ms`. It is assumed to have grown by at most one per millisecond since.
    The result is also above the current time in milliseconds, so restoring the same backup again, or an older backup,
    gives a still higher result.

    Skipping ahead has two purposes:

    - An index that a client remembers from the original cluster never refers to a different entry in the new one.
    - A master that has kept its step logs refuses logs from terms older than one it has seen. The new term is newer.
    """
    return max(now_ms, last + now_ms - then_ms) + 1


# --- recover from quorum loss ---


def recover(
    data_dir: Path, url: str, progress: Callable[[str, int, int], None] = lambda phase, done, total: None
) -> PreparedMaster:
    """Turn the master in this locked directory into a new single-master cluster.

    Every entry of its Raft log is applied, whether committed or not. Raises PistageError `storage` if its files are
    damaged.
    """
    progress("checking the state", 0, 0)
    files = inspect_directory(data_dir)
    if files is None:
        raise no_master_in(data_dir)
    _delete_leftovers(data_dir)
    generation = files.generation + 1
    states = MasterPath.STATE.within(data_dir)
    former = state_path(data_dir, files.generation)
    path = state_path(data_dir, generation)
    shutil.rmtree(path.parent, ignore_errors=True)
    path.parent.mkdir(parents=True)
    _apply_whole_log(MasterPath.RAFT_LOG.within(data_dir), former, path, progress)
    term = max(files.term, files.last_term, promised_term(MasterPath.OUTPUT.within(data_dir)))
    identity, base = _found_new_group(path, url, term=term, choices=RestoreChoices())
    sync_directory(states)
    aside = _fresh_directory(data_dir, MasterPath.BEFORE_RECOVERY)
    for file in filter(is_file, MasterPath.RAFT_LOG.find(data_dir)):
        os.link(file, aside / file.name)
    sync_directory(aside)
    # This replaces the Raft log atomically: from here on, the directory belongs to the new cluster.
    RaftLog.create(MasterPath.RAFT_LOG.within(data_dir), identity, base, term=base.term, generation=generation)
    # An interrupted recovery may have left several generations of the state database. Move all old ones aside.
    for other in sorted(set(states.iterdir()) - {path.parent}):
        (aside / states.name).mkdir(exist_ok=True)
        other.rename(aside / states.name / other.name)
    sync_directory(states)
    return PreparedMaster(identity=identity, index=base.index, aside=aside)


def _apply_whole_log(log_path: Path, former: Path, path: Path, progress: Callable[[str, int, int], None]) -> None:
    """Copy the state database from `former` to `path`, and apply the remaining Raft log entries to the copy."""
    if exists(former):
        progress("copying the state", 0, 0)
        copy_state(former, path)
    with closing(RaftLog(log_path)) as log, closing(StateDatabase(path)) as state:
        entries = [entry for entry in log.entries if entry.index > state.position.index]
        try:
            for at in range(0, len(entries), limits.APPLY_BATCH_MAX):
                progress("applying the Raft log", at, len(entries))
                state.apply(entries[at : at + limits.APPLY_BATCH_MAX])
        except RuntimeError as error:  # the log has a command from a newer version
            raise PistageError(
                Code.STORAGE, str(error), hint="recover with the newest version of Pistage that ran here"
            ) from None


def no_master_in(data_dir: Path) -> PistageError:
    """Return the error for a data directory that contains no master."""
    return PistageError(
        Code.NOT_FOUND,
        f"{data_dir} has no master state",
        hint="give its configuration with --config, or its --data-dir",
    )
