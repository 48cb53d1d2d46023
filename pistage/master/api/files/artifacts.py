"""API routes that list, download and remove the artifacts of a run, and show its test reports.

An artifact's files are stored as a bundle, and `artifact.bundle` is the bundle's digest. The bundle's `root` is its
index: `root.entries` lists the blocks that hold the list of files.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import shlex
from collections.abc import Sequence
from typing import Final
from urllib.parse import unquote_to_bytes

from aiohttp import web

from pistage.api_types.artifacts import Artifact, ArtifactEntries, ArtifactEntry, TestReport
from pistage.core.commands import ArtifactKey, RemoveArtifacts, versions
from pistage.core.plans.build_storage import IMAGE_ARTIFACT
from pistage.core.plans.git import STORED_CHECKOUT
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import BYTES, JSON, TAR, By, PageOf, Route, summary
from pistage.master.api.files.content import send_archive, send_part
from pistage.master.api.files.previews import preview_path
from pistage.master.api.files.signed_urls import FileTickets, holder_of
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.logs.download import attachment
from pistage.master.api.pagination import limit_in, page
from pistage.master.files.storage import FileStorage
from pistage.master.state.queries import artifact_queries, run_queries
from pistage.master.state.queries.artifact_queries import StoredArtifact
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.wire.bundles import BundleEntry, FileKind

ENTRIES_MAX: Final = 10_000  # per response
_SHARING_RUNS_NAMED_MAX: Final = 5
_KINDS: Final = ("file", "directory", "link")  # indexed by `FileKind`
_SLASHES: Final = 8  # number of slashes before PATH in /api/v1/runs/ID/artifacts/TASK/NAME/PATH
_BEFORE_FIRST_ARTIFACT: Final = (-1, "")  # a task position and a name that sort before those of every artifact


class ArtifactHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/runs/{id}/artifacts, and the route for a run's test results."""

    files: FileStorage
    tickets: FileTickets

    @Route("GET", "/api/v1/runs/{id}/artifacts", Permission.VISITOR, By.READ, answers={200: PageOf(Artifact)})
    @summary("""List the artifacts of a run, in the order of its tasks, with their file count, size and expiry.
    `kept_until` is null for artifacts that are retained as long as the run's logs.""")
    async def list(self, request: web.Request) -> web.Response:
        limit = limit_in(request)
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            # One extra row tells whether there is another page.
            found = await artifact_queries.artifacts(snapshot, run_id, _cursor_in(request), limit + 1)
            shown = found[:limit]
            cursor = None
            if len(found) > limit:
                last = found[limit - 1]
                cursor = f"{last.task_position}.{last.name}"
            return await page(snapshot, [_view(artifact) for artifact in shown], cursor)

    @Route(
        "GET",
        "/api/v1/runs/{id}/artifacts/{task}/{artifact}",
        Permission.VISITOR,
        By.READ,
        query="cursor as view",
        answers={200: {JSON: ArtifactEntries, **TAR, **BYTES}, 206: BYTES, 302: None},
    )
    @summary("""List the contents of an artifact, up to 10,000 entries per page; pass `next` as ?cursor= for the
    next page. ?as=tar downloads it as an archive. ?as=content downloads all files concatenated in the order of the
    list, and supports ranges. ?view=1 opens its `index.html` in a browser.""")
    async def show(self, request: web.Request) -> web.StreamResponse:
        artifact = await self._artifact_in(request)
        if http.is_set(request, "view"):
            raise web.HTTPFound(self._preview_path(request, artifact, ""))
        match request.query.get("as", ""):
            case "":
                return await self._entries(request, artifact)
            case "tar":
                names = attachment((artifact.task, artifact.name), ".tar")
                root = await self.files.reader.root(artifact.bundle)
                return await send_archive(request, self.files.reader, root, {"Content-Disposition": names})
            case "content":
                root = await self.files.reader.root(artifact.bundle)
                headers = _download((artifact.task, artifact.name), ".bin", etag=f'"{artifact.bundle}"')
                return await send_part(request, self.files.reader, root, (0, root.size), headers)
            case other:
                raise PistageError(Code.USAGE, f"as: expected tar or content, got {other[:50]!r}")

    async def _entries(self, request: web.Request, artifact: StoredArtifact) -> web.Response:
        """Respond with one page of an artifact's file list, which is stored in numbered blocks.

        A page never spans two blocks. The links that point outside the artifact are in no block, and are listed as if
        they were at the end of the last one.
        """
        block, start = _place_in(request)
        root = await self.files.reader.root(artifact.bundle)
        block_count = len(root.entries)
        entries = await self.files.reader.entries(root, block) if block < block_count else []
        last_block = max(block_count - 1, 0)  # an artifact without blocks still has one page
        if block == last_block:
            entries += await self.files.reader.outer_links(root)
        end = start + ENTRIES_MAX
        cursor: str | None = None  # the "BLOCK.INDEX" at which the next page starts, if there is one
        if end < len(entries):
            cursor = f"{block}.{end}"
        elif block < last_block:
            cursor = f"{block + 1}.0"
        text = await asyncio.to_thread(_listed, artifact, cursor, entries[start:end])
        return web.Response(text=text, content_type="application/json")

    @Route(
        "GET",
        "/api/v1/runs/{id}/artifacts/{task}/{artifact}/{path:.+}",
        Permission.VISITOR,
        By.READ,
        query="view",
        answers={200: BYTES, 206: BYTES, 302: None, 304: None},
    )
    @summary("""Download a file of an artifact, or a range of it. ?view=1 shows it in a browser, with its relative
    links.""")
    async def file(self, request: web.Request) -> web.StreamResponse:
        artifact = await self._artifact_in(request)
        path = _path_in(request)
        if http.is_set(request, "view"):
            raise web.HTTPFound(self._preview_path(request, artifact, path))
        root = await self.files.reader.root(artifact.bundle)
        found = await self.files.reader.find(artifact.bundle, root, path)
        if found is None or found.entry.kind != FileKind.FILE:
            what = "no file" if found is None else f"a {_KINDS[found.entry.kind]}"
            shown = path.encode("utf-8", "replace").decode()
            raise PistageError(Code.NOT_FOUND, f"{shown[:200]!r} is {what} of the artifact {artifact.name}")
        file_identity = f"{artifact.bundle}/{path}".encode("utf-8", "surrogateescape")
        headers = _download((path.rpartition("/")[2],), "", etag=f'"{hashlib.sha256(file_identity).hexdigest()}"')
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers={"ETag": headers["ETag"]})
        return await send_part(request, self.files.reader, root, (found.offset, found.entry.size), headers)

    @Route(
        "DELETE",
        "/api/v1/runs/{id}/artifacts/{task}/{artifact}",
        Permission.EDITOR,
        By.LEADER,
        query="all_runs",
        answers={204: None},
    )
    @summary("""Remove an artifact. If other runs share it through a retry or `reuse`, that needs ?all_runs=1, and
    removes it from them too.""")
    async def remove(self, request: web.Request) -> web.Response:
        artifact = await self._artifact_in(request)
        if not http.is_set(request, "all_runs"):
            await self._refuse_if_shared(request, artifact)
        key = ArtifactKey(run_id=artifact.run_id, position=artifact.position, name=artifact.name)
        reason = f"it was removed by {self.callers.owner_of(request)}"
        await self.replica.propose(RemoveArtifacts(keys=(key,), reason=reason))
        return web.Response(status=204)

    @Route("GET", "/api/v1/runs/{id}/tests", Permission.VISITOR, By.READ, answers={200: PageOf(TestReport)})
    @summary("""Show the test results of a run, for each attempt that has reports. `flaky` lists tests that passed
    after a failure, including a failure in an earlier attempt.""")
    async def tests(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            items = await artifact_queries.test_reports(snapshot, await self.callers.run_of(request, snapshot))
            return await page(snapshot, items)

    def _preview_path(self, request: web.Request, artifact: StoredArtifact, path: str) -> str:
        # Older masters reject signed URLs that name a credential (the holder). Omitting it is safe, because the cluster
        # has no users as long as it has such a master.
        holder = None
        if self.replica.command_version >= versions.BOUND_TICKETS_SINCE:
            holder = holder_of(self.callers.caller_of(request), self.callers.project_of(request))
        return preview_path(self.tickets, artifact.bundle, path, holder)

    async def _refuse_if_shared(self, request: web.Request, artifact: StoredArtifact) -> None:
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            others = await artifact_queries.other_runs_with(snapshot, artifact, run_id, _SHARING_RUNS_NAMED_MAX + 1)
        if others:
            names = ", ".join(others[:_SHARING_RUNS_NAMED_MAX])
            more = " and others" if len(others) > _SHARING_RUNS_NAMED_MAX else ""
            command = shlex.join(
                ["pistage", "artifact", "rm", "--all-runs", run_id, f"{artifact.task}/{artifact.name}"]
            )
            message = f"this run shares the artifact with {names}{more}, which would lose it too"
            raise PistageError(Code.CONFLICT, message, hint=f"to remove it from all of them: {command}")

    async def _artifact_in(self, request: web.Request) -> StoredArtifact:
        task = request.match_info["task"]
        name = request.match_info["artifact"]
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            found = await artifact_queries.artifact(snapshot, run_id, task, name)
            if found is None:
                await run_queries.refuse_unless_task(snapshot, run_id, task)
        # Stored checkouts and images can be removed but not read: seeing a run gives no access to its source code.
        is_hidden = name.startswith((STORED_CHECKOUT, IMAGE_ARTIFACT)) and request.method != "DELETE"
        if found is None or is_hidden:
            raise PistageError(
                Code.NOT_FOUND, f"the task {task} has no artifact {name[:100]!r}", hint="pistage artifact ls RUN"
            )
        return found


def _view(artifact: StoredArtifact) -> Artifact:
    return {
        "task": artifact.task,
        "name": artifact.name,
        "files": artifact.files,
        "size": artifact.size,
        "stored_at": rfc3339(artifact.at),
        "kept_until": rfc3339(artifact.kept_until),
        "sha256": artifact.bundle,
    }


def _listed(artifact: StoredArtifact, cursor: str | None, entries: Sequence[BundleEntry]) -> str:
    """Encode a page of entries as ASCII-only JSON, because file names may contain bytes that are not valid UTF-8."""
    return json.dumps(ArtifactEntries(**_view(artifact), next=cursor, items=list(map(_entry, entries))))


def _entry(entry: BundleEntry) -> ArtifactEntry:
    return {
        "path": entry.path,
        "kind": _KINDS[entry.kind],
        "mode": entry.mode,
        "size": entry.size,
        "modified_at": rfc3339(entry.mtime_ns // 1_000_000),
        "target": entry.target or None,
    }


def _download(names: tuple[str, ...], ending: str, *, etag: str) -> dict[str, str]:
    """Return headers that make a browser save the file, and never display or execute it."""
    return {
        "Content-Type": "application/octet-stream",
        "Content-Disposition": attachment(names, ending),
        "X-Content-Type-Options": "nosniff",
        "ETag": etag,
    }


def _path_in(request: web.Request) -> str:
    """Return the file path from the request URL, preserving bytes that are not valid UTF-8."""
    raw = request.rel_url.raw_path.split("/", _SLASHES)[_SLASHES]
    return unquote_to_bytes(raw).decode("utf-8", "surrogateescape")


def _cursor_in(request: web.Request) -> tuple[int, str]:
    """Parse a cursor such as "3.report" into the task position and the artifact name after which a page starts."""
    position, _, name = request.query.get("cursor", "").partition(".")
    return (int(position), name) if position.isdecimal() and len(position) < 10 else _BEFORE_FIRST_ARTIFACT


def _place_in(request: web.Request) -> tuple[int, int]:
    """Parse the ?cursor= parameter of a request for a page of an artifact's file list.

    The file list is stored in numbered blocks. Return where the page starts, as (block number, index within that
    block).
    """
    numbers = request.query.get("cursor", "0.0").split(".")
    if len(numbers) != 2 or not all(map(_is_short_number, numbers)):
        raise PistageError(Code.USAGE, "cursor: expected the `next` of a page")
    return int(numbers[0]), int(numbers[1])


def _is_short_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 10
