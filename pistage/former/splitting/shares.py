"""The agent's record of a test runner's summary."""

from collections.abc import Iterator
from contextlib import contextmanager

from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.journal.entries import JournalEntry
from pistage.core import codec
from pistage.core.plans.plan import Step
from pistage.former.splitting.runner_summaries import RunnerOutput, RunnerSummary
from pistage.value import replace


@contextmanager
def watching_runner(entry: JournalEntry, step: Step, output: StepOutput) -> Iterator[None]:
    """Record the test runner's summary from the output of the step that runs in this context, for `retry: failed`."""
    if (split := entry.assign.task.split) is None or step.id != split.retried_step:
        yield
        return
    runner = RunnerOutput()
    output.on_output = runner.feed
    yield
    summary = replace(runner.summary, tests=None) if output.has_gaps or output.is_cut_off else runner.summary
    entry.write("runner-summary", codec.to_jsonable(RunnerSummary, summary))
