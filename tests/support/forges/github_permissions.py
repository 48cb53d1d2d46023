"""The permission that a GitHub App needs for each endpoint of a repository. The fake GitHub serves no other.

The source is "Permissions required for GitHub Apps" in GitHub's documentation; the OpenAPI description has none.
"""

import re

#: By method and by the path below the repository. Where GitHub accepts either of two, this is the one that Pistage has.
PERMISSIONS = {
    ("GET", ""): ("metadata", "read"),
    ("GET", "/activity"): ("contents", "read"),
    ("GET", "/branches/{branch}"): ("contents", "read"),
    ("GET", "/git/ref/{ref}"): ("contents", "read"),
    ("GET", "/releases"): ("contents", "read"),
    ("GET", "/releases/tags/{tag}"): ("contents", "read"),
    ("POST", "/releases"): ("contents", "write"),
    ("PATCH", "/releases/{release_id}"): ("contents", "write"),
    ("POST", "/releases/{release_id}/assets"): ("contents", "write"),  # assumed: the source omits uploads
    ("DELETE", "/releases/assets/{asset_id}"): ("contents", "write"),
    ("GET", "/pulls"): ("pull_requests", "read"),
    ("GET", "/pulls/{pull_number}"): ("pull_requests", "read"),
    ("GET", "/commits/{commit_sha}/pulls"): ("pull_requests", "read"),
    ("GET", "/issues/{issue_number}/comments"): ("pull_requests", "read"),
    ("POST", "/issues/{issue_number}/comments"): ("pull_requests", "write"),
    ("PATCH", "/issues/comments/{comment_id}"): ("pull_requests", "write"),
    ("DELETE", "/issues/comments/{comment_id}"): ("pull_requests", "write"),
    ("POST", "/statuses/{sha}"): ("statuses", "write"),
    ("GET", "/hooks"): ("repository_hooks", "read"),
    ("POST", "/hooks/{hook_id}/pings"): ("repository_hooks", "read"),
    ("POST", "/hooks"): ("repository_hooks", "write"),
    ("DELETE", "/hooks/{hook_id}"): ("repository_hooks", "write"),
}


def permission_for(method: str, below: str) -> tuple[str, str] | None:
    """Return the permission and the level of access that a request needs, or None for an unknown endpoint."""
    return next((one for (verb, path), one in PERMISSIONS.items() if verb == method and match_path(path, below)), None)


def match_path(template: str, path: str) -> re.Match[str] | None:
    """Match a path with a template of GitHub's documentation. Only the names of refs may contain slashes."""
    template = re.sub(r"\{(branch|ref|tag)\}$", r"(?P<\1>.+)", template)
    return re.fullmatch(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", template), path)
