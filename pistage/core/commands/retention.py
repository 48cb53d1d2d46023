"""Commands about the retention of ended runs and their output: limits, pins, drops, archives and removals."""

from __future__ import annotations

from pistage.core.retention import Drop, Retention
from pistage.value import Tagged


class PinRun(Tagged, tag="pin_run"):
    """Exempt the output of a run from retention (`is_pinned`), or apply retention to it again."""

    at: int = 0
    run_id: str
    is_pinned: bool
    owner: str


class PutRetention(Tagged, tag="put_retention"):
    """Set the retention of a pipeline; the `name` "*" is for all pipelines without one of their own."""

    at: int = 0
    project: str
    name: str
    retention: Retention


class DeleteRetention(Tagged, tag="delete_retention"):
    """Reset a pipeline to the retention that applies to all."""

    at: int = 0
    project: str
    name: str


class DropOutput(Tagged, tag="drop_output"):
    """Drop the output of runs on every master. Runs that are not over, are pinned, or are shown by a retry are skipped.

    At most `retention.DROPS_MAX` runs.
    """

    at: int = 0
    drops: tuple[Drop, ...]


class ArchiveOutput(Tagged, tag="archive_output"):
    """Record that all output of these runs is in the archive at `url`; at most `retention.DROPS_MAX` runs.

    `place` is the location within the directory of each run. A run that is in an archive already stays there, since
    files may refer to it.
    """

    at: int = 0
    run_ids: tuple[str, ...]
    url: str
    place: str


class ForgetArchive(Tagged, tag="forget_archive"):
    """Record that no output of these runs is in an archive any more."""

    at: int = 0
    run_ids: tuple[str, ...]


class RemoveRuns(Tagged, tag="remove_runs", since=2):
    """Remove ended runs with their output. Their numbers are not used again.

    At most `retention.REMOVALS_MAX` runs, each of which may be refused on its own; the answer has the reasons.
    """

    at: int = 0
    removals: tuple[Drop, ...]
    owner: str


RetentionCommand = PinRun | PutRetention | DeleteRetention | DropOutput | ArchiveOutput | ForgetArchive | RemoveRuns
