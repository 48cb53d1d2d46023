"""Retains the history of a removed schedule, so that the schedule gets it back if it is added again or was renamed.

For example, renaming the schedule `nightly` to `daily` in a pipeline file removes one schedule and adds another. `keep`
saves the old schedule, `find` recognizes the new schedule as its successor, and `revive` restores its counters. History
is stored by schedule id, so the new schedule takes over the id of the removed one.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from typing import Final

from pistage.core import codec, limits
from pistage.core.cron.schedules import Schedule
from pistage.core.machine.outcome import Transaction
from pistage.value import Frozen

# A pipeline file's top-level `name` line, such as `name: "Nightly"  # comment`. The group is the name without quotes.
_NAME_LINE: Final = re.compile(r"^name:[ \t]*[\"']?(.*?)[\"']?(?:[ \t]+#.*)?[ \t\r]*$\n?", re.MULTILINE)
# The start of a line that does not count when files are compared: an empty line, a comment, or a schedule's time.
_NOT_WORK: Final = re.compile(r"$|#|(?:- )?(?:schedule|cron|timezone):")
_LINES_MAX: Final = 200
# This is stricter than Git's rename detection. After a wrong match, days on which the new schedule never ran would
# look as if they were done.
_SIMILARITY_MIN: Final = 0.75
_HISTORY_TABLES: Final = ("fire", "time_result", "time_follower", "backfill")
_KEEP: Final = """
INSERT INTO former_schedule (id, project, at, identity, created_at, decided_until, retimed_at, results, forgotten_until,
                             paused_reason)
SELECT id, project, ?, ?, created_at, decided_until, retimed_at, results, forgotten_until, paused_reason
FROM schedule WHERE id = ? RETURNING project
"""
_OF_PROJECT: Final = "SELECT id, identity, at FROM former_schedule WHERE project = ? ORDER BY at DESC, id DESC"
# Copies the counters of a removed schedule to its successor. ?1 is the id that both share, and ?2 is the current time.
# - `decided_until` is the time up to which occurrences have been processed. The later of the two values is kept.
# - `retimed_at` is when the cron expression or time zone last changed. It becomes the current time if the current
#   command also removed the old schedule (`at = ?2`).
# - `results` is the number of results in the schedule's history.
# - `forgotten_until` is the time up to which results may have been deleted from that history.
_REVIVE: Final = """
UPDATE schedule SET (created_at, decided_until, retimed_at, results, forgotten_until) = (
  SELECT created_at, MAX(decided_until, schedule.decided_until), IIF(at = ?2, ?2, retimed_at), results, forgotten_until
  FROM former_schedule WHERE id = ?1)
WHERE id = ?1
"""
_DELETE: Final = "DELETE FROM former_schedule WHERE id = ? RETURNING at, paused_reason"


class ScheduleIdentity(Frozen):
    """The properties by which a schedule is recognized after it was renamed or added again.

    `key` distinguishes the schedules of one pipeline. `pipeline` is the pipeline's name, or "" if a repository's
    pipeline file sets no `name`. The last three fields are empty unless the schedule comes from a repository.
    """

    name: str
    key: str
    parameters: str  # digest of the schedule's `with`; equal parameters mean the same work
    pipeline: str
    repository_id: str = ""
    content: str = ""  # digest of the repository's pipeline file, without its `name` line
    # Checksums of that file's lines, ignoring comments and schedule times. For a long file, only the lowest are kept,
    # so that similar files are sampled at mostly the same lines.
    lines: tuple[int, ...] = ()

    def likeness(self, former: ScheduleIdentity, *, is_same_push: bool = False) -> tuple[float, ...] | None:
        """Rate how likely this schedule is to be a new version of the removed schedule `former`.

        Return a tuple that sorts higher for a better match, or None if the two are unrelated. `is_same_push` says that
        the push which adds this schedule also removed `former`.
        """
        same_content = self.content != "" and self.content == former.content
        same_pipeline = self.pipeline != "" and self.pipeline == former.pipeline
        same_name = self.name == former.name
        same_key = self.key == former.key
        same_parameters = self.parameters == former.parameters
        is_same_work = same_content or same_pipeline
        similarity = self._similarity(former) if is_same_push and same_parameters else 0

        if self.repository_id != former.repository_id:  # the repository may have been removed and added again
            is_related = same_name and is_same_work
        else:
            is_renamed = is_same_work and (same_key or same_parameters)
            is_related = same_name or is_renamed or similarity >= _SIMILARITY_MIN
        if not is_related:
            return None
        # The strongest evidence comes first.
        return (same_content, same_name, same_pipeline, similarity, same_key, same_parameters)

    def _similarity(self, former: ScheduleIdentity) -> float:
        """Return the share of lines that the pipeline files of the two schedules have in common, from 0 to 1.

        The result is 0 if both files set `name`, since they are then matched by that name.
        """
        if not self.lines or (self.pipeline and former.pipeline):
            return 0
        return 2 * len({*self.lines} & {*former.lines}) / (len(self.lines) + len(former.lines))


def identity_of(name: str, definition: str, spec: str, repository_id: str | None, source: str) -> ScheduleIdentity:
    """Build the data by which a schedule is recognized when it is removed and added again, possibly under another name.

    The arguments are the columns of the schedule's database row. `spec` is the schedule as JSON, and `source` is the
    text of its pipeline file. For a repository's schedule, `definition` is the JSON list [repository id, file, key].
    For any other schedule, it is the pipeline's name.
    """
    schedule: Schedule | None = codec.from_json_or_none(Schedule, spec)
    parameters = _digest(spec if schedule is None else codec.canonical_json(schedule.parameters))
    if repository_id is None:
        return ScheduleIdentity(name=name, key=name, parameters=parameters, pipeline=definition)
    named = _NAME_LINE.search(source)
    content = _NAME_LINE.sub("", source)
    lines = {zlib.crc32(line.encode()) for line in map(str.strip, content.split("\n")) if not _NOT_WORK.match(line)}
    _repository_id, _file, key = codec.from_json(tuple[str, str, str], definition)
    return ScheduleIdentity(
        name=name,
        key=key,
        parameters=parameters,
        pipeline=named[1] if named else "",
        repository_id=repository_id,
        content=_digest(content) if source else "",
        lines=tuple(sorted(lines)[:_LINES_MAX]),
    )


def keep(tx: Transaction, schedule_id: str) -> None:
    """Save a schedule's history before the schedule is deleted, so that a successor can inherit the history.

    Each project retains the histories of only its most recently deleted schedules.
    """
    sql = "SELECT name, definition, spec, repository_id, source FROM schedule WHERE id = ?"
    identity = codec.to_json(ScheduleIdentity, identity_of(*tx.db.execute(sql, (schedule_id,)).fetchone()))
    ((project,),) = tx.db.execute(_KEEP, (tx.at, identity, schedule_id)).fetchall()
    prune(tx, project, limits.FORMER_SCHEDULES_KEPT)


def find(tx: Transaction, project: str, identity: ScheduleIdentity) -> str | None:
    """Return the id of the removed schedule that best matches a new one, so that the new one can inherit its history.

    Return None if no removed schedule matches. On a tie, the most recently removed one wins.
    """
    likenesses: dict[str, tuple[float, ...]] = {}
    for schedule_id, text, removed_at in tx.db.execute(_OF_PROJECT, (project,)).fetchall():
        former = codec.from_json_or_none(ScheduleIdentity, text)
        if former is None:
            continue
        likeness = identity.likeness(former, is_same_push=removed_at == tx.at)
        if likeness is not None:
            likenesses[schedule_id] = likeness
    return max(likenesses, key=lambda schedule_id: likenesses[schedule_id], default=None)


def revive(tx: Transaction, schedule_id: str) -> str:
    """Copy a removed schedule's counters to the new schedule that inherits its id and history.

    If a paused schedule was only renamed, return the reason for the pause, so that the caller can preserve the pause.
    Otherwise return "". A rename is assumed if the current command also removed the old schedule.
    """
    tx.db.execute(_REVIVE, (schedule_id, tx.at))
    ((removed_at, paused_reason),) = tx.db.execute(_DELETE, (schedule_id,)).fetchall()
    return str(paused_reason) if removed_at == tx.at else ""


def prune(tx: Transaction, project: str, count: int) -> None:
    """Delete the history of a project's removed schedules, except for the latest `count`."""
    for schedule_id, *_ in tx.db.execute(_OF_PROJECT, (project,)).fetchall()[count:]:
        tx.db.execute(_DELETE, (schedule_id,)).fetchall()
        delete_history(tx, schedule_id)


def delete_history(tx: Transaction, schedule_id: str) -> None:
    """Delete a schedule's occurrences, results and backfill."""
    for table in _HISTORY_TABLES:
        tx.db.execute(f"DELETE FROM {table} WHERE schedule_id = ?", (schedule_id,))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
