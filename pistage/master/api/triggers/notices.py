"""API routes for notification channels ("receivers"), and for the notifications ("notices") of a run."""

from __future__ import annotations

import asyncio
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.common import Removed
from pistage.api_types.requests.triggers import ReceiverBody
from pistage.api_types.runs import NoticeOfRun
from pistage.api_types.triggers import NoticeTried
from pistage.api_types.triggers import Receiver as ReceiverAnswer
from pistage.core import codec
from pistage.core.commands import ClearNoticeFailure, DeleteReceiver, PutReceiver, versions
from pistage.core.definition import Finding
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.templates.chats import format_at
from pistage.core.definition.templates.notice_messages import mistake_in_body, problem_of_body, sample_notice
from pistage.core.machine.access.owners import DependentKind
from pistage.core.notices import (
    NoticeFormat,
    NoticeState,
    Receiver,
    occasions_of,
    problem_of_headers,
    problem_of_secret,
    problem_of_url,
    redacted_url,
)
from pistage.errors import Code, PistageError
from pistage.master.api import dependents
from pistage.master.api.create_only import create_key_of, is_create_only
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import page
from pistage.master.api.views import runs
from pistage.master.api.views.stops import load_stop
from pistage.master.planning.planner import finding_view
from pistage.master.secrets.credentials import Credentials
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import notice_queries, outgoing_queries
from pistage.master.state.queries.access import dependent_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.triggers.notifier import Notifier
from pistage.master.web import bodies, http
from pistage.master.web.outbound import OutboundHttp
from pistage.master.web.permissions import Permission
from pistage.value import replace

_EXPECTED: Final = (
    '{"url": "https://…", "on": ["failed", …], "pipelines": [names] or null, "body", "headers", "secret"}'
)


class NoticeHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/notices, which manage channels, and the route that lists a run's notifications."""

    credentials: Credentials
    outbound_http: OutboundHttp
    notifier: Notifier

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from reading a channel until the change is stored

    @Route("GET", "/api/v1/notices", Permission.VIEWER, By.READ, answers={200: PageOf(ReceiverAnswer)})
    @summary("""List notification channels. Shows only the host of each URL and the names of headers, and no
    secrets.""")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            items = [await _view(snapshot, row) for row in await notice_queries.receivers(snapshot, project)]
            return await page(snapshot, items)

    @Route(
        "PUT", "/api/v1/notices/{name}", Permission.EDITOR, By.LEADER, body=ReceiverBody, answers={200: ReceiverAnswer}
    )
    @summary("""Set the channel {name}: {"url", "on", "pipelines", "format" or "body", "headers", "secret",
    "allows_untrusted"}. "pipelines" null means all, [] only those whose pipeline file names it. A chat service's URL
    sets the default "format". An omitted key keeps its value. "format" and "body" count as one setting, and stored
    "headers" are never sent to another URL.""")
    async def put(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        project = self.callers.project_of(request)
        problem = problem_of_name(name)
        if problem is not None or "://" in name:
            raise PistageError(
                Code.INVALID, f"the name of the channel {problem or 'is a URL'}", hint="give it another name"
            )
        sent = await bodies.read(request, ReceiverBody, expected=_EXPECTED)
        async with self._change_lock:
            async with self.replica.reader.snapshot() as snapshot:
                rows = [row for row in await notice_queries.receivers(snapshot, project) if row["name"] == name]
            stored = codec.from_json_or_none(Receiver, rows[0]["spec"]) if rows else None
            if stored is not None and not is_create_only(request):
                sent = await self._with_stored_credentials(_with_stored(sent, stored), stored)
            return await self._store(request, name, sent, stored)

    async def _with_stored_credentials(self, sent: ReceiverBody, stored: Receiver) -> ReceiverBody:
        """Complete a request with the headers and the signing key that it omits."""
        keeps_headers = bool(stored.headers) and "headers" not in sent.model_fields_set
        keeps_secret = bool(stored.secret) and "secret" not in sent.model_fields_set
        if not (keeps_headers or keeps_secret):
            return sent
        revealed = await self.credentials.revealed(stored)
        if keeps_headers and revealed.url != sent.url:  # whoever may edit the channel could otherwise read them
            message = "the channel's stored headers are not sent to another URL"
            raise PistageError(Code.CONFLICT, message, hint="give --header again, or remove them with --unset header")
        return sent.with_stored(headers=dict(revealed.headers), secret=revealed.secret)

    async def _store(
        self, request: web.Request, name: str, sent: ReceiverBody, stored: Receiver | None
    ) -> web.Response:
        project = self.callers.project_of(request)
        receiver = sent.receiver
        self._refuse_invalid(receiver)
        if sent.format is None and not sent.body and self.replica.command_version >= versions.CHATS_SINCE:
            receiver = replace(receiver, format=_format_at(sent.url, stored))
        command = PutReceiver(
            project=project,
            owner=self.callers.owner_of(request),
            known_by=self.callers.known_by_of(request, self.replica.command_version),
            name=name,
            receiver=receiver,
            create_key=create_key_of(request),
        )
        await self.credentials.put_receiver(command)
        async with self.replica.reader.snapshot() as snapshot:
            shown = await _view(snapshot, await notice_queries.receiver(snapshot, project, name))
        # Only warn, because the mistake may be in a branch of the template that is never used.
        mistake = mistake_in_body(receiver.body) if receiver.body else None
        if mistake:
            finding = Finding(severity="warning", code="bad-body", message=f"the body {mistake}", path="body")
            shown["warnings"] = [finding_view(finding)]
        return http.answer(shown)

    def _refuse_invalid(self, receiver: Receiver) -> None:
        """Raise one error that lists all problems in a channel's settings. A `problem_of…` is None if there is none."""
        url_problem = problem_of_url(receiver.url)
        address_problem = self.outbound_http.problem_of(receiver.url) if url_problem is None else None
        body_problem = problem_of_body(receiver.body) if receiver.body else None
        name_problems = [problem_of_name(name) for name in receiver.pipelines or ()]
        has_format_and_body = receiver.body and receiver.format != "json"
        problems = {  # each key is the start of a message, which its problem completes
            "url: it": url_problem,
            "url:": address_problem,
            "body: it": body_problem,
            "format:": "cannot be combined with a body template" if has_format_and_body else None,
            "headers:": problem_of_headers(receiver.headers),
            "secret:": problem_of_secret(receiver.secret),
            "pipelines: a name": next((problem for problem in name_problems if problem is not None), None),
        }
        found = [f"{where} {problem}" for where, problem in problems.items() if problem is not None]
        if found:
            hint = "use a webhook URL; for email, use the URL of an email delivery service" if url_problem else None
            raise PistageError(Code.INVALID, "; ".join(found), hint=hint)

    @Route(
        "DELETE",
        "/api/v1/notices/{name}",
        Permission.EDITOR,
        By.LEADER,
        query="unused",
        answers={204: None, 200: Removed},
    )
    @summary("""Remove a channel and abandon its pending notifications. {"used_by"} lists the resources that use it.
    With ?unused=1, the request fails with 409 if there are any.""")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        users = await dependents.load_for_receiver(self.replica, project, name)
        dependents.refuse_if_used(request, f"the notification channel {name!r}", users)
        await self.replica.propose(DeleteReceiver(project=project, name=name))
        return dependents.removal_response(users)

    @Route("POST", "/api/v1/notices/{name}/test", Permission.EDITOR, By.LEADER, answers={200: NoticeTried})
    @summary("Send the channel a test notification immediately, without retries, and show the result.")
    async def test(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        project = self.callers.project_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            row = await notice_queries.receiver(snapshot, project, name)
            if stopped := await _stop_reason(snapshot, row):
                raise PistageError(Code.CONFLICT, f"the channel has stopped: {stopped}")
            is_failing = await outgoing_queries.is_failing_channel(snapshot, project, name)
        receiver: Receiver = codec.from_json(Receiver, row["spec"])
        notice = sample_notice(name, project, rfc3339(wire.now_ms()))
        result = await self.notifier.test(receiver, notice, wire.new_id())
        is_delivered = result.verdict is NoticeState.DELIVERED
        if is_delivered and is_failing:
            await self.replica.propose(ClearNoticeFailure(project=project, name=name))
        return http.answer(NoticeTried(is_delivered=is_delivered, status=result.status, reason=result.reason))

    @Route("GET", "/api/v1/runs/{id}/notices", Permission.VIEWER, By.READ, answers={200: PageOf(NoticeOfRun)})
    @summary("List the notifications of a run: channel, number of tries, and state.")
    async def of_run(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            return await page(snapshot, await runs.notices_of(snapshot, run_id))


def _with_stored(sent: ReceiverBody, stored: Receiver) -> ReceiverBody:
    """Complete a request with the stored settings that it omits, apart from the credentials."""
    if sent.model_fields_set.isdisjoint({"format", "body"}):
        keeps_format = stored.format != "json" and redacted_url(stored.url) == redacted_url(sent.url)
        sent = sent.with_stored(body=stored.body, format=stored.format if keeps_format else None)
    return sent.with_stored(
        on=list(occasions_of(stored)), pipelines=stored.pipelines, allows_untrusted=stored.allows_untrusted
    )


def _format_at(url: str, old: Receiver | None) -> NoticeFormat:
    """Choose the default message format for a notification channel, based on the channel's `url`.

    Some URLs may expect either a chat service's format or plain JSON. A new channel with such a URL gets the chat
    format. An `old` channel that uses plain JSON keeps it as long as its host is unchanged, so that setting up the
    same channel again does not change its messages.
    """
    if old is None or old.body or old.format != "json":
        return format_at(url, is_new=True)
    has_same_host = redacted_url(old.url) == redacted_url(url)
    return format_at(url, is_new=not has_same_host)


async def _stop_reason(snapshot: Snapshot, row: Row) -> str:
    return await dependent_queries.stop_reason(
        snapshot, DependentKind.RECEIVER, row["project"], row["name"], row["owner"]
    )


async def _view(snapshot: Snapshot, row: Row) -> ReceiverAnswer:
    receiver: Receiver = codec.from_json(Receiver, row["spec"])
    return {
        "name": row["name"],
        "url": redacted_url(receiver.url),
        "on": list(occasions_of(receiver)),
        "pipelines": None if receiver.pipelines is None else list(receiver.pipelines),
        "body": receiver.body,
        "format": receiver.format,
        "headers": sorted(receiver.headers),
        "has_secret": bool(receiver.secret),
        "allows_untrusted": receiver.allows_untrusted,
        "owner": row["owner"],
        "stopped": await _stop_reason(snapshot, row),
        "stop": await load_stop(snapshot, DependentKind.RECEIVER, row["project"], row["name"]),
        "changed_at": rfc3339(row["at"]),
    }
