"""A pytest plugin that orders the test files for the workers of `scripts/test`.

Each folder is spread over the whole run, so that waiting tests overlap with CPU-bound tests and few start servers at
once. Short tests come last, so that no worker is left alone with a long one.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

import pytest

from tests.support.suite.timing_report import part_of

#: The span of the run, in fractions, in which each kind of test file starts. All other kinds count as long.
_SPANS: Final = {"tests/integration/": (0.0, 1.0), "tests/unit/": (1.0, 1.1)}
_SPAN_OF_LONG_ONES: Final = (0.0, 0.6)


def places_of(sizes: Mapping[str, int]) -> dict[str, float]:
    """Return each file's position in the run. A folder's largest files come first, because they usually take
    longest.
    """
    folders = defaultdict(list)
    for file in sorted(sizes, key=lambda file: (-sizes[file], file)):
        folders[part_of(file)].append(file)
    places: dict[str, float] = {}
    for files in folders.values():
        first, last = next((span for kind, span in _SPANS.items() if files[0].startswith(kind)), _SPAN_OF_LONG_ONES)
        places |= {file: first + (last - first) * (n + 0.5) / len(files) for n, file in enumerate(files)}
    return places


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    paths = {_file_of(item): item.path for item in items}
    places = places_of({file: path.stat().st_size for file, path in paths.items()})
    items.sort(key=lambda item: (places[_file_of(item)], _file_of(item)))


def _file_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]
