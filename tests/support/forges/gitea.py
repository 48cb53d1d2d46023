"""Adapts a real Gitea to the `Site` interface."""

from base64 import b64encode
from collections.abc import Mapping

import aiohttp

from pistage.core.repositories.settings import ForgeKind
from tests.support.chaos.cluster import until
from tests.support.gitea.server import PASSWORD, Gitea


class GiteaSite:
    """A Gitea whose repositories belong to the organization `shop`.

    Masters use the account `bot`, with a single-scope token.
    """

    kind = ForgeKind.GITEA

    def __init__(self, gitea: Gitea, token: str) -> None:
        self.gitea, self.url, self.body = gitea, gitea.url, {"kind": "gitea", "url": gitea.url, "token": token}

    @staticmethod
    async def at(gitea: Gitea) -> GiteaSite:
        await gitea.add_organization("shop")
        for name in ("bot", "bob"):
            await gitea.add_user(name)
        made = await gitea.call("POST", "/users/bot/tokens", {"name": "ci", "scopes": ["write:repository"]})
        return GiteaSite(gitea, made["sha1"])

    async def add_repository(self, path: str) -> None:
        about = {"name": path.split("/")[1], "private": True, "default_branch": "main"}
        await self.gitea.call("POST", "/orgs/shop/repos", about)
        for name, permission in (("bot", "admin"), ("bob", "read")):
            await self.gitea.call("PUT", f"/repos/{path}/collaborators/{name}", {"permission": permission})

    async def push(self, path: str, files: Mapping[str, str], branch: str = "main") -> str:
        new = [
            {"operation": "create", "path": name, "content": b64encode(text.encode()).decode()}
            for name, text in files.items()
        ]
        branches = await self.gitea.call("GET", f"/repos/{path}/branches") or []
        is_known = any(one["name"] == branch for one in branches)
        change = {"files": new, "message": "Change", "branch": branch if is_known else "main", "new_branch": branch}
        return str((await self.gitea.call("POST", f"/repos/{path}/contents", change))["commit"]["sha"])

    async def open_pull_request(self, path: str, branch: str, *, is_fork: bool = False) -> tuple[int, str]:
        head = (await self.gitea.call("POST", f"/repos/{path}/forks?sudo=bob", {}))["full_name"] if is_fork else path
        commit = await self.push(head, {f"{branch}.txt": branch}, branch)
        pull = {"head": f"bob:{branch}" if is_fork else branch, "base": "main", "title": f"Merge {branch}"}
        return (await self.gitea.call("POST", f"/repos/{path}/pulls?sudo=bob", pull))["number"], commit

    async def set_open(self, path: str, number: int, *, is_open: bool) -> None:
        await self.gitea.call("PATCH", f"/repos/{path}/pulls/{number}", {"state": "open" if is_open else "closed"})

    async def set_draft(self, path: str, number: int, *, is_draft: bool) -> None:
        title = (await self.gitea.call("GET", f"/repos/{path}/pulls/{number}"))["title"].removeprefix("WIP: ")
        await self.gitea.call("PATCH", f"/repos/{path}/pulls/{number}", {"title": "WIP: " * is_draft + title})

    async def add_label(self, path: str, number: int, name: str) -> None:
        label = await self.gitea.call("POST", f"/repos/{path}/labels", {"name": name, "color": "#ee0701"})
        await self.gitea.call("POST", f"/repos/{path}/issues/{number}/labels", {"labels": [label["id"]]})

    async def merge(self, path: str, number: int) -> None:
        url = f"{self.gitea.url}/api/v1/repos/{path}/pulls/{number}/merge"
        login = {"Authorization": aiohttp.encode_basic_auth("bot", PASSWORD)}

        async def is_merged() -> bool:  # Gitea refuses while it checks for conflicts
            async with aiohttp.request("POST", url, json={"Do": "merge"}, headers=login) as answer:
                return answer.ok

        await until(is_merged, 120)

    async def protect(self, path: str, branch: str) -> None:
        await self.gitea.call("POST", f"/repos/{path}/branch_protections", {"rule_name": branch})

    async def rename(self, path: str, new_path: str) -> None:
        owner, name = new_path.split("/")
        assert path.startswith(f"{owner}/")
        await self.gitea.call("PATCH", f"/repos/{path}", {"name": name})

    async def delete_fork(self, path: str) -> None:
        await self.gitea.delete_repository(f"bob/{path.split('/')[1]}")

    async def statuses(self, path: str, commit: str) -> dict[str, dict[str, str]]:
        listed = await self.gitea.call("GET", f"/repos/{path}/statuses/{commit}")
        return {one["context"]: one | {"state": one["status"]} for one in sorted(listed, key=lambda one: one["id"])}
