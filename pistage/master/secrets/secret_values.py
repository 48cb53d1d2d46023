"""Decides which value of a secret a request means, since each environment can have its own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from sqlite3 import Row

from pistage.core.definition.document.findings import Finding
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.environments import SHARED
from pistage.errors import Code, PistageError
from pistage.value import Frozen


class SecretValues(Frozen, kw_only=False):
    """The values of the secret `name`. `rules` has the rule of each by its storage key."""

    name: str
    rules: Mapping[str, SecretRule]

    def of_environments(self, names: Sequence[str], repositories: Sequence[str], known: Sequence[Row]) -> list[str]:
        """Return the keys of the values of the environments `names`, or else of removed ones with these names.

        `repositories` select among the `known` rows of `secret_queries.environments`.
        """
        wanted = {row["identity"] for row in known if not repositories or row["scope"] in {SHARED, *repositories}}
        existing = {row["identity"] for row in known}
        return [key for key, rule in self.rules.items() if wanted.intersection(rule.environment_ids)] or [
            key
            for key, rule in self.rules.items()
            if set(names).intersection(rule.environments) and existing.isdisjoint(rule.environment_ids)
            if len(self.rules) == 1 or not rule.repositories or set(repositories) <= set(rule.repositories)
        ]

    def key_to_set(self, own: Sequence[str], *, may_add: bool) -> str:
        """Return the key that a request for some environments changes, given the keys of their `own` values.

        A value without environments is narrowed to them, so that no broader copy remains.
        """
        if not own and may_add and all(rule.environments for rule in self.rules.values()):
            return next(key for n in count() if (key := f"{self.name}#{n}" if n else self.name) not in self.rules)
        return self.only(own if own or len(self.rules) > 1 else list(self.rules))

    def only(self, keys: Sequence[str]) -> str:
        """Return the one key in `keys`. Raises PistageError `not_found` for none, and `conflict` for several."""
        if not keys:
            message = f"no secret {self.name[:100]!r}{' for that environment' if self.rules else ''}"
            raise PistageError(Code.NOT_FOUND, message, hint="give a value to create it, or see pistage secret ls")
        if len(keys) > 1:
            owners = ", ".join(" and ".join(self.rules[key].environments) for key in keys)
            hint = "select one with --environment, and add --repo if several repositories have that environment"
            raise PistageError(Code.CONFLICT, f"the secret {self.name!r} has several values: for {owners}", hint=hint)
        return keys[0]

    def warnings_of_move(self, key: str, environments: Sequence[str]) -> Iterator[Finding]:
        """Warn if the value `key` moves to other `environments`, which an empty input causes by accident."""
        if (
            environments
            and key in self.rules
            and (old := self.rules[key].environments)
            and {*old}.isdisjoint(environments)
        ):
            message = (
                f"no value was given, so the value of {' and '.join(old)} has moved to {' and '.join(environments)}"
            )
            hint = "if each should have its own, move it back and repeat this with a value"
            yield Finding(severity="warning", code="moved-secret", message=message, hint=hint, line=0, column=0)

    def refuse_overlap(self, key: str, new: SecretRule) -> None:
        """Raise PistageError `conflict` if the rule `new` for the value `key` would give a task two values."""
        for other in (rule for one, rule in self.rules.items() if one != key):
            if not new.environments or set(new.environment_ids).intersection(other.environment_ids):
                message = f"the secret {self.name!r} has another value for {' and '.join(other.environments)}"
                raise PistageError(
                    Code.CONFLICT, message, hint="remove it first: pistage secret rm NAME --environment ENV"
                )
