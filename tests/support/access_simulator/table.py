"""The tables of `docs/concepts/threat-model.md`, parsed into Python values."""

import re

from tests.support.manual import TABLES

_ROUTE = re.compile(r"[A-Z]+ \S+(?: with a [a-z]+)?")

#: The conditions of each grant: those for every project, and the additional ones for strict projects.
GRANTS = {grant: (needs.split(), in_strict.split()) for grant, needs, in_strict in TABLES["grant"]}
#: The version since which each condition holds; "" for all versions.
SINCE = {condition: since for condition, _, since in TABLES["condition"]}
#: Each route with its required caller. Words after the path name a kind of body that needs a higher role.
ROUTES = [(route, caller) for caller, _, routes in TABLES["caller"] for route in _ROUTE.findall(routes)]
KEYS = [key for _, _, keys in TABLES["kind of key"] for key in keys.split()]
#: The conditions that routes and keys affect, according to the tables.
AFFECTED = {name for _, names, _ in TABLES["caller"] + TABLES["kind of key"] for name in names.split()} - {"all"}


def path_of(route: str) -> str:
    """Return the full path of a route in the table."""
    path = route.split()[1]
    return path if path.startswith("/") else f"/api/v1/{path}"


#: Each route once, as method and full path, with the lowest role that may call it.
LOWEST_CALLERS = [(f"{route.split()[0]} {path_of(route)}", caller) for route, caller in ROUTES if " with " not in route]
