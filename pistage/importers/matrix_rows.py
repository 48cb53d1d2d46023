"""Writes an imported matrix, and the templates and conditions that distinguish its matrix jobs.

A converter knows every matrix job, so it evaluates the other tool's expressions for each job by that tool's rules. This
module only expresses the results in Pistage syntax. A job is identified by its index. For example, given the rows

    0: {os: linux, v: 20}    1: {os: linux, v: 22}    2: {os: mac, v: 22}

the texts {0: "node:20", 1: "node:22", 2: "node:22"} give the template `node:{{ .matrix.v }}`, and the jobs 0 and 1 give
a condition on `.matrix.os` alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from math import prod
from typing import Any

from pistage.importers.conversion import NotConvertedError, among, both, either, escaped, negated

#: Maps matrix job numbers to strings. It may cover only some of the jobs.
ByJob = Mapping[int, str]


class MatrixRows:
    """The build matrix of a job imported from another CI tool, as a table with one row per matrix job.

    Each column is a matrix variable. Variables that have the same value in all rows are omitted.
    """

    def __init__(self, rows: Sequence[Mapping[str, str]]) -> None:
        names = dict.fromkeys(name for row in rows for name in row)
        if len(names) > 40:
            raise NotConvertedError("the matrix has too many variables: split it up")
        self.names = [name for name in names if _varies(name, rows)]
        self.rows = [{name: row.get(name, "") for name in self.names} for row in rows]

    def written(self, may_fail: Collection[int] = ()) -> dict[str, Any]:
        """Return the imported matrix as the value to write under the `matrix` key of the generated file.

        If the jobs are exactly all combinations of the variables' values, the result has one list per variable.
        Otherwise it has one `include` entry per job. `may_fail` holds the indexes of the jobs that are allowed to fail.
        """
        lists = {name: list(dict.fromkeys(row[name] for row in self.rows)) for name in self.names}
        rows = [row | ({"may_fail": True} if job in may_fail else {}) for job, row in enumerate(self.rows)]
        has_all_combinations = prod(map(len, lists.values())) == len({tuple(row.values()) for row in self.rows})
        if has_all_combinations:
            if not may_fail:
                return lists
            return lists | {"include": [rows[job] for job in may_fail]}  # `include` only marks the jobs that may fail
        included = []
        for row in rows:
            filled = {name: value for name, value in row.items() if value}
            included.append(filled or row)  # omit empty values, unless that leaves nothing
        return {"include": included}

    def name_of(self, texts: ByJob) -> str | None:
        """Find a matrix variable that already holds the wanted string in every matrix job, and return its name, or
        None.

        `texts` maps each job to its wanted string.
        """
        for name in self.names:
            if all(self.rows[job][name] == texts[job] for job in texts):
                return name
        return None

    def condition(self, wanted: Collection[int], jobs: Collection[int]) -> str:
        """Return a condition on matrix values that is true for the matrix jobs in `wanted`, and false for the rest of
        `jobs`.
        """
        if not wanted:
            return "false"
        if len(wanted) == len(jobs):
            return "true"
        outcomes = {job: str(job in wanted) for job in jobs}  # "True" or "False", since `ByJob` holds strings
        names = self._deciding_variables(outcomes)
        if len(names) <= 1:
            return self._condition_on(names[0], wanted, jobs)
        # One alternative for each wanted job, such as `.matrix.os == 'a' and .matrix.v == '1'`.
        return either(both(among(f".matrix.{name}", [self.rows[job][name]]) for name in names) for job in wanted)

    def template(self, texts: ByJob) -> str:
        """Build one template that renders to a different string in each matrix job, by reading `.matrix`.

        `texts` maps each job to its wanted string. The template that suits the most jobs is the default. The other jobs
        get branches: `{% if … %}alpine{% else %}node:{{ .matrix.v }}{% endif %}`.
        """
        if len(set(texts.values())) == 1:
            return escaped(next(iter(texts.values())))
        name = self.name_of(texts) or self._deciding_variables(texts)[0]
        candidates = {job: self._candidate_templates(text, name, self.rows[job][name]) for job, text in texts.items()}
        counts = Counter(template for of_job in candidates.values() for template in of_job)
        default, _ = counts.most_common(1)[0]
        exceptions: dict[str, list[int]] = {}  # the jobs that the default does not suit, by their text
        for job in texts:
            if default not in candidates[job]:
                exceptions.setdefault(escaped(texts[job]), []).append(job)
        if not exceptions:
            return default
        branches = ""
        for text, jobs in exceptions.items():
            keyword = "elif" if branches else "if"
            branches += f"{{% {keyword} {self.condition(jobs, texts)} %}}{text}"
        return f"{branches}{{% else %}}{default}{{% endif %}}"

    def _condition_on(self, name: str, wanted: Collection[int], jobs: Collection[int]) -> str:
        """Return a condition that lists the wanted values of a variable, or excludes the others if they are fewer."""
        wanted_values = [self.rows[job][name] for job in wanted]
        other_values = [self.rows[job][name] for job in jobs if job not in wanted]
        if len(set(wanted_values)) <= len(set(other_values)):
            return among(f".matrix.{name}", wanted_values)
        return negated(among(f".matrix.{name}", other_values))

    def _candidate_templates(self, text: str, name: str, value: str) -> list[str]:
        """Return candidate templates that render to `text` in a job whose matrix variable `name` is `value`.

        The best candidate comes first. Templates that read the matrix variable are preferred to the literal text,
        because they still work when a user extends the matrix.
        """
        # The second expression covers a version such as `18.x` that appears in the text as `18`.
        parts = {f".matrix.{name}": value, f".matrix.{name} | replace('.x', '')": value.replace(".x", "")}
        templates = []
        for expression, part in parts.items():
            if part and part in text:
                before, _, after = text.rpartition(part)
                templates.append(f"{escaped(before)}{{{{ {expression} }}}}{escaped(after)}")
        if text == value == "":
            templates.append(f"{{{{ .matrix.{name} }}}}")
        return [*templates, escaped(text)]

    def _deciding_variables(self, texts: ByJob) -> list[str]:
        """Return the matrix variables that determine which string of `texts` a job gets.

        For example, in a matrix over `os` and `node`, the result is `["node"]` if the strings differ only by the
        version of Node. No variable can be left out of the result.
        """
        if not self._do_variables_decide(self.names, texts):
            raise NotConvertedError("it differs between matrix jobs that have the same values here")
        # Start with a single variable if one suffices, otherwise with all. Then drop each that is not needed.
        names = next(([name] for name in self.names if self._do_variables_decide([name], texts)), self.names)
        for dropped in names[::-1]:
            fewer = [name for name in names if name != dropped]
            if self._do_variables_decide(fewer, texts):
                names = fewer
        return names

    def _do_variables_decide(self, names: Sequence[str], texts: ByJob) -> bool:
        """Return whether jobs with equal values of the variables `names` always have the same string."""
        text_by_values: dict[tuple[str, ...], str] = {}
        for job, text in texts.items():
            values = tuple(self.rows[job][name] for name in names)
            if text_by_values.setdefault(values, text) != text:
                return False
        return True


def _varies(name: str, rows: Sequence[Mapping[str, str]]) -> bool:
    return len({row.get(name, "") for row in rows}) > 1
