"""Reads the relevant last lines of a step's log on the leader, for the comment on a pull request."""

from __future__ import annotations

from collections import defaultdict
from contextlib import aclosing
from functools import partial
from typing import Final

from pistage.api_types.problems import FailedTask
from pistage.background import run_in_thread
from pistage.core.log_excerpts import LOG_LINES, relevant_lines
from pistage.master.api.logs.live_run import LiveRunStatus, OutputContext
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.locate import OutputUnit
from pistage.master.logs.reading.selection import OutputQuery, StreamSelection
from pistage.master.logs.reading.walk import RecordWalk, with_data

_BYTES_MAX: Final = 1 << 20


async def load_excerpt(context: OutputContext, files: OutputFiles, run_id: str, task: FailedTask) -> list[str]:
    """Return the relevant lines of the task's failed step. Raises PistageError.

    Only the last `_BYTES_MAX` bytes of the attempt's logs are read.

    Return an empty list if any step printed `::add-mask::VALUE` in those bytes. That command hides a secret value in
    later output only, so earlier lines may still show the secret, and a pull request comment may be public.
    """
    query = OutputQuery(task=task["task"], attempt=str(task["attempt"]))
    live = LiveRunStatus(context=context, files=files, is_stale=False, includes_kept=True, has_gaps=False)
    selection = StreamSelection(run_id, (), query)
    await live.update_sources(selection)
    layout = await live.layout(selection)
    start, _ = await files.do(partial(layout.find_from_end, OutputUnit.BYTE, _BYTES_MAX))
    lines = list[bytes]()
    unfinished = defaultdict[tuple[str, int], bytes](bytes)  # the bytes after the last newline, by step and stream
    async with aclosing(RecordWalk(files, selection, live, layout.counts).batches(start)) as batches:
        async for pieces in with_data(files, selection, batches, _BYTES_MAX):
            for piece, data in pieces:
                stream = (piece.record.step, piece.record.stream)
                text = unfinished[stream] + data
                if b"::add-mask" in text.lower():
                    return []
                *complete_lines, rest = text.split(b"\n")
                unfinished[stream] = rest
                if piece.record.step == task["step"]:
                    lines += complete_lines
    lines += (rest for (step, _), rest in unfinished.items() if step == task["step"])
    return await run_in_thread(relevant_lines, [line.decode(errors="replace") for line in lines[-LOG_LINES:]])
