"""The tests that `scripts/test` runs by default, which must answer within five minutes on two cores.

They all belong to the job `rootless`. Each part of the product has a central file of integration tests here.
"""

from typing import Final

from tests.support.suite.jobs import JOBS, JOURNEYS

QUICK_JOB: Final = JOBS["rootless"]

_INTEGRATION_FILES: Final = (
    "agent/attempt/test_caches.py",
    "agent/attempt/test_runner.py",
    "agent/checkout/test_working_tree.py",
    "agent/files/test_unpacked_trees.py",
    "agent/journal/test_entries.py",
    "agent/logs/test_outbox.py",
    "agent/runtimes/docker/test_executor.py",
    "agent/runtimes/docker/test_runtime.py",
    "agent/runtimes/kubernetes/test_specs.py",
    "agent/runtimes/oci/test_specification.py",
    "agent/runtimes/supervisor/test_channel.py",
    "agent/session/test_connection.py",
    "agent/tools/test_micromamba.py",
    "cli/commands/runs/test_logs.py",
    "cli/commands/test_cluster.py",
    "cli/commands/test_definitions.py",
    "cli/local/test_init_templates.py",
    "cli/screen/test_shell_terminal.py",
    "cli/test_root.py",
    "client/test_client.py",
    "core/definition/test_misplaced_work.py",
    "importers/github/test_imported_scripts.py",
    "master/access/test_authorization.py",
    "master/agents/test_grants.py",
    "master/api/runs/test_submissions.py",
    "master/api/test_api.py",
    "master/audit/test_recorder.py",
    "master/backup/test_create.py",
    "master/consensus/test_replica_group.py",
    "master/files/test_artifact_routes.py",
    "master/logs/test_replication.py",
    "master/planning/test_runtime_expressions.py",
    "master/repositories/test_status_poster.py",
    "master/reuse/test_tools.py",
    "master/secrets/test_attempt_secrets.py",
    "master/sso/test_flows.py",
    "master/state/test_snapshots.py",
    "master/tls/test_authority.py",
    "master/triggers/test_schedules.py",
    "master/web/test_console.py",
    "test_config.py",
    "test_manual.py",
    "wire/test_codecs_threads.py",
)

QUICK_PATHS: Final = (
    "tests/unit/",
    "tests/released/",
    *(f"tests/integration/{file}" for file in _INTEGRATION_FILES),
    *dict.fromkeys(journey.partition("::")[0] for journey in JOURNEYS),
)
