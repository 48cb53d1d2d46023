"""Decides which value of a secret a request means, since each environment or each repository can have its own.

1. A request that may only create gets a new value.
2. If repositories have their own values, the request's repositories select one, or get a new one.
3. Otherwise its environments do.
4. Any other request means the only value, and is refused if there are several.

No change may give a task two values. See docs/reference/secrets.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from sqlite3 import Row

from pistage.core.definition.document.findings import Finding
from pistage.core.machine.secret_values import can_coexist
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.environments import SHARED
from pistage.errors import Code, PistageError
from pistage.remedies import RemedyCode
from pistage.value import Frozen


class SecretValues(Frozen, kw_only=False):
    """The values of the secret `name`. `rules` has the rule of each by its storage key."""

    name: str
    rules: Mapping[str, SecretRule]

    @property
    def are_per_repository(self) -> bool:
        """Return whether there are several values, and repositories rather than environments own them."""
        return len(self.rules) > 1 and not any(rule.environments for rule in self.rules.values())

    def new_key(self) -> str:
        """Return the storage key for another value."""
        keys = (f"{self.name}#{number}" if number else self.name for number in count())
        return next(key for key in keys if key not in self.rules)

    def of_repositories(self, names: Sequence[str]) -> list[str]:
        """Return the keys of the values of the repositories `names`, or of removed ones with these names."""
        return [key for key, rule in self.rules.items() if not rule.environments and {*names} & {*rule.repositories}]

    def key_for_repositories(self, names: Sequence[str], *, has_value: bool) -> str:
        """Return the key that a request for the repositories `names` changes, if the values `are_per_repository`."""
        own = self.of_repositories(names)
        if has_value and not own:
            return self.new_key()
        key = self.only(own, "repository")
        if has_value:
            self.refuse_if_shared(key, names)
        return key

    def refuse_if_shared(self, key: str, repositories: Sequence[str]) -> None:
        """Raise PistageError `conflict` if a request for `repositories` would take the value `key` from another one."""
        if others := [name for name in self.rules[key].repositories if name not in repositories]:
            message = f"this value of the secret {self.name!r} also belongs to {_joined(others)}, which would lose it"
            hint = "first narrow it to those that keep it: pistage secret set NAME --repo REPOSITORY, without a value"
            raise PistageError(Code.CONFLICT, message, hint=hint)

    def of_environments(self, names: Sequence[str], repositories: Sequence[str], known: Sequence[Row]) -> list[str]:
        """Return the keys of the values of the environments `names`, or else of removed ones with these names.

        `repositories` select among the `known` rows of `secret_queries.environments`.
        """
        wanted = {row["identity"] for row in known if not repositories or row["scope"] in {SHARED, *repositories}}
        if current := [key for key, rule in self.rules.items() if wanted.intersection(rule.environment_ids)]:
            return current
        existing = {row["identity"] for row in known}
        removed = []
        for key, rule in self.rules.items():
            was_removed = {*names} & {*rule.environments} and existing.isdisjoint(rule.environment_ids)
            is_of_others = rule.repositories and not {*repositories} <= {*rule.repositories}
            if was_removed and (len(self.rules) == 1 or not is_of_others):
                removed.append(key)
        return removed

    def key_to_set(self, own: Sequence[str], *, may_add: bool) -> str:
        """Return the key that a request for some environments changes, given the keys of their `own` values.

        A value without environments is narrowed to them, so that no broader copy remains.
        """
        if own:
            return self.only(own)
        if may_add and all(rule.environments for rule in self.rules.values()):
            return self.new_key()
        return self.only(list(self.rules) if len(self.rules) == 1 else [])

    def only(self, keys: Sequence[str], owner: str = "environment") -> str:
        """Return the one key in `keys`. Raises PistageError `not_found` for none, and `conflict` for several."""
        if not keys:
            message = f"no secret {self.name[:100]!r}{f' for that {owner}' if self.rules else ''}"
            raise PistageError(Code.NOT_FOUND, message, hint="give a value to create it, or see pistage secret ls")
        if len(keys) > 1:
            owners = ", ".join(_owners(self.rules[key]) for key in keys)
            hint = "select one with --environment, and add --repo if several repositories have that environment"
            hint = "select one with --repo" if self.are_per_repository else hint
            raise PistageError(Code.CONFLICT, f"the secret {self.name!r} has several values: for {owners}", hint=hint)
        return keys[0]

    def refuse_overlap(self, key: str, new: SecretRule) -> None:
        """Raise PistageError `conflict` if the rule `new` for the value `key` would give a task two values."""
        for other_key, other in self.rules.items():
            if other_key != key and not can_coexist(new, other):
                raise self._overlap(new, other)

    def _overlap(self, new: SecretRule, other: SecretRule) -> PistageError:
        kind = "environment" if other.environments else "repository"
        message = f"the secret {self.name!r} already has a value for {_owners(other)}, which was not changed"
        if not other.needs_repository:
            message = f"the secret {self.name!r} already exists, and was not changed"
            hint = "choose another name; for a second value, an admin must first bind the existing one to a repository"
        elif not new.needs_repository:
            remedy = RemedyCode.SEPARATE_SECRET.of(secret=self.name, kind=kind)
            return PistageError(Code.CONFLICT, message, remedy=remedy)
        elif bool(new.environments) != bool(other.environments):
            hint = "a secret has values for repositories or for environments, but not both; choose another name"
        else:
            hint = "edit or remove that value"
        return PistageError(Code.CONFLICT, message, hint=hint)

    def warnings_of_move(self, key: str, environments: Sequence[str]) -> Iterator[Finding]:
        """Warn if the value `key` moves to other `environments`, which an empty input causes by accident."""
        old = self.rules[key].environments if key in self.rules else ()
        if old and environments and {*old}.isdisjoint(environments):
            message = f"no value was given, so the value of {_joined(old)} has moved to {_joined(environments)}"
            yield _moved(message, "if each should have its own, move it back and repeat this with a value")

    def warnings_of_repositories(self, key: str, repositories: Sequence[str]) -> Iterator[Finding]:
        """Warn if the value `key` leaves all its repositories for others, when a second value may have been meant."""
        old = self.rules[key].repositories if key in self.rules else ()
        if old and repositories and {*old}.isdisjoint(repositories):
            message = f"the secret has moved from {_joined(old)} to {_joined(repositories)}"
            yield _moved(message, "if each should have its own value, add the missing one with --new")


def _moved(message: str, hint: str) -> Finding:
    return Finding(severity="warning", code="moved-secret", message=message, hint=hint, line=0, column=0)


def _owners(rule: SecretRule) -> str:
    return _joined(rule.environments or rule.repositories)


def _joined(names: Sequence[str]) -> str:
    return " and ".join(names)
