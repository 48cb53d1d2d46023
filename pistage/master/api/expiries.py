"""Finds the tokens and certificates that expire soon and cannot renew themselves.

docs/operations/expiry.md lists everything that expires.
"""

from __future__ import annotations

from collections.abc import Iterator
from sqlite3 import Row
from typing import TYPE_CHECKING, Final, Literal

from pistage.core import codec
from pistage.core.access import Role, UserKind
from pistage.core.lifetimes import NOTICE_MS, Lifetime
from pistage.core.repositories.settings import Forge
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forge_monitor import expiring_tokens
from pistage.master.secrets.vault import VaultReader
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import account_queries, expiry_queries
from pistage.master.state.queries.invitation_queries import ID_CHARS
from pistage.master.state.queries.repositories import forge_queries
from pistage.master.web.caller import Caller
from pistage.remedies import Remedy, RemedyCode
from pistage.value import Frozen
lazy from pistage.master.tls.lifetimes import expiring_authority

if TYPE_CHECKING:
    from pistage.master.tls.certificates import MasterCertificates
    from pistage.master.tls.lifetimes import DatedCertificate

#: One day. A join token that stays valid for longer than this after it was used is assumed to serve a pool of machines.
#: Any other join token was made for a single occasion, so its expiry needs no notice.
_POOL_MS: Final = 86_400_000

ExpiryKind = Literal["provider", "repository", "token", "join_token", "certificate", "vault"]
#: The kinds that each master knows only about itself.
OF_ONE_MASTER: Final = ("certificate", "vault")


class ExpiryNotice(Frozen):
    """Something that expires soon or has expired. `name` identifies it within its kind, and `what` describes it."""

    kind: ExpiryKind
    name: str
    what: str
    ends_at: int
    remedy: Remedy


class ExpiryFinder(Frozen):
    """Collects expiries from the state and from this master's files. It sends no request."""

    replica: Replica
    url: str  # of this master
    vault: VaultReader
    certificates: MasterCertificates | None

    @property
    def has_supplied_files(self) -> bool:
        """Return whether this master was given a TLS certificate or a Vault token.

        If it was, the other masters probably have such files too.
        """
        return self.vault.is_configured or bool(self.certificates and self.certificates.supplied_lifetime)

    async def load(self, snapshot: Snapshot, project: str, caller: Caller) -> list[ExpiryNotice]:
        """Return the expiries that concern the caller in `project`.

        Every caller gets the API tokens that they may manage. An admin of the project also gets this master's files,
        and the project's Git providers and repositories. A cluster administrator also gets the join tokens.
        """
        now = self.replica.now_ms()
        found: list[ExpiryNotice] = []
        for token in await expiry_queries.used_tokens(snapshot, caller.name, after=now, until=now + NOTICE_MS):
            is_for_project = token["project"] in {None, project}
            # This query finds the token only if the caller may manage it.
            if is_for_project and await account_queries.token(snapshot, caller, token["id"]):
                found += _of_token(token, now)
        if caller.role_in(project) is not Role.ADMIN:
            return found
        found += self._of_master(now)
        for forge in await forge_queries.in_use(snapshot):
            if forge["project"] == project:
                found += _of_provider(forge["name"], codec.from_json(Forge, forge["spec"]), now)
        for repository in await expiry_queries.repository_authorities(snapshot, project):
            found += _of_repository(repository, now)
        if caller.is_operator:
            for join_token in await expiry_queries.used_join_tokens(snapshot, now):
                found += _of_join_token(join_token, now)
        return found

    def _of_master(self, now: int) -> Iterator[ExpiryNotice]:
        master = self.url
        certificate = self.certificates.supplied_lifetime if self.certificates else None
        if certificate is not None and certificate.needs_warning(now):
            remedy = RemedyCode.RENEW_CERTIFICATE.of(master=master)
            what = f"the TLS certificate of the master {master}"
            yield ExpiryNotice(kind="certificate", name=master, what=what, ends_at=certificate.ends_at, remedy=remedy)
        token = self.vault.token_lifetime
        if token is not None and token.needs_warning(now):
            remedy = RemedyCode.REPLACE_VAULT_TOKEN.of(master=master)
            what = f"the Vault token of the master {master}"
            yield ExpiryNotice(kind="vault", name=master, what=what, ends_at=token.ends_at, remedy=remedy)


def _of_provider(name: str, forge: Forge, now: int) -> Iterator[ExpiryNotice]:
    for token, ends_at in expiring_tokens(forge, now).items():
        remedy = RemedyCode.RECONNECT_PROVIDER.of(provider=name)
        what = f"the {token} of the Git provider {name}"
        yield ExpiryNotice(kind="provider", name=name, what=what, ends_at=ends_at, remedy=remedy)
    if authority := _expiring_authority(forge.authority, now):
        remedy = RemedyCode.REPLACE_PROVIDER_CA.of(provider=name)
        what = f"the CA certificate {authority.subject} of the Git provider {name}"
        yield ExpiryNotice(kind="provider", name=name, what=what, ends_at=authority.lifetime.ends_at, remedy=remedy)


def _of_repository(row: Row, now: int) -> Iterator[ExpiryNotice]:
    if authority := _expiring_authority(row["authority"], now):
        name = row["name"]
        remedy = RemedyCode.REPLACE_REPOSITORY_CA.of(repository=name, url=row["url"])
        what = f"the CA certificate {authority.subject} of the repository {name}"
        yield ExpiryNotice(kind="repository", name=name, what=what, ends_at=authority.lifetime.ends_at, remedy=remedy)


def _expiring_authority(pem: str, now: int) -> DatedCertificate | None:
    if not pem:
        return None
    return expiring_authority(pem, now)


def _of_token(row: Row, now: int) -> Iterator[ExpiryNotice]:
    if Lifetime(begins_at=row["made_at"], ends_at=row["ends_at"]).needs_warning(now):
        is_own = row["kind"] != UserKind.SERVICE
        remedy = RemedyCode.REPLACE_TOKEN.of(token_id=row["id"], user=row["user"], is_own=is_own)
        what = f"the API token {row['name'] or row['id']} of {row['user']}"
        yield ExpiryNotice(kind="token", name=row["id"], what=what, ends_at=row["ends_at"], remedy=remedy)


def _of_join_token(row: Row, now: int) -> Iterator[ExpiryNotice]:
    is_for_pool = row["ends_at"] - row["used_at"] > _POOL_MS
    if is_for_pool and Lifetime(ends_at=row["ends_at"]).needs_warning(now):
        short_id = row["digest"][:ID_CHARS]
        remedy = RemedyCode.REPLACE_JOIN_TOKEN.of(token_id=short_id)
        what = f"the join token {short_id}"
        yield ExpiryNotice(kind="join_token", name=short_id, what=what, ends_at=row["ends_at"], remedy=remedy)
