"""Commands about forges and repositories, and about the heads of these, whose moves make runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pistage.core.cron.schedules import Schedule
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.repositories.commits import StoredCommit
from pistage.core.repositories.moves import HeadMove
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import Forge, Repository


@dataclass(frozen=True, slots=True, kw_only=True)
class PutForge:
    """Create or change a forge. Without `sealed` credentials it keeps its own. The answer says `is_new`."""

    kind: Literal["put_forge"] = "put_forge"
    at: int = 0
    project: str
    owner: str
    name: str
    forge: Forge
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteForge:
    """Delete a forge and its credentials. Refused while it has repositories."""

    kind: Literal["delete_forge"] = "delete_forge"
    at: int = 0
    project: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PutRepository:
    """Create or change a repository, as `PutForge` does; `id` is for a new one. The answer has the `id`, too.

    Its address changes only if the command `is_move`. `forge_id` is what its forge calls the one at that address.
    """

    kind: Literal["put_repository"] = "put_repository"
    at: int = 0
    id: str
    project: str
    owner: str
    name: str
    repository: Repository
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None
    is_move: bool = False
    forge_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteRepository:
    """Delete a repository with its credentials, heads and history. Its runs stay."""

    kind: Literal["delete_repository"] = "delete_repository"
    at: int = 0
    project: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveHeads:
    """Move heads and make their runs, all or none.

    Refused unless each head is at `before`, so that no commit is run twice, and `fence` is that of the repository's
    last change. `cause` says how the masters came to look.
    """

    kind: Literal["move_heads"] = "move_heads"
    at: int = 0
    repository_id: str
    fence: int
    cause: str
    moves: tuple[HeadMove, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginHeads:
    """Note the heads of a repository that has none yet, without runs. Refused as `MoveHeads` is."""

    kind: Literal["begin_heads"] = "begin_heads"
    at: int = 0
    repository_id: str
    fence: int
    default_branch: str
    heads: tuple[HeadMove, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class NoteRepository:
    """Note the default branch of a repository, and why it cannot be read; "" if it can. None leaves either as it is.

    With a `cause` there is a row in its history, for a delivery that moved no head. It `is_lost` while its server
    refuses it. It `has_caught_up` once all heads that moved since a restored backup are noted.
    """

    kind: Literal["note_repository"] = "note_repository"
    at: int = 0
    repository_id: str
    default_branch: str | None = None
    problem: str | None = None
    cause: str = ""
    reason: str = ""
    is_lost: bool | None = None
    has_caught_up: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class FileSchedule:
    """A schedule in a file, in which `key` tells it from others. `id` and `name` are used if it is new."""

    id: str
    name: str
    file: str
    key: str
    schedule: Schedule


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowSchedules:
    """Set the schedules of a repository, which run `commit`, and delete its others, but for those of `broken` files.

    `since` is as for `PutSchedules`.
    """

    kind: Literal["follow_schedules"] = "follow_schedules"
    at: int = 0
    since: int
    repository_id: str
    commit: StoredCommit | None
    schedules: tuple[FileSchedule, ...] = ()
    broken: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        # Checked before the command is proposed, since it would stop every master that applies it.
        there = {} if self.commit is None else self.commit.files
        if not all(file in there for file in (*self.broken, *(one.file for one in self.schedules))):
            raise ValueError("a schedule has no file")


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordStatus:
    """Record a try to post the status of a run. It changes nothing if a newer run has taken its place.

    `posted` is what the forge has now, None if the try failed for a `problem`. With `is_final` there is no further try.
    """

    kind: Literal["record_status"] = "record_status"
    at: int = 0
    run_id: str
    posted: str | None = None
    problem: str = ""
    is_final: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentifyRepository:
    """Note the forge's id of the repository at the address; "" if heads move although the forge does not tell it.

    The first id is kept. Refused as `MoveHeads` is; the answer has the `standing`.
    """

    kind: Literal["identify_repository"] = "identify_repository"
    at: int = 0
    repository_id: str
    fence: int
    forge_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NotePushes:
    """Note who moved refs, before or after the runs of these moves are made."""

    kind: Literal["note_pushes"] = "note_pushes"
    at: int = 0
    repository_id: str
    pushes: tuple[Push, ...]


IdentityCommand = IdentifyRepository | NotePushes
SetupCommand = PutForge | DeleteForge | PutRepository | DeleteRepository
HeadCommand = MoveHeads | BeginHeads | NoteRepository
RepositoryCommand = SetupCommand | HeadCommand | IdentityCommand | FollowSchedules | RecordStatus
