"""The version of each command, which masters must know to apply it.

A master must stop at a command that it does not know. So a leader proposes no command that is newer than the cluster's
version, which is raised once every master knows the next one.

To add a command, put it into `SINCE` with the number of `NEWEST`; raise that first if the last release has it already.
A new field must change nothing while it has its default, and `version_of` must say which version any other value needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, get_args

from pistage.core import limits
from pistage.core.commands import (
    AcceptAction,
    AccountCommand,
    AdmitAgent,
    AdoptAdmissions,
    ArtifactStored,
    AssignAgent,
    AttemptWaits,
    CacheStored,
    CancelRun,
    CancelTask,
    Command,
    ConfirmRestore,
    CreateToken,
    DecideApproval,
    DeleteSecret,
    DeliverWebhook,
    ExpireApprovals,
    FireAfters,
    FireSchedules,
    ForgetAudit,
    ForgetGiven,
    ForgetLog,
    HoldEnded,
    IdentityCommand,
    InviteAgents,
    KeepGiven,
    LogIn,
    LogOut,
    MakeLoginLink,
    MarkDebugged,
    MoveHeads,
    NameAgent,
    NoteRepository,
    PersonCommand,
    ProjectCommand,
    PutAction,
    PutAfter,
    PutProject,
    PutQueue,
    PutReceiver,
    PutRepository,
    PutRetention,
    PutSchedules,
    PutSecret,
    PutWebhook,
    RecordAudit,
    RecordEvents,
    RefreshCredentials,
    RefreshLogins,
    RemoveAgent,
    RemoveArtifacts,
    RemoveCaches,
    RemoveMember,
    RemoveRuns,
    RemoveUser,
    ReplaceTexts,
    RepositoryCommand,
    ResolveTasks,
    ResumeTask,
    RetryRun,
    RevokeAgent,
    RevokeClusterToken,
    RevokeInvitation,
    SealAnew,
    SetPassword,
    ShellOpened,
    StepHeld,
    SubmitRun,
    SubmitRuns,
    SyncSsoUser,
    TurnBack,
    UseCaches,
    UseLoginLink,
)
from pistage.core.demand import has_inner_secrets
from pistage.core.plans.plan import RETRIED_DEFAULT, Plan, Step, Task

#: The version of the first release. A cluster stays at it as long as one of its masters does.
FIRST: Final = 1
#: The newest version.
NEWEST: Final = 5
#: From this version on, tasks can wait for approvals.
APPROVALS_SINCE: Final = 4
#: From this version on, runs of different strangers and caches of registered actions are kept apart.
STRANGERS_SINCE: Final = 4
#: From this version on, the tickets in addresses of files name a credential.
BOUND_TICKETS_SINCE: Final = 4
#: From this version on, agents can ask for a lease of their own, refuse traits, and say what attempts wait for.
OFFERS_SINCE: Final = 4
#: From this version on, runs can be of commits.
REPOSITORIES_SINCE: Final = 4
#: From this version on, repositories have the ids of their forges, and runs the pushes that caused them.
PUSHES_SINCE: Final = 5
#: From this version on, actions of editors need to be accepted, and an approval fixes the inputs of its task.
GUARDED_CODE_SINCE: Final = 5
#: From this version on, the last result of tasks is kept, and each ref has its own claim on a commit's status.
RESULTS_SINCE: Final = 5
#: From this version on, untrusted runs have an allow-list and are counted apart, and projects have shares of limits.
ALLOW_LISTS_SINCE: Final = 5
#: From this version on, users have linked accounts, and single sign-on numbers no names.
PERSONS_SINCE: Final = 5
#: From this version on, all that depends on a user's role stops with it.
DEPARTURES_SINCE: Final = 5
#: From this version on, rows of the audit trail have settings before and after, and each agent that joins has one.
DECISIONS_SINCE: Final = 5
#: The version in which a kind of command was added, if it is not the first.
SINCE: Final[dict[type, int]] = (
    dict.fromkeys(
        (
            AdmitAgent,
            InviteAgents,
            RevokeAgent,
            TurnBack,
            RemoveRuns,
            ResolveTasks,
            LogIn,
            MakeLoginLink,
            UseLoginLink,
            RefreshLogins,
            LogOut,
            RemoveArtifacts,
            UseCaches,
            RemoveCaches,
            PutSecret,
            DeleteSecret,
            SealAnew,
        ),
        2,
    )
    | dict.fromkeys((RefreshCredentials, KeepGiven, ForgetGiven, ReplaceTexts, ForgetLog), 3)
    | dict.fromkeys((RecordAudit, ForgetAudit), 4)
    | dict.fromkeys((ResumeTask, MarkDebugged), 4)
    | {AcceptAction: GUARDED_CODE_SINCE}
    | dict.fromkeys((DecideApproval, ExpireApprovals), APPROVALS_SINCE)
    | dict.fromkeys((RevokeInvitation, NameAgent, AdoptAdmissions, ConfirmRestore, AssignAgent, SetPassword), 4)
    | dict.fromkeys(get_args(PersonCommand), PERSONS_SINCE)
    | dict.fromkeys(get_args(AccountCommand | ProjectCommand | SyncSsoUser), 4)
    | dict.fromkeys(get_args(RepositoryCommand), REPOSITORIES_SINCE)
    | dict.fromkeys(get_args(IdentityCommand), PUSHES_SINCE)
)


def version_of(command: Command) -> int:
    """The version that a master must know to apply the command."""
    if _uses_fields_of_version_5(command) or _says_what_is_untrusted(command):
        return 5
    if any(plan.git is not None or any(map(_is_of_version_4, plan.tasks)) for plan in _plans_in(command)):
        return 4
    if _uses_fields_of_version_4(command) or _speaks_of_approvals(command):
        return 4
    if _uses_fields_of_version_3(command):
        return 3
    return max(SINCE.get(type(command), FIRST), 2 if _uses_fields_of_version_2(command) else FIRST)


def _uses_fields_of_version_5(command: Command) -> bool:  # noqa: PLR0911 - one arm a command
    """Whether a field that masters of version 4 would ignore has another value than its default."""
    match command:
        case MoveHeads(moves=moves) if any(move.skips is not None for move in moves):
            return True
        case SyncSsoUser(logins=logins):
            return bool(logins)
        case (
            RemoveUser(heir=given) | RemoveMember(heir=given) | CreateToken(known_by=given) | PutWebhook(known_by=given)
        ):
            return bool(given)
        case PutAction(needs_acceptance=True) | PutSecret(keeps_value=True):
            return True
        case NoteRepository():
            return command.is_lost is not None or command.has_caught_up
        case PutRepository(is_move=True) | PutSecret(is_renewal=True):
            return True
        case SubmitRun(schedule=schedule) if schedule:
            return True
        case PutRepository():
            return bool(command.forge_id)
        case PutProject():
            return command.is_strict
        case RevokeClusterToken():
            return bool(command.agents_digest)
        case _:
            return any(plan.fingerprints or (plan.git and plan.git.queue_branch) for plan in _plans_in(command))


def _says_what_is_untrusted(command: Command) -> bool:
    match command:
        case PutAction() | PutQueue():
            return command.allows_untrusted is not None
        case PutReceiver(receiver=receiver):
            return receiver.allows_untrusted
        case PutRepository(repository=repository):
            return bool(repository.untrusted_branches or repository.untrusted_authors)
        case _:
            return any(plan.git is not None and plan.git.is_marked_untrusted for plan in _plans_in(command))


def _uses_fields_of_version_4(command: Command) -> bool:  # noqa: PLR0911 - one arm a command
    """Whether a field that masters of version 3 would ignore has another value than its default."""
    match command:
        case SubmitRun(is_untrusted=True) | DeliverWebhook(pull_request=int()):
            return True
        case RetryRun(hold_s=hold_s):
            return bool(hold_s)
        case UseCaches(keys=keys) | RemoveCaches(keys=keys):
            return any(key.stranger or key.action or key.repository_id for key in keys)
        case PutSecret(rule=rule):
            return bool(rule.repositories or rule.branches or rule.tags)
        case PutAfter(rule=kept):
            return any(after.branches or after.tags for after in kept.afters)
        case InviteAgents():
            return any((command.token, command.maker, command.name, command.labels, command.projects))
        case RecordEvents(events=events):
            return any(isinstance(event, AttemptWaits | StepHeld | HoldEnded | ShellOpened) for event in events)
        case MakeLoginLink(inviter=inviter):
            return bool(inviter)
        case _:
            return False


def _speaks_of_approvals(command: Command) -> bool:
    match command:
        case PutSecret(rule=rule):
            return bool(rule.approved_by)
        case PutReceiver(receiver=receiver):
            return receiver.on_approval
        case _:
            plans = _plans_in(command)
            is_asked = any(task.approval is not None for plan in plans for task in plan.tasks)
            return is_asked or any(one.on_approval for plan in plans for one in plan.notify)


def _uses_fields_of_version_3(command: Command) -> bool:
    """Whether a field that masters of version 2 would ignore has another value than its default."""
    match command:
        case AdmitAgent(former=former):
            return former is not None
        case PutWebhook(webhook=webhook):
            return bool(webhook.changes)
        case _:
            return False


def _uses_fields_of_version_2(command: Command) -> bool:  # noqa: PLR0911 - one arm a command
    """Whether a field that masters of version 1 would ignore has another value than its default."""
    match command:
        case CancelRun() | CancelTask():
            return command.is_final
        case PutRetention(retention=bounds):
            return bounds.history is not None
        case RemoveAgent(epoch=epoch):
            return epoch is not None
        case PutSchedules(schedules=schedules):
            return any(one.schedule.written for one in schedules)
        case PutAfter(rule=kept):
            return bool(kept.written)
        case PutWebhook(webhook=webhook):
            return bool(webhook.written or webhook.untrusted or command.sealed)
        case PutReceiver():
            return command.sealed is not None
        case RecordEvents(events=events):
            return any(isinstance(event, ArtifactStored | CacheStored) for event in events)
        case _:
            plans = _plans_in(command)
            tasks = (task for plan in plans for task in plan.tasks)
            return any(plan.refusal for plan in plans) or any(map(_is_of_version_2, tasks))


def _is_of_version_4(task: Task) -> bool:
    has_structures = has_inner_secrets(task) or any(one.text.has_structure for one in task.late)
    return task.names_env or bool(task.hold_s) or has_structures


def _is_of_version_2(task: Task) -> bool:
    parts = (
        task.parameters,
        task.outputs,
        task.late,
        task.matrix,
        task.shares_workspace,
        task.may_fail,
        task.artifacts,
        task.files,
        task.reports,
        task.body.allows_failures,
    )
    has_own_times = task.cleanup_s != limits.CLEANUP_S
    return any(parts) or has_own_times or any(map(_is_step_of_version_2, task.steps()))


def _is_step_of_version_2(step: Step) -> bool:
    has_parts = step.cache is not None or step.is_plugin or bool(step.secrets)
    return step.retried != RETRIED_DEFAULT or has_parts


def _plans_in(command: Command) -> Sequence[Plan]:
    match command:
        case SubmitRun(plan=plan) | DeliverWebhook(plan=plan) | FireAfters(plan=Plan() as plan):
            return (plan,)
        case SubmitRuns(plans=plans):
            return plans
        case FireSchedules(plans=fired):
            return [one.plan for one in fired]
        case MoveHeads(moves=moves):
            return [run.plan for move in moves for run in move.runs]
        case _:
            return ()
