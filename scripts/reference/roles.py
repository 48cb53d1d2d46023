"""The table of roles, made from the permissions that routes declare."""

from __future__ import annotations

from typing import Final

from pistage.master.api.routes import declared_routes
from pistage.master.web.permissions import INTERNAL, OPEN, Permission
from scripts.reference.markdown import code, table

#: The row of each permission: who has it, and what its routes come to.
_ROWS: Final = {
    Permission.USER: ("every user", "see who they are; manage their own login and tokens"),
    Permission.VISITOR: ("`viewer`; anybody, if the project is public", "read runs and their output"),
    Permission.VIEWER: ("`viewer`", "read all else that the project has, but no value of a secret"),
    Permission.RUNNER: ("`runner`", "cancel, retry and [approve](../guides/approvals.md) runs, and run a schedule now"),
    Permission.SUBMITTER: (
        "`runner` or `editor`",
        "start runs: a runner those of registered actions, with their declared inputs; an editor any definition",
    ),
    Permission.EDITOR: ("`editor`", "run any code, and set up actions and triggers"),
    Permission.KEEPER: (
        "`editor` or `admin`",
        "set and remove secrets and logins of registries: an editor their values; an admin also who may use them",
    ),
    Permission.ADMIN: ("`admin`", "manage members, and what the project keeps"),
    Permission.OPERATOR: ("`operator`", "manage users, projects, agents and masters; be an admin of every project"),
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
    return table(("role", "may", "by the routes"), *rows)
