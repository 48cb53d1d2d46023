"""The scheduler: `decide(view, now)` places queued tasks on agents, and `Explainer` reports why a task is waiting.

Both depend only on the `View` and the given time; nothing here reads a clock, a disk or a socket. `view` follows the
replicated state. It organizes tasks with `task_queues` and `shapes`, and agents with `fleet` and `agents`. `projects`
and `quota_waits` enforce quotas, `recalls` moves stuck attempts, and `demand` counts tasks for autoscalers. `hints`
derives tie-breakers from earlier runs. `decision` runs a pass in the order of `turns`, and `reservations` keeps large
tasks from starving. See docs/internals/decisions/0007-scheduling.md.
"""

from pistage.core.scheduler.decision import PLACED_AT_ONCE_MAX, Decision, Placement, decide
from pistage.core.scheduler.explanation import Explainer, Explanation
from pistage.core.scheduler.view import View
