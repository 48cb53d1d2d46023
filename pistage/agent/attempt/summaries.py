"""Collects the Markdown that an attempt's steps append to $PISTAGE_SUMMARY.

Each step has its own file, which is read once when the step finishes. Reading a summary never fails a step.
"""

from __future__ import annotations

import asyncio
import codecs
import logging
from typing import Final
from urllib.parse import unquote

from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.core import limits
from pistage.core.attempt_events import WrittenSummary
from pistage.core.markdown import MarkdownNode, parse_markdown
from pistage.core.plans.plan import Step

log = logging.getLogger(__name__)

_KEY_PREFIX: Final = "summary:"  # journal key prefix, plus a step id: the masked text, and whether it is truncated
# More than the limit is read, because masking and decoding may shorten the text. UTF-16 takes two bytes for each ASCII
# character and two for its byte-order mark, and one more byte shows whether the file goes on.
_READ_BYTES: Final = 2 * limits.SUMMARY_BYTES_MAX + 3
_WITHIN_S: Final = 20.0  # the timeout for reading the summary of one step
_INLINE_TAGS: Final = frozenset({"a", "strong", "em", "s", "code", "br"})


async def collect_summary(entry: JournalEntry, executor: Executor, step: Step, masks: Masks) -> None:
    """Store the summary of a finished step in the journal. Call this before its container is removed."""
    if entry.read(_KEY_PREFIX + step.id) is not None or _collected_summary(entry).is_truncated:
        return
    warnings = AttemptWarnings(entry)
    try:
        async with asyncio.timeout(_WITHIN_S):
            data = await executor.summary(step, _READ_BYTES)
    except (ExecutionError, TimeoutError) as error:
        log.info("attempt=%s step=%s its summary could not be read: %r", entry.assign.attempt_id, step.id, error)
        if isinstance(error, TimeoutError):
            warnings.add(f"the summary of step {step.id} is missing: it could not be read in {_WITHIN_S:.0f} s")
        return
    if not data:
        return
    written = WrittenSummary(markdown=_decoded(data), is_truncated=len(data) == _READ_BYTES)
    masked = await asyncio.to_thread(masked_markdown, written, masks)
    bytes_of_other_steps = len(_collected_summary(entry).markdown.encode())
    kept = masked.within(limits.SUMMARY_BYTES_MAX - bytes_of_other_steps)
    if await asyncio.to_thread(_shows_secret, kept.markdown, masks):
        warnings.add(f"the summary of step {step.id} was discarded, because it shows a secret when it is rendered")
    else:
        entry.write(_KEY_PREFIX + step.id, [kept.markdown, kept.is_truncated])


async def attempt_summary(entry: JournalEntry, masks: Masks) -> WrittenSummary | None:
    """Return the summaries of all steps in the order in which the steps finished, or None if there is no text.

    They are checked again, because `masks` may have values that were added after a summary was collected.
    """
    summary = _collected_summary(entry)
    if not summary.markdown.strip():
        return None
    masked = await asyncio.to_thread(masked_markdown, summary, masks)
    if await asyncio.to_thread(_shows_secret, masked.markdown, masks):
        AttemptWarnings(entry).add("its summary was discarded, because it shows a secret when it is rendered")
        return None
    return summary


def masked_markdown(summary: WrittenSummary, masks: Masks) -> WrittenSummary:
    """Mask secrets as in logs, and also where line breaks or Markdown's escapes interrupt them."""
    text = masks.in_text(summary.markdown, is_cut=summary.is_truncated).replace("\r\n", "\n")
    return WrittenSummary(markdown=masks.across_lines(text), is_truncated=summary.is_truncated)


def _shows_secret(markdown: str, masks: Masks) -> bool:
    """Return whether the rendered text or the URL of a link would show a secret that masking missed in the source.

    For example, the source `p&#97;ss` does not contain the secret `pass`, but is rendered as that secret. Likewise,
    rendering drops markup, such as the `> ` before each line of a quoted secret.
    """
    nodes = parse_markdown(markdown) if masks else []
    rendered = "".join([*map(_text_of, nodes), *map(_urls_in, nodes)])
    return masks.across_lines(rendered) != rendered  # masking changes the text only if it contains a secret


def _text_of(node: MarkdownNode) -> str:
    """Return a node's text.

    A NUL character follows each block, such as a paragraph. The end of one block and the start of the next therefore
    cannot be mistaken for one secret.
    """
    if isinstance(node, str):
        return node
    text = "".join(map(_text_of, node["children"]))
    return text if node["tag"] in _INLINE_TAGS else f"{text}\0"


def _urls_in(node: MarkdownNode) -> str:
    """Return the decoded URLs of a node's links, each after a NUL."""
    if isinstance(node, str):
        return ""
    return f"\0{unquote(node['href'])}" if "href" in node else "".join(map(_urls_in, node["children"]))


def _collected_summary(entry: JournalEntry) -> WrittenSummary:
    """Join the steps' summaries that are in the journal, each starting on a new line, up to the size limit."""
    parts = [note for _, note in entry.notes(_KEY_PREFIX)]
    lines = (text if text.endswith("\n") or is_cut else f"{text}\n" for text, is_cut in parts)
    summary = WrittenSummary(markdown="".join(lines), is_truncated=any(is_cut for _, is_cut in parts))
    return summary.within(limits.SUMMARY_BYTES_MAX)


def _decoded(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte-order mark. A character that the end of `data` cuts is dropped."""
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8"
    text = codecs.getincrementaldecoder(encoding)(errors="replace").decode(data)
    return text.replace("\ufeff", "").replace("\0", "")
