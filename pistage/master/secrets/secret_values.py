"""Decides which value of a secret a request means, since each environment or each repository can have its own.

For example, TOKEN may have one value for `staging` and another for `production`. A request, such as `pistage secret set
TOKEN --environment staging`, must select one value. The first matching rule applies:

1. A request that is only allowed to create a secret (`--new`) adds a new value.
2. If the values belong to repositories, the request means the value of the repositories that it names. If they have no
   value yet, it adds one.
3. If the request names environments, it means their value. If they have no value yet, it adds one.
4. Any other request means the secret's only value, and is refused if there are several.

No change may give a task two values, or take a value from an owner that the request does not name.
See "Values of repositories" and "Values of environments" in
docs/reference/secrets.md. Each value is identified by its storage key: `NAME`, `NAME#1`, `NAME#2` and so on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from sqlite3 import Row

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

    @property
    def belong_to_repositories(self) -> bool:
        """Return whether there is a value, and each value is bound to repositories but not to environments."""
        return bool(self.rules) and all(rule.repositories and not rule.environments for rule in self.rules.values())

    def new_key(self) -> str:
        """Return the storage key for another value."""
        key = self.name
        number = 0
        while key in self.rules:
            number += 1
            key = f"{self.name}#{number}"
        return key

    def of_repositories(self, names: Sequence[str]) -> list[str]:
        """Return the keys of the values of the repositories `names`, or of removed ones with these names."""
        keys = []
        for key, rule in self.rules.items():
            if not rule.environments and _have_any_in_common(names, rule.repositories):
                keys.append(key)
        return keys

    def key_for_repositories(self, names: Sequence[str], *, has_value: bool) -> str:
        """Return the key that a request for the repositories `names` changes, if the values `belong_to_repositories`.

        `has_value` says whether the request contains a new secret value. There are three cases:

        - A request without a new value changes the restrictions of the repositories' stored value.
        - If the repositories have no stored value yet, the new value is added.
        - Otherwise the new value replaces the stored value. The request must name all the repositories that share it.
        """
        own = self.of_repositories(names)
        if not has_value:
            return self.only(own, "repository")
        if not own:
            return self.new_key()
        key = self.only(own, "repository")
        self.refuse_if_shared(key, names)
        return key

    def refuse_if_shared(self, key: str, repositories: Sequence[str]) -> None:
        """Raise PistageError `conflict` if the value `key` also belongs to a repository outside `repositories`."""
        others = [name for name in self.rules[key].repositories if name not in repositories]
        if others:
            message = f"this value of the secret {self.name!r} also belongs to {_joined(others)}, which would lose it"
            hint = "first narrow it to those that keep it: pistage secret set NAME --repo REPOSITORY, without a value"
            raise PistageError(Code.CONFLICT, message, hint=hint)

    def of_environments(self, names: Sequence[str], repositories: Sequence[str], known: Sequence[Row]) -> list[str]:
        """Return the keys of the values of the environments `names`, or else of removed ones with these names.

        `known` has a row for each existing environment with one of these names. A row's `scope` is the repository that
        owns the environment, or `SHARED`. Several repositories can each own a `staging`, for example. If `repositories`
        is not empty, only their environments and the shared ones count.
        """
        selected = known
        if repositories:
            selected = [row for row in known if row["scope"] in {SHARED, *repositories}]
        selected_ids = {row["identity"] for row in selected}
        keys = [key for key, rule in self.rules.items() if selected_ids.intersection(rule.environment_ids)]
        return keys or self._of_removed_environments(names, repositories, known)

    def _of_removed_environments(
        self, names: Sequence[str], repositories: Sequence[str], known: Sequence[Row]
    ) -> list[str]:
        """Return the keys of the values that are bound to a removed environment with one of the `names`."""
        existing_ids = {row["identity"] for row in known}
        is_only_value = len(self.rules) == 1
        keys = []
        for key, rule in self.rules.items():
            is_named = _have_any_in_common(names, rule.environments)
            was_removed = existing_ids.isdisjoint(rule.environment_ids)
            covers_repositories = not rule.repositories or set(repositories).issubset(rule.repositories)
            is_selected = is_only_value or covers_repositories
            if is_named and was_removed and is_selected:
                keys.append(key)
        return keys

    def key_to_set(self, own: Sequence[str], *, may_add: bool) -> str:
        """Return the key that a request for some environments changes, given the keys of their `own` values.

        If the environments have no value yet, there are two cases:

        - With `may_add`, they get a new value, provided that every existing value is bound to environments.
        - Otherwise the secret's only value is bound to them. Adding a second value instead could leave the first one
          available to every run.
        """
        if own:
            return self.only(own)
        if may_add and all(rule.environments for rule in self.rules.values()):
            return self.new_key()
        if len(self.rules) != 1:
            raise self._not_found("environment")
        return self.only(list(self.rules))

    def only(self, keys: Sequence[str], owner: str = "environment") -> str:
        """Return the one key in `keys`. Raises PistageError `not_found` for none, and `conflict` for several.

        `owner` is the word for the error message: "environment" or "repository".
        """
        if not keys:
            raise self._not_found(owner)
        if len(keys) > 1:
            raise self._ambiguous(keys)
        return keys[0]

    def _not_found(self, owner: str) -> PistageError:
        message = f"no secret {self.name[:100]!r}"
        if self.rules:
            message += f" for that {owner}"
        return PistageError(Code.NOT_FOUND, message, hint="give a value to create it, or see pistage secret ls")

    def _ambiguous(self, keys: Sequence[str]) -> PistageError:
        owners = ", ".join(_owners(self.rules[key]) for key in keys)
        if self.are_per_repository:
            hint = "select one with --repo"
        else:
            hint = "select one with --environment, and add --repo if several repositories have that environment"
        return PistageError(Code.CONFLICT, f"the secret {self.name!r} has several values: for {owners}", hint=hint)

    def refuse_overlap(self, key: str, new: SecretRule) -> None:
        """Raise PistageError `conflict` if the rule `new` for the value `key` would give a task two values."""
        for other_key, other in self.rules.items():
            if other_key != key and not can_coexist(new, other):
                raise self._overlap(new, other)

    def _overlap(self, new: SecretRule, other: SecretRule) -> PistageError:
        message = f"the secret {self.name!r} already has a value for {_owners(other)}, which was not changed"
        if not other.needs_repository:
            message = f"the secret {self.name!r} already exists, and was not changed"
            hint = "choose another name; for a second value, an admin must first bind the existing one to a repository"
        elif not new.needs_repository:
            kind = "environment" if other.environments else "repository"
            remedy = RemedyCode.SEPARATE_SECRET.of(secret=self.name, kind=kind)
            return PistageError(Code.CONFLICT, message, remedy=remedy)
        elif bool(new.environments) != bool(other.environments):
            hint = "a secret has values for repositories or for environments, but not both; choose another name"
        else:
            hint = "edit or remove that value"
        return PistageError(Code.CONFLICT, message, hint=hint)

    def refuse_move(self, owners: Sequence[str], new_owners: Sequence[str], option: str) -> None:
        """Raise PistageError `conflict` if a stored value would leave all its `owners` for others.

        The user has probably meant to add a value. `option` is the option that names such owners.
        """
        if owners and new_owners and not _have_any_in_common(owners, new_owners):
            message = f"this value of the secret {self.name!r} belongs to {_joined(owners)}, which would lose it"
            hint = f"give {_joined(new_owners)} its own value; or, to share this one, name all of them with {option}"
            raise PistageError(Code.CONFLICT, message, hint=hint)


def _have_any_in_common(names: Sequence[str], others: Sequence[str]) -> bool:
    return not set(names).isdisjoint(others)


def _owners(rule: SecretRule) -> str:
    return _joined(rule.environments or rule.repositories)


def _joined(names: Sequence[str]) -> str:
    return " and ".join(names)
