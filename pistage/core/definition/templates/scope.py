"""Scopes: the parameters visible at one place of a document, with their origins.

Precedence rises from an action's `with` over its step's `with` to the `with` beside the `dep`. At the root it rises
from the definition's `with` over parameters given to the run to the step's `with`. Rendered values are never rendered
again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, auto

from pistage.core.definition.templates.runtime_expressions import LATE_NAMES, LateNames, LateString
from pistage.core.definition.templates.secret_values import SecretText
from pistage.core.definition.templates.values import Value
from pistage.value import Frozen, field, replace

#: The origin of parameters that whoever made the run gave to it.
GIVEN_TO_RUN = "given to the run"


class Giver(Enum):
    """Who chose a value, other than the author of the script that prints it."""

    STRANGER = auto()  # a runner or a payload
    STARTER = auto()  # an editor, for the run
    CALLER = auto()  # the run's own text, beside a `dep`


class ForeignText(Frozen):
    """The `text` that was given as the parameter `name`, within a value that is made of it; see `foreign_values`.

    It stands `at` an offset as `printed`, which is None where the place is not known.
    """

    name: str
    giver: Giver
    text: str
    has_syntax: bool = False  # a character that a shell knows
    at: int = 0
    printed: str | None = None
    is_quoted: bool = False  # by the filter `q`
    is_restricted: bool = False  # by the pattern or the type of an input


class ScopedParameter(Frozen, kw_only=False):
    """A parameter's value and origin. `is_binding`: it stands beside a `dep`, so a step's `with` cannot override it."""

    value: Value
    origin: str
    is_binding: bool = False
    is_unknown: bool = False  # lint: it will have a value, but not yet
    is_free_text: bool = False  # it is made of a text that the maker of a commit chose; see `git_values`
    foreign: tuple[ForeignText, ...] = ()
    input_text: str = ""  # the name of a starter's free text that it is made of; see `input_texts`


class Scope(Frozen, kw_only=False):
    """The parameters visible to templates at one place.

    `is_root` is false inside an action, `is_skipped` is true where nothing will run.

    `declared` holds the names of the definition's inputs, the only ones that can be given; None if it declares no
    inputs.

    `late` are the names that have values only while the run goes on; None where there are none, as in an action.

    `secret` are those of secret inputs. Their values, and texts made of them, are a SecretText.

    `options` are the texts that inputs can be, if they list them.

    `open_names` are for lint: those for which a runner or a payload can give any text.

    `text_inputs` take the free text of whoever starts a commit's file; `has_given_text`: one was given to this run.
    """

    entries: Mapping[str, ScopedParameter] = field(default_factory=dict)
    is_root: bool = True
    is_skipped: bool = False
    declared: frozenset[str] | None = None
    late: LateNames | None = None
    secret: frozenset[str] = frozenset()
    options: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    open_names: frozenset[str] = frozenset()
    text_inputs: frozenset[str] = frozenset()
    has_given_text: bool = False

    def late_names_in(self, names: Iterable[str]) -> frozenset[str]:
        """Those of `names` that have no value before the run goes on."""
        return frozenset(name for name in names if self._is_late(name))

    def _is_late(self, name: str) -> bool:
        entry = self.entries.get(name)
        return self.late is not None and name in LATE_NAMES if entry is None else isinstance(entry.value, LateString)

    def secret_names_in(self, names: Iterable[str]) -> frozenset[str]:
        """Those of `names` whose values no plan may have."""
        return frozenset(name for name in names if name in self.secret or self.has_secret(name))

    def has_secret(self, name: str) -> bool:
        """Whether the parameter has a value that no plan may have."""
        entry = self.entries.get(name)
        return entry is not None and isinstance(entry.value, SecretText) and entry.value != ""

    @property
    def values(self) -> Mapping[str, Value]:
        """The known values, by name."""
        return _Values(self.entries)

    def with_entries(self, entries: Mapping[str, ScopedParameter]) -> Scope:
        """The scope with `entries` added. They override its own, except binding ones."""
        kept = {name: entry for name, entry in entries.items() if not self._is_bound(name)}
        return replace(self, entries={**self.entries, **kept}) if kept else self

    def may_take(self, name: str) -> bool:
        """Whether a parameter of that name can be given."""
        return self.declared is None or name in self.declared

    def _is_bound(self, name: str) -> bool:
        return name in self.entries and self.entries[name].is_binding


class _Values(Mapping[str, Value]):
    """A view, so that a template costs as much as the names that it uses, not as all there are."""

    def __init__(self, entries: Mapping[str, ScopedParameter]) -> None:
        self._entries = entries

    def __getitem__(self, name: str) -> Value:
        entry = self._entries[name]
        if entry.is_unknown:
            raise KeyError(name)
        return entry.value

    def __iter__(self) -> Iterator[str]:
        return (name for name, entry in self._entries.items() if not entry.is_unknown)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def secret_texts_in(scope: Scope) -> Mapping[str, SecretText]:
    """The known values that no plan may have, by name."""
    entries = scope.entries.items()
    return {name: one.value for name, one in entries if isinstance(one.value, SecretText) and not one.is_unknown}
