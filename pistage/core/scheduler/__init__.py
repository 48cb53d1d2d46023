"""The scheduler: `decide(view, now)` places waiting tasks on agents, an `Explainer` says why a task waits.

Both depend only on the view and the given time: nothing here reads a clock, a disk or a socket.
"""

from pistage.core.scheduler.decision import PLACED_AT_ONCE_MAX, Decision, Placement, decide
from pistage.core.scheduler.explanation import Explainer, Explanation
from pistage.core.scheduler.view import View
