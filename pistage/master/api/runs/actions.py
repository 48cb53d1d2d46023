"""API routes for registered actions, and for linting and planning a pipeline file without running it.

An action is a reusable pipeline. It is either predefined, which means bundled with Pistage, or registered in a project,
where each change creates a new version. A version may use secrets that are bound to the action only once an admin has
accepted it.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from sqlite3 import Row
from typing import Any

from aiohttp import web

from pistage.api_types.common import Removed
from pistage.api_types.definitions import (
    ActionVersion,
    JsonDefinition,
    Linted,
    ListedAction,
    Planning,
    RegisteredAction,
    ShownAction,
)
from pistage.api_types.requests.runs import AcceptanceBody
from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.commands import AcceptAction, DeleteAction, PutAction, versions
from pistage.core.definition import ActionText, file_description
from pistage.core.definition.keys.json_schema import definition_schema
from pistage.errors import Code, PistageError
from pistage.master.api import dependents
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import DEFINITION, JSON, YAML, By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.run_warnings import for_local_run, missing_among, missing_secrets
from pistage.master.api.runs.remote_runs import RemotePlanner
from pistage.master.api.views.runs import plan_view
from pistage.master.planning.planner import Planner, Submission, document_in, finding_view, parse_submission
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.predefined import predefined_actions
from pistage.value import field


class ActionHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/actions, and /api/v1/lint, /api/v1/plan and /api/v1/schema."""

    given_values: SecretInputStore
    planner: Planner
    watcher: Watcher | None = None
    #: Action descriptions, by SHA-256 of the text.
    _about: BoundedCache[str] = field(default_factory=lambda: BoundedCache(8 * limits.MIB))

    @Route(
        "PUT",
        "/api/v1/actions/{name}",
        Permission.EDITOR,
        By.LEADER,
        query="untrusted",
        body={JSON: JsonDefinition, **YAML},
        answers={201: RegisteredAction, 200: RegisteredAction},
    )
    @summary("""Register the pipeline file in the body as the action {name}; a changed text creates a new version.
    ?untrusted=1 lets pipeline files of external contributors use it, until ?untrusted=0. The version is accepted
    if the caller is an admin. Only an admin can override a predefined action.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        text = document_in(await http.read_body(request, bytes_max=limits.DOCUMENT_BYTES_MAX))
        found = await self.planner.lint(Submission(text=text), project)
        errors = [finding for finding in found.findings if finding.severity == "error"]
        if errors:
            raise PistageError(
                Code.INVALID,
                errors[0].message,
                hint=errors[0].hint,
                details={"findings": [finding_view(finding) for finding in found.findings]},
            )
        name = request.match_info["name"]
        if found.name != name:
            raise PistageError(
                Code.INVALID,
                f"the pipeline's name is {found.name!r}, not {name!r}" if found.name else "the pipeline has no name",
                hint="register it under its own name",
            )
        owner = self.callers.owner_of(request)
        is_admin = self.callers.may(request, Permission.ADMIN)
        if not is_admin:
            await self._refuse_override(name, project)
        # Move any literal passwords into encrypted storage, so that the stored text does not contain them.
        text = await self.given_values.take_passwords(text, project, owner)
        outcome = await self.replica.propose(
            PutAction(
                project=project,
                owner=owner,
                name=name,
                text=text,
                sha256=_sha256(text),
                # None leaves the setting unchanged.
                allows_untrusted=http.is_set(request, "untrusted") if "untrusted" in request.query else None,
                needs_acceptance=not is_admin and self.replica.command_version >= versions.GUARDED_CODE_SINCE,
                # Set only if the request may not replace an action. It lets a retry of that request succeed.
                create_key=create_key_of(request),
            )
        )
        answered = {"name": name, "version": outcome.value["version"], "is_new": outcome.value["is_new"]}
        answered["is_accepted"] = await self._is_accepted(project, name, int(str(answered["version"])))
        warnings = [finding_view(finding) for finding in found.findings]
        unknown_approvers = await missing_among(self.replica, found.approvers, project)
        status = 201 if outcome.value["is_new"] else 200
        return http.answer(answered | {"warnings": [*warnings, *unknown_approvers]}, status=status)

    @Route(
        "POST", "/api/v1/actions/{name}/accept", Permission.ADMIN, By.LEADER, body=AcceptanceBody, answers={204: None}
    )
    @summary("""Accept the newest version of an action, so that it may have bound secrets: {"sha256"} of its text. 409
    if the newest version has another text.""")
    async def accept(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        sent = await bodies.read(request, AcceptanceBody, expected='{"sha256": the 64-digit digest of the text}')
        await self.replica.propose(AcceptAction(project=project, name=name, sha256=sent.sha256))
        return web.Response(status=204)

    async def _refuse_override(self, name: str, project: str) -> None:
        """Raise PistageError `forbidden` if `name` is a predefined action that no registered action overrides yet."""
        if name in predefined_actions():
            current = await self.planner.find_action(name, project)
            if current.is_predefined:
                message = f"{name!r} is a predefined action, and only an admin can override one"
                raise PistageError(Code.FORBIDDEN, message, hint="give yours another name")

    async def _is_accepted(self, project: str, name: str, version: int) -> bool:
        async with self.replica.reader.single() as snapshot:
            return await action_queries.is_accepted(snapshot, project, name, version)

    @Route("GET", "/api/v1/actions", Permission.VIEWER, By.READ, answers={200: PageOf(ListedAction)})
    @summary("List registered and predefined actions; a registered action overrides a predefined one of the same name.")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            rows = await action_queries.newest_versions(snapshot, project)
            applied_index = await snapshot.applied_index()
            described = await self._describe(snapshot, project, rows)
        items: dict[str, ListedAction] = {
            name: {
                "name": name,
                "version": 0,
                "is_predefined": True,
                "sha256": _sha256(text),
                "updated_at": None,
                "is_accepted": True,
            }
            for name, text in predefined_actions().items()
        }
        for row in rows:
            items[row["name"]] = {
                "name": row["name"],
                "version": row["version"],
                "is_predefined": False,
                "sha256": row["sha256"],
                "is_accepted": bool(row["is_accepted"]),
                "updated_at": rfc3339(row["at"]),
                "owner": row["owner"],
                "allows_untrusted": bool(row["allows_untrusted"]),
            }
        described |= await asyncio.to_thread(_predefined_descriptions)
        by_name = [items[name] for name in sorted(items)]
        ordered = [item | {"about": described[item["sha256"]]} for item in by_name]
        return http.answer({"items": ordered, "next": None, "applied_index": applied_index})

    async def _describe(self, snapshot: Snapshot, project: str, rows: Sequence[Row]) -> dict[str, str]:
        """Return the description of each registered action in `rows`, by SHA-256 of its text.

        An action version never changes, so descriptions are cached.
        """
        described = {}
        for row in rows:
            if (about := self._about.get(row["sha256"])) is None:
                action = await action_queries.action(snapshot, project, row["name"], row["version"])
                about = "" if action is None else await asyncio.to_thread(file_description, action.text)
                self._about.keep(row["sha256"], about, len(about))
            described[row["sha256"]] = about
        return described

    @Route(
        "GET",
        "/api/v1/actions/{name}",
        Permission.VIEWER,
        By.READ,
        query="version",
        answers={200: ShownAction, 304: None},
    )
    @summary("Show the newest version of an action, or ?version=.")
    async def show(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        version = http.number_in(request, "version", 0, least=0)  # 0 selects the newest
        if version:
            found = await self._version(project, name, version)
        else:
            found = await self.planner.find_action(name, project)
        return http.answer_cached(
            request,
            ShownAction(
                name=found.name,
                version=found.version,
                is_predefined=found.is_predefined,
                sha256=found.sha256,
                is_accepted=found.is_predefined or await self._is_accepted(project, name, found.version),
                text=found.text,
            ),
        )

    async def _version(self, project: str, name: str, version: int) -> ActionText:
        async with self.replica.reader.snapshot() as snapshot:
            found = await action_queries.action(snapshot, project, name, version)
        if found is None:
            hint = f"GET /api/v1/actions/{name}/versions lists them"
            raise PistageError(Code.NOT_FOUND, f"no version {version} of the action {name!r}", hint=hint)
        return found

    @Route(
        "GET",
        "/api/v1/actions/{name}/versions",
        Permission.VIEWER,
        By.READ,
        answers={200: PageOf(ActionVersion, has_index=False)},
    )
    @summary("List the versions of a registered action, the newest first; a predefined one has none.")
    async def versions(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        await self.planner.find_action(name, project)  # raises if there is no such action
        async with self.replica.reader.snapshot() as snapshot:
            rows = await action_queries.versions(snapshot, project, name)
        items: list[ActionVersion] = [
            {
                "version": row["version"],
                "sha256": row["sha256"],
                "owner": row["owner"],
                "at": rfc3339(row["at"]),
                "is_accepted": bool(row["is_accepted"]),
            }
            for row in rows
        ]
        return http.answer({"items": items, "next": None})

    @Route("GET", "/api/v1/actions/{name}/dependents", Permission.VIEWER, By.READ, answers={200: Removed})
    @summary("List the schedules, webhooks, rules and actions that run an action.")
    async def dependents(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        return http.answer({"used_by": await dependents.load_for_action(self.replica, project, name, is_removal=False)})

    @Route(
        "GET", "/api/v1/schema/definition", Permission.PUBLIC, By.THIS_MASTER, answers={200: dict[str, Any], 304: None}
    )
    @summary("Get the JSON Schema (2020-12) of pipeline files, for editors.")
    async def definition_schema(self, request: web.Request) -> web.Response:
        return http.answer_cached(request, definition_schema())

    @Route("GET", "/api/v1/actions/{name}/schema", Permission.VIEWER, By.READ, answers={200: dict[str, Any], 304: None})
    @summary("Show the inputs of an action as JSON Schema (2020-12); any object if it declares none.")
    async def schema(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        schema = await self.planner.inputs_schema(request.match_info["name"], project)
        return http.answer_cached(request, schema)

    @Route(
        "DELETE",
        "/api/v1/actions/{name}",
        Permission.EDITOR,
        By.LEADER,
        query="unused",
        answers={204: None, 200: Removed},
    )
    @summary("""Delete a registered action; runs keep their plans. {"used_by"} lists the resources that use it. With
    ?unused=1, the request fails with 409 if there are any.""")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        used_by = await dependents.load_for_action(self.replica, project, name)
        dependents.refuse_if_used(request, f"the action {name!r}", used_by)
        await self.replica.propose(DeleteAction(project=project, name=name))
        return dependents.removal_response(used_by)

    @Route(
        "POST", "/api/v1/lint", Permission.VIEWER, By.READ, body=DEFINITION, answers={200: Linted}, changes_nothing=True
    )
    @summary("""Lint the pipeline file in the body and list the diagnostics; 200 even if there are errors. `inputs` is
    the JSON Schema of its parameters, including those that appear only in `with`, or null if it has errors.""")
    async def lint(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        submission = parse_submission(await http.read_body(request), request.content_type)
        found = await self.planner.lint(submission, project)
        # `missing_among` warns of the entries of `approve.by` that match no user who can approve.
        findings = [*map(finding_view, found.findings), *await missing_among(self.replica, found.approvers, project)]
        if found.is_ok and found.has_calls:
            # Only a full plan shows whether an action is denied a secret that is bound to it ("not-isolated").
            with suppress(PistageError):  # for example, a required parameter is missing
                planned, _ = await self.planner.plan(submission, project)
                warnings = await missing_secrets(self.replica, [planned.plan], project)
                findings += (one for one in warnings if one["code"] == "not-isolated")
        linted: Linted = {
            "name": found.name,
            "dialect": found.dialect,
            "findings": findings,
            "normalised": found.normalised,
            "parameters_needed": list(found.parameters_needed),
            "images_missing": list(found.images_missing),
            "inputs": await self.planner.form_schema(submission, project) if found.is_ok else None,
            "triggers": {"schedules": list(found.schedules), "after": [one.pipeline for one in found.afters]},
        }
        return http.answer(linted)

    @Route(
        "POST",
        "/api/v1/plan",
        Permission.VIEWER,
        By.READ,
        body=DEFINITION,
        answers={200: Planning},
        changes_nothing=True,
    )
    @summary("Show the plan of the pipeline file in the body; 422 with every diagnostic if a run would be rejected.")
    async def plan(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        submission = parse_submission(await http.read_body(request), request.content_type)
        if submission.is_remote:  # the file comes from a working tree that the user uploads to the cluster
            self.callers.require(request, Permission.EDITOR)
            remote = RemotePlanner(self.replica, self.planner, project, self.callers.owner_of(request))
            assert self.watcher is not None, "the handlers were made without a watcher"
            planned = await remote.preview(submission, self.watcher)
        else:
            planned, _ = await self.planner.plan(submission, project)
            if submission.is_of_working_tree:
                # A run of a local working tree skips some work, so its plan shows that too.
                planned = await for_local_run(self.replica, planned, project, may_deploy=submission.may_deploy_tree)
        findings = [finding_view(finding) for finding in planned.findings]
        return http.answer({"plan": plan_view(planned.plan), "findings": findings})


@cache
def _predefined_descriptions() -> dict[str, str]:
    """Return the descriptions of the predefined actions, by SHA-256.

    They are loaded on first use, because parsing them takes longer than starting a master.
    """
    return {_sha256(text): file_description(text) for text in predefined_actions().values()}


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
