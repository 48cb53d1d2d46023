"""Detects an approval that nobody can give, and finds a remedy.

Such a task waits instead of failing, because users can be added, and the members of a single sign-on group are unknown
until they log in.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, product

from pistage.core.access import Role, UserKind, is_user_name
from pistage.core.approvals import GROUP, ApprovalTerms, Approver, describe_demander, refusal_of
from pistage.value import Frozen, replace


class ApproverPool(Frozen):
    """The users who might approve in a project: those with a role there, and those whom the request names."""

    project: str
    users: Sequence[Approver]
    has_people: bool  # the cluster has a human user

    def shortage_for(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]], *, takes_two: bool) -> str:
        """Explain that too few users can approve a task, and what to do. Return "" if there are enough."""
        found = list(islice(_allowed(self.users, terms, demands), 1 + takes_two))
        if len(found) > takes_two or not (self.has_people or demands):  # without users, the cluster token approves
            return ""
        remedies = [*islice(self._new_approvers(terms, demands, found), 1), *self._rule_changes(terms, demands)]
        what = f"nobody but {found[0].name} can approve it yet" if found else "nobody can approve it yet"
        return f"{what}: {', or '.join(remedies)}"

    def _new_approvers(
        self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]], found: Sequence[Approver]
    ) -> Iterator[str]:
        """Yield ways to gain an approver under the current rules, the narrowest first."""
        entries = dict.fromkeys(one for by in (terms.by, *demands.values()) for one in by)
        known = {name: user for user in self.users for name in (user.name, *user.former_names)}
        names = (*filter(is_user_name, entries), "NAME")
        people = [known.get(name) or Approver(name=name, kind=UserKind.LOCAL) for name in names]
        groups = tuple(one.removeprefix(GROUP) for one in entries if one.startswith(GROUP))
        for joined, who, role in product(((), groups), people, (Role.RUNNER, Role.EDITOR, Role.ADMIN)):
            if who in found or not any(
                _allowed([replace(who, role=role, groups=(*who.groups, *joined))], terms, demands)
            ):
                continue
            if joined:
                whom = who.name if who.name in entries else "another user"
                yield f"have {whom} log in as a member of {GROUP}{f' or {GROUP}'.join(joined)} with the {role} role"
            else:
                add = "" if who.name in known else f"`pistage user add {who.name}` if the user is new, then "
                yield f"add an approver ({add}`pistage member add {who.name} --role {role} --project {self.project}`)"

    def _rule_changes(self, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> Iterator[str]:
        if demands:
            yield f"have an admin change --approved-by of {' and '.join(map(describe_demander, demands))}"
        if not all(one.startswith("role:") for one in terms.by):
            yield "change `by` in `approve` and start a new run"
        if not terms.allows_self and any(_allowed(self.users, replace(terms, allows_self=True), demands)):
            yield "set `self: true` in `approve` and start a new run"


def _allowed(
    users: Sequence[Approver], terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]
) -> Iterator[Approver]:
    return (who for who in users if refusal_of(who, terms, demands, has_people=True) is None)
