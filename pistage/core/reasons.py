"""The reason for the state of a run, task or deployment: a code with fields, which only views turn into a sentence."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum, auto
from types import SimpleNamespace
from typing import Any, Final

from pistage.core import limits
from pistage.core.values.json_depth import bounded_loads
from pistage.errors import PistageError

#: The first character of a reason that is stored as JSON (the record separator of RFC 7464). It tells JSON apart from
#: the plain sentences that masters stored in the same columns before command version 7.
JSON_MARK: Final = "\x1e"
PROBLEM_CHARS_MAX: Final = 4_000


class ReasonCode(StrEnum):
    """The kinds of reasons. docs/reference/reasons.md lists their fields."""

    TEXT = auto()
    # Runs
    TASK_ENDED = auto()
    ALLOWED_FAILURES = auto()
    NOTHING_RAN = auto()
    # Failures
    REFUSED = auto()
    ATTEMPT_ENDED = auto()
    MATRIX_FAILED = auto()
    ITEMS_FAILED = auto()
    CALL_ENDED = auto()
    QUEUE_TIMEOUT = auto()
    RUN_DEADLINE = auto()
    VOLUMES_LOST = auto()
    VOLUME_REMOVED = auto()
    DRAIN_DEADLINE = auto()
    PROVIDER_TIMEOUT = auto()
    # Tasks that did not run
    SKIPPED = auto()
    UNCHANGED = auto()
    WITHHELD = auto()
    UNMET_NEED = auto()
    NO_FAILURE = auto()
    REUSED = auto()
    KEPT = auto()
    # Cancellations
    CANCELLED = auto()
    SUPERSEDED = auto()
    NEWER_COMMIT = auto()
    REF_CHANGED = auto()
    FAIL_FAST = auto()
    # Waiting
    RETRYING = auto()
    AGENT_WAITS = auto()
    WAITS_FOR_PROVIDER = auto()
    # The key `wait`
    WAITS_FOR_RUNS = auto()
    WAITS_FOR_TIME = auto()
    WAITS_FOR_PROBE = auto()
    RUN_MISSING = auto()
    RUNS_TIMEOUT = auto()
    PROBE_TIMEOUT = auto()
    # Approvals
    APPROVAL_PENDING = auto()
    APPROVAL_REJECTED = auto()
    APPROVAL_EXPIRED = auto()
    COMMIT_NOT_APPROVED = auto()
    # Deployments
    ORDER_PENDING = auto()
    ENVIRONMENT_BUSY = auto()
    ENVIRONMENT_FROZEN = auto()
    ENVIRONMENT_PAUSED = auto()
    ENVIRONMENT_MISSPELT = auto()
    DEPLOYMENT_SUPERSEDED = auto()
    DEPLOYMENT_INCOMPLETE = auto()
    AFTER_REFUSED_DEPLOYMENT = auto()
    TEST_SUPERSEDED = auto()
    ROLLBACK_ONLY = auto()
    ROLLBACK_FIRST = auto()

    def of(self, **fields: object) -> Reason:
        """Return a reason with this code. The field `cause` takes another reason, and the others take JSON values."""
        return Reason(self, fields)


@dataclass(frozen=True, slots=True)  # client commands do not import msgspec
class Reason:
    """A code with its fields, such as the code `reused` with the fields {"run": "CI#12"}.

    The field `message` holds free text from a user, an agent or the leader. It is only shown, and never interpreted.
    """

    code: ReasonCode
    fields: Mapping[str, Any]

    @classmethod
    def load(cls, stored: str) -> Reason:
        """Reverse `dump`. Any other string becomes the `message` of a reason with the code `text`.

        Older masters stored users' text unchanged, so even a string that starts with `JSON_MARK` may be plain text.
        """
        if stored.startswith(JSON_MARK):
            with suppress(AttributeError, KeyError, RecursionError, TypeError, ValueError):
                found: Reason = json.loads(stored.removeprefix(JSON_MARK), object_hook=_decoded)
                if found.dump() == stored:  # otherwise it is a user's text that only resembles a stored reason
                    return found
        return ReasonCode.TEXT.of(message=stored)

    def dump(self) -> str:
        """Return the stored form: `JSON_MARK` and JSON, or only the message for plain text without that mark."""
        if self.code is ReasonCode.TEXT and not self.fields["message"].startswith(JSON_MARK):
            return str(self.fields["message"])
        return JSON_MARK + json.dumps(self.as_json(), sort_keys=True, separators=(",", ":"), ensure_ascii=False)

    def as_json(self, reword: Callable[[str], str] = str) -> dict[str, Any]:
        """Return the fields and `code` as one JSON object. `reword` is applied to each `message`."""
        message = {"message": reword(self.fields["message"])} if "message" in self.fields else {}
        return {"code": self.code.value, **self._with_causes(lambda one: one.as_json(reword)), **message}

    def worded(self, wordings: Wordings, reword: Callable[[str], str] = str) -> str:
        """Return the reason as a sentence.

        That is `reword(message)` if the reason has a `message`. Otherwise `wordings` builds it from the fields.
        """
        if "message" in self.fields:
            return reword(self.fields["message"])
        make_sentence = wordings[self.code]
        worded_fields = self._with_causes(lambda cause: cause.worded(wordings, reword))
        return make_sentence(SimpleNamespace(**worded_fields))

    def _with_causes(self, convert: Callable[[Reason], object]) -> dict[str, Any]:
        """Return the fields, with `convert` applied to each nested reason, also inside lists."""

        def converted(value: object) -> object:
            if isinstance(value, list):
                return [converted(one) for one in value]
            return convert(value) if isinstance(value, Reason) else value

        return {name: converted(value) for name, value in self.fields.items()}


#: For each code, a function that makes a sentence of the fields. Nested reasons are passed as sentences.
Wordings = Mapping[ReasonCode, Callable[[SimpleNamespace], str]]


def problem_text(refusal: PistageError) -> str:
    """Return an error's message, hint and remedy as JSON, for the field `problem` of a reason.

    Return "" if the error has no remedy, or if the JSON would be too long.
    """
    problem = {"detail": refusal.message, "hint": refusal.hint, "remedy": refusal.details.get("remedy")}
    text = json.dumps(problem, sort_keys=True)
    return text if problem["remedy"] and len(text) <= PROBLEM_CHARS_MAX else ""


def problem_in(text: str) -> dict[str, Any] | None:
    """Read the result of `problem_text`. An agent may have sent anything else, which gives None."""
    with suppress(KeyError, TypeError, ValueError):
        problem = bounded_loads(text, depth_max=limits.DOCUMENT_DEPTH_MAX)
        json.dumps(problem, ensure_ascii=False, allow_nan=False).encode()  # the API must be able to send it
        if all(isinstance(part, str) for part in (problem["detail"], problem["hint"], problem["remedy"]["code"])):
            return dict(problem)
    return None


def _decoded(fields: dict[str, Any]) -> Reason:
    """Turn one JSON object of a stored reason into a `Reason`. `json.loads` calls this for nested objects too."""
    for value in fields.values():
        if isinstance(value, list) and any(isinstance(item, list) for item in value):
            raise ValueError("nested lists could exhaust the stack")
    return Reason(ReasonCode(fields.pop("code")), fields)
