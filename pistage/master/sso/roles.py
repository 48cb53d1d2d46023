"""Maps a user of the identity provider to a Pistage user name, groups, and the roles configured for those groups."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Container
from typing import Final

from pistage.config.services import SingleSignOn
from pistage.core import limits
from pistage.core.access import Role, is_user_name
from pistage.core.commands import SyncSsoUser
from pistage.errors import Code, PistageError
from pistage.master.sso.claims import ProviderUser

#: Latin letters that Unicode does not decompose into a base letter and an accent.
_LETTERS: Final = str.maketrans(dict(zip("æðđıłøœþ", ("ae", "d", "d", "i", "l", "o", "oe", "th"), strict=True)))


def sync_command(
    settings: SingleSignOn, user: ProviderUser, projects: Container[str], *, ignores_case: bool = False
) -> SyncSsoUser:
    """Build the Raft command that updates a user's groups and roles from the identity provider at login.

    If the user's groups grant several roles in one project, the highest role applies. Roles in unknown projects are
    ignored. Raises PistageError `forbidden` if the user has too many groups to store.
    """
    roles: dict[str, Role] = {}
    for group in user.groups:
        granted = settings.groups.get(group.lower() if ignores_case else group, {})
        for project, role in granted.items():
            highest_so_far = roles.get(project, role)
            if project in projects and role.includes(highest_so_far):
                roles[project] = role
    # Groups with invalid names need not be stored: their roles were applied above, and an approval rule cannot refer to
    # them.
    groups = {group for group in user.groups if 0 < len(group) <= limits.NAME_CHARS_MAX and group.isprintable()}
    if sum(map(len, groups)) > limits.USER_GROUPS_CHARS_MAX:
        most = f"{limits.USER_GROUPS_CHARS_MAX:,} characters"
        message = f"the provider sends {len(groups):,} groups for you, whose names have over {most} together"
        raise PistageError(Code.FORBIDDEN, message, hint="let it send only the groups that this cluster uses")
    return SyncSsoUser(
        subject=subject_of(settings, user.subject),
        name=next(iter(names_for(user)), ""),
        logins=tuple(one for one in user.logins if len(one) <= limits.NAME_CHARS_MAX and one.isprintable()),
        groups=tuple(sorted(groups)),
        roles=roles,
        is_operator=any(group in user.groups for group in settings.operators),
    )


def organization_of(group: str) -> str:
    """Return the lowercase name of the organization or top-level group to which a Git provider's group belongs.

    For example, both "Acme:backend" and "acme/platform/ci" give "acme".
    """
    return re.split("[:/]", group.lower())[0]


def subject_of(settings: SingleSignOn, sub: str) -> str:
    """Return the key that identifies an SSO user in the state.

    It includes the issuer, because a `sub` is unique only per issuer (OpenID Connect Core 1.0, section 5.7).
    """
    return f"{settings.issuer} {sub}"


def names_for(user: ProviderUser) -> list[str]:
    """Return the candidate names for a new user, best first: the name claim, then the verified email address."""
    candidates = dict.fromkeys((_user_name(user.name), _user_name(user.address)))
    return [name for name in candidates if is_user_name(name)]


def _user_name(name: str) -> str:
    """Convert a name to the closest valid user name, so that "Zoë Berg" becomes zoe-berg.

    Returns "" if letters would be lost, or if an email address would turn into a different one.
    """
    decomposed = unicodedata.normalize("NFKD", name[:1000]).casefold().translate(_LETTERS)
    # "ë" is now "e" followed by a combining accent. The conversion to ASCII in the last line drops the accent.
    if "@" in decomposed:
        return name.lower() if name.isascii() else ""
    if any(char.isalnum() and not char.isascii() for char in decomposed):
        return ""
    return re.sub(r"[^a-z0-9._-]+", "-", decomposed.encode("ascii", "ignore").decode()).strip("._-")
