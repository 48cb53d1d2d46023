"""Tests that Raft commands stay compatible in both directions between this version and every release, for rolling
upgrades.
"""

from pathlib import Path

import pytest

from pistage.core.commands import versions
from tests.released.commands import fields

RECORDS = sorted(Path(__file__).parent.glob("commands-*.txt"))
#: The newest command version that each release supports.
VERSIONS = {
    "commands-fdf35c0": 1,
    "commands-513f20e": 2,
    "commands-0bcaf88": 3,
    "commands-a0cac2ee": 4,
    "commands-3940e607": 5,
    "commands-f64ba60a9": 6,
    "commands-6541a423f": 7,
    "commands-65ab26be3": 8,
}
#: The fields that each version added to commands of earlier versions. Code that proposes such a command must leave them
#: empty for older masters, or `versions.version_of` must make the command wait until every master is upgraded.
ADDED: dict[int, set[str]] = {
    7: {"git.simulated", "cache.is_exact_only", "cache.saving_step", "reports.is_strict", "split.names_relative"}
}
ADDED[9] = set()
ADDED[9] |= {"children[step].has_pipefail", "tasks.gates", "reports.decides", "files.is_required"}
ADDED[9] |= {"artifacts.needs_each_path", "cache.is_exact_by_default", "cache.keeps_inputs"}
ADDED[9] |= {"matrix.repeats_equal_items", "text.refuses_denials", "commit.exempt_files"}
ADDED[9] |= {"text.refuses_denials_in_text"}
ADDED[8] = {"wait.date", "runs.reruns", "retry_run.warnings"}
ADDED[8] |= {"put_secret.create_key", "events[finished].problem", "verdicts.refusal_problem"}
ADDED[9] |= {"tasks.checks_tags"}
ADDED[9] |= {"tasks.retried_once_begun", "events[finished].has_unknown_steps"}
ADDED[7] |= {"tasks.variants", "legs.variant"}
ADDED[7] |= {"tasks.concurrency", "plan.parameters", "plans.parameters"}
ADDED[7] |= {"tasks.wait", "plan.run_timeout_s", "plans.run_timeout_s"}
ADDED[7] |= {"artifacts.keeps_times", "artifacts.steps"}
ADDED[7] |= {"children[step].tools", "tasks.keeps_cached_tools"}
ADDED[7] |= {"pull_request.is_draft", "pull_request.labels", "pull_request.base_commit"}
ADDED[7] |= {"moves.edited_from", "heads.edited_from"}
ADDED[7] |= {"verdicts.superseded_by"}
ADDED[8] |= {"identify_repository.organization_id"}
ADDED[7] |= {"identify_repository.path", "repository.former_urls"}
ADDED[7] |= {"forge.install_url", "forge.hook_url", "forge.login", "forge.followed", "forge.removed_ids"}
ADDED[8] |= {"forge.public_url", "forge.is_hook_confirmed", "put_forge.is_move", "repository.hook_state"}
ADDED[8] |= {"put_forge.create_key", "put_repository.create_key"}
ADDED[8] |= {"forge.former_urls", "login.needs_redirect_uri", "put_forge.keeps_logins"}
ADDED[7] |= {"forge.token_expires_at", "forge.clone_token_expires_at"}
ADDED[7] |= {"repository.token_branches", "repository.token_tags", "repository.waives_second_approval"}
ADDED[7] |= {"children[step].publish", "logins.is_from_env", "tasks.renews_layers"}
ADDED[7] |= {"events[finished].missing_volume", "events[finished].provider_wait_ms"}
ADDED[7] |= {"tasks.call", "tasks.called_by", "tasks.is_template", "tasks.item"}
ADDED[7] |= {"pins.commit", "pins.is_fixed", "plan.has_private_files", "plans.has_private_files"}
ADDED[7] |= {"text.call", "text.reads_item"}
ADDED[8] |= {"matrix.computed", "call.computed", "resolutions.notes"}
ADDED[8] |= {f"put_{kind}.create_key" for kind in ("action", "environment", "member", "project", "queue")}
ADDED[8] |= {f"put_{kind}.create_key" for kind in ("receiver", "retention", "schedules", "webhook")}
ADDED[8] |= {"git.remote", "plan.withheld", "plans.withheld", "submit_run.tree_files", "submit_run.tree_size"}
ADDED[9] |= {"git.tree_commit", "remote.base_commit", "checkout.has_tree_commit"}
ADDED[8] |= {"plan.errors", "plans.errors", "note_repository.pipelines"}
ADDED[8] |= {"link_account.is_self", "unlink_account.keeps_link"}
ADDED[6] = {
    "tasks.refusal",
    *("decisions.files_key", "decisions.patterns", "decisions.failure"),
}
ADDED[6] |= {"rule.environments", "rule.environment_ids"}
ADDED[6] |= {"tasks.unchanged_since", "repository.token_write"}
ADDED[6] |= {"tasks.unchanged_jobs", "repository.reuses_merged", "decisions.is_merged"}
ADDED[6] |= {"contexts.pull", "services.pull", "decisions.notes"}
ADDED[6] |= {"tasks.has_docker", "children[step].build", "cache.spans_task"}
ADDED[6] |= {f"events[image_resolved].{name}" for name in ("at", "attempt_id", "fence", "name", "digest", "is_shared")}
ADDED[6] |= {"scheduled.cron", "scheduled.day", "fires.is_covered", "backfill.stops_on_failure", "backfill.resumed_at"}
ADDED[6] |= {"plan.warnings", "plans.warnings", "plan.must_run_steps", "plans.must_run_steps"}
ADDED[6] |= {"files.keeps_paths", "repository.has_comments"}
ADDED[6] |= {"tasks.is_retirement", "pull_request.is_merged"}
ADDED[6] |= {"events[step_started].phases", "events[finished].phases"}
ADDED[6] |= {"events[finished].summary", "tasks.names_mask_or_summary"}
ADDED[6] |= {"tasks.split", "matrix.split_jobs", "resolutions.partitions"}
ADDED[6] |= {"events[finished].share", "retry_run.reruns_failed"}
ADDED[6] |= {"fingerprints.selecting", "fingerprint.selecting", "fingerprints.has_changed", "fingerprint.has_changed"}
ADDED[6] |= {"rule.approved_by", "rule.owns_subject", "put_environment.is_shared"}
ADDED[6] |= {"put_environment.repository", "delete_environment.repository"}
ADDED[6] |= {"verdicts.question", "verdicts.contents", "verdicts.watched_contents"}
ADDED[6] |= {f"{kind}.{name}" for kind in ("moves", "heads") for name in ("commits", "has_more_commits")}
ADDED[6] |= {"note_pushes.completes_run", "create_token.scope"}
ADDED[6] |= {f"{kind}.known_by" for kind in ("submit_run", "submit_runs", "retry_run", "backfill", "mark_debugged")}
ADDED[6] |= {f"put_{kind}.known_by" for kind in ("schedules", "after", "receiver", "repository")}
ADDED[5] = {
    "plan.fingerprints",
    *("plan.only", "plans.only", "matrix.only", "git.tree"),
    "contexts.shm_bytes",
    *(f"services.{name}" for name in ("ports", "user", "mounts", "links", "secrets")),
    *(f"services.{name}" for name in ("cpus_milli", "memory_bytes", "shm_bytes")),
    *("plan.caption", "plans.caption"),
    "children[step].shell",
    "children[step].compat",
    *("notify.on_events", "receiver.on_events", "receiver.format", "fires.pipeline", "fires.notify"),
    "tasks.deploys",
    "tasks.reuse",
    "keys.is_result",
    "remove_artifacts.expired_by",
    "events[finished].observed",
    "events[finished].is_returned",
    "invite_agents.is_once",
    "remove_agent.keeps_gangs",
    "events[attempt_waits].is_pull",
    "retry_run.rolls_back",
    "put_action.allows_untrusted",
    "put_queue.allows_untrusted",
    "receiver.allows_untrusted",
    "repository.untrusted_branches",
    "repository.untrusted_authors",
    "git.is_marked_untrusted",
    "git.queue_branch",
    "submit_run.repository_id",
    "put_action.needs_acceptance",
    "put_secret.keeps_value",
    "moves.skips",
    *("remove_user.heir", "remove_member.heir", "create_token.known_by", "put_webhook.known_by"),
    "heads.skips",
    "note_repository.is_lost",
    "note_repository.has_caught_up",
    "put_repository.is_move",
    "put_repository.forge_id",
    "put_secret.is_renewal",
    "submit_run.schedule",
    "sync_sso_user.logins",
    "plans.fingerprints",
    *("plan.scheduled", "plans.scheduled", "fires.scheduled", "fires.backfill"),
    "put_project.is_strict",
    "confirm_restore.knows_environments",
    "revoke_cluster_token.agents_digest",
}
ADDED[4] = {
    "info.refuses_untrusted",
    "info.refuses",
    "info.lease_s",
    "events[attempt_waits].at",
    "events[attempt_waits].attempt_id",
    "events[attempt_waits].fence",
    "events[attempt_waits].reason",
    "secrets.shared",
    "tasks.hold_s",
    "retry_run.hold_s",
    *(
        f"events[step_held].{name}"
        for name in ("at", "attempt_id", "fence", "number", "step", "step_name", "until", "result")
    ),
    *(f"events[hold_ended].{name}" for name in ("at", "attempt_id", "fence", "number", "outcome", "by")),
    *(f"events[shell_opened].{name}" for name in ("at", "attempt_id", "fence", "step", "by")),
    "tasks.names_env",
    "tasks.approval",
    "tasks.checkout",
    "plan.git",
    "plans.git",
    "notify.on_approval",
    "receiver.on_approval",
    "rule.approved_by",
    "events[step_started].note",
    "events[step_finished].usage",
    "submit_run.is_untrusted",
    "deliver_webhook.pull_request",
    "keys.stranger",
    "keys.action",
    "keys.repository_id",
    "keys.git_ref",
    "rule.repositories",
    "rule.repository_ids",
    "rule.branches",
    "rule.tags",
    "afters.branches",
    "afters.tags",
    "invite_agents.labels",
    "invite_agents.maker",
    "invite_agents.name",
    "invite_agents.projects",
    "invite_agents.token",
    "make_login_link.inviter",
}
ADDED[3] = {"admit_agent.former", "webhook.changes"}
ADDED[2] = {
    "body.may_fail",
    "cancel_run.is_final",
    "cancel_task.is_final",
    "children[step].cache",
    "children[step].is_plugin",
    "children[step].may_fail",
    "children[step].retried",
    "children[step].secrets",
    "children[step].shares_parameters",
    "deliver_webhook.is_untrusted",
    "events[artifact_stored].at",
    "events[artifact_stored].attempt_id",
    "events[artifact_stored].bundle",
    "events[artifact_stored].fence",
    "events[artifact_stored].files",
    "events[artifact_stored].keep_ms",
    "events[artifact_stored].name",
    "events[artifact_stored].size",
    "events[cache_stored].at",
    "events[cache_stored].attempt_id",
    "events[cache_stored].bundle",
    "events[cache_stored].fence",
    "events[cache_stored].files",
    "events[cache_stored].files_hash",
    "events[cache_stored].key",
    "events[cache_stored].size",
    "events[finished].notes",
    "events[finished].outputs",
    "events[finished].reports",
    "info.features",
    "info.is_ephemeral",
    "plan.refusal",
    "plans.refusal",
    "put_receiver.new_key",
    "put_receiver.sealed",
    "put_webhook.new_key",
    "put_webhook.sealed",
    "receiver.kept_as",
    "remove_agent.epoch",
    "retention.history_age_ms",
    "retention.history_runs_max",
    "rule.written",
    "schedule.written",
    "tasks.artifacts",
    "tasks.cleanup_s",
    "tasks.files",
    "tasks.late",
    "tasks.matrix",
    "tasks.may_fail",
    "tasks.outputs",
    "tasks.parameters",
    "tasks.reports",
    "tasks.shares_workspace",
    "webhook.untrusted",
    "webhook.written",
}


@pytest.fixture(scope="module")
def today() -> set[str]:
    return fields()


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_every_field_that_was_released_can_be_read(record: Path, today: set[str]) -> None:
    assert set(record.read_text(encoding="utf-8").split()) - today == set()


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_new_commands_and_fields_are_withheld_from_older_masters(record: Path, today: set[str]) -> None:
    released = set(record.read_text(encoding="utf-8").split())
    kinds = {path.partition(".")[0] for path in released}
    new_kinds = {path.partition(".")[0] for path in today} - kinds
    since = {command for command, version in versions.SINCE.items() if version > VERSIONS[record.stem]}
    assert new_kinds == {command.__dataclass_fields__["kind"].default for command in since}
    new = {path for path in today - released if path.partition(".")[0] in kinds}
    new = {path for path in new if path.rpartition(".")[0] not in new}  # the fields nested in a new field need no entry
    later = [ADDED[version] for version in range(VERSIONS[record.stem] + 1, versions.NEWEST + 1)]
    assert set().union(*later[:1]) <= {".".join(path.split(".")[-2:]) for path in new} <= set().union(*later)
