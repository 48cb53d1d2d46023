"""Mutants: deliberate bugs that cause wrong CI results. The CI simulator must detect each one.

The first three are the bugs that let release 0.3.0 merge broken commits. This module imports nothing from Pistage.
"""

from __future__ import annotations

from tests.support.scheduler_simulator.mutants import Mutant

_RESULTS = "master.state.queries.repositories.result_queries"
_SKIPS = "core.definition.planner.path_filters"
_CLAIMS = "core.machine.commit_statuses"
_POSTER = "master.repositories.status_poster"
_ORDER = "master.repositories.deployment_order"
_LOCKS = "core.machine.repositories.environments"
_ROWS = "core.machine.deployments"
_GATES = "core.repositories.approval_gates"
_KEYS = "core.reuse.keys"
_LEFT = "core.machine.task_results"
_HITS = "core.machine.reuse_decisions"
_FILES = "core.machine.runs.artifacts_and_caches"
_DIGESTS = "master.reuse.releases"
_MERGES = "master.reuse.merges"
_REUSER = "master.reuse.reuser"


def _mutant(name: str, bug: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, bug, ((f"pistage.{module}", old, new),))


_OF_VERDICTS = (
    _mutant(
        "a-skip-is-a-pass",
        "paths compares with the push before, whatever became of that: a reworded red commit is green",
        _RESULTS,
        'has_passed=bool(row["has_passed"]) and row["task"] not in unsuccessful[row["run_id"]]',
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
        "        is_given_up = True\n",
        "        is_given_up, due, with_unsent_check = True, due[::-1], []\n",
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
        "    return has_fork or builds_on_unknown",
        "    return False",
    ),
    _mutant(
        "an-older-run-is-shown",
        "a head without a run is shown with the success of an older commit",
        "core.repositories.head_states",
        'return HeadState(None, "not run")',
        "pass",
    ),
)
_OF_DEPLOYMENTS = (
    _mutant("a-loss-is-an-end", "a deployment follows a lost one", f"{_ROWS}.conditions", "lost_run != ''", "0"),
    _mutant("no-lock", "deployments run side by side", _LOCKS, "last.state == DeploymentState.RUNNING:", "False:"),
    _mutant("time-alone-orders", "a newer run deploys an ancestor", _ORDER, "git = ancestry if", "git = None if"),
    _mutant(
        "ancestry-alone-orders",
        "a commit replaces its amendment",
        _ORDER,
        "if _was_created_later(rival, case):",
        "if False:",
    ),
    _mutant(
        "only-the-last-counts",
        "an ancestor follows a force push",
        _ORDER,
        "in enumerate(rivals):",
        "in enumerate(rivals[:1]):",
    ),
    _mutant(
        "a-retry-is-young",
        "a retry has a new age",
        f"{_ROWS}.creation",
        'is_target else row["age"]',
        "is_target else None",
    ),
    _mutant("the-history-is-whole", "an ancestor follows a lost deployment", _ORDER, "doubt = _UNKNOWN", "pass"),
    _mutant("no-fence", "a late verdict counts", _LOCKS, "verdict.fence != (fence[0] if fence else 0)", "False"),
    _mutant("a-restore-is-forgotten", "no admin is asked", f"{_ROWS}.waiting", "SET is_known = 0", "SET is_known = 1"),
    _mutant(
        "a-lost-environment-is-new",
        "no admin is asked about an environment that the backup lacks",
        "core.machine.repositories.environment_settings",
        "meta.get(tx.db, meta.WAS_RESTORED) is None",
        "True",
    ),
    _mutant(
        "an-admin-approves-all",
        "the answer after a restore counts as the task's own approval",
        f"{_ROWS}.waiting",
        "if row[0] == DeploymentState.CONFIRMING:",
        "if False:",
    ),
    _mutant(
        "a-replaced-release-returns",
        "the release that a rollback replaced deploys after it",
        _ORDER,
        "return is_later and rival.is_rollback and _would_undo_rollback(own, rival, before)",
        "return False",
    ),
    Mutant(
        "a-rollback-is-overtaken",
        "with masters that cannot pause an environment, a run from before a rollback deploys after it",
        (
            (
                f"pistage.{_ORDER}",
                "is_later and (own.is_rollback or rival.is_rollback)",
                "is_later and own.is_rollback",
            ),
            # Without this edit, a person is asked before the run replaces the rollback, and rejects it.
            ("pistage.master.repositories.deployer", "if not rollback:", "if True:"),
        ),
    ),
    _mutant(
        "an-unrun-holder-counts",
        "a rollback that never ran hides what is deployed",
        f"{_ROWS}.results",
        "if not has_run and",
        "if False and",
    ),
    _mutant(
        "a-removal-frees-the-lock",
        "a deployment is given up while its agent may still run it",
        "core.machine.cluster.agents",
        "deployments.refuse_to_abandon(tx, name, live)",
        "pass",
    ),
    _mutant(
        "the-lock-is-not-handed-on",
        "a deployment that found the lock taken waits for ever",
        "master.state.queries.repositories.deployment_queries",
        "UNION SELECT project, environment, scope FROM deployment AS turn WHERE {_HAS_TURN}",
        "",
    ),
    _mutant(
        "an-older-run-loses",
        "the head is superseded by a manual run of its parent",
        _ORDER,
        "if git is not None and await",
        "if git is not None and rival.age <= own.age and await",
    ),
    _mutant(
        "a-gate-hides-a-failure",
        "a failed deployment is green",
        _GATES,
        "unrun = behind &",
        "unrun = behind | behind &",
    ),
    _mutant(
        "a-gate-hides-a-test",
        "a commit is green while a test beside its deployment runs",
        _GATES,
        "unrun = behind &",
        "unrun = {task.name for task in tasks if behind} &",
    ),
)
_OF_REUSE = (
    _mutant(
        "any-head-is-merged",
        "main accepts a force-pushed head's result",
        _MERGES,
        "if await history.is_ancestor(commit, ",
        "if bool(commit) or bool(",
    ),
    _mutant(
        "any-base-is-main",
        "main accepts what was merged elsewhere",
        _MERGES,
        " or about.base != self._repository.default_branch",
        "",
    ),
    _mutant(
        "outputs-are-offered",
        "main accepts a pull request's outputs and artifacts",
        _LEFT,
        "'$.artifacts'), 0)\nAND NOT COALESCE(json_array_length(planned.spec, '$.outputs'",
        "'$.absent'",
    ),
    _mutant("files-are-not-keyed", "a changed file is a hit", _KEYS, "yield FILES, inputs.files", "pass"),
    _mutant(
        "names-are-not-keyed",
        "a renamed file is a hit",
        "core.reuse.files",
        "_hashed(self._lines_selected_by(term))",
        "_hashed([line[:52] for line in self._lines_selected_by(term)])",
    ),
    _mutant(
        "variables-are-not-keyed",
        "a changed variable or output is a hit",
        _KEYS,
        '{variable}", (place, text)',
        '{variable}", place',
    ),
    _mutant(
        "scripts-are-not-keyed",
        "a changed command is a hit",
        _KEYS,
        "id name context script program",
        "id context program",
    ),
    _mutant(
        "artifacts-are-not-keyed",
        "a task is reused behind another artifact",
        _KEYS,
        '{place}", digest',
        '{place}", ""',
    ),
    _mutant(
        "modes-are-not-keyed",
        "an artifact with another mode is the same",
        "master.reuse.contents",
        "one.mode, one.size",
        "one.size",
    ),
    _mutant(
        "times-are-keyed",
        "a rebuild with the same bytes is a miss",
        "master.reuse.contents",
        "one.mode, one.size",
        "one.mode, one.mtime_ns, one.size",
    ),
    _mutant(
        "a-prefix-is-a-directory",
        "a change in apis/ is a miss for api/",
        "core.reuse.files",
        '("/", "0")',
        '("/", "~")',
    ),
    _mutant(
        "a-newer-run-is-reused", "two runs keep each other from retention", _LEFT, " AND source.id < reader.id", ""
    ),
    _mutant(
        "pipelines-share-results",
        "a task reuses that of another pipeline",
        "master.reuse.inputs",
        "owner.pipeline, owner.action",
        "owner.action",
    ),
    _mutant(
        "every-ref-is-read",
        "main reuses the result of a branch",
        _LEFT,
        "AND result.ref IN (IIF(",
        "AND result.ref IN (result.ref, IIF(",
    ),
    _mutant("main-is-not-read", "a branch runs what main has passed", _LEFT, "|| default_branch FROM", "FROM"),
    _mutant(
        "a-fork-leaves-results",
        "an untrusted run leaves and removes results",
        _LEFT,
        " AND run.is_untrusted IS NULL",
        "",
    ),
    _mutant(
        "a-later-shell-is-reused", "a result outlasts a shell in its run", _LEFT, " AND source.debugged IS NULL", ""
    ),
    Mutant(
        "a-failure-is-forgotten",
        "a result outlasts a failure of its key",
        (
            (f"pistage.{_LEFT}", "tx.db.execute(_WITH_KEY, (key,))", "pass"),
            (f"pistage.{_LEFT}", "tx.db.execute(_WITH_FILES, (files_key,))", "pass"),
        ),
    ),
    _mutant("results-last-for-ever", "`for` has no effect", _LEFT, " AND result.until > ?3", " AND ?3"),
    _mutant(
        "results-outlast-a-restore",
        "a restore brings back removed results",
        "core.machine.cluster.restores",
        "WHERE key != ''",
        "WHERE 0",
    ),
    _mutant(
        "a-hit-has-no-outputs",
        "outputs are not copied",
        _HITS,
        "(_HIT, _COPY_OUTPUTS, _KEEP_LONGER)",
        "(_HIT, _KEEP_LONGER)",
    ),
    _mutant(
        "a-hit-does-not-keep",
        "`keep` counts from the run that made the artifact",
        _HITS,
        "_COPY_OUTPUTS, _KEEP_LONGER):",
        "_COPY_OUTPUTS):",
    ),
    _mutant(
        "positions-never-move",
        "a hit shows the artifacts of another task",
        _HITS,
        "kept_position = :source_position",
        "kept_position = :position",
    ),
    _mutant(
        "a-late-hit-has-time",
        "a result that expires after it was read is a hit",
        _HITS,
        "decision.key, tx.at)",
        "decision.key, 0)",
    ),
    _mutant("a-cancel-is-overtaken", "a decision is applied to a cancelled task", _HITS, "AND state = 'pending' ", ""),
    _mutant(
        "a-retry-loses-positions",
        "a retry that keeps a hit shows other artifacts",
        "core.machine.runs.retries",
        "other.kept_position FROM",
        "NULL FROM",
    ),
    _mutant(
        "a-source-is-dropped",
        "retention drops what a later run reuses",
        "core.machine.runs.logs",
        " AND NOT {IS_REUSED}",
        "",
    ),
    _mutant(
        "dropped-runs-are-reused",
        "a result outlasts its logs",
        _FILES,
        "task_results.forget_incomplete(tx, run_id)",
        "pass",
    ),
    _mutant(
        "removed-artifacts-are-reused",
        "a result outlasts its artifact",
        _FILES,
        "task_results.forget_incomplete(tx, key.run_id, key.position)",
        "pass",
    ),
    _mutant("blocks-are-not-checked", "a hit lacks a block", _REUSER, 'json.loads(source["bundles"])', "()"),
    _mutant("images-never-move", "a result outlasts its image", _REUSER, "if change else", "if False else"),
    _mutant("a-retry-reuses", "a retry runs nothing", _REUSER, 'run["retry_of"] is not None', "False"),
    _mutant("a-schedule-reuses", "a schedule runs nothing", _REUSER, 'if run["is_scheduled"]:', "if False:"),
    _mutant("fresh-reuses", "--fresh runs nothing", _REUSER, "and task.reuse.is_fresh", "and False"),
    _mutant(
        "misses-ignore-max-parallel", "each job that misses is queued at once", _HITS, "if leg_of is None:", "if True:"
    ),
)
_OF_PIPELINES = (
    _mutant(
        "a-changed-job-is-skipped",
        "`paths` skips the wrong matrix job",
        "core.definition.planner.path_filters",
        "if own not in changed",
        "if own in changed",
    ),
    _mutant(
        "a-named-parameter-is-absent",
        "`reuse.parameters` passes none",
        "core.definition.planner.task_builder",
        "if name in names}",
        "if False}",
    ),
    _mutant(
        "a-supplier-never-changes",
        "`paths` ignores the files of a supplier without `paths`",
        _SKIPS,
        "else _files_without_paths(flow.tasks[name])",
        "else ()",
    ),
    _mutant(
        "reuse-hides-the-date",
        "a task with `reuse` does not get the date of a scheduled run",
        "core.reuse.dates",
        "if time is None:\n        return {}\n    is_of_schedule",
        "if True:\n        return {}\n    is_of_schedule",
    ),
    _mutant(
        "the-date-is-not-keyed",
        "a run reuses the result of another date",
        "master.reuse.inputs",
        "dates=self._dates_of(task)",
        "dates={}",
    ),
    _mutant(
        "a-failure-ends-one-key",
        "a result outlasts a failure with other parameters",
        _LEFT,
        "tx.db.execute(_WITH_FILES, (files_key,))",
        "tx.db.execute(_WITH_KEY, tx.db.execute(_KEYED, task.id).fetchone()[:1])",
    ),
    _mutant(
        "a-retried-failure-leaves-a-result",
        "a task that passes on its retry is reused",
        _LEFT,
        "        tx.db.execute(_INCOMPLETE, task.id)",
        "        pass",
    ),
    _mutant(
        "a-failed-matrix-job-passes",
        "`paths` skips a matrix whose job with `may_fail` has failed",
        _RESULTS,
        ' and row["task"] not in unsuccessful[row["run_id"]]',
        "",
    ),
    _mutant(
        "a-failed-supplier-counts",
        "`paths` skips a task that has passed without its supplier's data",
        _SKIPS,
        "last.unsuccessful.isdisjoint(required_for(one.task))",
        "True",
    ),
    _mutant(
        "a-default-skips-a-producer",
        "a task runs without an artifact, because a default output has skipped its producer",
        _SKIPS,
        " or _may_run_without(user, source)",
        "",
    ),
    _mutant(
        "half-a-deployment-succeeds",
        "a deployment is listed as succeeded although one of its matrix jobs has failed",
        f"{_ROWS}.results",
        "if is_judged_by_jobs and",
        "if False and",
    ),
)
_OF_RELEASES = (
    _mutant(
        "a-waiting-test-stays",
        "a late test sees a later deployment",
        _LOCKS,
        "in deployment_tests.take_unfinished(tx, own.place).items():",
        "in ():",
    ),
    _mutant("a-test-is-reused", "a deployment has no test", _REUSER, "if is_test or (", "if ("),
    _mutant(
        "a-test-is-skipped",
        "`paths` skips the test of a deployment",
        _SKIPS,
        "for test in tests[name]}\n        due",
        "for test in ()}\n        due",
    ),
    _mutant("a-run-is-a-release", "a rollback deploys the same contents", _LOCKS, "AND contents != ''", "AND 0"),
    _mutant(
        "a-rollback-is-undone",
        "a README push deploys the bad release",
        "core.machine.runs.retries",
        "pauses.note_rollback(tx, rollback)",
        "pass",
    ),
    _mutant(
        "a-failed-release-is-good",
        "a rollback returns to a release whose test has failed",
        "core.repositories.releases",
        " if not one.is_untested",
        "",
    ),
    _mutant(
        "an-approval-hides-contents",
        "each approved run is a release",
        _DIGESTS,
        "json.loads(jobs[0].approval.inputs)",
        "True",
    ),
    _mutant(
        "outputs-are-no-contents",
        "each commit with the same outputs is a release",
        _DIGESTS,
        "if one.kind in _GIVEN",
        "if False",
    ),
    _mutant(
        "a-rollback-rebuilds",
        "a rollback repeats a failed supplier",
        "core.partial_retry",
        "if keeps_failures else",
        "if False else",
    ),
    _mutant(
        "no-freeze",
        "a deployment starts in a frozen environment",
        f"{_ROWS}.conditions",
        "freeze_reason != ''",
        "0",
    ),
    _mutant(
        "a-rollback-is-frozen",
        "a freeze holds back a rollback",
        f"{_ROWS}.conditions",
        "freeze_reason != '' AND NOT is_rollback",
        "freeze_reason != ''",
    ),
    _mutant(
        "an-attempt-is-a-start",
        "a deployment without a step is in the history",
        f"{_ROWS}.results",
        "db.execute(HAS_STARTED if",
        "db.execute(_HAS_RUN if",
    ),
    _mutant(
        "a-lock-supersedes",
        "a deployment without a step supersedes another",
        _LOCKS,
        "return is_idle and",
        "return False and",
    ),
    _mutant(
        "cancel-old-stops-all",
        "a deployment is left half done",
        "core.machine.runs.cancellation",
        "if spared := deployments.uninterruptible_tasks(tx, run_id):",
        "if spared := ():",
    ),
)
_SHARES = "master.splitting.resolver"
_OF_SPLITS = (
    _mutant(
        "a-file-has-no-job",
        "a file is in no share once there are timings",
        _SHARES,
        "divided[number - 1].append(unit)",
        "divided[number - 1] += [unit] * (not times_ms or not divided[number - 1] or unit != units[-1])",
    ),
    _mutant(
        "the-share-is-not-keyed",
        "a job reuses the result of other files",
        _KEYS,
        "is_by_directory retried_step share",
        "is_by_directory retried_step",
    ),
)
_OF_PREVIEWS = (
    _mutant(
        "a-retry-revives-a-preview",
        "a deployment that is older than the retirement of its environment still lands",
        _ORDER,
        "(rival.is_retirement or case.own.is_retirement)",
        "case.own.is_retirement",
    ),
    _mutant(
        "a-used-preview-is-retired",
        "a closed pull request retires the preview of one that is open",
        _ORDER,
        "if case.used_by:",
        "if False:",
    ),
)
_OF_INCIDENTS = (
    _mutant(
        "a-rollback-has-no-repository",
        "the rollback of one repository restores another",
        "master.state.queries.repositories.rollback_queries",
        "if one.repository == name]",
        "]",
    ),
    _mutant(
        "a-revert-is-a-release",
        "a rollback deploys the commit that was reverted",
        "core.repositories.releases",
        "    if target is None:\n        return []\n",
        "    if True:\n        return []\n",
    ),
    _mutant("a-rollback-discards", "a rollback supersedes the fix", _ORDER, "if not case.has_pauses:", "if True:"),
    _mutant(
        "a-wait-frees-the-lock",
        "the next deployment cancels a soak",
        "core.machine.deployment_tests",
        "task.wait_until IS NOT NULL",
        "0",
    ),
    _mutant(
        "a-timeout-stops-all",
        "run_timeout stops a deployment halfway",
        "core.machine.runs.due_waits",
        "cancel_overdue",
        "cancel_now",
    ),
    _mutant(
        "a-paused-status-stays",
        "the status of a deployment that never left its pause stays pending",
        _POSTER,
        "for environment in _OPEN_DEPLOYMENT.findall(part.posted):",
        "for environment in ():",
    ),
    _mutant("superseded-is-red", "a commit is red because it was not deployed", _GATES, "unrun |= replaced", "pass"),
    _mutant(
        "an-unrun-test-is-green",
        "a superseded commit is green without the test of its deployment",
        _GATES,
        "if skipped & dependents_of(",
        "if False and dependents_of(",
    ),
)
MUTANTS = (*_OF_VERDICTS, *_OF_DEPLOYMENTS, *_OF_REUSE, *_OF_PIPELINES, *_OF_RELEASES, *_OF_SPLITS, *_OF_PREVIEWS)
MUTANTS += _OF_INCIDENTS
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
_BY_MODE = {"deploys": _OF_DEPLOYMENTS, "reuse": _OF_REUSE, "pipelines": _OF_PIPELINES, "releases": _OF_RELEASES}
_BY_MODE |= {"splits": _OF_SPLITS, "previews": _OF_PREVIEWS, "incidents": _OF_INCIDENTS}
#: The mode of each mutant that needs deployments, reuse or generated pipelines.
MODES = {mutant.name: mode for mode, chosen in _BY_MODE.items() for mutant in chosen}
#: Seeds that detected mutants which the first few seeds miss. They are tried first, but go stale as the code changes.
SHOWN_BY: dict[str, int] = {
    "a-skip-is-a-pass": 2,
    "the-newest-ref-wins": 13,
    "a-shell-passes": 5,
    "a-removal-forgives": 18,
    "a-retry-of-the-old-base-counts": 18,
    "gitlab-has-one-pipeline": 11,
    "a-lost-environment-is-new": 1,
    "a-newer-run-is-reused": 6,
    "a-supplier-never-changes": 5,
    "a-changed-job-is-skipped": 4,
    "a-named-parameter-is-absent": 6,
    "reuse-hides-the-date": 1,
    "the-date-is-not-keyed": 1,
    "a-failure-ends-one-key": 7,
    "a-retried-failure-leaves-a-result": 226,
    "a-failed-matrix-job-passes": 87,
    "a-failed-supplier-counts": 144,
    "a-default-skips-a-producer": 236,
    "half-a-deployment-succeeds": 114,
    "a-waiting-test-stays": 5,
    "a-test-is-reused": 1,
    "a-test-is-skipped": 2,
    "a-run-is-a-release": 1,
    "outputs-are-no-contents": 4,
    "cancel-old-stops-all": 4,
    "a-rollback-rebuilds": 7,
    "a-retry-revives-a-preview": 1,
    "a-base-is-no-move": 6,
    "a-fork-never-counts": 18,
    "a-default-hides-a-failure": 6,
    "a-push-covers-all": 13,
    "a-loss-is-an-end": 7,
    "a-replaced-release-returns": 5,
    "a-rollback-is-overtaken": 8,
    "removed-artifacts-are-reused": 6,
    "an-attempt-is-a-start": 3,
    "a-lock-supersedes": 7,
    "a-used-preview-is-retired": 3,
}
