"""The ground truth: who is in the organization, when they logged in, and what they own. None of it is from Pistage."""

from __future__ import annotations

from dataclasses import dataclass, field

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
ORGANIZATION = "shop"
MAPPING = {"shop:owners": "admin", "shop:developers": "editor", "shop:readers": "viewer"}
_RANKS = (None, "viewer", "runner", "editor", "admin")


@dataclass(eq=False)
class Member:
    """A person with an account at the Git provider, or the holder of the cluster token."""

    name: str
    account_id: int
    team: str | None  # at the provider; None after leaving the organization
    is_cluster: bool = False
    is_removed: bool = False
    shown_group: str | None = None  # at the last login
    logged_in_at: int = 0
    role_by_group: str | None = None
    role_by_hand: str | None = None
    is_demoted: bool = False  # by hand, since the last login
    token: str = ""
    service_token: str = ""  # one that this person created for the service account
    webhook_secret: str = ""  # the last one that this person has seen

    @property
    def login(self) -> str:
        return self.name

    def has(self, role: str) -> bool:
        return self.has_lasting(role) or _RANKS.index(self.role_by_group) >= _RANKS.index(role)

    def has_lasting(self, role: str) -> bool:
        return self.is_cluster or _RANKS.index(self.role_by_hand) >= _RANKS.index(role)

    @property
    def is_gone(self) -> bool:
        """Return whether the person has left the organization, and has no role any more."""
        return self.team is None and not self.has("viewer")


@dataclass(eq=False)
class Owned:
    """A repository, schedule or webhook."""

    kind: str
    name: str
    owner: Member
    is_mirror: bool = False  # of a repository outside the organization
    secret: str = ""  # of a webhook

    @property
    def is_of_organization(self) -> bool:
        is_below = self.name.startswith(f"{ORGANIZATION}/")
        return self.kind == "repository" and is_below and not self.is_mirror


@dataclass
class Team:
    """The login's groups, and whether the organization's name still belongs to it."""

    mapping: dict[str, str] = field(default_factory=lambda: dict(MAPPING))
    is_name_lost: bool = False

    def is_outside(self, owned: Owned) -> bool:
        """Return whether this is a repository to which the organization does not control who can push."""
        return owned.kind == "repository" and (self.is_name_lost or not owned.is_of_organization)

    def outlasts_lapse(self, owned: Owned) -> bool:
        owner = owned.owner
        if not owned.is_of_organization or self.is_name_lost:
            return False
        if owner.is_removed or owner.is_demoted:
            return False
        return self.mapping.get(owner.shown_group or "") in {"editor", "admin"}

    def may_run(self, owned: Owned) -> bool:
        return owned.owner.has("editor") or self.outlasts_lapse(owned)

    def will_stop(self, owned: Owned) -> bool:
        """Return whether something has stopped, or stops if its owner stays away."""
        return not (owned.owner.has_lasting("editor") or self.outlasts_lapse(owned))
