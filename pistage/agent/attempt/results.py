"""Builds the results of steps and attempts, with reasons written for the pipeline's author."""

from __future__ import annotations

import signal
from collections.abc import Iterable

from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import Exit
from pistage.core import limits
from pistage.core.model import Result, State
from pistage.core.plans.plan import Context, FailureClass, Service, When
from pistage.value import replace

_ENDS_NO_PROCESS = {"SIGCHLD", "SIGCONT", "SIGSTOP", "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGURG", "SIGWINCH"}


def result_of(ended: Exit, context: Context | Service) -> Result:
    """Convert the exit status of a step's last command into the step's result."""
    if ended.code == 0:
        return Result(state=State.SUCCEEDED, exit_code=0)
    if ended.is_oom:
        limit = context.resources.memory_bytes
        amount = f" of {limit / limits.MIB:g} MiB" if limit else ""
        reason = f"killed for using more memory than its limit{amount}"
        if ended.code != 128 + signal.SIGKILL:
            reason = f"ended with exit code {ended.code} after one of its processes was {reason}"
        return Result(state=State.FAILED, failure=FailureClass.OOM, exit_code=ended.code, reason=reason)
    reason = f"the command ended with exit code {ended.code}"
    if (name := _signal_name(ended.code)) is not None:
        # Shells and engines report a signal as 128 + n, but a program may also exit with that code, so it is ambiguous.
        reason += f", which may mean signal {ended.code - 128} ({name})"
    return Result(state=State.FAILED, failure=FailureClass.FAILURE, exit_code=ended.code, reason=reason)


def _signal_name(code: int) -> str | None:
    try:
        name = signal.Signals(code - 128).name
    except ValueError:
        return None
    return None if name in _ENDS_NO_PROCESS else name


def failed(failure: FailureClass, reason: str, exit_code: int | None = None) -> Result:
    """Build the result of a failed or lost step or attempt."""
    state = State.LOST if failure is FailureClass.LOST else State.FAILED
    return Result(state=state, failure=failure, exit_code=exit_code, reason=reason[: limits.REASON_CHARS_MAX])


def with_complaints(result: Result, complaints: Iterable[str]) -> Result:
    """Return `result` with more error messages, such as those of failed service containers, appended to its `reason`
    text.

    Duplicates are skipped.
    """
    reasons = [result.reason, *(complaint for complaint in complaints if complaint not in result.reason)]
    return replace(result, reason="; ".join(filter(None, reasons))[: limits.REASON_CHARS_MAX])


def skipped(reason: str) -> Result:
    """Build the result of a skipped step."""
    return Result(state=State.SKIPPED, reason=reason[: limits.REASON_CHARS_MAX])


def unmet_condition_reason(when: When, *, has_failed: bool) -> str | None:
    """Return why a step with the condition `when` is skipped, or None if it runs."""
    match when:
        case When.SUCCESS if has_failed:
            return "an earlier step failed"
        case When.FAILURE if not has_failed:
            return "no earlier step failed"
        case _:
            return None


def masked(result: Result, masks: Masks) -> Result:
    """Mask secrets in the result's reason, which may quote a command that failed to start or a service's log."""
    if not masks or not result.reason:
        return result
    is_cut = len(result.reason) >= limits.REASON_CHARS_MAX
    return replace(result, reason=masks.in_text(result.reason, is_cut=is_cut))


def seconds(amount: float) -> str:
    """Format a duration for messages, as in "30 s"."""
    return f"{amount:g} s"
