"""Reads JSON request bodies, and validates them against the models in `api_types.requests`."""

from __future__ import annotations

from aiohttp import web

from pistage.api_types.requests.common import Body
from pistage.core import limits
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError, closest_match
from pistage.master.web import http
from pistage.validation import InvalidValueError, Model


async def read[T: Body](request: web.Request, kind: type[T], *, expected: str) -> T:
    """Read and validate the body of a request. An empty body is treated as `{}`.

    Raises PistageError `invalid`, naming the invalid key.
    """
    return parse(await http.read_body(request, bytes_max=limits.MIB), kind, expected=expected)


def parse[T: Body](body: bytes, kind: type[T], *, expected: str) -> T:
    """Parse and validate a body that has already been read."""
    try:
        return kind.model_validate(loads(body, depth_max=limits.REQUEST_DEPTH_MAX) if body.strip() else {})
    except UnreadableError as error:
        raise unreadable(error, expected) from None
    except InvalidValueError as error:
        raise PistageError(Code.INVALID, problem_of(error), hint=f"send {expected}") from None


def problem_of(error: InvalidValueError, *_: type[Model]) -> str:
    """Describe a validation error in a body, starting with its path, such as `runs[3].with`.

    Further arguments are ignored. For an unknown key, `error.known` lists the valid keys, and the closest is suggested.
    """
    near = None if error.known is None else closest_match(str(error.path[-1]), error.known)
    return f"{error.where or 'the body'}: {error.problem}" + (f"; did you mean {near!r}?" if near else "")


def unreadable(error: UnreadableError, expected: str) -> PistageError:
    """Build the error for a body that is not valid JSON."""
    where = f"line {error.at.line}, column {error.at.column}"
    return PistageError(Code.INVALID, f"the body: {error.message} ({where})", hint=f"send {expected}")
