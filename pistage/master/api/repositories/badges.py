"""Status badges: SVG images of a branch's state, which pages at the Git provider can embed without a login."""

from __future__ import annotations

import hashlib
import hmac
import html
from pathlib import PurePosixPath
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.head_states import head_state_of
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.views.repositories import badge_key
from pistage.master.state.queries.repositories import head_queries
from pistage.master.web.permissions import Permission

_SVG: Final = "image/svg+xml"
_COLOURS: Final[dict[State | None, str]] = {
    State.SUCCEEDED: "#19713b",
    State.FAILED: "#bd2525",
    State.LOST: "#bd2525",
    State.RUNNING: "#2450c8",
    State.QUEUED: "#87580a",
}
_OTHER_COLOUR: Final = "#5a6372"
_HEADERS: Final = {
    "Cache-Control": "no-cache, max-age=0",  # Git providers' image proxies would otherwise cache it for hours
    "Content-Security-Policy": "default-src 'none'; sandbox",
    "X-Content-Type-Options": "nosniff",
}
_LABEL_CHARS_MAX: Final = 40
_CHAR_PX = 7
_MARGIN_PX = 6


class BadgeHandlers(ClientHandlers, kw_only=False):
    """The route under /badges, which serves a branch's status badge."""

    @Route(
        "GET",
        "/badges/{name:.+}.svg",
        Permission.PUBLIC,
        By.THIS_MASTER,
        query="project branch file key",
        answers={200: {_SVG: str}, 304: None},
    )
    @summary("""Show the state of a repository's default branch, or of ?branch=, as a badge image. &file= selects one
    pipeline file. Unless &project= is public, the &key= from the branch's `badge` is required.""")
    async def show(self, request: web.Request) -> web.Response:
        project = request.query.get("project", DEFAULT_PROJECT)
        file = request.query.get("file")
        async with self.replica.reader.snapshot() as snapshot:
            repository = await head_queries.repository(snapshot, project, request.match_info["name"])
            if repository is None:
                raise _no_badge()
            branch = request.query.get("branch") or repository["default_branch"]
            if not self._may_show(repository, branch, request.query.get("key", "")):
                raise _no_badge()
            head = await head_queries.head(snapshot, repository["id"], BRANCHES + branch)
            runs = [] if head is None else await head_queries.runs_of_head(snapshot, repository, head)
        # `head` is the branch with its latest commit. `due` tells, by pipeline file, whether that commit needs a run.
        due = {} if head is None else head_queries.due_files(head)
        if file:
            runs = [run for run in runs if file in _names_of(run.file)]
            due = {path: is_due for path, is_due in due.items() if file in _names_of(path)}
        found = head_state_of(runs, due, is_lost=repository["is_lost"])
        label = PurePosixPath(file).stem if file and runs else "pistage"
        image = badge_image(label, found.state, text=found.summary)
        headers = _HEADERS | {"ETag": f'"{hashlib.sha256(image.encode()).hexdigest()[:32]}"'}
        if headers["ETag"] in request.headers.get("If-None-Match", ""):
            return web.Response(status=304, headers=headers)
        return web.Response(text=image, content_type=_SVG, headers=headers)

    def _may_show(self, repository: Row, branch: str, key: str) -> bool:
        project = self.callers.projects.get(repository["project"])
        is_public = project is not None and project.is_public
        return is_public or (key.isascii() and hmac.compare_digest(key, badge_key(repository["id"], branch)))


def badge_image(label: str, state: State | None, *, is_debugged: bool = False, text: str = "") -> str:
    """Render an SVG status badge with `label` on the left, and `text` or the run's `state` on the right.

    `is_debugged` means that a user opened a debug shell in the run. A success is then marked "(debugged)" and is not
    green.
    """
    label = "".join(filter(str.isprintable, label))[:_LABEL_CHARS_MAX]
    word = str(text or state or "no runs")
    colour = _COLOURS.get(state, _OTHER_COLOUR)
    if is_debugged and state is State.SUCCEEDED:
        word = f"{word} (debugged)"
        colour = _COLOURS[State.QUEUED]
    left = _width_px(label)
    right = _width_px(word)
    label = html.escape(label)
    width = left + right
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="20" role="img">'
        f"<title>{label}: {word}</title>"
        f'<clipPath id="round"><rect width="{width}" height="20" rx="3"/></clipPath><g clip-path="url(#round)">'
        f'<rect width="{left}" height="20" fill="#343943"/>'
        f'<rect x="{left}" width="{right}" height="20" fill="{colour}"/></g>'
        '<g fill="#fff" font-family="Verdana, DejaVu Sans, sans-serif" font-size="11" text-anchor="middle">'
        f'<text x="{left / 2}" y="14">{label}</text><text x="{left + right / 2}" y="14">{word}</text></g></svg>'
    )


def _width_px(text: str) -> int:
    """Estimate the width of the half of a badge that shows `text`."""
    return len(text) * _CHAR_PX + 2 * _MARGIN_PX


def _names_of(path: str) -> tuple[str, ...]:
    """Return the names that select a pipeline file, such as `.pistage/ci.yaml`, `ci.yaml` and `ci`."""
    return path, PurePosixPath(path).name, PurePosixPath(path).stem


def _no_badge() -> PistageError:
    """Build the not-found error, which is the same for a wrong key as for an unknown repository or project."""
    return PistageError(Code.NOT_FOUND, "there is no such badge", hint="pistage repo show gives its address")
