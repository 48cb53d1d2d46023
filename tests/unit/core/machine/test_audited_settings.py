"""Tests of how the audit log records the old and new values of changed settings.

Every Raft command, table column and field must be classified as shown or not shown, which keeps credentials out of the
log.
"""

from dataclasses import fields
from typing import get_args

from pistage.core import commands as c
from pistage.core.cron import Schedule
from pistage.core.machine.audited_settings import ROWS_OF, SHOWN, changes_between, merged, settings_of
from pistage.core.model import AgentInfo
from pistage.core.notices import Receiver
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.environments import EnvironmentRule
from pistage.core.repositories.settings import Forge, Repository
from pistage.core.trigger_settings import AfterRule, Webhook
from tests.support.core.machine.cluster import Cluster

ADVICE = "if it decides who gets what, add it to pistage/core/machine/audited_settings.py; else list it in this test"
#: Commands that change no setting, are fully described by their request's audit row, or come from no request.
OTHER_COMMANDS = """
    FoundCluster RegisterMaster RaiseVersion TurnBack ConfirmRestore RecordAudit ForgetAudit RevokeClusterToken
    RefreshTokens LogIn MakeLoginLink UseLoginLink RefreshLogins LogOut SetPassword LapseGroups
    SubmitRun SubmitRuns RetryRun CancelRun CancelTask ResumeTask MarkDebugged SetRunPriority ExpireTask ResolveTasks
    DecideReuse RecordBackup CompactRuns
    DecideApproval ExpireApprovals PinRun DropOutput ArchiveOutput ForgetArchive RemoveRuns AssignTasks RecordEvents
    StartBackfill CancelBackfill
    FireSchedules DeliverWebhook FireAfters MoveHeads BeginHeads NoteRepository FollowSchedules RecordStatus RecordTry
    AdvanceDrains AdvanceWaits RecallUnaccepted
    LoseAgent PauseLosses RefreshCredentials NameAgent AdoptAdmissions RemoveArtifacts UseCaches RemoveCaches
    DecideDeployments RecordTraced ClearNoticeFailure RecordComment NoteProtection NoteTokenExpiry
    NoteWebhook NotePublicUrl
    IdentifyRepository NotePushes NoteMoves SealAnew KeepGiven ForgetGiven ReplaceTexts ForgetLog RecordRedacted
"""
OTHER_TABLES = """
    meta master former_user login login_link data_key request pipeline removed_project project_stored audit
    untrusted_stored deployment protected_branch
    task_summary
    run task run_count task_count task_values task_key approval attempt step hold artifact cache test_report event
    last_pass compaction_backlog compacted_run definition kept_task split_timing split_partition
    time_result time_follower former_schedule backfill run_total retained_total
    scheduled_commit fire webhook_delivery head repository_event commit_status task_result after_pipeline after_due
    push delivery removed_run archived last_result failing_notice pull_comment
"""
#: Columns and fields that may hold a credential and must never be shown.
SECRET = {
    "user": "password request_key",
    "token": "digest",
    "secret": "sealed data_key",
    "action": "text",
    "schedule": "source spec.parameters spec.written",
    "webhook": "secret source spec.parameters spec.written",
    "after_rule": "source spec.parameters spec.written",
    "receiver": "spec.secret spec.headers spec.body",
    "agent_invitation": "digest token maker",
    "agent_credential": "digest invitation",
}
#: Columns that identify a row, record its history, or do not affect permissions.
IN_ANY_TABLE = "project name at created_at fence"
OTHER = {
    "user": "owner groups_at demoted_in is_own_subject",
    "linked_account": "user provider is_self",
    "member": "user is_by_group owner",
    "token": "made_at used_at",
    "project": "owner",
    "secret": "owner",
    "schedule": """id definition paused_reason decided_until repository_id file spec.overlap spec.catch_up spec.limit
        spec.window_ms spec.jitter_ms spec.is_once spec.is_enabled causes results forgotten_until retimed_at""",
    "webhook": "id",
    "after_rule": "id definition",
    "receiver": "spec.kept_as spec.format",
    "forge": """owner spec.token_expires_at spec.clone_token_expires_at spec.install_url spec.hook_url spec.removed_ids
        spec.public_url spec.is_hook_confirmed spec.former_urls""",
    "environment": "is_known home_id scope created_index frozen_by rule.owns_subject",
    "repository": """forge default_branch has_heads problem is_lost is_restored status_scope spec.hook_id
        spec.hook_state spec.former_urls pipelines""",
    "suspension": "secret repository_id branch",
    "branch_suspension": "repository_id branch former_id commit_id trusted_until is_named",
    "agent": """id incarnation epoch state reason drain_until drain_phase
        cpus_milli memory_bytes gpus slots info.id info.name
        info.incarnation info.version info.capacity info.languages info.installs info.is_ephemeral info.features
        info.ignores_images info.lease_s""",
    "agent_projects": "agent_id",
    "agent_invitation": "owner",
    "agent_credential": "agent_id granted_from",
}
JSON = {
    ("secret", "rule"): SecretRule,
    ("schedule", "spec"): Schedule,
    ("webhook", "spec"): Webhook,
    ("after_rule", "spec"): AfterRule,
    ("receiver", "spec"): Receiver,
    ("forge", "spec"): Forge,
    ("environment", "rule"): EnvironmentRule,
    ("repository", "spec"): Repository,
    ("agent", "info"): AgentInfo,
}


def test_each_command_is_classified() -> None:
    every = {kind.__name__ for kind in get_args(c.Command)}
    assert every - {kind.__name__ for kind in ROWS_OF} == set(OTHER_COMMANDS.split()), ADVICE


def test_each_column_is_classified_and_no_credential_is_shown(cluster: Cluster) -> None:
    tables = {name for (name,) in cluster.db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    assert tables - SHOWN.keys() == set(OTHER_TABLES.split()), ADVICE
    assert {rows.split()[0] for every in ROWS_OF.values() for rows in every} == SHOWN.keys()
    unknown = set()
    for table, text in SHOWN.items():
        every = set()
        for (column,) in cluster.db.execute("SELECT name FROM pragma_table_info(?)", (table,)):
            kind = JSON.get((table, column))
            every |= {column} if kind is None else {f"{column}.{field.name}" for field in fields(kind)}
        shown, secret = set(text.split()), set(SECRET.get(table, "").split())
        assert shown <= every - secret
        unknown |= {
            (table, one) for one in every - shown - secret - set(f"{IN_ANY_TABLE} {OTHER.get(table, '')}".split())
        }
    assert unknown == set(), ADVICE


def test_only_changes_are_shown_and_each_is_printable() -> None:
    before = {"same": 1, "flag": True, "gone": "x", "empty": []}
    after = {"same": 1, "flag": False, "limit": 0, "names": ["a", "b"], "odd": "a\nb"}
    assert dict(changes_between(before, after)) == {
        **{"before.flag": True, "after.flag": False, "before.gone": "x"},
        **{"after.limit": 0, "after.names": "a,b", "after.odd": '"a\\nb"'},
    }


def test_merged_changes_show_the_first_and_the_last_value() -> None:
    first = {"before.poll_s": 5, "after.poll_s": 10, "after.url": "new"}
    second = {"before.poll_s": 10, "after.poll_s": 30, "before.url": "new", "after.url": "newer"}
    assert merged(first, second) == {"before.poll_s": 5, "after.poll_s": 30, "after.url": "newer"}


def test_damaged_row_does_not_break_reading_settings(cluster: Cluster) -> None:
    cluster.db.execute("INSERT INTO receiver (project, name, owner, at, spec) VALUES ('default', 'x', 'ada', 0, '{')")
    found = settings_of(cluster.db, c.DeleteReceiver(project="default", name="x"))
    assert dict(changes_between(found, {})) == {"before.owner": "ada"}
