"""Writes the response to a log search with ?hits=: the line numbers and count of matches, and the search progress."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.logs.reading.lines import LineSpan
from pistage.master.logs.reading.walk import OutputPiece

#: The default limit on line numbers in a response. Further matches are only counted.
LISTED_DEFAULT: Final = 100_000
_PROGRESS_EVERY_S: Final = 0.2
_NUMBERS_AT_ONCE: Final = 2_000
_NO_MATCH_YET: Final = -1  # line numbers start at 0


async def write_hits(
    found: AsyncIterator[Sequence[LineSpan | OutputPiece]],
    sender: SlicedResponse,
    *,
    searched: Callable[[], int],
    total: int,
    listed_max: int,
) -> None:
    """Stream a log search response that has only the numbers of the matching lines and their count.

    `found` yields the matching lines. All of them are counted, but at most `listed_max` line numbers are sent.

    The response also reports the search's progress. `searched()` returns the number of lines searched so far, and
    `total` is the number of lines to search.
    """
    count = 0
    listed = 0
    last_match = _NO_MATCH_YET  # the number of the latest matching line
    numbers: list[int] = []
    sent_at = time.monotonic()

    async def send_progress(kind: str, at: int) -> None:
        progress = {"count": count, "searched": at, "total": total}
        await sender.add(json.dumps({"kind": kind, "lines": numbers} | progress) + "\n")
        await sender.flush()
        numbers.clear()

    async for lines in found:
        for one in lines:
            # Missing output can split a line into parts that share one number. Count such a line only once.
            if isinstance(one, LineSpan) and one.number != last_match:
                last_match = one.number
                count += 1
                if listed < listed_max:
                    listed += 1
                    numbers.append(one.number)
        if len(numbers) >= _NUMBERS_AT_ONCE or time.monotonic() - sent_at > _PROGRESS_EVERY_S:
            lines_searched = max(searched(), last_match + 1)  # at least the lines up to and including that match
            await send_progress("hits", min(lines_searched, total))
            sent_at = time.monotonic()
    total = max(total, searched())
    await send_progress("end", total)
