"""The entry point of the state machine: dispatches each Raft command to its module, inside a savepoint.

Three modules add work around the module that applies a command:

- `compaction.unpack_for` first unpacks the compacted history of the runs that the command reads.
- `offboarding.apply_with_offboarding` then stops or transfers the triggers, credentials and other objects of each user
  who has lost a role through the command.
- `pusher_reviews.around` updates approvals if the command links a Git provider's account to a user. That user then
  counts as having started the runs that the account has caused.
"""

from __future__ import annotations

import sqlite3
from typing import assert_never

from pistage.core import commands as c
from pistage.core.commands import ScheduleCommand, TurnBack, versions
from pistage.core.machine import (
    actions,
    audit,
    create_only,
    masters,
    notices,
    offboarding,
    projects,
    queues,
    reuse_decisions,
    secrets,
    source_redaction,
    takeovers,
)
from pistage.core.machine.access import accounts, user_identities
from pistage.core.machine.changed_subjects import subjects_of
from pistage.core.machine.cluster import agents, clock_correction, invitations, logins
from pistage.core.machine.deployments import good_releases, pauses
from pistage.core.machine.history import compaction
from pistage.core.machine.outcome import Outcome, Transaction
from pistage.core.machine.repositories import commands as repositories
from pistage.core.machine.repositories import environments
from pistage.core.machine.runs import (
    approvals,
    artifacts_and_caches,
    assignments,
    attempts,
    cancellation,
    debug_marks,
    due_waits,
    holds,
    logs,
    pusher_reviews,
    removals,
    retries,
    runtime_expressions,
    states,
    submissions,
)
from pistage.core.machine.triggers import afters, schedules, webhooks
from pistage.errors import Code, PistageError


def apply(db: sqlite3.Connection, index: int, command: c.Command, audited: c.AuditEntry | None = None) -> Outcome:
    """Apply one command inside the caller's transaction, and write its audit log entry, if any.

    A rejection (PistageError) is returned in the outcome. Any other exception is a bug, and the caller must then exit
    the process without committing.
    """
    tx = Transaction(db, index, command.at)
    db.execute("SAVEPOINT command")
    try:
        projects.refuse_if_removed(tx, command)
        create_only.refuse_if_taken(tx, command)
        compaction.unpack_for(tx, command)
        before = None if audited is None else audit.settings_before(tx, command)
        value = offboarding.apply_with_offboarding(tx, command, _carry_out)
        tx.write_events()
        audit.record_decisions(tx)
        if audited is not None:
            audit.record_change(tx, command, value, audited, before)
    except (PistageError, OverflowError) as error:
        # OverflowError: a number too large for SQLite must not crash every master, both now and at every restart.
        refusal = error if isinstance(error, PistageError) else PistageError(Code.INVALID, "a number is too large")
        db.execute("ROLLBACK TO command")
        db.execute("RELEASE command")
        return Outcome(error=refusal, index=index)
    # Not in a `finally` block: a full disk may have rolled back the transaction, and RELEASE would then mask that
    # error.
    db.execute("RELEASE command")
    return Outcome(
        value=value,
        effects=tuple(tx.effects),
        runs=tuple(tx.runs),
        changes=tuple(tx.changes),
        dropped=tuple(tx.dropped),
        schedules=tuple(tx.schedules),
        bundles=tuple(tx.bundles),
        has_new_actions=tx.has_new_actions,
        has_due_afters=tx.has_due_afters,
        has_due_tasks=tx.has_due_tasks,
        has_due_waits=tx.has_due_waits,
        deliveries=tuple(tx.deliveries),
        subjects=(*tx.subjects, *subjects_of(command)),
        access=tuple(tx.access),
        timings=tuple(tx.timings),
        index=index,
    )


def _carry_out(tx: Transaction, command: c.Command) -> dict[str, object]:  # noqa: PLR0911, PLR0912 - one branch per command
    if isinstance(command, c.RetentionCommand):
        return _carry_out_retention(tx, command)
    if isinstance(command, c.AgentCommand):
        return _carry_out_for_agents(tx, command)
    if isinstance(command, c.PersonCommand | c.SyncSsoUser):
        with pusher_reviews.around(tx, command):
            return user_identities.carry_out(tx, command)
    match command:
        case c.FoundCluster() | c.RegisterMaster() | c.RaiseVersion() | c.ConfirmRestore() | c.RecordBackup():
            return _carry_out_for_masters(tx, command)
        case TurnBack():
            return clock_correction.turn_back(tx, command)
        case c.PutAction():
            return actions.put(tx, command)
        case c.AcceptAction():
            return actions.accept(tx, command)
        case c.DeleteAction():
            return actions.delete(tx, command)
        case c.SubmitRun():
            return submissions.submit(tx, command)
        case c.SubmitRuns():
            return submissions.submit_many(tx, command)
        case c.RetryRun():
            return retries.retry(tx, command)
        case c.CancelRun():
            return cancellation.cancel(tx, command)
        case c.CancelTask():
            return cancellation.cancel_task(tx, command)
        case c.ResumeTask():
            return holds.resume(tx, command)
        case c.SetRunPriority():
            return states.set_priority(tx, command)
        case c.MarkDebugged():
            return debug_marks.mark(tx, command)
        case c.ExpireTask():
            return states.expire(tx, command)
        case c.DecideApproval() | c.ExpireApprovals():
            return approvals.carry_out(tx, command)
        case c.ResolveTasks():
            return runtime_expressions.resolve(tx, command)
        case c.PutQueue() | c.DeleteQueue():
            return queues.carry_out(tx, command)
        case c.RecordAudit() | c.ForgetAudit():
            return audit.carry_out(tx, command)
        case c.AssignTasks():
            return assignments.assign(tx, command)
        case c.RecordEvents():
            return attempts.record(tx, command)
        case _:
            return _carry_out_other(tx, command)


def _carry_out_for_agents(tx: Transaction, command: c.AgentCommand) -> dict[str, object]:  # noqa: PLR0911 - one branch per command
    match command:
        case c.RegisterAgent():
            return agents.register(tx, command)
        case c.RecallUnaccepted():
            return agents.recall_unaccepted(tx, command)
        case c.LoseAgent():
            return agents.lose(tx, command)
        case c.PauseLosses():
            return agents.pause_losses(tx, command)
        case c.SetAgentDrain():
            return agents.set_drain(tx, command)
        case c.AdvanceDrains():
            return agents.advance_drains(tx)
        case c.AssignAgent():
            return agents.assign(tx, command)
        case c.RemoveAgent():
            return agents.remove(tx, command)
        case _:
            assert_never(command)


def _carry_out_for_masters(
    tx: Transaction, command: c.FoundCluster | c.RegisterMaster | c.RaiseVersion | c.ConfirmRestore | c.RecordBackup
) -> dict[str, object]:
    """Apply a command for the masters. If it raises the command version to `PAUSES_SINCE`, migrate the deployments.

    The migration is started here because the module `masters` cannot import the modules for deployments.
    """
    before = masters.command_version(tx.db)
    result = masters.carry_out(tx, command)
    if before < versions.PAUSES_SINCE <= masters.command_version(tx.db):
        pauses.adopt_rollbacks(tx)
        good_releases.adopt(tx)
    return result


def _carry_out_retention(tx: Transaction, command: c.RetentionCommand) -> dict[str, object]:  # noqa: PLR0911 - one branch per command
    match command:
        case c.PinRun():
            return logs.pin(tx, command)
        case c.PutRetention():
            return logs.put_retention(tx, command)
        case c.DeleteRetention():
            return logs.delete_retention(tx, command)
        case c.DropOutput():
            return logs.drop(tx, command)
        case c.ArchiveOutput():
            return logs.archive(tx, command)
        case c.ForgetArchive():
            return logs.forget_archive(tx, command)
        case c.RemoveRuns():
            return removals.remove(tx, command)
        case c.CompactRuns():
            return compaction.compact(tx, command)
        case _:
            assert_never(command)


def _carry_out_other(  # noqa: PLR0911, PLR0912 - one branch per command group
    tx: Transaction,
    command: ScheduleCommand
    | c.TriggerCommand
    | c.NoticeCommand
    | c.LoginCommand
    | c.AccountCommand
    | c.EnvironmentCommand
    | c.ProjectCommand
    | c.RepositoryCommand
    | c.FileCommand
    | c.DecideReuse
    | c.AdvanceWaits
    | c.TakeOver
    | c.SecretCommand
    | c.AdmissionCommand,
) -> dict[str, object]:
    if isinstance(command, c.AccountCommand):
        with pusher_reviews.around(tx, command):
            return accounts.carry_out(tx, command)
    if isinstance(command, c.EnvironmentCommand):
        return environments.carry_out(tx, command)
    if isinstance(command, c.ProjectCommand):
        return projects.carry_out(tx, command)
    if isinstance(command, c.RepositoryCommand):
        return repositories.carry_out(tx, command)
    match command:
        case c.TakeOver():
            return takeovers.take_over(tx, command)
        case c.PutReceiver() | c.DeleteReceiver() | c.RecordTry() | c.RecordTraced() | c.ClearNoticeFailure():
            return notices.carry_out(tx, command)
        case c.LogIn() | c.MakeLoginLink() | c.UseLoginLink() | c.RefreshLogins() | c.LogOut() | c.SetPassword():
            return logins.carry_out(tx, command)
        case c.RemoveArtifacts() | c.UseCaches() | c.RemoveCaches():
            return artifacts_and_caches.carry_out(tx, command)
        case c.AdvanceWaits():
            return due_waits.advance(tx, command)
        case c.DecideReuse():
            return reuse_decisions.decide(tx, command)
        case c.InviteAgents() | c.AdmitAgent() | c.RevokeAgent() | c.RefreshCredentials():
            return invitations.carry_out(tx, command)
        case c.RevokeInvitation() | c.NameAgent() | c.AdoptAdmissions():
            return invitations.carry_out(tx, command)
        case c.PutSecret() | c.DeleteSecret() | c.SealAnew() | c.KeepGiven() | c.ForgetGiven():
            return secrets.carry_out(tx, command)
        case c.ReplaceTexts() | c.ForgetLog() | c.RecordRedacted():
            return source_redaction.carry_out(tx, command)
        case c.PutWebhook() | c.DeleteWebhook() | c.DeliverWebhook():
            return webhooks.carry_out(tx, command)
        case c.PutAfter() | c.DeleteAfter() | c.FireAfters():
            return afters.carry_out(tx, command)
        case _:
            return schedules.carry_out(tx, command)
