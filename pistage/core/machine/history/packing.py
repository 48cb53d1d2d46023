"""The stored format of a compacted run's rows.

The format is one zlib stream with a line per table. Each line has the table's name, a space, and a JSON object that
maps column names to lists of values:

    event {"+id":[100,1,2],"kind":["a","b","c"]}

A column whose name starts with "+" holds differences, so the ids above are 100, 101 and 103. A null stays null, and
does not affect the next difference. A column that a later schema adds gets its default value when the rows are
unpacked.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

#: The rows of a table, as a list of values for each column. Empty if there are no rows.
Columns = dict[str, Sequence[Any]]

_DIFFERENCES: Final = "+"  # prefix of a column that is stored as the differences between consecutive values
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)


def pack(tables: Mapping[str, Columns]) -> bytes:
    """Compress the rows of several tables. Values must be strings, numbers or None."""
    compressor = zlib.compressobj(memLevel=9)
    parts = []
    for table, columns in tables.items():
        line = f"{table} {_ENCODER.encode(dict(_encoded(columns)))}\n"
        # A block per table gives each table its own Huffman codes.
        parts += [compressor.compress(line.encode()), compressor.flush(zlib.Z_BLOCK)]
    return b"".join([*parts, compressor.flush()])


class PackedTables:
    """The result of `pack`, from which each table is decoded on demand."""

    def __init__(self, packed: bytes) -> None:
        lines = (line.partition(b" ") for line in zlib.decompress(packed).split(b"\n"))
        self._lines = {table.decode(): line for table, _, line in lines}

    def columns_of(self, table: str) -> Columns:
        """Decode the rows of one table."""
        return {
            name.removeprefix(_DIFFERENCES): list(_sums(values)) if name.startswith(_DIFFERENCES) else values
            for name, values in json.loads(self._lines.get(table, b"{}")).items()
        }


def _encoded(columns: Columns) -> Iterator[tuple[str, Sequence[Any]]]:
    """Encode times and ids as differences, because they increase slowly."""
    for name, values in columns.items():
        if name.endswith(("at", "id")) and all(value is None or isinstance(value, int) for value in values):
            yield _DIFFERENCES + name, list(_differences(values))
        else:
            yield name, values


def _differences(values: Sequence[int | None]) -> Iterator[int | None]:
    previous = 0
    for value in values:
        if value is None:
            yield None
        else:
            yield value - previous
            previous = value


def _sums(differences: Sequence[int | None]) -> Iterator[int | None]:
    total = 0
    for difference in differences:
        total += difference or 0
        yield None if difference is None else total
