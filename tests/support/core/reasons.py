"""Scrambles the wording of reasons, to show that no result depends on it."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from pistage.core.reason_sentences import SENTENCES
from pistage.core.reasons import Reason


@contextmanager
def scrambled_wording() -> Iterator[None]:
    """Replace the sentence of every code, and every message that is stored with a code."""
    as_json = Reason.as_json

    def scrambled(reason: Reason, *_: object) -> dict[str, object]:
        fields = as_json(reason)
        return fields | {key: "".join(sorted(fields[key])) for key in fields.keys() & {"message"}}

    with (
        mock.patch.dict(SENTENCES, dict.fromkeys(SENTENCES, lambda _: "?")),
        mock.patch.object(Reason, "as_json", scrambled),
    ):
        yield
