"""The table of roles, made from the permissions that routes declare."""

from __future__ import annotations

from typing import Final

from pistage.master.api.routes import declared_routes
from pistage.master.web.permissions import INTERNAL, OPEN, Permission
from scripts.reference.markdown import code, table

#: For each permission, the roles that have it and a summary of its routes.
_ROWS: Final = {
    Permission.USER: ("Any user", "View their account, and manage their own login and tokens"),
    Permission.VISITOR: ("`viewer`, or anyone in a public project", "Read runs and logs"),
    Permission.VIEWER: ("`viewer`", "Read the project's pipelines and settings, but no secret values"),
    Permission.RUNNER: (
        "`runner`",
        "Cancel, retry and [approve](../guides/approvals.md) runs, and start schedules and manual runs",
    ),
    Permission.SUBMITTER: (
        "`runner` or `editor`",
        "Start runs. The `runner` role can start only registered actions, with their declared inputs",
    ),
    Permission.EDITOR: ("`editor`", "Run any code, and manage actions and triggers"),
    Permission.KEEPER: (
        "`editor` or `admin`",
        "Set and remove secrets and registry logins. Only admins can change their restrictions",
    ),
    Permission.ADMIN: ("`admin`", "Manage members, repositories and retention, and read the audit log"),
    Permission.METRICS: (
        "Scope `metrics`",
        "Only read metrics. A cluster administrator's token can too, even with `--role viewer`",
    ),
    Permission.AUTOSCALER: (
        "Scope `autoscaler`",
        "Only read the demand and the agents, and add one-task agents to one pool",
    ),
    Permission.OPERATOR: (
        "Cluster administrator (`operator`)",
        "Manage users, projects, agents and masters, and act as an admin of every project",
    ),
}


def roles() -> str:
    """A row for each permission that a user can have, with its routes."""
    methods: dict[Permission, dict[str, list[str]]] = {permission: {} for permission in _ROWS}
    for route in declared_routes():
        if route.permission not in OPEN | INTERNAL:
            methods[route.permission].setdefault(route.template.removeprefix("/api/v1/"), []).append(route.method)
    rows = [
        (*_ROWS[permission], ", ".join(code(f"{'|'.join(own)} {path}") for path, own in sorted(paths.items())))
        for permission, paths in methods.items()
        if paths
    ]
    return table(("Role", "Can", "Routes"), *rows)
