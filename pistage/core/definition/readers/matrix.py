"""Reader for a task's `matrix`, and expansion of its lists into matrix jobs ("legs" in identifiers).

For example, `{python: ['3.12', '3.13'], db: [mysql, postgres]}` has two lists and four combinations, each of which
becomes a job. A "row" is an item of `include` or `exclude`, such as `{python: '3.14', db: postgres}`.
"""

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
from pistage.value import Frozen, Mutable, field, replace

_INCLUDE = "include"
_EXCLUDE = "exclude"
_MAY_FAIL = "may_fail"
_MAY_FAIL_SPELLINGS: Final = (_MAY_FAIL, "mayFail")
_LISTS_MAX: Final = 10
_NAMES_MAX: Final = 20  # includes names that appear only in `include`
_LABEL_CHARS_MAX: Final = 100
COMBINATIONS_MAX: Final = 100 * limits.LEGS_MAX  # limit before `exclude` is applied
VALUE_KINDS: Final = "a single value, or a mapping of one or more names to single values"
_VALUE_HINT: Final = "write [a, b], or [{os: a, cc: b}] with letters, digits and '_' in the keys"

_ValuesKey = tuple[tuple[str, str], ...]  # see `_key`


def matrix_schema() -> Schema:
    """Return the schema of `matrix`: named lists that yield at least one job. A list may be a template."""
    value = schemas.any_of(schemas.word(), schemas.map_of(schemas.word(), names=NAME.pattern, least=1))
    row = schemas.map_of(value)
    include_row = row | {"properties": dict.fromkeys(_MAY_FAIL_SPELLINGS, schemas.absent_or(schemas.boolean()))}
    include = schemas.absent_or(schemas.list_of(include_row)) | {"examples": [[{"python": "3.14", "db": "postgres"}]]}
    exclude = schemas.absent_or(schemas.list_of(row)) | {"examples": [[{"python": "3.12", "db": "mysql"}]]}
    # A matrix without any list needs an item in `include` that has a value besides `may_fail`. JSON Schema expresses
    # "has a key other than these" as "not all keys are among these".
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
        lists = self._lists(mapping)
        self._check_size(mapping, len(lists.texts))
        list_names = frozenset(mapping.entries.keys() - {_INCLUDE, _EXCLUDE})
        include = self._rows(mapping.get(_INCLUDE), _INCLUDE, list_names)
        exclude = self._rows(mapping.get(_EXCLUDE), _EXCLUDE, list_names)
        late = list(lists.late)
        for key, rows in ((_INCLUDE, include), (_EXCLUDE, exclude)):
            if (text := runtime_structure(rows)) is not None:
                late.append(LateValue(kind=LateKind.MATRIX, name=key, text=text.late))
        self._check_excluded(mapping)
        # These values are known during planning, so the renderer allows them even in keys that take no runtime value.
        self.renderer.matrix.names = _literal_names(mapping)
        has_included_values = any(row.keys() - {_MAY_FAIL} for row in include)
        if not lists.texts and not has_included_values:
            hint = "for example, write python: ['3.12', '3.13']"
            self.report.error(mapping, "empty", "the matrix has no list", hint)
        matrix = Matrix(
            lists=tuple(lists.texts.items()),
            include=dumps(include),
            exclude=dumps(exclude),
            computed=tuple(lists.may_have_one_value),
            repeats_equal_items=bool(lists.late) or lists.has_computed_equal_items,
        )
        return matrix, tuple(late)

    def _lists(self, matrix: MapNode) -> _MatrixLists:
        """Read all keys of a matrix except `include` and `exclude`."""
        lists = _MatrixLists()
        for name, item in matrix.entries.items():
            if name in (_INCLUDE, _EXCLUDE) or not self._check_name(matrix.keys[name], name):
                continue
            value, is_known = self._value(item)
            if not is_known:
                lists.texts[name] = "[]"  # depends on a parameter that is unknown in lint, or had an error
            elif isinstance(value, RuntimeString):
                lists.late.append(LateValue(kind=LateKind.MATRIX, name=name, text=value.late))
                lists.texts[name] = str(value)
            elif self._check_list(item, name, value):
                lists.texts[name] = dumps(value)
                self._check_equal_items(item, name, value, lists)
                if _may_shrink_to_one(item, value, has_exclude=matrix.get(_EXCLUDE) is not None):
                    lists.may_have_one_value.append(name)
        return lists

    def _check_equal_items(self, written: Node, name: str, items: Any, lists: _MatrixLists) -> None:
        """Report a list in which the file repeats an item. If a template has made them equal, each gets a job."""
        repeated = _repeated_label(name, items)
        if repeated is None:
            return
        if has_template(written):
            lists.has_computed_equal_items = True
            return
        message = f"the matrix list '{name}' has '{repeated}' more than once"
        hint = "remove one of them, or add a field that tells them apart, such as an id"
        self.report.slip(written, "merged-items", message, hint, effect="; equal items share one job")

    def _check_size(self, matrix: MapNode, list_count: int) -> None:
        if list_count > _LISTS_MAX:
            self.report.error(matrix, "matrix-too-large", f"a matrix has at most {_LISTS_MAX} lists", "split it up")
        if len(names_in_matrix(matrix)) > _NAMES_MAX:
            message = f"a matrix has at most {_NAMES_MAX} names, including those in 'include'"
            self.report.error(matrix, "matrix-too-large", message, "split it up")

    def _value(self, node: Node) -> tuple[Value, bool]:
        """Render a node, and return its value and whether that is known.

        `SpecialValues.LATE` allows runtime expressions, whose value is a `RuntimeString`. In a part of the pipeline
        that is skipped, the value of a template counts as unknown.
        """
        value, is_known = self.renderer.value(node, self.scope, self.report, SpecialValues.LATE)
        return ("", False) if self.scope.is_skipped and has_template(node) else (value, is_known)

    def _check_excluded(self, matrix: MapNode) -> None:
        """Report each value under a matrix's `exclude` that the matrix variable never has.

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
                self.report.slip(node, "no-effect", f"{message}, so nothing is excluded", hints[name], effect="")

    def _check_name(self, at: SourcePosition, name: str) -> bool:
        """Return whether `name` is valid for a matrix variable, and report an error if it is not."""
        is_name = is_environment_name(name) and name.isidentifier() and len(name) <= limits.NAME_CHARS_MAX
        # `may_fail` is reserved: in `include`, it marks a job as allowed to fail.
        if is_name and name not in _MAY_FAIL_SPELLINGS:
            return True
        message = f"'{shortened(name)}' is not a valid name in a matrix"
        self.report.error(at, "bad-name", message, "use letters, digits and '_', starting with a letter")
        return False

    def _check_list(self, node: Node, name: str, value: Value) -> bool:
        """Return whether `value` is a list of matrix values, and report an error if it is not."""
        if isinstance(value, Sequence) and not isinstance(value, str) and all(map(is_matrix_value, value)):
            return True
        label = f"matrix.{shortened(name, 40)}"
        if isinstance(node, ListNode):
            self.report.error(node, "wrong-kind", f"each item of {label} must be {VALUE_KINDS}", _VALUE_HINT)
        else:
            wrong_kind(self.report, node, label, "a list of single values or mappings", _VALUE_HINT)
        return False

    def _rows(self, node: Node | None, key: str, list_names: frozenset[str]) -> list[Mapping[str, Value]]:
        """Read the items of `include` or `exclude`, which are mappings of names to values."""
        label = f"matrix.{key}"
        rows: list[Mapping[str, Value]] = []
        for item in list_field(self.report, node, label, "a list of mappings"):
            row = map_field(self.report, item, f"an item of {label}")
            if row is None:
                continue
            if key == _INCLUDE:
                rows.append(self._include_row(row, label, list_names))
            else:
                rows.append(self._exclude_row(row, label, list_names))
        return rows

    def _include_row(self, row: MapNode, label: str, list_names: frozenset[str]) -> dict[str, Value]:
        """Read a row of `include`, which needs a value for each list. The result has `may_fail` only if it is true."""
        row = with_canonical_keys(self.report, row, [_MAY_FAIL_SPELLINGS])
        row_names = row.entries.keys() - {_MAY_FAIL}
        if missing := list_names - row_names:
            message = f"an item of {label} has no value for '{sorted(missing)[0]}', which other matrix jobs have"
            self.report.error(row, "missing-value", message, "give it a value for each list")
        valid_names = {name for name in row_names if name in list_names or self._check_name(row.keys[name], name)}
        may_fail = boolean_field(self.report, row.get(_MAY_FAIL), f"{label}.{_MAY_FAIL}")
        values = self._row_values(row, label, valid_names)
        return {**values, _MAY_FAIL: True} if may_fail else values

    def _exclude_row(self, row: MapNode, label: str, list_names: frozenset[str]) -> dict[str, Value]:
        """Read a row of `exclude`, which may name only the matrix's lists."""
        row_names = set(row.entries.keys())
        if unknown := row_names - list_names:
            known = ", ".join(sorted(list_names)) or "none"
            message = f"the matrix has no list '{shortened(sorted(unknown)[0], 40)}'"
            self.report.error(row, "unknown-name", message, f"its lists are {known}")
        valid_names = {name for name in row_names if name in list_names or self._check_name(row.keys[name], name)}
        return self._row_values(row, label, valid_names)

    def _row_values(self, row: MapNode, label: str, names: set[str]) -> dict[str, Value]:
        """Render the values of `names` in a row, and report those that are not valid matrix values."""
        values: dict[str, Value] = {}
        for name in sorted(names):
            values[name], _ = self._value(row.entries[name])
        for name in names:
            if not is_matrix_value(values[name]):
                self.report.error(row.entries[name], "wrong-kind", f"{label}.{name} must be {VALUE_KINDS}", _VALUE_HINT)
        return values


class _MatrixLists(Mutable):
    """The named lists of a matrix."""

    texts: dict[str, str] = field(default_factory=dict)  # each list as JSON, or its template if it is in `late`
    late: list[LateValue] = field(default_factory=list)  # the lists that are evaluated during the run
    # When artifacts are matched to jobs, these lists count as varying even if they happen to have one value.
    may_have_one_value: list[str] = field(default_factory=list)
    has_computed_equal_items: bool = False


def _may_shrink_to_one(written: Node, items: Any, *, has_exclude: bool) -> bool:
    """Return whether a template or `exclude` may leave a list with a single value, which all jobs then share.

    `written` is the list in the file, and `items` its rendered value. A literal list of one value does not count.
    """
    distinct_values = {_key({"": item}) for item in items}  # `_key` takes named values; any name will do
    if len(distinct_values) == 1:
        return not isinstance(written, ListNode)  # a template has produced the list
    return has_exclude  # `exclude` may remove all values but one


def _literal_names(matrix: MapNode) -> frozenset[str]:
    """Return the variables that have no template, neither in their list nor in `include`."""
    templated: set[str] = set()
    for mapping in (matrix, *_mappings_in(matrix.get(_INCLUDE))):
        templated.update(name for name, node in mapping.entries.items() if has_template(node))
    return names_in_matrix(matrix) - templated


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
    """An item of `.needs.TASK.legs`, which describes one matrix job of the upstream task TASK.

    A downstream matrix can use these items as a list. Each downstream job is then labelled like its upstream job.
    """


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
    """Expand a matrix into its jobs, in order.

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


def merged_items(matrix: Matrix, late: Mapping[str, Sequence[Value]]) -> Iterator[str]:
    """Describe each list in which equal items become one job, as in a plan of 0.7.0. `late` is as for `legs_of`."""
    for name, text in () if matrix.repeats_equal_items else matrix.lists:
        items = late[name] if name in late else loads(text)
        if (example := _repeated_label(name, items)) is not None:
            amount = f"its {len(items)} items count as {len({_key({name: item}) for item in items})}"
            yield f"equal items of the matrix list '{name}', such as '{example}', were merged: {amount}"


def problem_of_labels(labels: Sequence[str], legs: Sequence[LegValues]) -> str | None:
    """Return an error message for the first of `labels` that names no matrix job, or None if all are valid.

    A label is the short name of a matrix job, such as `3.12`. `legs` lists the jobs of the matrix.
    """
    known = [leg.label for leg in legs] if labels else []
    wrong = next((label for label in labels if label not in known), None)
    if wrong is None:
        return None
    examples = "; ".join(known[:20])
    if len(known) > 20:
        examples += "; …"
    return f"its matrix has no job {wrong[:100]!r}; it has: {examples or 'none'}"


def _repeated_label(name: str, items: Sequence[Value]) -> str | None:
    """Return the label of the first item that the list `name` has more than once, or None."""
    counts = Counter(_key({name: item}) for item in items)
    labels = (LegValues(values={name: item}).label for item in items if counts[_key({name: item})] > 1)
    return next((shortened(label, 40) for label in labels), None)


def _combinations_of(matrix: Matrix, late: Mapping[str, Sequence[Value]]) -> tuple[list[LegValues], int]:
    """Expand a matrix without regard to `split`. The arguments and the result are as for `legs_of`."""
    written = (*matrix.lists, (_INCLUDE, matrix.include), (_EXCLUDE, matrix.exclude))
    lists: dict[str, Any] = {name: late[name] if name in late else loads(text) for name, text in written}
    include_rows = lists.pop(_INCLUDE)
    exclude_rows = lists.pop(_EXCLUDE)
    combination_count = prod(map(len, lists.values())) if lists else 0
    count = combination_count + len(include_rows)
    if count > COMBINATIONS_MAX or len(include_rows) > limits.LEGS_MAX:
        return [], count
    excluded = [texts_of(row) for row in exclude_rows]
    row_names = (name for row in include_rows for name in row)
    names = dict.fromkeys((*lists, *(name for name in row_names if name != _MAY_FAIL)))
    combinations = [values for values in _product_of(lists) if not _is_excluded(values, excluded)]
    if not matrix.repeats_equal_items:
        combinations = list({_key(values): values for values in combinations}.values())
    jobs = _with_included(combinations, include_rows, list_names=tuple(lists), all_names=tuple(names))
    legs = [LegValues(values={name: job.get(name, "") for name in names}, may_fail=_MAY_FAIL in job) for job in jobs]
    return legs, len(legs)


class _Job(Mutable):
    """A matrix job while the rows of `include` are applied."""

    values: dict[str, Value]
    extras: dict[str, str] = field(default_factory=dict)  # the texts of its values for names that have no list

    def agrees_with(self, row_extras: Mapping[str, str]) -> bool:
        """Return whether each of `row_extras` is absent or empty in this job, or the same here."""
        return all(self.extras.get(name, "") in {"", text} for name, text in row_extras.items())


def _with_included(
    combinations: Sequence[dict[str, Value]],
    include_rows: Sequence[dict[str, Value]],
    *,
    list_names: Sequence[str],
    all_names: Sequence[str],
) -> list[dict[str, Value]]:
    """Apply the rows of `include` to `combinations`, and return the values of all jobs.

    With the list `os: [linux]`, the row `{os: linux, cc: gcc}` adds the extra `cc` to the job for linux. A second row
    `{os: linux, cc: clang}` contradicts that extra, and so becomes a new job of the same combination.
    """
    jobs = [_Job(values=values) for values in combinations]
    jobs_by_combination: dict[_ValuesKey, list[_Job]] = {}
    for job in jobs if include_rows else ():
        jobs_by_combination.setdefault(_key(job.values), []).append(job)
    identifying_names = list_names or all_names
    for row in include_rows:
        combination = {name: row.get(name, "") for name in identifying_names}
        candidates = jobs_by_combination.setdefault(_key(combination), [])
        row_extras = {name: _text(value) for name, value in row.items() if name not in list_names}
        agreeing = [job for job in candidates if job.agrees_with(row_extras)]
        for job in agreeing:
            job.values.update(row)
            job.extras.update(row_extras)
        if not agreeing:
            new_job = _Job(values=row, extras=row_extras)
            candidates.append(new_job)
            jobs.append(new_job)
    return [job.values for job in jobs]


def _product_of(lists: Mapping[str, Sequence[Value]]) -> Iterator[dict[str, Value]]:
    if lists:
        yield from (dict(zip(lists, values, strict=True)) for values in product(*lists.values()))


def _is_excluded(values: Mapping[str, Value], excluded: Sequence[Mapping[str, str]]) -> bool:
    """Return whether a combination has all the values of some row of `exclude`."""
    texts = texts_of(values).items() if excluded else ()
    return any(all(one in texts for one in row.items()) for row in excluded)


def _key(values: Mapping[str, Value]) -> _ValuesKey:
    """Return a hashable key that is equal for values that steps would see as the same strings."""
    return tuple(sorted(texts_of(values).items()))


def _label_parts(value: Value) -> Iterator[Value]:
    """Yield the scalars that make up a job's label. Of a `JobRecord`, only its own matrix values count."""
    if isinstance(value, JobRecord):
        yield from _label_parts(value["matrix"])
    elif isinstance(value, Mapping):
        for one in value.values():
            yield from _label_parts(one)
    else:
        yield value


def _text(value: Value) -> str:
    return text_of(value, Fuel())


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)
