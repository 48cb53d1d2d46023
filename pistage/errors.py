"""`PistageError`, its error codes with their HTTP statuses and exit codes, and "did you mean" suggestions for typos."""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import StrEnum

from pistage.remedies import Remedy


class Code(StrEnum):
    """The category of an error. The same codes are used in Python, in JSON responses and on the command line."""

    INVALID = "invalid"  # the pipeline file or the request is invalid; retrying does not help
    USAGE = "usage"  # the command line or the configuration is wrong
    UNAUTHENTICATED = "unauthenticated"
    FORBIDDEN = "forbidden"
    NOT_FOUND = "not_found"
    GONE = "gone"  # the credential belongs to a single-task agent that has been retired
    CONFLICT = "conflict"  # not allowed in the current state, or an idempotency key was reused with another body
    STALE_FENCE = "stale_fence"  # a report about an attempt that is no longer the task's current one
    TOO_LARGE = "too_large"
    UNPLACEABLE = "unplaceable"  # no agent could ever run the task
    UNAVAILABLE = "unavailable"  # no leader, unreachable, or not ready; retrying may help
    TIMEOUT = "timeout"
    STORAGE = "storage"  # the disk is full or failing
    INTERNAL = "internal"  # a bug in Pistage


#: Errors that may resolve themselves, so the same request may succeed later.
TRANSIENT_CODES: frozenset[Code] = frozenset({Code.UNAVAILABLE, Code.STORAGE, Code.TIMEOUT})


class _Statuses:
    """The HTTP status and the CLI exit code of one error code."""

    __slots__ = ("exit", "http")

    def __init__(self, http: int, exit: int) -> None:
        self.http = http
        self.exit = exit


#: The HTTP status and CLI exit code of each error code. Exit codes: 0 ok, 1 run failed, 2 usage, 3 cancelled, 4 not
#: allowed, 5 not found, 6 cannot be placed, 7 no leader or unreachable, 8 wait timed out.
TABLE: dict[Code, _Statuses] = {
    Code.INVALID: _Statuses(422, 2),
    Code.USAGE: _Statuses(400, 2),
    Code.UNAUTHENTICATED: _Statuses(401, 4),
    Code.FORBIDDEN: _Statuses(403, 4),
    Code.NOT_FOUND: _Statuses(404, 5),
    Code.GONE: _Statuses(410, 4),
    Code.CONFLICT: _Statuses(409, 2),
    Code.STALE_FENCE: _Statuses(412, 2),
    Code.TOO_LARGE: _Statuses(413, 2),
    Code.UNPLACEABLE: _Statuses(424, 6),
    Code.UNAVAILABLE: _Statuses(503, 7),
    Code.TIMEOUT: _Statuses(504, 8),
    Code.STORAGE: _Statuses(507, 7),
    Code.INTERNAL: _Statuses(500, 70),
}


class PistageError(Exception):
    """An error that the caller can act on: it states what was expected, what was found, and what to do.

    `message` is one sentence. The optional `hint` suggests the next step. `details` holds JSON values, such as a list
    of diagnostics, that are included in the HTTP response. `remedy` is a machine-readable fix. It is added to `details`
    as JSON, and it provides the hint if `hint` is not given.
    """

    def __init__(
        self,
        code: Code | str,
        message: str,
        *,
        hint: str | None = None,
        details: dict[str, object] | None = None,
        remedy: Remedy | None = None,
    ) -> None:
        super().__init__(message)
        self.code = Code(code)
        self.message = message
        self.hint = hint
        self.details = details or {}
        if remedy is not None:
            self.hint = hint or remedy.hint
            self.details = self.details | {"remedy": remedy.as_json()}

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message

    @property
    def http_status(self) -> int:
        return TABLE[self.code].http

    @property
    def exit_code(self) -> int:
        return TABLE[self.code].exit

    def to_problem(self) -> dict[str, object]:
        """Return the error as an RFC 9457 problem+json body."""
        problem: dict[str, object] = {
            "type": f"urn:pistage:error:{self.code}",
            "title": self.code.replace("_", " "),
            "status": self.http_status,
            "code": str(self.code),
            "detail": self.message,
        }
        if self.hint:
            problem["hint"] = self.hint
        return problem | self.details

    @classmethod
    def from_problem(cls, problem: dict[str, object]) -> PistageError:
        """Build an error from a problem+json body. An unknown error code becomes `internal`."""
        standard = {"type", "title", "status", "code", "detail", "hint"}
        code = problem.get("code")
        known = code if isinstance(code, str) and code in set(Code) else Code.INTERNAL
        hint = problem.get("hint")
        return cls(
            known,
            str(problem.get("detail", "the master returned an error without details")),
            hint=str(hint) if hint else None,
            details={key: value for key, value in problem.items() if key not in standard},
        )


_SEPARATORS = r"[-_. ]"
_NON_DIGIT = r"\D"
_CHARS_MAX = 100
_SHORT_WORD_CHARS_MAX = 2
_LONG_WORD_CHARS_MIN = 8


def closest_match(word: str, known: Iterable[str]) -> str | None:
    """Return the entry of `known` that `word` is probably a misspelling of, or None.

    A misspelling differs only in case and separators, or by one letter (two in long words). Words with different digits
    never match. Letter differences are not tolerated in short words, or in writing systems where one character can be a
    word.
    """
    written = _normalized(word)
    digits = re.sub(_NON_DIGIT, "", written)
    spellings = {other: _normalized(other) for other in known if other != word}
    has_case = written != written.upper()  # scripts without case may have words of one character
    most_typos = 2 if has_case else 0
    for typos in range(most_typos + 1):  # the closest entries first
        for other, spelling in spellings.items():
            is_close = typos <= _typos_max(written, spelling) and _is_within(written, spelling, typos)
            if is_close and digits == re.sub(_NON_DIGIT, "", spelling):
                return other
    return None


def _normalized(word: str) -> str:
    return re.sub(_SEPARATORS, "", word[:_CHARS_MAX]).lower()


def _typos_max(one: str, other: str) -> int:
    """Return how many typos to tolerate: two if both words are long, none if both are short, and otherwise one."""
    if min(len(one), len(other)) >= _LONG_WORD_CHARS_MIN:
        return 2
    if max(len(one), len(other)) <= _SHORT_WORD_CHARS_MAX:
        return 0
    return 1


def _is_within(one: str, other: str, typos: int) -> bool:
    """Return whether two words differ by at most `typos` missing, extra, wrong or swapped letters."""
    if abs(len(one) - len(other)) > typos:
        return False
    # Drop the common prefix. Then try each kind of typo that could explain the first differing letter.
    same = 0
    while same < min(len(one), len(other)) and one[same] == other[same]:
        same += 1
    one = one[same:]
    other = other[same:]
    if not one or not other:
        return True  # the rest of the longer word is at most `typos` letters
    if typos <= 0:
        return False
    rests = [(one[1:], other), (one, other[1:]), (one[1:], other[1:])]  # after an extra, missing or wrong letter
    is_swapped = one[:2] == other[:2][::-1]
    if is_swapped:
        rests.append((one[2:], other[2:]))
    return any(_is_within(rest, other_rest, typos - 1) for rest, other_rest in rests)
