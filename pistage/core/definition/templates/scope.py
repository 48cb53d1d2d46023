"""Template scopes: the parameters visible at one point of a pipeline file, with their origins.

If a parameter is set in several places, the last one in these lists wins:

- In the root file: the file's `with`, the run's parameters, the step's `with`.
- In an action: the action's `with`, its step's `with`, the `with` on the calling `dep` step.

Rendered values are never rendered again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, auto

from pistage.core.definition.templates.runtime_expressions import LATE_NAMES, RuntimeNames, RuntimeString
from pistage.core.definition.templates.secret_values import SecretText
from pistage.core.definition.templates.values import Value
from pistage.value import Frozen, field, replace

#: The origin of parameters that were supplied when the run was created.
GIVEN_TO_RUN = "given to the run"


class ValueSupplier(Enum):
    """The source of an untrusted parameter value, such as a webhook payload.

    Script injection checks use it to decide whether the value may become shell code.
    """

    STRANGER = auto()  # a user with the runner role, or a webhook payload
    STARTER = auto()  # a user with the editor role, as a run parameter
    CALLER = auto()  # the run's own file, in the `with` of a `dep` step
    TRUSTED = auto()  # somebody whose code may use the callee's secrets, so that only the rule of one word applies


class TaintedText(Frozen):
    """An untrusted ("tainted") string, tracked through template rendering in order to detect script injection.

    `text` is the string that was supplied as the parameter `name`. `printed` is the same string after any template
    filters, and `at` is the offset of `printed` in the rendered template. `printed` is None if that offset is unknown.
    See the module `taint`.
    """

    name: str
    giver: ValueSupplier
    text: str
    items: tuple[str, ...] | None = None  # the strings in a list or a mapping, which `text` joins
    has_syntax: bool = False  # a shell may do more with it than to pass it on as one word
    may_be_code: bool = False  # the file has the same value itself, or its caller has applied `q` or `raw`
    is_stored: bool = False  # it is a part of a stored trigger or action, which an upgrade must not stop
    at: int = 0
    printed: str | None = None
    is_quoted: bool = False  # quoted by the filter `q`
    is_raw: bool = False  # marked as shell code by the filter `raw`
    is_restricted: bool = False  # restricted by the pattern or type of an input


class ScopedParameter(Frozen, kw_only=False):
    """A parameter that templates can read: its value, where it was set, and which parts are untrusted.

    If `is_binding` is set, a nested `with` key cannot override the parameter. For example, a value that a caller passes
    to an action wins over the `with` of the action's own steps.
    """

    value: Value
    origin: str
    is_binding: bool = False
    is_unknown: bool = False  # in lint: the value will exist but is not known yet
    is_free_text: bool = False  # derived from text that the commit's author controls; see `git_values`
    foreign: tuple[TaintedText, ...] = ()  # the untrusted strings within the value
    input_text: str = ""  # name of the free-text input that it is derived from; see `untrusted_inputs`
    is_from_git: bool = False  # is the Git context, or is derived from it
    is_fresh: bool = False  # was supplied for this run and not stored, or is derived from such a value


class Scope(Frozen, kw_only=False):
    """The parameters visible to templates at one point of a pipeline file.

    - `is_root` is false inside a called action. `is_skipped` is true in a file, task or step that will not run.
    - `declared` holds the names of the file's inputs, the only parameters that can be supplied. It is None if the file
      declares no inputs.
    - `late` holds the task outputs and matrix variables that templates can read during the run. It is None where there
      are none, as in an action.
    - `secret` names the secret inputs. Their values, and strings derived from them, are wrapped as SecretText.
    - `options` holds the allowed values of each input that has `options`.
    - `open_names` is for lint. It names the parameters that a webhook payload, or a user with the runner role, can set
      to any string.
    - `text_inputs` names the inputs that accept free text in a manual run of a repository's file. `has_given_text` is
      true if this run received such text.
    """

    entries: Mapping[str, ScopedParameter] = field(default_factory=dict)
    is_root: bool = True
    is_skipped: bool = False
    declared: frozenset[str] | None = None
    late: RuntimeNames | None = None
    secret: frozenset[str] = frozenset()
    options: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    open_names: frozenset[str] = frozenset()
    text_inputs: frozenset[str] = frozenset()
    has_given_text: bool = False

    def late_names_in(self, names: Iterable[str]) -> frozenset[str]:
        """Return those of `names` whose values are known only during the run, such as `matrix` and `needs`."""
        return frozenset(name for name in names if self._is_late(name))

    def _is_late(self, name: str) -> bool:
        entry = self.entries.get(name)
        if entry is not None:  # a parameter hides `.needs` or `.matrix` of the same name
            return isinstance(entry.value, RuntimeString)
        return self.late is not None and name in LATE_NAMES

    def reads_git(self, names: Iterable[str]) -> bool:
        """Return whether one of `names` is the Git context, or a parameter that is derived from it."""
        return any(self.entries[name].is_from_git for name in names if name in self.entries)

    def secret_names_in(self, names: Iterable[str]) -> frozenset[str]:
        """Return those of `names` that are secret parameters, whose values must not appear in a plan."""
        return frozenset(name for name in names if name in self.secret or self.has_secret(name))

    def has_secret(self, name: str) -> bool:
        """Return whether the parameter `name` has a non-empty secret value."""
        entry = self.entries.get(name)
        return entry is not None and isinstance(entry.value, SecretText) and entry.value != ""

    @property
    def values(self) -> Mapping[str, Value]:
        """Return the values of the parameters in this scope, by name.

        Parameters whose values are not known yet are omitted.
        """
        return _Values(self.entries)

    def with_entries(self, entries: Mapping[str, ScopedParameter]) -> Scope:
        """Return a copy of the scope with the parameters in `entries` added.

        They replace parameters of the same name, except those that cannot be overridden (`is_binding`), such as values
        passed by an action's caller.
        """
        kept = {name: entry for name, entry in entries.items() if not self._is_bound(name)}
        return replace(self, entries={**self.entries, **kept}) if kept else self

    def may_take(self, name: str) -> bool:
        """Return whether the pipeline file accepts a parameter called `name`.

        A file that declares no inputs accepts any name.
        """
        return self.declared is None or name in self.declared

    def _is_bound(self, name: str) -> bool:
        return name in self.entries and self.entries[name].is_binding


class _Values(Mapping[str, Value]):
    """A read-only mapping from parameter names to values, for rendering templates.

    Parameters whose value is not known yet are hidden. Values are fetched on demand, so unused parameters cost nothing.
    """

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
    """Return the known secret values in a scope, keyed by name."""
    entries = scope.entries.items()
    return {name: one.value for name, one in entries if isinstance(one.value, SecretText) and not one.is_unknown}
