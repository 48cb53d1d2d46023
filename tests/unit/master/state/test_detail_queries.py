"""Checks that no query silently finds nothing because the run that it reads has been compacted."""

import ast
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterator
from types import ModuleType

from pistage.core.machine.history.details import TABLES
from pistage.master.state import queries

NAMES_A_TABLE = re.compile(rf"\b(FROM|JOIN)\s+({'|'.join(TABLES)})\b")
UNPACKS = re.compile(r"@reads_details|\.of_runs\(|\.of_run_alone\(")
#: `redirected` does not recognize a table that follows a comma.
COMMA_JOIN = re.compile(rf"\bFROM [\w ]+, ({'|'.join(TABLES)})\b(?![.(])")
#: Query functions that read those tables without `reads_details` or `of_runs`, by the reason why that is correct.
EXEMPT = {
    "reads only unfinished runs": """
        assignment._fetch_layer_cache checkout.name_to_store checkout.stored_bundle wait.due_waits wait.next_due_at
        action.unaccepted_in agent.agents agent.held_tasks approval.change_since_request approval.given_to
        approval.named_approvers approval.waiting assignment.assignments assignment.task_of_attempt
        attempt.attempts_to_evict attempt.held_by attempt.is_orphaned attempt.live_attempts attempt.live_runs
        attempt.overdue_cleanups attempt.requesting_attempt attempt.run_of_attempt attempt.runtime_values_of_jobs
        attempt.unplaced_task backup.restore_effects cluster.counts_by_state cluster.reservations
        deployment.due_cases deployment.due_environments deployment.jobs_of environment.current
        environment.environment_view environment.of_task environment.shown environment.success_of
        attempt.plans_of_jobs artifact_sources.sources_of artifact_sources.matrix_values_of
        file.best_cache job_artifacts._computed_variables
        file.files_at_start image.images_of_run image.dependents assignment._used_volumes agent.has_due_drains
        file.storing_attempt file.storing_since file.unstored hold.orders_for
        invitation.is_revoked_with_work placement.agents_to_retire placement.fits_other_agent placement.has_unplaced
        placement.movable_attempts placement.unplaced_work reuse.due_runs reuse.due_tasks reuse.owners_in
        reuse.patterns_of reuse.secrets scheduler.changes shell.open_steps shell.reachable_tasks shell.running_attempt
        task.due_to_resolve task.needed_by task.skipped_by_conditions task.running_with_async_steps
        attempt.is_unfinished task.due_unchanged task.due_to_split task.runs_due_to_split approval.demands secret.sealed
        scheduler._task_queued placement._is_untied_sql agent.has_recallable_attempts
    """,
    "reads only runs that are not compacted yet": """
        history.runs_to_compact trace.attempts trace.events_after trace.first_unexported_end trace.last_event
        trace.plan_of_task trace.run_with_tasks trace.steps
    """,
    "reads the runs that an unfinished run retries, which stay unpacked": "image.digests_of_release",
    "falls back on a column that compaction fills": """
        file.artifact_title run.head run.heads run_list._newest_of
    """,
    "its caller or helper uses `of_runs`": """
        log.ended_among log.reported_streams statistics.reports_of statistics.specs_of statistics.steps_of
        statistics.tasks_of retry_candidates.load_retry_candidates
    """,
}


def modules() -> Iterator[ModuleType]:
    for found in pkgutil.walk_packages(queries.__path__, f"{queries.__name__}."):
        yield importlib.import_module(found.name)


def sql_in(module: ModuleType, function: ast.AST) -> str:
    """Return the strings that a function contains or names."""
    values = []
    for node in ast.walk(function):
        match node:
            case ast.Constant(value=value):
                values.append(value)
            case ast.Name(id=name):
                values.append(getattr(module, name, None))
            case ast.Attribute(value=ast.Name(id=owner), attr=name):
                values.append(getattr(getattr(module, owner, None), name, None))
    values += [one for value in values if isinstance(value, dict) for one in value.values()]
    return "\n".join(value for value in values if isinstance(value, str))


def test_every_query_on_the_compacted_tables_unpacks_its_runs_or_is_exempt() -> None:
    unaware = set()
    for module in modules():
        for node in ast.parse(inspect.getsource(module)).body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                sql = sql_in(module, node)
                assert not COMMA_JOIN.search(sql), f"{node.name}: write JOIN instead of a comma"
                if NAMES_A_TABLE.search(sql) and not UNPACKS.search(ast.unparse(node)):
                    unaware.add(f"{module.__name__.rpartition('.')[2].removesuffix('_queries')}.{node.name}")
    assert unaware == {name for names in EXEMPT.values() for name in names.split()}
