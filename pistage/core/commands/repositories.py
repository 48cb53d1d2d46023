"""Raft commands for Git providers ("forges"), repositories, and the ref ("head") updates that trigger runs.

`since=4` and `Since(8)` name the command version that introduced a command or a field. Several commands share these
fields:

- `at` is the time of the command, in milliseconds UTC.
- `sealed` holds encrypted credentials, and `new_key` is their data key if that is not stored yet.
- `fence` identifies the version of a record that the leader read before it proposed the command.
- `create_key`, if set, makes the command fail if the object exists. It identifies the request, so that a retry passes.
"""

from __future__ import annotations

from typing import Annotated

from pistage.core.access import KnownBy
from pistage.core.cron.schedules import Schedule
from pistage.core.field_versions import CreateKey, Since
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.repositories.commits import StoredCommit
from pistage.core.repositories.pushes import Push, RefSpan
from pistage.core.repositories.ref_updates import HeadMove
from pistage.core.repositories.settings import Forge, HookState, Repository
from pistage.value import Frozen, Tagged


class PutForge(Tagged, tag="put_forge", since=4):
    """Create or update a Git provider.

    If `sealed` is None, its stored credentials are unchanged. The result contains `is_new`.

    `is_move` means that the same server has a new URL. The provider's repositories and its users' linked accounts then
    move to that URL. With `keeps_logins`, the accounts also stay linked to the former URL, because the masters' single
    sign-on setting still names that URL.
    """

    at: int = 0
    project: str
    owner: str
    name: str
    forge: Forge
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None
    is_move: Annotated[bool, Since(8)] = False
    keeps_logins: Annotated[bool, Since(8)] = False
    create_key: CreateKey = ""


class DeleteForge(Tagged, tag="delete_forge", since=4):
    """Delete a Git provider and its credentials. Rejected while it has repositories."""

    at: int = 0
    project: str
    name: str


class NoteTokenExpiry(Tagged, tag="note_token_expiry", since=7):
    """Record when a Git provider's tokens expire.

    `changed_at` is the time of the provider's last change that the leader saw. After a later change, the tokens may be
    different ones, so the command has no effect.
    """

    at: int = 0
    project: str
    name: str
    changed_at: int
    token_expires_at: int
    clone_token_expires_at: int


class NotePublicUrl(Tagged, tag="note_public_url", since=8):
    """Record the URL at which a Git provider was told to reach the masters, unless a URL is recorded already."""

    at: int = 0
    project: str
    name: str
    public_url: str


class NoteWebhook(Tagged, tag="note_webhook", since=8):
    """Record the state of a repository's webhook. If `repository_id` is "", record it for all webhooks of `forge`."""

    at: int = 0
    project: str
    forge: str
    repository_id: str = ""
    state: HookState


class PutRepository(Tagged, tag="put_repository", since=4):
    """Create or update a repository. If `sealed` is None, its stored credentials are unchanged.

    `id` is used only for a new repository. The result contains `is_new` and the repository's `id`. The URL changes only
    if `is_move` is set. `forge_id` is the Git provider's id for the repository at that URL.
    """

    at: int = 0
    id: str
    project: str
    owner: str
    name: str
    repository: Repository
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None
    is_move: Annotated[bool, Since(5)] = False
    forge_id: Annotated[str, Since(5)] = ""
    known_by: KnownBy = ()  # other users who created the request's API token, and so count as owners too
    create_key: CreateKey = ""


class ChangeRepository(Tagged, tag="change_repository", since=8):
    """Change a repository's settings, but neither its address nor its owner. Rejected unless `fence` is current.

    If `sealed` is None, the stored credentials are unchanged. If `repository` has no webhook state, the stored state is
    unchanged.
    """

    at: int = 0
    project: str
    name: str
    fence: int
    repository: Repository
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None


class DeleteRepository(Tagged, tag="delete_repository", since=4):
    """Delete a repository with its credentials, refs and history. Its runs are retained."""

    at: int = 0
    project: str
    name: str


class MoveHeads(Tagged, tag="move_heads", since=4):
    """Record new commits of a repository's branches, tags and pull requests, and atomically create the runs that they
    trigger.

    The command is rejected if a ref is not at its `before` commit any more, so that no commit runs twice. It is also
    rejected if the repository has changed since the leader read it, which `fence` detects. `cause` describes what
    prompted the masters to check the repository.
    """

    at: int = 0
    repository_id: str
    fence: int
    cause: str
    moves: tuple[HeadMove, ...]


class BeginHeads(Tagged, tag="begin_heads", since=4):
    """Record the initial branches, tags and pull requests of a repository, without creating runs for them.

    `fence` identifies the version of the repository's record that the leader read. As with `MoveHeads`, the command is
    rejected if the repository has changed since.
    """

    at: int = 0
    repository_id: str
    fence: int
    default_branch: str
    heads: tuple[HeadMove, ...]


class NoteRepository(Tagged, tag="note_repository", since=4):
    """Update a repository's default branch and sync status. None leaves a field unchanged.

    - `problem` is the error from reading the repository, or "" if it is readable.
    - `cause` describes a webhook delivery that updated no ref. If set, an entry is added to the repository's history.
    - `reason` is the explanation that this history entry shows.
    - `is_lost` is true while the Git server denies access to the repository.
    - `has_caught_up` is set after a restore, once all refs that changed since the backup have been recorded.
    - `pipelines` are the names of the pipelines on the default branch.
    """

    at: int = 0
    repository_id: str
    default_branch: str | None = None
    problem: str | None = None
    cause: str = ""
    reason: str = ""
    is_lost: Annotated[bool | None, Since(5)] = None
    has_caught_up: Annotated[bool, Since(5)] = False
    pipelines: Annotated[tuple[str, ...] | None, Since(8)] = None


class FileSchedule(Frozen):
    """A schedule declared in a repository's pipeline file.

    `key` identifies it within the file. `id` and `name` are used only if the schedule is new.
    """

    id: str
    name: str
    file: str
    key: str
    schedule: Schedule


class FollowSchedules(Tagged, tag="follow_schedules", since=4):
    """Make a repository's schedules match those declared in its pipeline files at `commit`.

    `schedules` lists the declared schedules, which will run that commit. All other schedules of the repository are
    deleted, except those whose pipeline file is listed in `broken`. Scheduled times before `since`, on the leader's
    clock, get no run.
    """

    at: int = 0
    since: int
    repository_id: str
    commit: StoredCommit | None
    schedules: tuple[FileSchedule, ...] = ()
    broken: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        # Reject a missing file before the command is proposed, because it would crash every master that applies the
        # command.
        present = {} if self.commit is None else self.commit.files
        needed = [*self.broken, *(one.file for one in self.schedules)]
        if not all(file in present for file in needed):
            raise ValueError("a schedule has no file")


class RecordStatus(Tagged, tag="record_status", since=4):
    """Record the result of trying to post a run's commit status to the Git provider.

    `posted` is the status that the provider now has. If posting failed, it is None and `problem` describes the error.
    With `is_final`, posting is not tried again. The command has no effect if a newer run now determines that status.
    """

    at: int = 0
    run_id: str
    posted: str | None = None
    problem: str = ""
    is_final: bool = False


class RecordComment(Tagged, tag="record_comment", since=6):
    """Record the result of trying to post Pistage's comment on the pull request `ref`. `problem` is the error, or "".

    `is_final` means that the comment needs no further update. It is ignored if the pull request has had a new commit
    or run since the Raft log index `fence`.
    """

    at: int = 0
    repository_id: str
    ref: str
    fence: int
    problem: str = ""
    is_final: bool = False


class IdentifyRepository(Tagged, tag="identify_repository", since=5):
    """Record the Git provider's id for a repository, to detect whether another repository takes over the URL.

    The first recorded id is never replaced. In the result, `standing` indicates whether the URL still leads to the
    original repository.

    - `forge_id` is the provider's id. "" records a doubt: refs have moved, but the id could not be confirmed.
    - `path` is set if the repository was renamed at the provider. The stored repository then takes the new path, unless
      that path has another owner.
    - `organization_id` is the provider's id of the organization that controls the repository, or "" if there is none.
      None leaves it unchanged.
    - `fence` identifies the version of the repository's record that the leader read. The command is rejected if the
      record has changed since.
    """

    at: int = 0
    repository_id: str
    fence: int
    forge_id: str
    path: Annotated[str, Since(7)] = ""
    organization_id: Annotated[str | None, Since(8)] = None


class NotePushes(Tagged, tag="note_pushes", since=5):
    """Record which accounts pushed to refs. This may arrive before or after the runs for those pushes are created.

    `completes_run` is a legacy field that only leaders of version 0.5.0 set. It is the id of a run for which the
    authors of all merged pull requests are now known.
    """

    at: int = 0
    repository_id: str
    pushes: tuple[Push, ...]
    completes_run: Annotated[str, Since(6)] = ""


class NoteMoves(Tagged, tag="note_moves", since=6):
    """Record that a poll found branches at new commits.

    If the recorded pushes do not explain a branch's move, the branch is marked as unconfirmed, because it may have been
    deleted and created again by someone else. See `machine.suspensions`.
    """

    at: int = 0
    repository_id: str
    moves: tuple[RefSpan, ...]
    default_branch: str = ""  # according to the same poll


class NoteProtection(Tagged, tag="note_protection", since=7):
    """Record whether the Git provider protects a branch.

    `is_protected` is None if the branch has moved, and the provider has not told whether it is still protected.
    """

    at: int = 0
    repository_id: str
    branch: str
    is_protected: bool | None


class RenewBranch(Tagged, tag="renew_branch", since=6):
    """End the suspension of a branch, or of the whole repository if `branch` is "". See `machine.suspensions`.

    A branch is suspended if its name may have been reused, or if it has lost its protection. It then does not satisfy
    the rules of secrets and environments that name it.
    """

    at: int = 0
    repository_id: str
    branch: str


IdentityCommand = IdentifyRepository | NotePushes | NoteMoves | NoteProtection | RenewBranch
ForgeCommand = PutForge | DeleteForge | NoteTokenExpiry | NotePublicUrl | NoteWebhook
SetupCommand = ForgeCommand | PutRepository | ChangeRepository | DeleteRepository
HeadCommand = MoveHeads | BeginHeads | NoteRepository
RepositoryCommand = SetupCommand | HeadCommand | IdentityCommand | FollowSchedules | RecordStatus | RecordComment
