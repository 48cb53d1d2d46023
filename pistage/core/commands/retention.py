"""Raft commands for the retention of finished runs and their logs: limits, pinning, archiving and deletion."""

from __future__ import annotations

from pistage.core.field_versions import CreateKey
from pistage.core.retention import Drop, Retention
from pistage.value import Tagged


class PinRun(Tagged, tag="pin_run"):
    """Exempt a run's logs from retention (`is_pinned`), or remove the exemption."""

    at: int = 0
    run_id: str
    is_pinned: bool
    owner: str


class PutRetention(Tagged, tag="put_retention"):
    """Set a pipeline's retention policy. The `name` "*" sets the default for pipelines without their own policy."""

    at: int = 0
    project: str
    name: str
    retention: Retention
    create_key: CreateKey = ""


class DeleteRetention(Tagged, tag="delete_retention"):
    """Reset a pipeline to the default retention policy."""

    at: int = 0
    project: str
    name: str


class DropOutput(Tagged, tag="drop_output"):
    """Delete the logs of up to `retention.DROPS_MAX` runs on every master.

    Runs are skipped if they are unfinished or pinned, or if a retry still shows their logs.
    """

    at: int = 0
    drops: tuple[Drop, ...]


class ArchiveOutput(Tagged, tag="archive_output"):
    """Record that all logs of the runs in `run_ids` have been copied to the object store at `url`.

    `place` is the location of the logs within each run's archive directory. A command lists at most
    `retention.DROPS_MAX` runs. A run that is already archived retains its earlier location, because files on the
    masters may point to that location.
    """

    at: int = 0
    run_ids: tuple[str, ...]
    url: str
    place: str


class ForgetArchive(Tagged, tag="forget_archive"):
    """Record that the archive has no logs of these runs any more."""

    at: int = 0
    run_ids: tuple[str, ...]


class RemoveRuns(Tagged, tag="remove_runs", since=2):
    """Delete finished runs and their logs. Run numbers are not reused.

    Takes at most `retention.REMOVALS_MAX` runs. Each can be rejected individually, and the result lists the reasons.
    """

    at: int = 0
    removals: tuple[Drop, ...]
    owner: str


class CompactRuns(Tagged, tag="compact_runs", since=6):
    """Store the details of finished runs in a compressed form. Every request still gets the same response."""

    at: int = 0
    run_ids: tuple[str, ...]


RetentionCommand = (
    PinRun | PutRetention | DeleteRetention | DropOutput | ArchiveOutput | ForgetArchive | RemoveRuns | CompactRuns
)
