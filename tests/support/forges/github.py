"""A fake GitHub Enterprise Server with the API that masters use, based on GitHub's documented responses and limits."""

import time
from functools import cache
from typing import Any

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from pistage.core.repositories.settings import ForgeKind
from tests.support.forges.site import READER, TOKEN, FakeForge, Kept, Moved, Pull, page_of

APP_ID = "4711"
_GRANTED = {"contents": "read", "pull_requests": "read", "statuses": "write", "repository_hooks": "write"}


@cache
def app_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def refusal(status: int, message: str, *errors: str, **headers: str) -> web.Response:
    more = {"errors": [{"code": "custom", "message": one} for one in errors]} if errors else {}
    return web.json_response({"message": message, "status": str(status)} | more, status=status, headers=headers)


class FakeGitHub(FakeForge):
    """A fake GitHub that accepts a user's token and the tokens that it has issued to the App."""

    kind = ForgeKind.GITHUB
    version = "2022-11-28"
    PULL_REF = "refs/pull/{}/head"

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.issued: dict[str, dict[str, Any]] = {}  # the scope of each App token
        self.granted = dict(_GRANTED)  # the permissions of the App's installation

    def may_clone(self, path: str, password: str) -> bool:
        return self._is_for(password, path, "contents") or super().may_clone(path, password)

    async def tell(self, kept: Kept, event: str, moved: Moved | None = None) -> list[int]:
        payload = {"sender": {"login": "ada"}} | ({"action": "opened"} if event == "pull_request" else {})
        about = {"id": kept.id, "full_name": kept.path}
        payload |= {} if moved is None else _pushed(moved, "sender") | {"repository": about}
        configs = [hook["config"] for hook in kept.hooks.values() if event in {"ping", *hook["events"]}]
        return [await self.deliver(one["url"], payload, {"X-GitHub-Event": event}, one["secret"]) for one in configs]

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        if request.headers.get("X-GitHub-Api-Version", self.version) != self.version:
            return refusal(400, "Bad Request", "The version in X-GitHub-Api-Version is not a supported version")
        if (request.method, request.path) == ("DELETE", "/api/v3/installation/token") and self.issued.pop(token, None):
            return web.Response(status=204)
        match parts := request.path.removeprefix("/api/v3/").split("/"):
            case ["repos", owner, name, *_] if kept := self.redirects.get(f"{owner}/{name}"):
                moved = self.url + request.raw_path.replace(f"repos/{owner}/{name}", f"repositories/{kept.id}", 1)
                return refusal(301 if request.method == "GET" else 307, "Moved Permanently", Location=moved)
            case ["repositories", number, *below] if kept := self.with_id(number):
                if not below and kept.id in self.issued.get(token, {}).get("repository_ids", ()):
                    return web.json_response({"id": kept.id, "full_name": kept.path})
                parts = ["repos", *kept.path.split("/"), *below]
        return await self._answer_version(request, token, parts)

    async def _answer_version(self, request: web.Request, token: str, parts: list[str]) -> web.Response:
        match parts:
            case ["app", *_] | ["repos", _, _, "installation"]:
                return await self._answer_app(request, parts) if _is_app(token) else refusal(401, "Bad JWT")
            case ["user"] if token in {TOKEN, READER}:
                expiry = self.expiries.get(token)
                headers = expiry and {"GitHub-Authentication-Token-Expiration": f"{expiry:%Y-%m-%d %H:%M:%S %Z}"}
                return web.json_response({"login": "bot", "id": 1}, headers=headers)
            case _ if token != TOKEN and token not in self.issued:
                return refusal(401, "Bad credentials")
            case ["repos", owner, name, *below] if kept := self.repositories.get(f"{owner}/{name}"):
                needed = {
                    "pulls": "pull_requests",
                    "issues": "pull_requests",
                    "hooks": "repository_hooks",
                    "statuses": "statuses",
                    "activity": "contents",
                    "branches": "contents",
                    "commits": "pull_requests",
                }
                if token != TOKEN and not self._is_for(token, kept.path, needed[below[0]] if below else "contents"):
                    return refusal(403, "Resource not accessible by integration")
                return await self._answer_repository(request, kept, below, is_user=token == TOKEN)
        return refusal(404, "Not Found")

    async def _answer_app(self, request: web.Request, parts: list[str]) -> web.Response:
        match parts:
            case ["app"]:
                return web.json_response({"id": int(APP_ID), "slug": "pistage", "permissions": _GRANTED})
            case ["repos", owner, name, _] if f"{owner}/{name}" in self.repositories:
                return web.json_response({"id": 7, "app_id": int(APP_ID)})
            case ["app", "installations", "7", "access_tokens"] if request.method == "POST":
                token, asked = f"ghs_{next(self.ids)}", {"permissions": self.granted} | await request.json()
                if any(path.partition("/")[2] in asked.get("repositories", ()) for path in self._former_names()):
                    return refusal(422, "There is at least one repository that does not exist or is not accessible.")
                granted = {"metadata": "read"} | self.granted
                if any(granted.get(name) not in {one, "write"} for name, one in asked["permissions"].items()):
                    return refusal(422, "The permissions requested are not granted to this installation.")
                self.issued[token] = asked
                return web.json_response({"token": token, "permissions": self.issued[token]["permissions"]}, status=201)
        return refusal(404, "Not Found")

    async def _answer_repository(  # noqa: PLR0911 - one arm a route
        self, request: web.Request, kept: Kept, below: list[str], *, is_user: bool
    ) -> web.Response:
        match request.method, below:
            case "GET", []:
                rights = dict.fromkeys(("admin", "push"), self.may_write and is_user) | {"pull": is_user}
                return web.json_response({"id": kept.id, "full_name": kept.path, "permissions": rights})
            case "GET", ["commits", commit, "pulls"]:
                return web.json_response([_shown(kept, one) for one in kept.pulls_of(commit)])
            case "GET", ["branches", *name]:
                return web.json_response({"protected": "/".join(name) in kept.protected})
            case "GET", ["activity"]:
                return page_of(
                    request, [_pushed(one, "actor") | {"timestamp": one.time} for one in kept.history[::-1]], 30
                )
            case "GET", ["pulls"]:
                is_closed = request.query["state"] == "closed"
                pulls = [_shown(kept, one) for one in kept.pulls if bool(one.merge or one.is_closed) == is_closed]
                return page_of(request, pulls if request.query.get("direction") == "asc" else pulls[::-1], 30)
            case "GET", ["pulls", number] if int(number) <= len(kept.pulls):
                merge = (pull := kept.pulls[int(number) - 1]).merge
                return web.json_response(_shown(kept, pull) | {"merged_by": merge and {"login": merge.login}})
            case "POST", ["statuses", commit] if self.may_write:
                return _set_status(kept, commit, await request.json())
            case _, ["issues", *more]:
                return await self._answer_issues(request, kept, more, is_user=is_user)
            case _, ["hooks", *more] if self.may_write:
                return await self._answer_hooks(request, kept, more)
        return refusal(404, "Not Found")

    async def _answer_issues(
        self, request: web.Request, kept: Kept, below: list[str], *, is_user: bool
    ) -> web.Response:
        login = "bot" if is_user else "pistage[bot]"
        if request.method != "GET" and not (is_user or self.granted["pull_requests"] == "write"):
            return refusal(403, "Resource not accessible by integration")
        match request.method, below:
            case "GET" | "POST", [number, "comments"]:
                return await self.answer_comments(request, kept, login, number=number)
            case "PATCH" | "DELETE", ["comments", comment_id]:
                return await self.answer_comments(request, kept, login, comment_id=comment_id)
        return refusal(404, "Not Found")

    async def _answer_hooks(self, request: web.Request, kept: Kept, below: list[str]) -> web.Response:
        match request.method, below:
            case "GET", []:
                hooks = [
                    {"id": id_, "url": str(request.url), "config": one["config"]} for id_, one in kept.hooks.items()
                ]
                return page_of(request, hooks, 30)
            case "POST", []:
                sent, hook_id = await request.json(), next(self.ids)
                if any(one["config"]["url"] == sent["config"]["url"] for one in kept.hooks.values()):
                    return refusal(422, "Validation Failed", "Hook already exists on this repository")
                kept.hooks[hook_id] = sent
                await self.tell(kept, "ping")
                return web.json_response({"id": hook_id}, status=201)
            case "POST", [hook_id, "pings"] if int(hook_id) in kept.hooks:
                await self.tell(kept, "ping")
                return web.Response(status=204)
            case "DELETE", [hook_id] if kept.hooks.pop(int(hook_id), None):
                return web.Response(status=204)
        return refusal(404, "Not Found")

    def _is_for(self, token: str, path: str, permission: str) -> bool:
        """Check an App's token, which stays valid if its repository is renamed."""
        issued, paths = (
            self.issued.get(token),
            [path, *(old for old, one in self.redirects.items() if one.path == path)],
        )
        return bool(
            issued
            and any(one.rsplit("/", maxsplit=1)[-1] in issued.get("repositories", ()) for one in paths)
            and permission in issued["permissions"]
        )

    def _former_names(self) -> list[str]:
        return [old for old, one in self.redirects.items() if old.partition("/")[2] != one.path.partition("/")[2]]


class FakeGitHubForApp(FakeGitHub):
    """A fake GitHub that masters access with the App's private key."""

    @property
    def body(self) -> dict[str, str]:
        return body_of_app(self.url)


def body_of_app(url: str) -> dict[str, str]:
    """Return the request body that registers a fake GitHub with the App's private key."""
    key = app_key().private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode()
    return {"kind": ForgeKind.GITHUB, "url": url, "app_id": APP_ID, "app_key": key}


def _is_app(token: str) -> bool:
    """Check a JWT. PyJWT would compare its times with the real clock instead of the virtual one."""
    options = {"require": ["iat", "exp"], "verify_iat": False, "verify_exp": False}
    try:
        claims = jwt.decode(token, app_key().public_key(), ["RS256"], issuer=APP_ID, options=options)
    except jwt.InvalidTokenError:
        return False
    return bool(claims["iat"] <= time.time() < claims["exp"] <= time.time() + 600)


def _pushed(moved: Moved, who: str) -> dict[str, Any]:
    account = {"login": moved.login, "id": moved.account_id}
    return {"ref": f"refs/heads/{moved.branch}", "before": moved.before, "after": moved.after, who: account}


def _shown(kept: Kept, pull: Pull) -> dict[str, Any]:
    repository = None if pull.head_id is None else {"id": pull.head_id}
    return {
        "id": 9000 + pull.number,
        "number": pull.number,
        "title": pull.title or f"Merge {pull.branch}",
        "draft": pull.is_draft,
        "labels": [{"id": at, "name": name} for at, name in enumerate(pull.labels, 1)],
        "user": {"login": "bob"},
        "state": "closed" if pull.merge or pull.is_closed else "open",
        "merged_at": pull.merge and pull.merge.time,
        "merge_commit_sha": pull.merge and pull.merge.after,
        "head": {"ref": pull.branch, "sha": pull.commit, "repo": repository},
        "base": {"ref": pull.base, "sha": "0" * 40, "repo": {"id": kept.id}},
    }


def _set_status(kept: Kept, commit: str, sent: dict[str, Any]) -> web.Response:
    if sent["state"] not in {"error", "failure", "pending", "success"}:
        return refusal(422, "Validation Failed", "state is not included in the list")
    if len(sent["description"]) > 140:
        return refusal(422, "Validation Failed", "description is too long (maximum is 140 characters)")
    if max(sent["description"] + sent["context"]) > "\uffff":
        return refusal(422, "Validation Failed", "description doesn't accept 4-byte Unicode")
    kept.statuses.setdefault(commit, []).append(sent)
    return web.json_response(sent, status=201)
