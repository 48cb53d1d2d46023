"""The objects of GitHub's API, each with all fields that GitHub's OpenAPI description requires.

Keyword arguments hold what a fake knows. The other fields have neutral values, and their URLs lead nowhere.
"""

import zlib
from typing import Any

Json = dict[str, Any]
_URL, _TIME = "https://github.invalid/", "2026-01-01T00:00:00Z"


def _fields(*, urls: str = "", nulls: str = "", counts: str = "", flags: str = "", times: str = "") -> Json:
    fields: Json = {"node_id": "node", "url": _URL} | {f"{name}_url": _URL for name in urls.split()}
    fields |= {f"{name}_at": _TIME for name in times.split()} | dict.fromkeys(nulls.split())
    return fields | dict.fromkeys(counts.split(), 0) | dict.fromkeys(flags.split(), False)


_DATED = _fields(times="created updated")
_USER = _fields(
    urls="avatar events followers following gists html organizations received_events repos starred subscriptions",
    flags="site_admin",
)
_PROFILE = _DATED | _fields(counts="followers following public_gists public_repos")
_REPOSITORY = _DATED | _fields(
    urls="""archive assignees blobs branches clone collaborators comments commits compare contents contributors
    deployments downloads events forks git git_commits git_refs git_tags hooks html issue_comment issue_events issues
    keys labels languages merges milestones notifications pulls releases ssh stargazers statuses subscribers
    subscription svn tags teams trees""",
    nulls="description homepage language license mirror_url",
    counts="""forks forks_count network_count open_issues open_issues_count size stargazers_count subscribers_count
    watchers watchers_count""",
    flags="archived disabled fork has_discussions has_downloads has_issues has_pages has_projects has_wiki",
    times="pushed",
)
_PULL = _DATED | _fields(
    urls="comments commits diff html issue patch review_comment review_comments statuses",
    nulls="assignee auto_merge body closed_at milestone",
    flags="locked",
)
_PULL_LINKS = ("comments", "commits", "html", "issue", "review_comment", "review_comments", "self", "statuses")


def user(login: str, **known: Any) -> Json:
    return _USER | {"login": login, "id": zlib.crc32(login.encode()), "type": "User", "gravatar_id": ""} | known


def profile(login: str, **known: Any) -> Json:
    return _PROFILE | _fields(nulls="bio blog company email hireable location name") | user(login, **known)


def organization(**known: Any) -> Json:
    fields = _fields(
        urls="avatar events hooks html issues members public_members repos",
        nulls="archived_at description",
        flags="has_organization_projects has_repository_projects",
    )
    return _PROFILE | fields | {"type": "Organization"} | known


def membership(**known: Any) -> Json:
    return {"url": _URL, "organization_url": _URL, "user": None} | known


def team(**known: Any) -> Json:
    fields = _fields(urls="html members repositories", nulls="description", counts="id members_count repos_count")
    return _DATED | fields | {"permission": "pull", "type": "organization"} | known


def repository(full_name: str, **known: Any) -> Json:
    owner, _, name = full_name.partition("/")
    names = {"full_name": full_name, "name": name, "owner": user(owner), "default_branch": "main"}
    return _REPOSITORY | names | {"private": True, "visibility": "private", "topics": []} | known


def pull_request(**known: Any) -> Json:
    return _PULL | {"_links": {name: {"href": _URL} for name in _PULL_LINKS}, "author_association": "NONE"} | known


def pull_request_details(**known: Any) -> Json:
    """Return the fields that a list of pull requests lacks."""
    counts = "additions changed_files comments commits deletions review_comments"
    return _fields(counts=counts, nulls="mergeable", flags="maintainer_can_modify") | {"mergeable_state": ""} | known


def label(**known: Any) -> Json:
    return _fields(flags="default", nulls="archived_at archived_by") | {"color": "ffffff", "description": ""} | known


def branch(sha: str, **known: Any) -> Json:
    content = _fields(nulls="author committer", counts="comment_count") | {"tree": {"sha": sha, "url": _URL}}
    commit = _fields(urls="comments html", nulls="author committer") | {"sha": sha, "parents": []}
    links = {"_links": {"html": _URL, "self": _URL}, "protection": {}, "protection_url": _URL}
    return links | {"commit": commit | {"commit": content | {"message": ""}}} | known


def status(**known: Any) -> Json:
    return _DATED | _fields(nulls="avatar_url creator", counts="id") | known


def comment(**known: Any) -> Json:
    return _DATED | _fields(urls="html issue") | known


def hook(**known: Any) -> Json:
    unused = {"code": None, "status": "unused", "message": None}
    return _DATED | _fields(urls="ping test") | {"type": "Repository", "last_response": unused} | known


def delivery(**known: Any) -> Json:
    fields = _fields(nulls="action installation_id repository_id", counts="duration", flags="redelivery")
    return fields | {"guid": "guid"} | known


def app(**known: Any) -> Json:
    names = {"name": "Pistage", "slug": "pistage", "owner": user("shop"), "events": []}
    return _DATED | _fields(urls="external html", nulls="description") | names | known


def installation(account: Json, **known: Any) -> Json:
    fields = _fields(urls="access_tokens html repositories", nulls="single_file_name suspended_at suspended_by")
    account = _DATED | dict.fromkeys(("name", "slug"), account["login"]) | account  # also described as an enterprise
    target = {"account": account, "target_id": account["id"], "target_type": "Organization"}
    return _DATED | fields | target | {"app_slug": "pistage", "repository_selection": "all", "events": []} | known


def release(**known: Any) -> Json:
    nulls = "name published_at tarball_url zipball_url"
    fields = _fields(urls="assets html", nulls=nulls, flags="draft prerelease", times="created")
    return fields | {"author": user("bot"), "target_commitish": "main", "assets": []} | known


def asset(**known: Any) -> Json:
    fields = _fields(urls="browser_download", nulls="digest label uploader", counts="download_count")
    return _DATED | fields | {"state": "uploaded"} | known
