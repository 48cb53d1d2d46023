"""Cron expressions, schedules and backfills.

`parsing` turns a string into the types of `expressions`, and `step_warnings` flags misleading steps. `local_times`
finds matching wall-clock times, and `fire_times` converts them to instants using `zones`. `schedules` adds catch-up and
jitter. `days`, `timeline` and `backfills` map scheduled times to dates and periods. Results depend only on the
arguments and the IANA database: nothing here reads a clock.

See docs/internals/decisions/0010-schedules.md.
"""

from pistage.core.cron.expressions import Cron, CronError, Dialect
from pistage.core.cron.fire_times import last_between, next_after, times_between
from pistage.core.cron.parsing import parse_cron
from pistage.core.cron.schedules import CatchUp, DueOccurrences, MissedOccurrences, Overlap, Schedule, Timer
from pistage.core.cron.step_warnings import CronStepWarning, cron_step_warnings
from pistage.core.cron.zones import zone_named
