"""Detects an approval that nobody can give, and finds a remedy.

Such a task waits instead of failing, because users can be added, and the members of a single sign-on group are unknown
until they log in.

`terms` come from the task's `approve`. `demands` are the further requirements that admins set with `--approved-by`: for
each secret or environment that has one, who may approve. An entry of either is a user name, `role:ROLE` or
`group:GROUP`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, product

from pistage.core.access import Role, UserKind, is_user_name
from pistage.core.approvals import GROUP, ApprovalTerms, Approver, describe_demander, refusal_of
from pistage.value import Frozen, replace

_ANYBODY = "NAME"  # the placeholder in a suggested command if any user would do


class NewApprover(Frozen):
    """A person who could approve after getting `role` and, if there are `groups`, joining one of them."""

    name: str  # `_ANYBODY` if any user would do
    role: Role
    groups: tuple[str, ...]
    is_new: bool  # the project does not know the user


class ApproverPool(Frozen):
    """The users who might approve in a project: those with a role there, and those whom the request names."""

    project: str
    users: Sequence[Approver]
    has_people: bool  # the cluster has a human user
    # Produce the same message as older masters, because the message is stored. They suggest `self: true` even if there
    # are `demands`, although that cannot help then.
    has_released_wording: bool = False

    def allowed(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> Iterator[Approver]:
        """Yield the users who may approve a task."""
        return _allowed(self.users, terms, demands)

    def shortage_for(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]], *, takes_two: bool) -> str:
        """Explain that too few users can approve a task, and what to do. Return "" if there are enough."""
        needed = 2 if takes_two else 1
        found = list(islice(self.allowed(terms, demands), needed))
        # In a cluster without human users, the holder of the cluster token may approve, unless there are `demands`.
        cluster_token_approves = not self.has_people and not demands
        if len(found) >= needed or cluster_token_approves:
            return ""
        remedies = [*self._new_approver_text(terms, demands), *self._rule_changes(terms, demands)]
        what = f"nobody but {found[0].name} can approve it yet" if found else "nobody can approve it yet"
        return f"{what}: {', or '.join(remedies)}"

    def new_approver(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> NewApprover | None:
        """Return the narrowest way to gain an approver under the current rules, if there is one."""
        found = list(self.allowed(terms, demands))
        entries = _entries_of(terms, demands)
        known = {name: user for user in self.users for name in (user.name, *user.former_names)}
        names = (*filter(is_user_name, entries), _ANYBODY)
        people = [known.get(name) or Approver(name=name, kind=UserKind.LOCAL) for name in names]
        groups = tuple(one.removeprefix(GROUP) for one in entries if one.startswith(GROUP))
        # Try the smallest changes first: no new group, a user whom the rules name, and the lowest role.
        no_groups: tuple[str, ...] = ()
        for joined, who, role in product((no_groups, groups), people, (Role.RUNNER, Role.EDITOR, Role.ADMIN)):
            changed = replace(who, role=role, groups=(*who.groups, *joined))
            if who not in found and any(_allowed([changed], terms, demands)):
                return NewApprover(name=who.name, role=role, groups=joined, is_new=who.name not in known)
        return None

    def keys_to_change(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> list[str]:
        """Return the keys of the task's `approve` whose change could allow more approvers."""
        names_users_or_groups = not all(one.startswith("role:") for one in terms.by)
        keys = ["by"] if names_users_or_groups else []
        may_suggest_self = not terms.allows_self and (self.has_released_wording or not demands)
        if may_suggest_self and any(self.allowed(replace(terms, allows_self=True), demands)):
            keys.append("self")
        return keys

    def _new_approver_text(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> Iterator[str]:
        who = self.new_approver(terms, demands)
        if who is None:
            return
        role = who.role
        if who.groups:
            groups = " or ".join(GROUP + name for name in who.groups)
            whom = who.name if who.name in _entries_of(terms, demands) else "another user"
            yield f"have {whom} log in as a member of {groups} with the {role} role"
        else:
            add = f"`pistage user add {who.name}` if the user is new, then " if who.is_new else ""
            yield f"add an approver ({add}`pistage member add {who.name} --role {role} --project {self.project}`)"

    def _rule_changes(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> Iterator[str]:
        if demands:
            yield f"have an admin change --approved-by of {' and '.join(map(describe_demander, demands))}"
        keys = self.keys_to_change(terms, demands)
        if "by" in keys:
            yield "change `by` in `approve` and start a new run"
        if "self" in keys:
            yield "set `self: true` in `approve` and start a new run"


def _entries_of(terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(one for by in (terms.by, *demands.values()) for one in by))


def _allowed(
    users: Sequence[Approver], terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]
) -> Iterator[Approver]:
    return (who for who in users if refusal_of(who, terms, demands, has_people=True) is None)
