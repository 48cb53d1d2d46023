"""Git repositories for tests, and an HTTP server for them: the real `git http-backend` behind aiohttp."""

import asyncio
import os
import subprocess
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import TestServer

ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_TERMINAL_PROMPT": "0",
    **{f"GIT_{who}_NAME": "Ada" for who in ("AUTHOR", "COMMITTER")},
    **{f"GIT_{who}_EMAIL": "ada@example.org" for who in ("AUTHOR", "COMMITTER")},
}


class WorkingTree:
    """A repository with a working tree, initially on the branch `main`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.git("init", "-q", "-b", "main")

    def git(self, *words: str) -> str:
        command = ["git", "-c", "maintenance.auto=false", *words]  # or each commit starts a second process
        done = subprocess.run(command, cwd=self.directory, env=ENVIRONMENT, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode().strip()

    def commit(self, files: Mapping[str, str | bytes | None] | None = None, message: str = "Change") -> str:
        """Write these files, remove those that are None, and return the new commit."""
        for name, content in (files or {}).items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if content is None:
                path.unlink()
            else:
                path.write_bytes(content.encode() if isinstance(content, str) else content)
        self.git("add", "-A")
        self.git("commit", "-q", "--allow-empty", "-m", message)
        return self.git("rev-parse", "HEAD")


@dataclass
class GitServer:
    """Serves each working tree under `root` at `url`/NAME, so a commit there needs no push."""

    root: Path
    url: str = ""
    login: tuple[str, str] | None = None  # credentials that every request must have
    requests: list[str] = field(default_factory=list)
    denial: int = 401  # the status for a request without the login

    def repository(self, name: str) -> WorkingTree:
        return WorkingTree(self.root / name)

    async def answer(self, request: web.Request) -> web.Response:
        """Handle any Git request. Other servers use this handler too."""
        self.requests.append(request.path_qs)
        expected = self.login and f"Basic {b64encode(':'.join(self.login).encode()).decode()}"
        if expected and request.headers.get("Authorization") != expected:
            return web.Response(status=self.denial, headers={"WWW-Authenticate": 'Basic realm="git"'})
        body = await request.read()
        variables = {
            "GIT_PROJECT_ROOT": str(self.root),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": request.headers.get("Git-Protocol", ""),
            "REQUEST_METHOD": request.method,
            "PATH_INFO": request.path.replace(".git/", "/"),
            "QUERY_STRING": request.query_string,
            "CONTENT_TYPE": request.headers.get("Content-Type", ""),
            "CONTENT_LENGTH": str(len(body)),
        }
        done = await asyncio.to_thread(
            subprocess.run, [_http_backend()], input=body, env=ENVIRONMENT | variables, capture_output=True
        )
        head, _, content = done.stdout.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        return web.Response(status=int(headers.pop("Status", "200")[:3]), headers=headers, body=content)


@asynccontextmanager
async def a_git_server(root: Path, login: tuple[str, str] | None = None) -> AsyncIterator[GitServer]:
    git = GitServer(root, login=login)
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", git.answer)
    async with TestServer(application) as server:
        git.url = str(server.make_url("")).rstrip("/")
        yield git


@cache
def _http_backend() -> Path:
    """Return the program behind `git http-backend`. Calling it directly saves one process for each request."""
    done = subprocess.run(["git", "--exec-path"], env=ENVIRONMENT, capture_output=True, text=True, check=True)
    return Path(done.stdout.strip(), "git-http-backend")
