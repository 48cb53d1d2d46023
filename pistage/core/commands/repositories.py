"""Commands about forges and repositories, and about the heads of these, whose moves make runs."""

from __future__ import annotations

from typing import Annotated

from pistage.core.cron.schedules import Schedule
from pistage.core.field_versions import Since
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.repositories.commits import StoredCommit
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.ref_updates import HeadMove
from pistage.core.repositories.settings import Forge, Repository
from pistage.value import Frozen, Tagged


class PutForge(Tagged, tag="put_forge", since=4):
    """Create or change a forge. Without `sealed` credentials it keeps its own. The answer says `is_new`."""

    at: int = 0
    project: str
    owner: str
    name: str
    forge: Forge
    sealed: SealedSecret | None = None
    new_key: DataKey | None = None


class DeleteForge(Tagged, tag="delete_forge", since=4):
    """Delete a forge and its credentials. Refused while it has repositories."""

    at: int = 0
    project: str
    name: str


class PutRepository(Tagged, tag="put_repository", since=4):
    """Create or change a repository, as `PutForge` does; `id` is for a new one. The answer has the `id`, too.

    Its address changes only if the command `is_move`. `forge_id` is what its forge calls the one at that address.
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


class DeleteRepository(Tagged, tag="delete_repository", since=4):
    """Delete a repository with its credentials, heads and history. Its runs stay."""

    at: int = 0
    project: str
    name: str


class MoveHeads(Tagged, tag="move_heads", since=4):
    """Move heads and make their runs, all or none.

    Refused unless each head is at `before`, so that no commit is run twice, and `fence` is that of the repository's
    last change. `cause` says how the masters came to look.
    """

    at: int = 0
    repository_id: str
    fence: int
    cause: str
    moves: tuple[HeadMove, ...]


class BeginHeads(Tagged, tag="begin_heads", since=4):
    """Note the heads of a repository that has none yet, without runs. Refused as `MoveHeads` is."""

    at: int = 0
    repository_id: str
    fence: int
    default_branch: str
    heads: tuple[HeadMove, ...]


class NoteRepository(Tagged, tag="note_repository", since=4):
    """Note the default branch of a repository, and why it cannot be read; "" if it can. None leaves either as it is.

    With a `cause` there is a row in its history, for a delivery that moved no head. It `is_lost` while its server
    refuses it. It `has_caught_up` once all heads that moved since a restored backup are noted.
    """

    at: int = 0
    repository_id: str
    default_branch: str | None = None
    problem: str | None = None
    cause: str = ""
    reason: str = ""
    is_lost: Annotated[bool | None, Since(5)] = None
    has_caught_up: Annotated[bool, Since(5)] = False


class FileSchedule(Frozen):
    """A schedule in a file, in which `key` tells it from others. `id` and `name` are used if it is new."""

    id: str
    name: str
    file: str
    key: str
    schedule: Schedule


class FollowSchedules(Tagged, tag="follow_schedules", since=4):
    """Set the schedules of a repository, which run `commit`, and delete its others, but for those of `broken` files.

    `since` is as for `PutSchedules`.
    """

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


class RecordStatus(Tagged, tag="record_status", since=4):
    """Record a try to post the status of a run. It changes nothing if a newer run has taken its place.

    `posted` is what the forge has now, None if the try failed for a `problem`. With `is_final` there is no further try.
    """

    at: int = 0
    run_id: str
    posted: str | None = None
    problem: str = ""
    is_final: bool = False


class IdentifyRepository(Tagged, tag="identify_repository", since=5):
    """Note the forge's id of the repository at the address; "" if heads move although the forge does not tell it.

    The first id is kept. Refused as `MoveHeads` is; the answer has the `standing`.
    """

    at: int = 0
    repository_id: str
    fence: int
    forge_id: str


class NotePushes(Tagged, tag="note_pushes", since=5):
    """Note who moved refs, before or after the runs of these moves are made."""

    at: int = 0
    repository_id: str
    pushes: tuple[Push, ...]


IdentityCommand = IdentifyRepository | NotePushes
SetupCommand = PutForge | DeleteForge | PutRepository | DeleteRepository
HeadCommand = MoveHeads | BeginHeads | NoteRepository
RepositoryCommand = SetupCommand | HeadCommand | IdentityCommand | FollowSchedules | RecordStatus
