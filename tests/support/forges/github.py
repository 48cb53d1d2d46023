"""A fake GitHub Enterprise Server with the API that masters use, based on GitHub's documented responses and limits."""

import time
from datetime import UTC, datetime
from functools import cache
from typing import Any

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from pistage.core.repositories.settings import ForgeKind
from tests.support.forges import github_objects as objects
from tests.support.forges.github_permissions import permission_for
from tests.support.forges.site import READER, TOKEN, ZEROS, FakeForge, Kept, Moved, Pull, page_of

APP_ID = "4711"
_GRANTED = {"contents": "read", "pull_requests": "read", "statuses": "write", "repository_hooks": "write"}


@cache
def app_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def refusal(status: int, message: str, *errors: str, **headers: str) -> web.Response:
    more = {"errors": [{"code": "custom", "message": one} for one in errors]} if errors else {}
    more |= {"documentation_url": "https://github.invalid/"}
    return web.json_response({"message": message, "status": str(status)} | more, status=status, headers=headers)


class FakeGitHub(FakeForge):
    """A fake GitHub that accepts a user's token and the tokens that it has issued to the App."""

    kind = ForgeKind.GITHUB
    version = "2022-11-28"
    PULL_REF = "refs/pull/{}/head"

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.issued: dict[str, dict[str, Any]] = {}  # the scope of each App token
        self._expires_at: dict[str, int] = {}
        self.granted = dict(_GRANTED)  # the permissions of the App's installation

    def may_clone(self, path: str, password: str) -> bool:
        return self._is_for(password, path, "contents") or super().may_clone(path, password)

    async def tell(self, kept: Kept, event: str, moved: Moved | None = None) -> list[int]:
        payload = self.payload_of(kept, event, moved)
        configs = [hook["config"] for hook in kept.hooks.values() if event in {"ping", *hook["events"]}]
        return [await self.deliver(one["url"], payload, {"X-GitHub-Event": event}, one["secret"]) for one in configs]

    def payload_of(self, kept: Kept, event: str, moved: Moved | None) -> dict[str, Any]:
        if moved is None:
            return {"sender": {"login": "ada"}} | ({"action": "opened"} if event == "pull_request" else {})
        kinds = {"created": moved.before == ZEROS, "deleted": moved.after == ZEROS, "forced": False}
        commits = {"base_ref": None, "compare": "", "commits": [], "head_commit": None, "pusher": {"name": moved.login}}
        return _pushed(moved, "sender") | kinds | commits | {"repository": objects.repository(kept.path, id=kept.id)}

    def shown_comment(self, comment_id: int, login: str, body: str) -> dict[str, Any]:
        return objects.comment(id=comment_id, user=objects.user(login), body=body)

    def shown_installation(self, owner: str, **known: Any) -> dict[str, Any]:
        return objects.installation(objects.user(owner), id=7, app_id=int(APP_ID), permissions=self.granted) | known

    def is_valid(self, token: str) -> bool:
        """Return whether an App's token is neither revoked nor expired."""
        return token in self.issued and time.time() < self._expires_at[token]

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
                parts = ["repos", *kept.path.split("/"), *below]
        return await self._answer_version(request, token, parts)

    async def _answer_version(self, request: web.Request, token: str, parts: list[str]) -> web.Response:
        match parts:
            case ["app", *_] | ["repos", _, _, "installation"]:
                return await self._answer_app(request, parts) if _is_app(token) else refusal(401, "Bad JWT")
            case ["user"] if token in {TOKEN, READER}:
                expiry = self.expiries.get(token)
                headers = expiry and {"GitHub-Authentication-Token-Expiration": f"{expiry:%Y-%m-%d %H:%M:%S %Z}"}
                return web.json_response(objects.profile("bot", id=1), headers=headers)
            case _ if token != TOKEN and not self.is_valid(token):
                return refusal(401, "Bad credentials")
            case ["repos", owner, name, *below] if (kept := self.repositories.get(f"{owner}/{name}")) and (
                needed := permission_for(request.method, "/".join(["", *below]))
            ):
                if token != TOKEN and not self._is_for(token, kept.path, *needed):
                    return refusal(403, "Resource not accessible by integration")
                return await self._answer_repository(request, kept, below, is_user=token == TOKEN)
        return refusal(404, "Not Found")

    async def _answer_app(self, request: web.Request, parts: list[str]) -> web.Response:
        match parts:
            case ["app"]:
                return web.json_response(objects.app(id=int(APP_ID), permissions=self.granted))
            case ["repos", owner, name, _] if f"{owner}/{name}" in self.repositories:
                return web.json_response(self.shown_installation(owner))
            case ["app", "installations", "7", "access_tokens"] if request.method == "POST":
                token, asked = f"ghs_{next(self.ids)}", {"permissions": dict(self.granted)} | await request.json()
                if any(path.partition("/")[2] in asked.get("repositories", ()) for path in self._former_names()):
                    return refusal(422, "There is at least one repository that does not exist or is not accessible.")
                granted = {"metadata": "read"} | self.granted
                if any(granted.get(name) not in {one, "write"} for name, one in asked["permissions"].items()):
                    return refusal(422, "The permissions requested are not granted to this installation.")
                self.issued[token], self._expires_at[token] = asked, int(time.time()) + 3600
                expiry = {"expires_at": f"{datetime.fromtimestamp(self._expires_at[token], UTC):%FT%TZ}"}
                return web.json_response({"token": token, "permissions": asked["permissions"]} | expiry, status=201)
        return refusal(404, "Not Found")

    async def _answer_repository(  # noqa: PLR0911 - one arm a route
        self, request: web.Request, kept: Kept, below: list[str], *, is_user: bool
    ) -> web.Response:
        match request.method, below:
            case "GET", []:
                rights = dict.fromkeys(("admin", "push"), self.may_write and is_user) | {"pull": is_user}
                return web.json_response(objects.repository(kept.path, id=kept.id, permissions=rights))
            case "GET", ["commits", commit, "pulls"]:
                return web.json_response([_shown(kept, one) for one in kept.pulls_of(commit)])
            case "GET", ["branches", *parts]:
                name = "/".join(parts)
                return web.json_response(objects.branch(ZEROS, name=name, protected=name in kept.protected))
            case "GET", ["activity"]:
                return page_of(request, [_activity(*one) for one in enumerate(kept.history)][::-1], 30)
            case "GET", ["pulls"]:
                is_closed = request.query["state"] == "closed"
                pulls = [_shown(kept, one) for one in kept.pulls if bool(one.merge or one.is_closed) == is_closed]
                return page_of(request, pulls if request.query.get("direction") == "asc" else pulls[::-1], 30)
            case "GET", ["pulls", number] if int(number) <= len(kept.pulls):
                merge = (pull := kept.pulls[int(number) - 1]).merge
                more = objects.pull_request_details(merged=bool(merge), merged_by=merge and objects.user(merge.login))
                return web.json_response(_shown(kept, pull) | more)
            case _, ["releases", *more]:
                return await self._answer_releases(request, kept, more)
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
        match request.method, below:
            case "GET" | "POST", [number, "comments"]:
                return await self.answer_comments(request, kept, login, number=number)
            case "PATCH" | "DELETE", ["comments", comment_id]:
                return await self.answer_comments(request, kept, login, comment_id=comment_id)
        return refusal(404, "Not Found")

    async def _answer_hooks(self, request: web.Request, kept: Kept, below: list[str]) -> web.Response:
        match request.method, below:
            case "GET", []:
                return page_of(request, [objects.hook(id=id_) | one for id_, one in kept.hooks.items()], 30)
            case "POST", []:
                sent, hook_id = await request.json(), next(self.ids)
                if any(one["config"]["url"] == sent["config"]["url"] for one in kept.hooks.values()):
                    return refusal(422, "Validation Failed", "Hook already exists on this repository")
                kept.hooks[hook_id] = sent
                await self.tell(kept, "ping")
                return web.json_response(objects.hook(id=hook_id) | sent, status=201)
            case "POST", [hook_id, "pings"] if int(hook_id) in kept.hooks:
                await self.tell(kept, "ping")
                return web.Response(status=204)
            case "DELETE", [hook_id] if kept.hooks.pop(int(hook_id), None):
                return web.Response(status=204)
        return refusal(404, "Not Found")

    async def _answer_releases(self, request: web.Request, kept: Kept, below: list[str]) -> web.Response:  # noqa: PLR0911 - one arm a route
        by_id = {str(one["id"]): one for one in kept.releases}
        published = {one["tag_name"]: one for one in kept.releases if not one["draft"]}
        match request.method, below:
            case "GET", []:
                return page_of(request, kept.releases[::-1], 30)
            case "GET", ["tags", *tag] if release := published.get("/".join(tag)):
                return web.json_response(release)
            case "POST", []:
                url = f"{request.url}/{(number := next(self.ids))}/assets{{?name,label}}"
                kept.releases.append(objects.release(id=number, upload_url=url) | await request.json())
                return web.json_response(kept.releases[-1], status=201)
            case "PATCH", [number] if release := by_id.get(number):
                release |= await request.json()
                return web.json_response(release)
            case "POST", [number, "assets"] if release := by_id.get(number):
                content = {"content_type": request.content_type, "size": len(await request.read())}
                release["assets"].append(objects.asset(id=next(self.ids), name=request.query["name"], **content))
                return web.json_response(release["assets"][-1], status=201)
            case "DELETE", ["assets", number]:
                for release in kept.releases:
                    release["assets"] = [one for one in release["assets"] if one["id"] != int(number)]
                return web.Response(status=204)
        return refusal(404, "Not Found")

    def _is_for(self, token: str, path: str, permission: str, access: str = "read") -> bool:
        """Check an App's token, which stays valid if its repository is renamed."""
        kept = self.repositories.get(path) or self.redirects.get(path)
        if kept is None or not self.is_valid(token):
            return False
        scope, paths = self.issued[token], [kept.path, *(old for old, one in self.redirects.items() if one is kept)]
        is_named = any(one.rpartition("/")[2] in scope.get("repositories", ()) for one in paths)
        is_granted = ({"metadata": "read"} | scope["permissions"]).get(permission) in {access, "write"}
        is_for_all = not scope.keys() & {"repositories", "repository_ids"}
        return is_granted and (is_for_all or is_named or kept.id in scope.get("repository_ids", ()))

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
        claims = jwt.decode(token, jwt.Key.load(app_key().public_key(), "RS256"), issuer=APP_ID, options=options)
    except jwt.InvalidTokenError:
        return False
    return bool(claims["iat"] <= time.time() < claims["exp"] <= time.time() + 600)


def _pushed(moved: Moved, who: str) -> dict[str, Any]:
    account = objects.user(moved.login, id=moved.account_id)
    return {"ref": f"refs/heads/{moved.branch}", "before": moved.before, "after": moved.after, who: account}


def _activity(number: int, moved: Moved) -> dict[str, Any]:
    kind = {moved.before: "branch_creation", moved.after: "branch_deletion"}.get(ZEROS, "push")
    return _pushed(moved, "actor") | {"id": number, "node_id": "node", "timestamp": moved.time, "activity_type": kind}


def _shown(kept: Kept, pull: Pull) -> dict[str, Any]:
    def side(branch: str, commit: str, repository_id: int | None) -> dict[str, Any]:
        path = kept.path if repository_id == kept.id else "bob/fork"
        owner, repository = path.partition("/")[0], repository_id and objects.repository(path, id=repository_id)
        names = {"label": f"{owner}:{branch}", "ref": branch, "sha": commit}
        return names | {"user": objects.user(owner), "repo": repository}

    return objects.pull_request(
        id=9000 + pull.number,
        number=pull.number,
        title=pull.title or f"Merge {pull.branch}",
        draft=pull.is_draft,
        labels=[objects.label(id=at, name=name) for at, name in enumerate(pull.labels, 1)],
        user=objects.user("bob"),
        state="closed" if pull.merge or pull.is_closed else "open",
        merged_at=pull.merge and pull.merge.time,
        merge_commit_sha=pull.merge and pull.merge.after,
        head=side(pull.branch, pull.commit, pull.head_id),
        base=side(pull.base, ZEROS, kept.id),
    )


def _set_status(kept: Kept, commit: str, sent: dict[str, Any]) -> web.Response:
    if sent["state"] not in {"error", "failure", "pending", "success"}:
        return refusal(422, "Validation Failed", "state is not included in the list")
    if len(sent["description"]) > 140:
        return refusal(422, "Validation Failed", "description is too long (maximum is 140 characters)")
    if max(sent["description"] + sent["context"]) > "\uffff":
        return refusal(422, "Validation Failed", "description doesn't accept 4-byte Unicode")
    kept.statuses.setdefault(commit, []).append(sent)
    return web.json_response(objects.status(**sent), status=201)
