"""Crontab expressions: parsing, and the instants at which they fire in a time zone.

`parse_cron` and `zone_named` check their text; `next_after`, `times_between` and `last_between` compute times. The
results depend on the arguments and the IANA database alone: nothing here reads a clock.
"""

from pistage.core.cron.expressions import Cron, CronError, Dialect
from pistage.core.cron.fire_times import last_between, next_after, times_between
from pistage.core.cron.parsing import parse_cron
from pistage.core.cron.schedules import CatchUp, Due, Missed, Overlap, Schedule, Timer
from pistage.core.cron.step_warnings import CronRemark, remarks_on
from pistage.core.cron.zones import zone_named
