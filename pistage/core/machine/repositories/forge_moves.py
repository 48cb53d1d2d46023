"""Moves the repositories and accounts of a Git provider ("forge") to its server's new address.

Two kinds of accounts store that address. A "link" connects a user to their account at the provider. A "login" is a
user's single sign-on identity, in the column `user.subject`.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine import status_scopes
from pistage.core.machine.access.linked_accounts import place_of, provider_of
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import approval_requests
from pistage.core.repositories.settings import FORMER_URLS_KEPT, Forge, Repository
from pistage.value import replace

_FORMER_URLS_MAX: Final = 100
_OF_FORGE: Final = "SELECT id, name, spec FROM repository WHERE project = ? AND forge = ? ORDER BY name"
_MOVE_REPOSITORY: Final = "UPDATE repository SET spec = ?, fence = ?, at = ? WHERE id = ?"
_OTHERS: Final = "SELECT spec FROM forge WHERE (project, name) != (?, ?) ORDER BY project, name"
# Matches the links at the former URL, whether they were stored with https:// or with http://. ?1 is the former URL
# without its scheme, such as "git.example.org". ?2 is the new URL, which is excluded in case only the scheme changes.
_AT_FORMER_URL: Final = "provider IN ('https://' || ?1, 'http://' || ?1) AND provider != ?2"
_DELETE_LINKS: Final = f"DELETE FROM linked_account WHERE {_AT_FORMER_URL}"
# Copies those links to the new URL, ?2. `OR IGNORE` skips an account that is already linked at the new URL.
_COPY_LINKS: Final = f"""
INSERT OR IGNORE INTO linked_account (user, provider, account_id, login, at, is_self)
SELECT user, ?2, account_id, login, at, is_self FROM linked_account WHERE {_AT_FORMER_URL}
ORDER BY user, provider, account_id, login, is_self
"""
# Moves the logins from the former URL, ?1, to the new URL, ?2. A subject is like "https://git.example.org 42", and its
# URL may have a trailing slash. `INSTR(…) = 1` tests the start of the subject, and `SUBSTR` keeps what follows the URL.
# `OR IGNORE` skips a user if another user already has the new subject.
_MOVE_SUBJECTS: Final = """
UPDATE OR IGNORE user SET subject = ?2 || SUBSTR(subject, LENGTH(?1) + 1)
WHERE INSTR(subject, ?1 || ' ') = 1 OR INSTR(subject, ?1 || '/ ') = 1
"""


def former_urls_of(before: Forge, url: str) -> tuple[str, ...]:
    """Return the list of former URLs that the provider `before` has after moving to `url`, newest first.

    The list is kept because the records of who caused earlier runs still contain those URLs.
    """
    return tuple(one for one in (before.url, *before.former_urls) if one != url)[:_FORMER_URLS_MAX]


def move(tx: Transaction, command: c.PutForge, before: Forge) -> None:
    """Replace the URL of the provider `before` in everything that has stored it. Store the provider first."""
    url = command.forge.url
    _move_accounts(tx, command, before.url)
    for repository_id, name, spec in tx.db.execute(_OF_FORGE, (command.project, command.name)).fetchall():
        old = codec.from_json(Repository, spec)
        former_urls = (old.url, *old.former_urls)[:FORMER_URLS_KEPT]
        new = replace(old, url=f"{url}/{old.path}.git", former_urls=former_urls)
        tx.db.execute(_MOVE_REPOSITORY, (codec.to_json(Repository, new), tx.index, tx.at, repository_id))
        status_scopes.assign(tx.db, repository_id)
        tx.subjects.append(Subject("repository", command.project, name))
        approval_requests.review_all(tx, command.project, repository_id, None)


def _move_accounts(tx: Transaction, command: c.PutForge, former_url: str) -> None:
    """Copy the links to the provider's new URL, and then remove the former URL from links and logins if possible.

    Nothing is removed with `keeps_logins`, which means that the masters' `sso` setting still names the former URL.
    Another provider may also still use the former URL. The links there then stay, and so do the logins if that provider
    lets groups log in.
    """
    url = command.forge.url
    place = place_of(former_url)  # the URL without its scheme
    others = [codec.from_json(Forge, spec) for (spec,) in tx.db.execute(_OTHERS, (command.project, command.name))]
    staying = [one for one in others if place_of(one.url) == place]
    tx.db.execute(_COPY_LINKS, (place, provider_of(url)))
    if command.keeps_logins:
        return
    if not staying:
        tx.db.execute(_DELETE_LINKS, (place, provider_of(url)))
    if not any(one.login and one.login.groups for one in staying):
        tx.db.execute(_MOVE_SUBJECTS, (former_url, url))
