"""Converts repositories to their API form, including their refs with the latest runs, and their deliveries.

A head is a branch, tag or pull request with its latest commit. A delivery is a repository event, such as a push.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import Final
from urllib.parse import quote, urlencode

from pistage import wire
from pistage.api_types.repository_states import (
    BranchBadge,
    RepositoryDelivery,
    RepositoryHead,
    RepositoryState,
    UnpostedComment,
    UnpostedStatus,
)
from pistage.api_types.runs import RunHead
from pistage.core import codec
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.machine.access.owners import DependentKind
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS, PullRequest
from pistage.core.repositories.head_states import HeadRun, head_state_of
from pistage.core.repositories.hook_states import hook_state_of, poll_interval_s
from pistage.core.repositories.settings import Forge, Repository
from pistage.core.repositories.statuses import in_scope
from pistage.core.wording import displayed
from pistage.master.api.views.git import pull_request_view, web_url
from pistage.master.api.views.runs import runs_of
from pistage.master.api.views.setup_problems import forge_problems, hook_problems, warning_of
from pistage.master.api.views.stops import load_stop
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import dependent_queries
from pistage.master.state.queries.repositories import comment_queries, head_queries, suspension_queries
from pistage.master.state.timestamps import rfc3339
from pistage.value import Frozen

#: The ref prefix for each kind of ref.
HEAD_KINDS: Final = {"branch": BRANCHES, "tag": TAGS, "pull_request": PULL_REQUESTS}
_KEY_CHARS: Final = 32
_UNPOSTED_MAX: Final = 5


class RepositoryView(Frozen, kw_only=False):
    """Builds the API responses that describe one repository, its refs and its event history.

    `row` is the repository's database row, as returned by `head_queries.repository`. `public_url` is the cluster's
    public URL, or "" if none is configured. `is_public` means that its badges can be read without a key.
    """

    snapshot: Snapshot
    row: Row
    is_public: bool
    public_url: str

    async def repository(self, branch: str | None = None) -> RepositoryState:
        """Return the repository with the state of `branch`, or of its default branch."""
        row = self.row
        settings: Repository = codec.from_json(Repository, row["spec"])
        forge_spec = row["forge_spec"]  # None if the repository has no Git provider
        forge: Forge | None = None if forge_spec is None else codec.from_json(Forge, forge_spec)
        head = await head_queries.head(self.snapshot, row["id"], BRANCHES + (branch or row["default_branch"]))
        unposted = await head_queries.unposted_statuses(self.snapshot, row["id"], _UNPOSTED_MAX)
        comments = await comment_queries.unposted_comments(self.snapshot, row["id"], _UNPOSTED_MAX)
        problems = []
        if forge is not None:
            problems = forge_problems(settings.forge, forge, self.public_url, wire.now_ms())
            problems += hook_problems(row["name"], settings, forge)
        return {
            "name": row["name"],
            "url": settings.url,
            "page_url": web_url(f"{row['forge_url']}/{quote(settings.path)}") if row["forge_url"] else "",
            "forge": settings.forge,
            "path": settings.path,
            "poll_s": poll_interval_s(settings),
            "webhook": hook_state_of(settings),
            "forks": settings.forks,
            "untrusted_branches": list(settings.untrusted_branches),
            "untrusted_authors": list(settings.untrusted_authors),
            "token_write": list(settings.token_write),
            "token_branches": list(settings.token_branches),
            "token_tags": list(settings.token_tags),
            "reuse_merged": settings.reuses_merged,
            "waive_second_approval": settings.waives_second_approval,
            "comments": settings.has_comments,
            "owner": row["owner"],
            "stopped": await dependent_queries.stop_reason(
                self.snapshot, DependentKind.REPOSITORY, row["project"], row["name"], row["owner"]
            ),
            "stop": await load_stop(self.snapshot, DependentKind.REPOSITORY, row["project"], row["name"]),
            "created_at": rfc3339(row["created_at"]),
            "default_branch": row["default_branch"],
            "has_pipelines": bool(row["pipeline_count"]),
            "was_read": bool(row["has_heads"]),
            "problem": row["problem"],
            "problems": problems,
            "warnings": [warning_of(one) for one in problems],
            "forge_id": row["forge_id"],
            "suspended": await suspension_queries.suspended(self.snapshot, row["project"], repository=row["name"]),
            "suspended_branches": await suspension_queries.suspended_branches(self.snapshot, row["id"]),
            "unposted": [_unposted(status, row["status_scope"]) for status in unposted],
            "unposted_comments": [_unposted_comment(*comment) for comment in comments],
            "head": None if head is None else (await self.heads([head]))[0],
        }

    async def heads(self, heads: Sequence[Row]) -> list[RepositoryHead]:
        """Convert refs to their API form, each with the newest run of each pipeline file."""
        runs_by_head = [await head_queries.runs_of_head(self.snapshot, self.row, head) for head in heads]
        run_views = await runs_of(self.snapshot, [run.id for runs in runs_by_head for run in runs])
        views = [self._head(head, runs, run_views) for head, runs in zip(heads, runs_by_head, strict=True)]
        for view in views:
            if view["kind"] == "branch" and not view["runs"]:
                await self._refer_to_pull_request(view)
        return views

    async def _refer_to_pull_request(self, branch: RepositoryHead) -> None:
        """Point the summary of a branch without runs to a pull request that has run the same commit, if any.

        The summary becomes, for example, "failed in pull request #12" or "see pull request #12".
        """
        rows = await head_queries.pull_request_runs(self.snapshot, self.row, branch["commit"])
        # Set only the summary, because a pull request's run does not determine the state of a branch.
        failed = [row for row in rows if row["state"] in {State.FAILED, State.LOST}]
        if failed:
            branch["summary"] = f"{failed[0]['state']} in pull request #{failed[0]['pull_request']}"
        elif rows:
            branch["summary"] = f"see pull request #{rows[0]['pull_request']}"

    async def deliveries(self, rows: Sequence[Row]) -> list[RepositoryDelivery]:
        """Convert rows of a repository's event history, such as pushes, to their API form.

        Each includes the runs that it started, unless they were deleted.
        """
        runs = await runs_of(self.snapshot, [run_id for row in rows for run_id in json.loads(row["runs"])])
        return [_delivery(row, runs) for row in rows]

    def _head(self, head: Row, runs: list[HeadRun], run_views: Mapping[str, RunHead]) -> RepositoryHead:
        """Convert one ref to its API form. `runs` are its newest runs, and `run_views` has their API forms by id."""
        kind, name = _kind_and_name(head["ref"])
        pull_json = head["pull_request"]
        found = head_state_of(runs, head_queries.due_files(head), is_lost=self.row["is_lost"])
        assert kind is not None
        return {
            "ref": head["ref"],
            "kind": kind,
            "name": name,
            "commit": head["commit_id"],
            "moved_at": rfc3339(head["at"]),
            "pull_request": None if pull_json is None else pull_request_view(codec.from_json(PullRequest, pull_json)),
            "state": found.state,
            "summary": found.summary,
            "runs": [run_views[run.id] for run in runs],
            "badge": self._badge(name) if kind == "branch" else None,
        }

    def _badge(self, branch: str) -> BranchBadge:
        project = self.row["project"]
        query = {"branch": branch}
        if project != DEFAULT_PROJECT:
            query["project"] = project
        if not self.is_public:
            query["key"] = badge_key(self.row["id"], branch)
        path = f"/badges/{quote(self.row['name'])}.svg?{urlencode(query)}"
        return {"path": path, "url": self.public_url + path} if self.public_url else {"path": path}


def badge_key(repository_id: str, branch: str) -> str:
    """Return the secret key in the URL of a branch's status badge, which grants access to that badge.

    The key is derived from the repository id, which has 80 random bits. Unlike tokens and cluster keys, the id is never
    rotated, so the URL stays valid.
    """
    signature = hmac.new(repository_id.encode(), f"badge {branch}".encode(errors="replace"), "sha256")
    return signature.hexdigest()[:_KEY_CHARS]


def _unposted(status: Row, scope: str) -> UnpostedStatus:
    """Describe a commit status that could not be posted to the Git provider."""
    return {
        "commit": status["commit_id"],
        "context": in_scope(status["context"], scope),
        "run": status["run_id"],
        "problem": status["problem"],
        "is_given_up": bool(status["is_final"]),
    }


def _unposted_comment(commit: str, number: int, is_final: int, problem: str) -> UnpostedComment:
    return {"pull_request": number, "commit": commit, "problem": problem, "is_given_up": bool(is_final)}


def _kind_and_name(ref: str) -> tuple[str | None, str]:
    """Split a ref such as "refs/heads/main" into ("branch", "main"). A ref of another kind gives (None, ref)."""
    for kind, prefix in HEAD_KINDS.items():
        if ref.startswith(prefix):
            return kind, ref.removeprefix(prefix)
    return None, ref


def _delivery(row: Row, known: Mapping[str, RunHead]) -> RepositoryDelivery:
    kind, name = _kind_and_name(row["ref"])
    run_ids = json.loads(row["runs"])
    runs = [known[run_id] for run_id in run_ids if run_id in known]
    reason = displayed(row["reason"])
    if not reason:
        reason = "its runs were removed" if run_ids and not runs else ""
    return {
        "number": row["number"],
        "at": rfc3339(row["at"]),
        "cause": row["cause"],
        "ref": row["ref"],
        "kind": kind,
        "name": name,
        "commit": row["commit_id"],
        "reason": reason,
        "runs": runs,
    }
