"""API routes that manage webhook triggers. The route that receives their deliveries is in `webhook_receiver`."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Iterable, Mapping, Sequence
from sqlite3 import Row
from typing import Any, Final
from urllib.parse import quote

from aiohttp import web

from pistage import wire
from pistage.api_types.common import Finding
from pistage.api_types.requests.triggers import WebhookBody
from pistage.api_types.triggers import Delivery, WebhookSource
from pistage.api_types.triggers import Webhook as WebhookAnswer
from pistage.core import codec
from pistage.core.commands import DeleteWebhook, PutWebhook, versions
from pistage.core.definition import check_inputs, declared_inputs, name_and_notify
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.inputs import Inputs
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.access.rows import credential_holders
from pistage.core.trigger_settings import Webhook
from pistage.core.triggers.filter_warnings import suspicious_filters
from pistage.core.triggers.webhooks import parse_webhook
from pistage.core.values.json_writer import dumps
from pistage.core.values.parameters import from_stored, to_stored
from pistage.errors import Code, PistageError
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.api.run_warnings import missing_among, missing_receivers
from pistage.master.api.views.stops import load_stop
from pistage.master.api.views.triggers import run_reference
from pistage.master.planning.planner import Planner, Submission, finding_view
from pistage.master.secrets.credentials import Credentials
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import webhook_queries
from pistage.master.state.queries.access import dependent_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import replace

_EXPECTED: Final = '{"action": name or "definition": text, "inputs": {"tag": "release.tag_name", …}}'
_DELIVERIES_SHOWN: Final = 20


class WebhookHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/webhooks, which list, show, set and delete webhooks."""

    credentials: Credentials
    given_values: SecretInputStore
    planner: Planner

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from reading a webhook until the change is stored

    @Route(
        "GET",
        "/api/v1/webhooks",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(WebhookAnswer)},
    )
    @summary("List webhooks by name, without their secrets; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(self.replica, self.callers, request, webhook_queries.webhooks, _view)

    @Route("GET", "/api/v1/webhooks/{name}", Permission.VIEWER, By.READ, answers={200: WebhookAnswer})
    @summary("Show a webhook, without its secret, and the latest deliveries that started runs.")
    async def show(self, request: web.Request) -> web.Response:
        return http.answer(await self._shown(self.callers.project_of(request), request.match_info["name"]))

    @Route("GET", "/api/v1/webhooks/{name}/source", Permission.VIEWER, By.READ, answers={200: WebhookSource})
    @summary("Show what a webhook runs: its action or pipeline file, and its `with` as it was written.")
    async def source(self, request: web.Request) -> web.Response:
        async with self.replica.reader.single() as snapshot:
            row = await _load(snapshot, self.callers.project_of(request), request.match_info["name"])
        webhook: Webhook = codec.from_json(Webhook, row["spec"])
        given = from_stored(webhook.parameters, webhook.written)
        lines = (_line_of(name, value) for name, value in given.items())
        return http.answer({"action": row["action"], "definition": row["source"] or None, "with": "\n".join(lines)})

    @Route(
        "PUT",
        "/api/v1/webhooks/{name}",
        Permission.EDITOR,
        By.LEADER,
        body=WebhookBody,
        answers={201: WebhookAnswer, 200: WebhookAnswer},
    )
    @summary("""Set a webhook: deliveries to /hooks/{name} run {"action" or "definition", "inputs", …}. `inputs`
    maps paths in the payload to inputs, `with` has fixed inputs, `when` and `events` choose the deliveries that
    start a run, `changes` filters pushes by changed files, and `untrusted` marks deliveries from external contributors.
    If `secret` is omitted for a new or `stopped` webhook, one is generated and shown only in this response.
    Other omitted keys keep their values.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        if (problem := problem_of_name(name)) is not None:
            raise PistageError(Code.INVALID, f"the name of the webhook {problem}", hint="give it another name")
        sent = await bodies.read(request, WebhookBody, expected=_EXPECTED)
        sent.refuse_unless_one()  # the request must have either `action` or `definition`
        async with self._change_lock:
            async with self.replica.reader.single() as snapshot:
                row = await webhook_queries.webhook(snapshot, project, name)
            stored = None if row is None else codec.from_json_or_none(Webhook, row["spec"])
            return await self._store(request, name, sent if stored is None else _with_stored(sent, stored))

    async def _store(self, request: web.Request, name: str, sent: WebhookBody) -> web.Response:
        project = self.callers.project_of(request)
        webhook = parse_webhook(
            inputs=sent.inputs,
            parameters=sent.parameters,
            when=sent.when,
            events=sent.events,
            window_s=sent.window_s,
            untrusted=sent.untrusted,
            changes=sent.changes,
        )
        findings = list(suspicious_filters(webhook))
        errors = [one for one in findings if one.severity == "error"]
        if errors:
            raise _refusal(errors[0].message, errors[0].hint, map(finding_view, findings))
        warnings = [*map(finding_view, findings), *await self._refuse_unless_runnable(sent, webhook, project)]
        # This secret is used if the request has none, and the webhook is either new or must get a new secret.
        generated_secret = secrets.token_urlsafe(32)
        owner = self.callers.owner_of(request)
        is_renewed = await self._needs_new_secret(project, name, sent.secret)
        # Masters of the first release cannot store the exact spelling of a number such as 3.10.
        is_exact = self.replica.command_version > versions.FIRST
        source = await self.given_values.take_passwords(sent.definition or "", project, owner)
        command = PutWebhook(
            id=wire.new_id(),
            project=project,
            owner=owner,
            known_by=self.callers.known_by_of(request, self.replica.command_version),
            name=name,
            webhook=replace(webhook, **to_stored(webhook.parameters, is_exact=is_exact)),
            secret=generated_secret if is_renewed else sent.secret,  # None keeps an existing webhook's secret
            secret_if_new=generated_secret,
            source=source,
            action=sent.action,
            create_key=create_key_of(request),
        )
        is_new = bool((await self.credentials.put_webhook(command)).value["is_new"])
        is_secret_generated = is_renewed or (is_new and sent.secret is None)
        secret_field: WebhookAnswer = {"secret": generated_secret} if is_secret_generated else {}
        shown = await self._shown(project, name)
        return http.answer(
            shown | {"is_new": is_new, "warnings": warnings} | secret_field, status=201 if is_new else 200
        )

    @Route("DELETE", "/api/v1/webhooks/{name}", Permission.EDITOR, By.LEADER, answers={204: None})
    @summary("Delete a webhook and its secret; its runs stay.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        await self.replica.propose(DeleteWebhook(project=project, name=name))
        return web.Response(status=204)

    async def _needs_new_secret(self, project: str, name: str, sent: str | None) -> bool:
        """Return whether a new secret must be generated when an existing webhook is updated.

        A webhook that was disabled because its owner lost access needs a different secret, because the former owner
        knows the old secret. For any other webhook, the result is False.

        `sent` is the secret in the update request, if any. A different secret makes generating one unnecessary. Raise
        PistageError `conflict` if `sent` is the old secret.
        """
        async with self.replica.reader.snapshot() as snapshot:
            row = await webhook_queries.webhook(snapshot, project, name)
            if row is None or not await _stop_reason(snapshot, row):
                return False
            former = await self.credentials.secret_of(snapshot, row)
        if sent is not None and secrets.compare_digest(sent.encode(), (former or "").encode()):
            message = "a user who has lost their role knows this secret"
            raise PistageError(Code.CONFLICT, message, hint="give another secret, or omit it to have one generated")
        return sent is None

    async def _refuse_unless_runnable(self, sent: WebhookBody, webhook: Webhook, project: str) -> Sequence[Finding]:
        """Validate a webhook's configuration, and return warnings about the pipeline that the webhook runs.

        Raise PistageError if no request to the webhook could ever start a run, for example because of an unknown input,
        an invalid constant or a missing parameter.
        """
        planner = self.planner
        # `inputs` get their values from each delivery's payload. `parameters` are the fixed values in `with`.
        given = dict(webhook.inputs) | dict(webhook.parameters)
        submission = Submission(sent.definition or "", sent.action, given, from_payload=tuple(webhook.inputs))
        found = await planner.lint(submission, project)
        if found.errors:
            raise _refusal(found.errors[0].message, found.errors[0].hint, map(finding_view, found.findings))
        text = sent.definition
        if sent.action is not None:
            text = (await planner.find_action(sent.action, project)).text
        declared = await asyncio.to_thread(declared_inputs, text or "")  # None if the pipeline declares no `inputs`
        if declared is not None:
            _refuse_secret(declared, webhook.parameters)
            _refuse_invalid_inputs(declared, webhook)
        elif lacking := sorted(set(found.parameters_needed) - given.keys()):
            raise _refusal(f"the parameter {lacking[0]!r} has no value", "map it in 'inputs', or give it in 'with'", [])
        _, notify = await asyncio.to_thread(name_and_notify, text or "")
        warnings = [*map(finding_view, found.findings), *await missing_among(self.replica, found.approvers, project)]
        return [*warnings, *await missing_receivers(self.replica, notify, project)]

    async def _shown(self, project: str, name: str) -> WebhookAnswer:
        async with self.replica.reader.snapshot() as snapshot:
            row = await _load(snapshot, project, name)
            rows = await webhook_queries.deliveries(snapshot, row["id"], _DELIVERIES_SHOWN)
            deliveries = [Delivery(at=rfc3339(one["at"]), run=run_reference(one)) for one in rows]
            return await _view(snapshot, row) | {"deliveries": deliveries}


async def _load(snapshot: Snapshot, project: str, name: str) -> Row:
    row = await webhook_queries.webhook(snapshot, project, name)
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no webhook {name[:100]!r}", hint="pistage webhook ls lists them")
    return row


def _with_stored(sent: WebhookBody, stored: Webhook) -> WebhookBody:
    """Complete a request with the stored settings that it omits."""
    return sent.with_stored(
        inputs=dict(stored.inputs),
        parameters=from_stored(stored.parameters, stored.written),
        when=_conditions(stored.when),
        events=list(stored.events),
        window_s=stored.window_ms / 1000,
        untrusted=stored.untrusted if isinstance(stored.untrusted, bool) else _conditions(stored.untrusted),
        changes=list(stored.changes),
    )


def _line_of(name: str, value: object) -> str:
    """Format a parameter as one line of YAML, escaping only where necessary."""
    is_printable = isinstance(value, str) and value.isprintable()
    written = json.dumps(value, ensure_ascii=False) if is_printable else dumps(value)
    return f"{name if name.isidentifier() else dumps(name)}: {written}"


def _refuse_secret(declared: Inputs, parameters: Mapping[str, Any]) -> None:
    """Raise PistageError if `parameters` sets a secret input, because webhook parameters are stored unencrypted."""
    for name in parameters:
        if name in declared.entries and declared.entries[name].is_secret:
            message = f"the input {name!r} is secret, but a webhook's 'with' values are stored unencrypted"
            raise _refusal(message, "give the input a stored secret as its default: {from_secret: NAME}", [])


def _refuse_invalid_inputs(declared: Inputs, webhook: Webhook) -> None:
    """Raise PistageError unless the webhook's fixed values and its inputs from the payload fit the declared inputs."""
    faults = check_inputs(declared, webhook.parameters, pending=tuple(webhook.inputs)).faults
    if not faults:
        return
    findings: list[Finding] = [
        {
            "severity": "error",
            "code": one.code,
            "message": one.message,
            "hint": one.hint,
            "path": ".".join(str(part) for part in one.at),
        }
        for one in faults
    ]
    raise _refusal(faults[0].message, faults[0].hint, findings)


def _refusal(message: str, hint: str | None, findings: Iterable[Finding]) -> PistageError:
    return PistageError(Code.INVALID, message, hint=hint, details={"findings": list(findings)})


async def _stop_reason(snapshot: Snapshot, row: Row) -> str:
    """Return why a webhook was stopped, such as its owner's loss of access, or "" if it is not stopped."""
    holders = credential_holders(row["owner"], row["known_by"])
    return await dependent_queries.stop_reason(snapshot, DependentKind.WEBHOOK, row["project"], row["name"], *holders)


async def _view(snapshot: Snapshot, row: Row) -> WebhookAnswer:
    webhook: Webhook = codec.from_json(Webhook, row["spec"])
    pipeline_name = None
    if row["action"] is None:
        pipeline_name, _ = await asyncio.to_thread(name_and_notify, row["source"])
    return {
        "id": row["id"],
        "name": row["name"],
        "project": row["project"],
        "path": http.in_project(f"/hooks/{quote(row['name'], safe='')}", row["project"]),
        "definition": pipeline_name,
        "action": row["action"],
        "owner": row["owner"],
        "stopped": await _stop_reason(snapshot, row),
        "stop": await load_stop(snapshot, DependentKind.WEBHOOK, row["project"], row["name"]),
        "inputs": dict(webhook.inputs),
        "with": dict(webhook.parameters),
        "when": _conditions(webhook.when),
        "untrusted": webhook.untrusted if isinstance(webhook.untrusted, bool) else _conditions(webhook.untrusted),
        "events": list(webhook.events),
        "changes": list(webhook.changes),
        "window_s": webhook.window_ms / 1000,
        "created_at": rfc3339(row["created_at"]),
        "changed_at": rfc3339(row["at"]),
    }


def _conditions(paths: Mapping[str, Sequence[Any]]) -> dict[str, list[Any]]:
    return {path: list(wanted) for path, wanted in paths.items()}
