"""Serves artifact files for viewing in a browser.

HTML reports work with their relative links, but are sandboxed so that they cannot act on the cluster.
"""

from __future__ import annotations

import mimetypes
from typing import Final, assert_never
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web

from pistage.errors import Code, PistageError
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.api.declaration import BYTES, TEXT, By, Route, summary
from pistage.master.api.files.content import send_part
from pistage.master.api.files.signed_urls import FileTickets, HolderKind, TicketHolder, invalid_ticket_error
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.files.storage import FileStorage
from pistage.master.state.queries import artifact_queries
from pistage.master.web.caller import ANONYMOUS_CALLER, Caller
from pistage.master.web.permissions import Permission, refuse_unless_permitted
from pistage.value import Mutable
from pistage.wire.bundles import FileKind

#: The sandbox gives the page an opaque origin, so it cannot read data or send requests as the viewing user.
POLICY: Final = "sandbox allow-scripts allow-popups allow-downloads"
_HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",  # the URL itself grants access
    "Access-Control-Allow-Origin": "*",  # with an opaque origin, the page's own files are cross-origin
    "Cache-Control": "private, max-age=3600",
}
_INDEX: Final = "index.html"
_TEXTS: Final = frozenset({"", "cfg", "conf", "csv", "ini", "log", "lock", "md", "out", "toml", "txt", "yaml", "yml"})
# The declared response types; a report's files may also have any other type.
_SHOWN: Final = {"text/html": str, **TEXT, **BYTES}
_TYPES: Final = mimetypes.MimeTypes()  # ignores the machine's MIME types, so that all masters respond alike


class PreviewHandlers(Mutable, kw_only=False):
    """The route /files/{ticket}/{path}, which shows a file of an artifact in a browser.

    `ticket` is a signed value that grants access without a login.
    """

    replica: Replica
    directory: Directory
    gate: ClientGate
    files: FileStorage
    tickets: FileTickets

    @Route(
        "GET",
        "/files/{ticket}/{path:.*}",
        Permission.TICKET,
        By.THIS_MASTER,
        answers={200: _SHOWN, 206: _SHOWN, 302: None},
    )
    @summary("""Show a file of an artifact in a browser. `view=1` on the artifact routes redirects to this signed URL.
    It expires after 12 to 13 hours, when the artifact is removed, or when its requester's credential loses access.""")
    async def show(self, request: web.Request) -> web.StreamResponse:
        bundle, holder = self.tickets.read(request.match_info["ticket"])
        if not (self._may_read(holder) and await self._is_kept(bundle, holder)):
            await until_fresh(self.replica)  # another master may have just issued the URL
            await self.directory.until_current()
            if not self._may_read(holder):
                raise invalid_ticket_error()
            if not await self._is_kept(bundle, holder):
                raise PistageError(Code.NOT_FOUND, "this artifact was removed or replaced")
        raw_path = request.rel_url.raw_path.split("/", 3)[3]  # what follows /files/TICKET/
        path = unquote_to_bytes(raw_path).decode("utf-8", "surrogateescape")
        root = await self.files.reader.root(bundle)
        is_directory = path.endswith("/") or not path
        found = await self.files.reader.find(bundle, root, path + _INDEX if is_directory else path)
        if found is not None and found.entry.kind is FileKind.DIRECTORY:
            raise web.HTTPFound(f"{request.rel_url.raw_path}/")  # so that relative links resolve correctly
        if found is None or found.entry.kind is not FileKind.FILE:
            raise PistageError(Code.NOT_FOUND, f"the artifact has no {_INDEX if is_directory else 'such file'} there")
        headers = _HEADERS | {"Content-Type": _type_of(found.entry.path)}
        return await send_part(request, self.files.reader, root, (found.offset, found.entry.size), headers)

    def _may_read(self, holder: TicketHolder | None) -> bool:
        """Return whether a URL's credential still has access. A `holder` of None stands for the cluster token."""
        if holder is None:
            return not self.gate.is_cluster_token_revoked
        try:
            caller = self._caller_of(holder)
            refuse_unless_permitted(caller, Permission.VISITOR, holder.project, self.directory.projects)
            self.gate.refuse_if_cut_off(caller, Permission.VISITOR)
        except PistageError:
            return False
        return True

    def _caller_of(self, holder: TicketHolder) -> Caller:
        match holder.kind:
            case HolderKind.TOKEN:
                return self.gate.caller_of_token(self.directory.tokens.get(holder.digest))
            case HolderKind.SESSION:
                return self.gate.caller_of_session(self.directory.sessions.get(holder.digest))
            case HolderKind.NOTHING:
                return ANONYMOUS_CALLER
            case other:
                assert_never(other)

    async def _is_kept(self, bundle: str, holder: TicketHolder | None) -> bool:
        """Return whether the files that a signed URL points to still belong to an existing artifact.

        `bundle` is the digest of the files, and `holder` names the project that the URL was issued for. Only that
        project's artifacts are checked, so that the response does not reveal that another project has the same files.
        """
        async with self.replica.reader.single() as snapshot:
            return await artifact_queries.has_bundle(snapshot, bundle, None if holder is None else holder.project)


def preview_path(tickets: FileTickets, bundle: str, path: str, holder: TicketHolder | None = None) -> str:
    """Return a signed URL path at which a browser can read an artifact file for a limited time."""
    return f"/files/{tickets.make(bundle, holder)}/{quote(path.encode('utf-8', 'surrogateescape'))}"


def _type_of(path: str) -> str:
    name = path.rpartition("/")[2]
    if name.rpartition(".")[2].lower() in _TEXTS or "." not in name:
        return "text/plain; charset=utf-8"
    return _TYPES.guess_type(name)[0] or "application/octet-stream"
