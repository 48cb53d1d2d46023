"""A fake GitLab with the API that masters use, based on GitLab's documented responses and limits."""

import asyncio
from typing import Any
from urllib.parse import unquote

from aiohttp import web

from pistage.core.repositories.settings import ForgeKind
from tests.support.forges.site import READER, TOKEN, ZEROS, FakeForge, Kept, Moved, Pull, page_of

_EVENTS = {"push": ("push_events", "Push Hook"), "pull_request": ("merge_requests_events", "Merge Request Hook")}


def refusal(status: int, message: object) -> web.Response:
    return web.json_response({"message": message}, status=status)


class FakeGitLab(FakeForge):
    """A fake GitLab. Its statuses have `context` in addition to `name`, because tests read that key."""

    kind = ForgeKind.GITLAB
    PULL_REF = "refs/merge-requests/{}/head"
    has_merge_requests = True
    level = 40  # access level of a token with write access: Maintainer

    async def tell(self, kept: Kept, event: str, moved: Moved | None = None) -> list[int]:
        flag, name = _EVENTS[event]
        payload = {"user_username": "ada"} if event == "push" else {"user": {"username": "bob"}}
        if moved is not None:
            payload = {"ref": f"refs/heads/{moved.branch}", "before": moved.before, "after": moved.after}
            payload |= {"user_username": moved.login, "user_id": moved.account_id}
            payload |= {"project": {"id": kept.id, "path_with_namespace": kept.path}}
        hooks = [hook for hook in kept.hooks.values() if hook.get(flag)]
        return [
            await self.deliver(hook["url"], payload, {"X-Gitlab-Event": name, "X-Gitlab-Token": hook["token"]})
            for hook in hooks
        ]

    def shown_comment(self, comment_id: int, login: str, body: str) -> dict[str, Any]:
        return {"id": comment_id, "body": body, "author": {"username": login}}

    async def answer_api(self, request: web.Request, token: str) -> web.Response:  # noqa: PLR0911 - one arm a route
        if request.path == "/api/v4/personal_access_tokens/self" and token in {TOKEN, READER}:
            expiry = self.expiries.get(token)
            return web.json_response({"id": 4, "active": True, "expires_at": expiry and expiry.date().isoformat()})
        if token != TOKEN:
            return refusal(401, "401 Unauthorized")
        match request.rel_url.raw_path.removeprefix("/api/v4/").split("/"):
            case ["user"]:
                return web.json_response({"id": 1, "username": "bot"})
            case ["projects", path, *below] if kept := self.repositories.get(unquote(path)) or self.with_id(path):
                return await self._answer_project(request, kept, below)
            case ["projects", path, *_] if kept := self.redirects.get(unquote(path)):
                if request.method != "GET":
                    return refusal(405, "Non GET methods are not allowed for moved projects")
                moved = request.raw_path.replace(path, str(kept.id), 1)
                return web.Response(status=301, headers={"Location": self.url + moved})
        return refusal(404, "404 Project Not Found")

    async def _answer_project(self, request: web.Request, kept: Kept, below: list[str]) -> web.Response:  # noqa: PLR0911 - one arm a route
        match request.method, below:
            case "GET", []:
                rights = {
                    "project_access": None,
                    "group_access": {"access_level": self.level if self.may_write else 20},
                }
                merges = {"merge_requests_access_level": "enabled" if self.has_merge_requests else "disabled"}
                about = {"id": kept.id, "path_with_namespace": kept.path, "empty_repo": kept.is_empty}
                return web.json_response(about | {"permissions": rights} | merges | kept.deletion)
            case "GET", ["merge_requests"] if self.has_merge_requests:
                merges = [one for pull in kept.pulls if (one := _shown(kept, pull))["state"] == request.query["state"]]
                return page_of(request, merges if request.query.get("sort") == "asc" else merges[::-1], 20)
            case "GET", ["repository", "commits", commit, "merge_requests"]:
                return web.json_response([_shown(kept, one) for one in kept.pulls_of(commit)])
            case "GET", ["repository", "branches", name]:
                return web.json_response({"protected": unquote(name) in kept.protected})
            case "GET", ["events"]:
                return page_of(request, [_event(one) for one in kept.history[::-1]], 20)
            case "GET", ["merge_requests", iid] if int(iid) <= len(kept.pulls):
                return web.json_response(_shown(kept, kept.pulls[int(iid) - 1]))
            case "GET" | "POST", ["merge_requests", iid, "notes"]:
                return await self.answer_comments(request, kept, "bot", number=iid)
            case "PUT" | "DELETE", ["merge_requests", _, "notes", note_id]:
                return await self.answer_comments(request, kept, "bot", comment_id=note_id)
            case "POST", ["statuses", commit] if self.may_write:
                return await _set_status(kept, commit, await request.json())
            case _, ["hooks", *more] if self.may_write:
                return await self._answer_hooks(request, kept, more)
        return refusal(403, "403 Forbidden")

    async def _answer_hooks(self, request: web.Request, kept: Kept, below: list[str]) -> web.Response:
        match request.method, below:
            case "GET", []:
                return page_of(request, [{"id": id_, "url": one["url"]} for id_, one in kept.hooks.items()], 20)
            case "POST", []:
                kept.hooks[hook_id := next(self.ids)] = await request.json()
                return web.json_response({"id": hook_id}, status=201)
            case "POST", [hook_id, "test", "push_events"] if int(hook_id) in kept.hooks:
                is_taken = not kept.is_empty and any(200 <= one < 300 for one in await self.tell(kept, "push"))
                return refusal(201, "201 Created") if is_taken else refusal(422, "Failed to open TCP connection")
            case "DELETE", [hook_id] if kept.hooks.pop(int(hook_id), None):
                return web.Response(status=204)
        return refusal(404, "404 Not found")


def _event(moved: Moved) -> dict[str, Any]:
    before, after = (None if one == ZEROS else one for one in (moved.before, moved.after))
    pushed = {"ref_type": "branch", "ref": moved.branch, "commit_from": before, "commit_to": after}
    return {"author": {"id": moved.account_id, "username": moved.login}, "created_at": moved.time, "push_data": pushed}


def _shown(kept: Kept, pull: Pull) -> dict[str, Any]:
    return {
        "id": 9000 + pull.number,
        "iid": pull.number,
        "title": pull.title or f"{'Draft: ' * pull.is_draft}Merge {pull.branch}",
        "draft": pull.is_draft,
        "labels": list(pull.labels),
        "author": {"username": "bob"},
        "sha": pull.commit,
        "state": "merged" if pull.merge else "closed" if pull.is_closed else "opened",
        "merged_at": pull.merge and pull.merge.time,
        "merge_commit_sha": pull.merge and pull.merge.after,
        "merge_user": pull.merge and {"username": pull.merge.login},
        "source_branch": pull.branch,
        "target_branch": "main",
        "source_project_id": pull.head_id,
        "target_project_id": kept.id,
    }


async def _set_status(kept: Kept, commit: str, sent: dict[str, Any]) -> web.Response:
    if sent["state"] not in {"pending", "running", "success", "failed", "canceled", "skipped"}:
        return web.json_response({"error": "state does not have a valid value"}, status=400)
    if long := [key for key in ("name", "description", "target_url", "ref") if len(sent.get(key, "")) > 255]:
        return refusal(400, {long[0]: ["is too long (maximum is 255 characters)"]})
    if "ref" not in sent and not await asyncio.to_thread(kept.tree.git, "branch", "--contains", commit):
        return refusal(404, "404 References for commit Not Found")
    known = kept.statuses.setdefault(commit, [])
    same = [one["state"] for one in known if (one["name"], one.get("ref")) == (sent["name"], sent.get("ref"))]
    if same and (same[-1], sent["state"]) in {("pending", "pending"), ("running", "pending"), ("running", "running")}:
        event = "enqueue" if sent["state"] == "pending" else "run"
        return refusal(400, f"Cannot transition status via :{event} from :{same[-1]}")
    known.append(sent | {"context": sent["name"]})
    return web.json_response(sent, status=201)
