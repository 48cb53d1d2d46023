"""Raft commands: the typed changes to the replicated state.

They are the only entries that Pistage itself appends to the Raft log. Each module defines the commands of one subject,
`Command` is their union, and `versions` determines which of them a cluster may use. `pistage.core.machine` applies
them.

To make applying a command deterministic, the proposer chooses all ids and random numbers, and `Replica.propose` sets
the time (`at`, milliseconds UTC). The meaning of a released command never changes; a new meaning needs a new `kind`.
See docs/internals/decisions/0003-storage.md.
"""

from __future__ import annotations

from pistage.core.attempt_events import (
    Accepted,
    ArtifactStored,
    AttemptEnded,
    AttemptEvent,
    AttemptWaits,
    CacheStored,
    Ended,
    Finished,
    HoldEnded,
    ShellOpened,
    StepFinished,
    StepHeld,
    StepStarted,
)
from pistage.core.commands.accounts import (
    AccountCommand,
    AddUser,
    CreateToken,
    PutMember,
    RefreshTokens,
    RemoveMember,
    RemoveUser,
    RevokeClusterToken,
    RevokeToken,
    SetOperator,
)
from pistage.core.commands.actions import AcceptAction, ActionCommand, DeleteAction, PutAction
from pistage.core.commands.agents import (
    AdvanceDrains,
    AgentCommand,
    AssignAgent,
    LoseAgent,
    PauseLosses,
    RecallUnaccepted,
    RegisterAgent,
    RemoveAgent,
    SetAgentDrain,
)
from pistage.core.commands.approvals import ApprovalCommand, DecideApproval, ExpireApprovals
from pistage.core.commands.attempts import Assignment, AssignTasks, AttemptCommand, RecordEvents
from pistage.core.commands.audit import AuditCommand, AuditEntry, AuditOutcome, ForgetAudit, RecordAudit
from pistage.core.commands.environments import (
    DecideDeployments,
    DeleteEnvironment,
    DeploymentVerdict,
    EnvironmentCommand,
    FreezeEnvironment,
    PutEnvironment,
    ResumeEnvironment,
)
from pistage.core.commands.files import (
    ArtifactKey,
    CacheKey,
    FileCommand,
    RemoveArtifacts,
    RemoveCaches,
    UseCaches,
)
from pistage.core.commands.holds import ResumeTask
from pistage.core.commands.invitations import (
    AdmissionCommand,
    AdmitAgent,
    AdoptAdmissions,
    InviteAgents,
    NameAgent,
    RefreshCredentials,
    RevokeAgent,
    RevokeInvitation,
)
from pistage.core.commands.logins import (
    LogIn,
    LoginCommand,
    LogOut,
    MakeLoginLink,
    RefreshLogins,
    SetPassword,
    UseLoginLink,
)
from pistage.core.commands.masters import (
    ConfirmRestore,
    FoundCluster,
    MasterCommand,
    RaiseVersion,
    RecordBackup,
    RegisterMaster,
    TurnBack,
)
from pistage.core.commands.notices import (
    ClearNoticeFailure,
    DeleteReceiver,
    NoticeCommand,
    PutReceiver,
    RecordTraced,
    RecordTry,
)
from pistage.core.commands.projects import ProjectCommand, PutProject, RemoveProject
from pistage.core.commands.queues import DeleteQueue, PutQueue, QueueCommand
from pistage.core.commands.repositories import (
    BeginHeads,
    ChangeRepository,
    DeleteForge,
    DeleteRepository,
    FileSchedule,
    FollowSchedules,
    ForgeCommand,
    HeadCommand,
    IdentifyRepository,
    IdentityCommand,
    MoveHeads,
    NoteMoves,
    NoteProtection,
    NotePublicUrl,
    NotePushes,
    NoteRepository,
    NoteTokenExpiry,
    NoteWebhook,
    PutForge,
    PutRepository,
    RecordComment,
    RecordStatus,
    RenewBranch,
    RepositoryCommand,
    SetupCommand,
)
from pistage.core.commands.retention import (
    ArchiveOutput,
    CompactRuns,
    DeleteRetention,
    DropOutput,
    ForgetArchive,
    PinRun,
    PutRetention,
    RemoveRuns,
    RetentionCommand,
)
from pistage.core.commands.reuse import DecideReuse, ReuseDecision
from pistage.core.commands.runs import (
    CancelRun,
    CancelTask,
    ExpireTask,
    Leg,
    MarkDebugged,
    NewRun,
    Resolution,
    ResolveTasks,
    RetryRun,
    RunCommand,
    SetRunPriority,
    SubmitRun,
    SubmitRuns,
)
from pistage.core.commands.schedules import (
    CancelBackfill,
    DeleteSchedule,
    EnableSchedule,
    Fire,
    FirePlan,
    FireSchedules,
    NewSchedule,
    PutSchedules,
    ScheduleCommand,
    StartBackfill,
)
from pistage.core.commands.secrets import (
    DeleteSecret,
    ForgetGiven,
    ForgetLog,
    KeepGiven,
    PutSecret,
    RecordRedacted,
    ReplaceTexts,
    SealAnew,
    SecretCommand,
    StoredText,
    TextOf,
)
from pistage.core.commands.sso import SyncSsoUser
from pistage.core.commands.takeovers import TakeOver
from pistage.core.commands.triggers import (
    AfterCommand,
    AfterFire,
    DeleteAfter,
    DeleteWebhook,
    DeliverWebhook,
    FireAfters,
    PutAfter,
    PutWebhook,
    TriggerCommand,
    WebhookCommand,
)
from pistage.core.commands.user_identities import LapseGroups, LinkAccount, PersonCommand, RenameUser, UnlinkAccount
from pistage.core.commands.waits import AdvanceWaits
from pistage.core.repositories.ref_updates import FileRun, HeadMove

Command = (
    MasterCommand
    | AccountCommand
    | PersonCommand
    | TakeOver
    | LoginCommand
    | ProjectCommand
    | ActionCommand
    | RunCommand
    | SyncSsoUser
    | ApprovalCommand
    | AdvanceWaits
    | EnvironmentCommand
    | QueueCommand
    | RetentionCommand
    | ScheduleCommand
    | TriggerCommand
    | RepositoryCommand
    | NoticeCommand
    | AgentCommand
    | AttemptCommand
    | AdmissionCommand
    | AuditCommand
    | FileCommand
    | SecretCommand
)
