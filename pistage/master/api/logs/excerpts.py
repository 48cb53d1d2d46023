"""Reads the relevant last lines of a step's log on the leader, for the comment on a pull request."""

from __future__ import annotations

from collections import defaultdict
from contextlib import aclosing
from functools import partial
from typing import Final

from pistage.api_types.problems import FailedTask
from pistage.core.log_excerpts import LOG_LINES, relevant_lines
from pistage.master.api.logs.live_run import LiveRunStatus, OutputContext
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.locate import OutputUnit
from pistage.master.logs.reading.selection import OutputQuery, StreamSelection
from pistage.master.logs.reading.walk import RecordWalk, with_data

_BYTES_MAX: Final = 1 << 17


async def load_excerpt(context: OutputContext, files: OutputFiles, run_id: str, task: FailedTask) -> list[str]:
    """Return the relevant lines of the task's failed step, after its last `::add-mask::`. Raises PistageError."""
    query = OutputQuery(task=task["task"], attempt=str(task["attempt"]), step=task["step"])
    live = LiveRunStatus(context=context, files=files, is_stale=False, includes_kept=True, has_gaps=False)
    await live.update_sources(selection := StreamSelection(run_id, (), query))
    layout = await live.layout(selection)
    start, _ = await files.do(partial(layout.find_from_end, OutputUnit.BYTE, _BYTES_MAX))
    lines, unfinished = list[bytes](), defaultdict[int, bytes](bytes)
    async with aclosing(RecordWalk(files, selection, live, layout.counts).batches(start)) as batches:
        async for pieces in with_data(files, selection, batches, _BYTES_MAX):
            for piece, data in pieces:
                *whole, unfinished[piece.record.stream] = (unfinished[piece.record.stream] + data).split(b"\n")
                lines += whole
    lines = [*lines, *unfinished.values()][-LOG_LINES:]
    # The log does not mask a value in the lines before its `::add-mask::`, and a comment may be public.
    masked_from = max((at + 1 for at, line in enumerate(lines) if b"::add-mask" in line.lower()), default=0)
    return relevant_lines(line.decode(errors="replace") for line in lines[masked_from:])
