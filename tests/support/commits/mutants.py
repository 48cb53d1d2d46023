"""Ways to a wrong verdict, put into the program on purpose: the simulator must find every one of them.

The first three are how release 0.3.0 let broken commits be merged. It imports nothing of the program.
"""

from __future__ import annotations

from tests.support.fleet.mutants import Mutant

_RESULTS = "master.state.queries.repositories.result_queries"
_SKIPS = "core.definition.planner.skips"
_CLAIMS = "core.machine.commit_statuses"
_POSTER = "master.repositories.status_poster"


def _mutant(name: str, bug: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, bug, ((f"pistage.{module}", old, new),))


MUTANTS = (
    _mutant(
        "a-skip-is-a-pass",
        "paths compares with the push before, whatever became of that: a reworded red commit is green",
        _RESULTS,
        'has_passed=bool(row["has_passed"])',
        "has_passed=True",
    ),
    _mutant(
        "the-newest-ref-wins",
        "the run of a second branch replaces the failure of the first",
        _CLAIMS,
        "    if not _is_by_ref(tx):\n        _claim_alone",
        "    if True:\n        _claim_alone",
    ),
    _mutant(
        "a-shell-passes",
        "a run that was fixed in a shell posts success",
        "core.repositories.statuses",
        "if run.is_debugged and state is StatusState.SUCCESS:",
        "if False:",
    ),
    _mutant(
        "a-shell-is-relied-on",
        "paths relies on a run that was fixed in a shell",
        _RESULTS,
        "{_COUNTS} AND COALESCE",
        "COALESCE",
    ),
    _mutant(
        "definitions-are-alike",
        "a task whose command has changed is skipped",
        _SKIPS,
        " and last.definitions >= set(fingerprint.definitions)",
        "",
    ),
    _mutant(
        "a-default-hides-a-failure",
        "a task that has failed is skipped by the default of an output",
        _SKIPS,
        "if name in paths or flow.outputs[name]",
        "if name in paths",
    ),
    _mutant(
        "artifacts-are-skipped",
        "a task is skipped although a task that runs begins with its files",
        _SKIPS,
        "passed - needed - flow.all_sources_of(needed)",
        "passed - {one.task for one in plan.fingerprints if one.task not in holding}",
    ),
    _mutant(
        "nothing-is-inherited",
        "a branch does not keep the results that it relies on, and runs them when main moves",
        "core.machine.task_results",
        "for one in skipped])",
        "for one in ()])",
    ),
    _mutant(
        "a-base-is-no-move",
        "a pull request that gets another base does not run again",
        "core.repositories.comparison",
        "now.base != base",
        "False",
    ),
    _mutant(
        "a-retry-of-the-old-base-counts",
        "the retry of a run for another base replaces the status",
        _CLAIMS,
        "WHERE NOT :is_retry OR base = :base",
        "",
    ),
    _mutant(
        "a-push-covers-all",
        "the tasks for pull requests do not run if the push has a run",
        "master.repositories.event_runs",
        "other.selected_steps <= plan.selected_steps",
        "True",
    ),
    _mutant(
        "a-fork-never-counts",
        "any trusted run of its commit hides the failure of a fork",
        "master.state.queries.repositories.status_queries",
        "    return not left\n",
        "    return True\n",
    ),
    _mutant(
        "a-removal-forgives",
        "to remove a failed run takes back its failure",
        _CLAIMS,
        '"forgets_failures": not _is_by_ref(tx)',
        '"forgets_failures": True',
    ),
    _mutant(
        "successes-come-first",
        "GitLab gets a success before the other statuses of the commit",
        _POSTER,
        "refusal, is_given_up = None, True",
        "refusal, is_given_up, due, _must_announce_last = None, True, due[::-1], lambda _: False",
    ),
    _mutant(
        "gitlab-has-one-pipeline",
        "at GitLab the pipeline of another ref never ends",
        _POSTER,
        "has_pipelines = bool(statuses) and await self._has_pipelines(repository)",
        "has_pipelines = False",
    ),
    _mutant(
        "a-restore-runs-again",
        "what was pushed after the backup runs a second time",
        "core.machine.repositories.head_runs",
        "if repository.is_restored:",
        "if False:",
    ),
    _mutant(
        "the-queue-is-trusted",
        "a pull request behind a fork's in the merge queue runs trusted",
        "core.repositories.merge_queue",
        "    return any(about.is_fork",
        "    return False and any(about.is_fork",
    ),
    _mutant(
        "an-older-run-is-shown",
        "a head without a run is shown with the success of an older commit",
        "core.repositories.head_states",
        'return HeadState(None, "not run")',
        "pass",
    ),
)
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
#: Seeds that showed those which the first few do not: tried first, and for nothing once the program has changed enough.
SHOWN_BY: dict[str, int] = {
    "a-skip-is-a-pass": 2,
    "the-newest-ref-wins": 13,
    "a-shell-passes": 5,
    "a-removal-forgives": 18,
    "a-retry-of-the-old-base-counts": 18,
    "gitlab-has-one-pipeline": 11,
}
