"""Reader for a task's `matrix`, and expansion of its lists into matrix jobs ("legs" in identifiers)."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from math import prod
from typing import Any, Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import Schema
from pistage.core.definition.document.fields import (
    boolean_field,
    list_field,
    map_field,
    with_canonical_keys,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.units import is_environment_name
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import RuntimeString, runtime_structure
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import has_template, is_template
from pistage.core.definition.templates.values import Fuel, Value, text_of
from pistage.core.plans.env_files import NAME
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind, LateValue, Matrix
from pistage.core.plans.splits import SPLIT_NUMBER
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, shortened, walk_nodes
from pistage.core.values.parameters import loads
from pistage.core.values.scalars import ScalarKind
from pistage.value import Frozen, replace

_INCLUDE = "include"
_EXCLUDE = "exclude"
_MAY_FAIL = "may_fail"
_MAY_FAIL_SPELLINGS: Final = (_MAY_FAIL, "mayFail")
_LISTS_MAX: Final = 10
_NAMES_MAX: Final = 20  # includes names that appear only in `include`
_LABEL_CHARS_MAX: Final = 100
VALUE_KINDS: Final = "a single value, or a mapping of one or more names to single values"
_OF_MAPPINGS: Final = "write [a, b], or [{os: a, cc: b}] with letters, digits and '_' in the keys"


def matrix_schema() -> Schema:
    """Return the schema of `matrix`: named lists that yield at least one job. A list may be a template."""
    value = schemas.any_of(schemas.word(), schemas.map_of(schemas.word(), names=NAME.pattern, least=1))
    values = schemas.map_of(value)
    leg = values | {"properties": dict.fromkeys(_MAY_FAIL_SPELLINGS, schemas.absent_or(schemas.boolean()))}
    include = schemas.absent_or(schemas.list_of(leg)) | {"examples": [[{"python": "3.14", "db": "postgres"}]]}
    exclude = schemas.absent_or(schemas.list_of(values)) | {"examples": [[{"python": "3.12", "db": "mysql"}]]}
    # A matrix without any list needs an item in `include` that has a value besides `may_fail`.
    has_list: Schema = {"not": {"propertyNames": {"enum": [_INCLUDE, _EXCLUDE]}}}
    has_value: Schema = {"type": "object", "not": {"propertyNames": {"enum": list(_MAY_FAIL_SPELLINGS)}}}
    return {
        "type": "object",
        "properties": {
            _INCLUDE: {"description": "Additional matrix jobs, or additional values for some jobs.", **include},
            _EXCLUDE: {"description": "Values of combinations that are left out.", **exclude},
        },
        "additionalProperties": schemas.any_of(schemas.list_of(value), schemas.text(r"\{[{%]")),
        "if": {"not": has_list},
        "then": {"required": [_INCLUDE], "properties": {_INCLUDE: {"type": "array", "contains": has_value}}},
    }


def names_in_matrix(node: Node | None) -> frozenset[str]:
    """Return the names available under `.matrix` in a task with this matrix."""
    if not isinstance(node, MapNode):
        return frozenset()
    added = {name for row in _mappings_in(node.get(_INCLUDE)) for name in row.entries}
    list_names = node.entries.keys() - {_INCLUDE, _EXCLUDE}
    return frozenset(list_names | added.difference(_MAY_FAIL_SPELLINGS))


def versions_in_matrix(node: Node | None) -> dict[str, str]:
    """Find version numbers with a two-digit minor part, such as 3.10, in a matrix.

    Return one for each list that has any.

    These are misleading in conditions: as a decimal number, 3.10 is less than 3.9.
    """
    lists = node.entries if isinstance(node, MapNode) else {}
    versions = {}
    for name, items in lists.items():
        for one in walk_nodes(items):
            if isinstance(one, ScalarNode) and re.fullmatch(r"[1-9]\d*\.[1-9]\d", one.text):
                versions[name] = one.text
    return versions


class MatrixReader(Frozen, kw_only=False):
    """Reads a `matrix`. Its values may come from parameters, and its lists from the outputs of other tasks."""

    report: DocumentReport
    renderer: Renderer
    scope: Scope

    def read(self, node: Node | None) -> tuple[Matrix | None, tuple[LateValue, ...]]:
        """Read the `matrix` key in `node`.

        Return the matrix and, separately, those of its lists that can be evaluated only during the run, such as another
        task's output.

        The matrix is None if `node` is absent or is not a mapping.
        """
        mapping = map_field(self.report, node, "matrix", "a mapping of names to lists")
        if mapping is None:
            return None, ()
        lists: dict[str, str] = {}
        late: list[LateValue] = []
        computed: list[str] = []
        for name, item in mapping.entries.items():
            if name in (_INCLUDE, _EXCLUDE) or not self._is_name(mapping.keys[name], name):
                continue
            value, is_known = self._value(item)
            if not is_known:
                lists[name] = "[]"  # depends on a parameter that is unknown in lint, or had an error
            elif isinstance(value, RuntimeString):
                late.append(LateValue(kind=LateKind.MATRIX, name=name, text=value.late))
                lists[name] = str(value)
            elif self._is_list(item, name, value):
                lists[name] = dumps(value)
                if _may_shrink_to_one(item, value, has_exclude=mapping.get(_EXCLUDE) is not None):
                    computed.append(name)
        if len(lists) > _LISTS_MAX:
            self.report.error(mapping, "matrix-too-large", f"a matrix has at most {_LISTS_MAX} lists", "split it up")
        if len(names_in_matrix(mapping)) > _NAMES_MAX:
            message = f"a matrix has at most {_NAMES_MAX} names, including those in 'include'"
            self.report.error(mapping, "matrix-too-large", message, "split it up")
        names = frozenset(mapping.entries.keys() - {_INCLUDE, _EXCLUDE})
        include, exclude = (self._rows(mapping.get(key), key, names) for key in (_INCLUDE, _EXCLUDE))
        for key, rows in ((_INCLUDE, include), (_EXCLUDE, exclude)):
            if (text := runtime_structure(rows)) is not None:
                late.append(LateValue(kind=LateKind.MATRIX, name=key, text=text.late))
        self._check_excluded(mapping)
        self.renderer.matrix.names = _literal_names(mapping)
        if not lists and not any(row.keys() - {_MAY_FAIL} for row in include):
            hint = "for example, write python: ['3.12', '3.13']"
            self.report.error(mapping, "empty", "the matrix has no list", hint)
        matrix = Matrix(lists=tuple(lists.items()), include=dumps(include), exclude=dumps(exclude))
        return replace(matrix, computed=tuple(computed)), tuple(late)

    def _value(self, node: Node) -> tuple[Value, bool]:
        """Render a node, and return its value and whether that is known. In a skipped scope, no template is known."""
        value, is_known = self.renderer.value(node, self.scope, self.report, SpecialValues.LATE)
        return ("", False) if self.scope.is_skipped and has_template(node) else (value, is_known)

    def _check_excluded(self, matrix: MapNode) -> None:
        """Warn about each value under a matrix's `exclude` that the matrix variable never has.

        Such an entry excludes nothing. Only variables whose values are listed literally are checked.
        """
        rows = _mappings_in(matrix.get(_EXCLUDE))
        written = {name: _texts_in(one.items) for name, one in matrix.entries.items() if isinstance(one, ListNode)}
        hints = {name: f"it has {shortened(', '.join(sorted(known)))}" for name, known in written.items()}
        for name, node in (entry for row in rows for entry in row.entries.items()):
            known = written.get(name)
            wanted = _texts_in([node])
            if known and wanted and wanted.isdisjoint(known):
                message = f"'{shortened(min(wanted), 40)}' is not in the list '{shortened(name, 40)}'"
                self.report.warn(node, "no-effect", f"{message}, so nothing is excluded", hints[name])

    def _is_name(self, at: SourcePosition, name: str) -> bool:
        is_name = is_environment_name(name) and name.isidentifier() and len(name) <= limits.NAME_CHARS_MAX
        # `may_fail` is reserved: in `include`, it marks a job as allowed to fail.
        if is_name and name not in _MAY_FAIL_SPELLINGS:
            return True
        message = f"'{shortened(name)}' is not a valid name in a matrix"
        self.report.error(at, "bad-name", message, "use letters, digits and '_', starting with a letter")
        return False

    def _is_list(self, node: Node, name: str, value: Value) -> bool:
        if isinstance(value, Sequence) and not isinstance(value, str) and all(map(is_matrix_value, value)):
            return True
        label = f"matrix.{shortened(name, 40)}"
        if isinstance(node, ListNode):
            self.report.error(node, "wrong-kind", f"each item of {label} must be {VALUE_KINDS}", _OF_MAPPINGS)
        else:
            wrong_kind(self.report, node, label, "a list of single values or mappings", _OF_MAPPINGS)
        return False

    def _rows(self, node: Node | None, key: str, names: frozenset[str]) -> list[Mapping[str, Value]]:
        """Read the items of `include` or `exclude`, which are mappings of names to values."""
        label = f"matrix.{key}"
        rows: list[Mapping[str, Value]] = []
        for item in list_field(self.report, node, label, "a list of mappings"):
            row = map_field(self.report, item, f"an item of {label}")
            if row is None:
                continue
            if key == _INCLUDE:
                row = with_canonical_keys(self.report, row, [_MAY_FAIL_SPELLINGS])
            row_names = row.entries.keys() - ({_MAY_FAIL} if key == _INCLUDE else set())
            missing = names - row_names
            unknown = row_names - names
            if key == _INCLUDE and missing:
                message = f"an item of {label} has no value for '{sorted(missing)[0]}', which other matrix jobs have"
                self.report.error(row, "missing-value", message, "give it a value for each list")
            elif key == _EXCLUDE and unknown:
                known = ", ".join(sorted(names)) or "none"
                message = f"the matrix has no list '{shortened(sorted(unknown)[0], 40)}'"
                self.report.error(row, "unknown-name", message, f"its lists are {known}")
            row_names = {name for name in row_names if name in names or self._is_name(row.keys[name], name)}
            may_fail = key == _INCLUDE and boolean_field(self.report, row.get(_MAY_FAIL), f"{label}.{_MAY_FAIL}")
            values = {name: self._value(row.entries[name])[0] for name in sorted(row_names)}
            for name in row_names:
                if not is_matrix_value(values[name]):
                    self.report.error(
                        row.entries[name], "wrong-kind", f"{label}.{name} must be {VALUE_KINDS}", _OF_MAPPINGS
                    )
            rows.append({**values, _MAY_FAIL: True} if may_fail else values)
        return rows


def _may_shrink_to_one(written: Node, items: Any, *, has_exclude: bool) -> bool:
    """Return whether all jobs may have one value of a list, although the file does not list just that value."""
    distinct_values = {_key({"": item}) for item in items}
    if len(distinct_values) == 1:
        return not isinstance(written, ListNode)  # a template has produced the list
    return has_exclude  # `exclude` may remove all values but one


def _literal_names(matrix: MapNode) -> frozenset[str]:
    """Return the variables that have no template, neither in their list nor in `include`."""
    computed: set[str] = set()
    for row in (matrix, *_mappings_in(matrix.get(_INCLUDE))):
        computed.update(name for name, node in row.entries.items() if has_template(node))
    return names_in_matrix(matrix) - computed


def _mappings_in(rows: Node | None) -> list[MapNode]:
    """Return the rows of `include` or `exclude`, without those that are not mappings."""
    if not isinstance(rows, ListNode):
        return []
    return [row for row in rows.items if isinstance(row, MapNode)]


def _texts_in(nodes: Sequence[Node]) -> frozenset[str]:
    """Return the literal values of a matrix list as strings.

    The set is empty if any item is a template, or is neither a string nor a number.
    """
    plain = [one for one in nodes if isinstance(one, ScalarNode) and one.kind is not ScalarKind.BOOLEAN]
    is_fixed = len(plain) == len(nodes) and not any(is_template(one.text) for one in plain)
    return frozenset(one.text for one in plain) if is_fixed else frozenset()


def is_valid_matrix_list(name: str, items: Sequence[Value]) -> bool:
    """Return whether `items`, a list computed during the run, is a valid value for the matrix key `name`.

    For `include` and `exclude`, each item must be a mapping of matrix values. For a matrix variable, each item must be
    a matrix value.
    """
    if name in (_INCLUDE, _EXCLUDE):
        return all(isinstance(row, Mapping) and all(map(is_matrix_value, row.values())) for row in items)
    return all(isinstance(one, JobRecord) or is_matrix_value(one) for one in items)


def is_matrix_value(value: object) -> bool:
    """Return whether `value` is a valid matrix value: a scalar, or a non-empty mapping of scalars.

    The keys of a mapping must be valid names, because they become parts of environment variable names.
    """
    if isinstance(value, Mapping):
        return bool(value) and all(NAME.fullmatch(name) and is_single(one) for name, one in value.items())
    return is_single(value)


def is_single(value: object) -> bool:
    """Return whether `value` is a string, a number or a boolean."""
    return value is not None and (isinstance(value, str) or not isinstance(value, Sequence | Mapping))


# --- matrix jobs ---


class JobRecord(dict[str, Value]):
    """An item of `.needs.TASK.legs`. As a matrix value, it gives its job the label of the job that it describes."""


def _label_parts(value: Value) -> Iterator[Value]:
    """Yield the scalars that make up a job's label. Of a `JobRecord`, only its own matrix values count."""
    if isinstance(value, JobRecord):
        yield from _label_parts(value["matrix"])
    elif isinstance(value, Mapping):
        for one in value.values():
            yield from _label_parts(one)
    else:
        yield value


class LegValues(Frozen):
    """The values of one matrix job by name, and whether `include` allows this job to fail."""

    values: Mapping[str, Value]
    may_fail: bool = False

    @property
    def label(self) -> str:
        """Return a short label for the job: its values in order, separated by commas."""
        values = _label_parts(self.values)
        texts = [_printable(_text(one)) for one in values]
        while len(texts) > 1 and not texts[-1]:  # drop values that only other jobs have
            texts.pop()
        label = ",".join(texts)
        return label if len(label) <= _LABEL_CHARS_MAX else f"{label[: _LABEL_CHARS_MAX - 1]}…"


def legs_of(matrix: Matrix, late: Mapping[str, Sequence[Value]]) -> tuple[list[LegValues], int]:
    """Expand a matrix into its jobs, in order and without duplicates.

    `late` holds the lists that were evaluated during the run.

    Return the jobs and their count. If there would be too many jobs, only the count is useful: the list is empty.

    All jobs have the same variables. A variable that occurs only in an `include` item is an empty string in the other
    jobs. If an `include` item matches a combination, its extra values are added to that combination's jobs, unless they
    conflict.

    With `split`, each of these jobs is repeated with every job number as its last value.
    """
    if not matrix.split_jobs:
        return _combinations_of(matrix, late)
    if matrix.lists or loads(matrix.include):
        unsplit, count = _combinations_of(matrix, late)
    else:  # the task has only `split`
        unsplit = [LegValues(values={})]
        count = 1
    count *= matrix.split_jobs
    if count > COMBINATIONS_MAX:
        return [], count
    numbers = range(1, matrix.split_jobs + 1)
    return [replace(one, values={**one.values, SPLIT_NUMBER: str(at)}) for one in unsplit for at in numbers], count


def _combinations_of(matrix: Matrix, late: Mapping[str, Sequence[Value]]) -> tuple[list[LegValues], int]:
    """Expand a matrix without regard to `split`. The arguments and the result are as for `legs_of`."""
    written = (*matrix.lists, (_INCLUDE, matrix.include), (_EXCLUDE, matrix.exclude))
    lists: dict[str, Any] = {name: late[name] if name in late else loads(text) for name, text in written}
    rows = lists.pop(_INCLUDE)
    left_out = lists.pop(_EXCLUDE)
    count = (prod(map(len, lists.values())) if lists else 0) + len(rows)
    if count > COMBINATIONS_MAX or len(rows) > limits.LEGS_MAX:
        return [], count
    excluded = [texts_of(row) for row in left_out]
    row_names = (name for row in rows for name in row)
    names = dict.fromkeys((*lists, *(name for name in row_names if name != _MAY_FAIL)))
    kept = {_key(one): one for one in _combined(lists) if not _is_among(one, excluded)}
    jobs = list(kept.values())
    # The jobs of each combination of the lists, each paired with its "extras": the values from `include` that belong to
    # no list, as strings. A row of `include` extends the jobs of its combination whose extras it does not contradict.
    # If there is none, the row becomes a new job.
    jobs_by_combination = {key: [(job, dict[str, str]())] for key, job in kept.items()}
    for row in rows:
        combination = {name: row.get(name, "") for name in lists or names}  # without lists, all names identify a job
        candidates = jobs_by_combination.setdefault(_key(combination), [])
        row_extras = {name: _text(value) for name, value in row.items() if name not in lists}
        agreeing = [(job, extras) for job, extras in candidates if _agrees(extras, row_extras)]
        for job, extras in agreeing:
            job.update(row)
            extras.update(row_extras)
        if not agreeing:
            candidates.append((row, row_extras))
            jobs.append(row)
    legs = [LegValues(values={name: one.get(name, "") for name in names}, may_fail=_MAY_FAIL in one) for one in jobs]
    return legs, len(legs)


def merged_items(matrix: Matrix, late: Mapping[str, Sequence[Value]]) -> Iterator[str]:
    """Describe each list of a matrix in which equal items become one job. `late` is as for `legs_of`."""
    for name, text in matrix.lists:
        items = late[name] if name in late else loads(text)
        counts = Counter(_key({name: item}) for item in items)
        if len(counts) < len(items):
            repeated = next(item for item in items if counts[_key({name: item})] > 1)
            example = shortened(LegValues(values={name: repeated}).label, 40)
            amount = f"its {len(items)} items count as {len(counts)}"
            yield f"equal items of the matrix list '{name}', such as '{example}', were merged: {amount}"


def problem_of_labels(labels: Sequence[str], legs: Sequence[LegValues]) -> str | None:
    """Return an error message for the first of `labels` that names no matrix job, or None if all are valid.

    A label is the short name of a matrix job, such as `3.12`. `legs` lists the jobs of the matrix.
    """
    known = [leg.label for leg in legs] if labels else []
    wrong = next((label for label in labels if label not in known), None)
    some = "; ".join(known[:20])
    if len(known) > 20:
        some += "; …"
    return None if wrong is None else f"its matrix has no job {wrong[:100]!r}; it has: {some or 'none'}"


def _agrees(leg: Mapping[str, str], row: Mapping[str, str]) -> bool:
    """Return whether each value of `row` is absent or empty in `leg`, or the same there."""
    return all(leg.get(name, "") in {"", text} for name, text in row.items())


COMBINATIONS_MAX: Final = 100 * limits.LEGS_MAX  # limit before `exclude` is applied


def _combined(lists: Mapping[str, Sequence[Value]]) -> Iterator[dict[str, Value]]:
    if lists:
        yield from (dict(zip(lists, values, strict=True)) for values in product(*lists.values()))


def _is_among(values: Mapping[str, Value], excluded: Sequence[Mapping[str, str]]) -> bool:
    """Return whether a combination has all the values of some row of `exclude`."""
    texts = texts_of(values).items() if excluded else ()
    return any(all(one in texts for one in row.items()) for row in excluded)


def _key(values: Mapping[str, Value]) -> tuple[tuple[str, str], ...]:
    return tuple(sorted(texts_of(values).items()))


def _text(value: Value) -> str:
    return text_of(value, Fuel())


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)
