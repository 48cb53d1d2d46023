"""Words the reason why a pending task waits, for `pistage why`, if the cause is reuse, a matrix or a call.

`why_facts` defines matrices and calls. A call with a matrix runs several copies of its pipeline, called *items*. These
columns of a task's row matter here:

- `legs_open` counts the unfinished jobs of a matrix, and `legs_max` is how many jobs or items may run at once.
- `reuse_state` is "due" while the leader has to look for an earlier result.
- `late_state` is "waiting" for an item that has not had its turn yet.
- `is_held` says that the run waits for its concurrency group.
"""

from __future__ import annotations

from sqlite3 import Row

from pistage.core.machine.runs.calls import CallKind
from pistage.core.model import State
from pistage.core.reason_sentences import sentence_of
from pistage.master.api.runs.why_facts import RunFacts, is_open_call
from pistage.master.api.views import runs


def pending_reason(row: Row, facts: RunFacts) -> str:
    """Return a reason such as "waits for the approval of its matrix", or "" if none of these causes applies."""
    if row["state"] != State.PENDING:
        return ""
    if row["reuse_state"] == "due":
        return "waits for its concurrency group" if row["is_held"] else "the leader is checking for an earlier result"
    if is_open_call(row):
        return _wait_for_members(row, facts)
    return _wait_in_matrix(row, facts) or wait_in_call(row, facts)


def wait_in_call(row: Row, facts: RunFacts) -> str:
    """Explain how a call holds back a pending task or item. Return "" if it does not."""
    if row["state"] != State.PENDING:
        return ""
    call = facts.tasks.get(row["call_of"])
    if call is None:
        return ""
    if not is_open_call(call):
        # The call may itself be held back by an outer call. That is then the real cause.
        return wait_in_call(call, facts) or f"waits for the call {call['name']!r} to start"
    if call["call_kind"] == CallKind.ITEMS and row["late_state"] == "waiting":
        return f"waits for other items of {call['name']!r}: at most {call['legs_max']} run at one time"
    return ""


def _wait_for_members(call: Row, facts: RunFacts) -> str:
    """Say how many members of a started call are unfinished, as in "3 of its items have not finished"."""
    count = facts.unfinished[call["position"]]
    most = call["legs_max"]
    is_limited = call["call_kind"] == CallKind.ITEMS and count > most
    limit = f"; at most {most} run at one time" if is_limited else ""
    return f"{count} of its {call['call_kind']} {'has' if count == 1 else 'have'} not finished{limit}"


def _wait_in_matrix(row: Row, facts: RunFacts) -> str:
    """Explain what a pending matrix job, or a pending matrix, waits for. Return "" for any other task."""
    if runs.is_waiting(facts.approvals.get(row["leg_of"])):
        return "waits for the approval of its matrix"
    if matrix := facts.tasks.get(row["leg_of"]):
        if matrix["reason"]:
            return f"its matrix {sentence_of(matrix['reason'])}"  # the matrix waits for its environment
        return f"waits for other matrix jobs: at most {matrix['legs_max']} run at one time"
    # The task is not a matrix job, but it may be a matrix itself.
    return f"{row['legs_open']} of its matrix jobs have not finished" if row["legs_open"] else ""
