"""Determines which value of a secret a request means.

One secret can have several values, for different environments or repositories. Each has its own storage key, which is
NAME or NAME#NUMBER. For example, TOKEN may hold the value for `staging`, and TOKEN#1 the value for `production`. A
request selects a value by its query parameters or, if it sets the secret, by its body.

`SecretValues` describes all values of one secret. Its method `only(keys)` returns the single key in `keys`, and raises
the error for the user if there are none or several.
"""

from __future__ import annotations

from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.requests.secrets import SecretBody
from pistage.core.repositories.environments import SHARED, SUBMITTED
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets import environment_grants
from pistage.master.secrets.secret_values import SecretValues
from pistage.master.state.queries import secret_queries
from pistage.master.state.queries.repositories import repository_queries

NOT_SELECTED: Final = ""  # takes the place of a storage key if the query parameters select no value


async def load_selection(replica: Replica, request: web.Request, project: str, name: str) -> tuple[SecretValues, str]:
    """Load the values of a secret, and the storage key that the query parameters select, or `NOT_SELECTED`."""
    query = request.query
    environments = query.getall("environment", ())
    repositories = query.getall("repository", ())
    async with replica.reader.snapshot() as snapshot:
        values = SecretValues(name, await secret_queries.rules_of_values(snapshot, project, name))
        environment_rows = await secret_queries.environments(snapshot, project, environments)
    if (environment_id := query.get("environment_id")) is not None:
        keys = [key for key, rule in values.rules.items() if environment_id in rule.environment_ids]
        return values, values.only(keys)
    if (repository_id := query.get("repository_id")) is not None:
        keys = [key for key, rule in values.rules.items() if repository_id in rule.repository_ids]
        return values, values.only(keys, "repository")
    if request.method == "PUT":  # its body names the environments and repositories
        return values, NOT_SELECTED
    if environments:
        return values, values.only(values.of_environments(environments, repositories, environment_rows))
    if repositories:
        return values, values.only(values.of_repositories(repositories), "repository")
    return values, NOT_SELECTED


def key_selected_by_body(values: SecretValues, body: SecretBody, environments: Sequence[Row]) -> str:
    """Return the storage key of the value that the body of a request selects by its repositories or environments.

    If they have no value yet and the body has one, this may be a new key.
    """
    has_value = bool(body.value or body.source)
    may_add = has_value and values.belong_to_repositories and not body.environments
    if body.repositories and (values.are_per_repository or may_add):
        return values.key_for_repositories(body.repositories, has_value=has_value)
    if values.rules and body.environments and not values.are_per_repository:
        existing_keys = values.of_environments(body.environments, body.repositories or (), environments)
        return values.key_to_set(existing_keys, may_add=has_value)
    # The body selects no value, so there must be at most one. A new secret is stored under its plain name.
    return values.only(list(values.rules) or [values.name])


async def refuse_loss(replica: Replica, project: str, values: SecretValues, key: str, body: SecretBody) -> None:
    """Raise PistageError `conflict` if a request that names other owners would replace or move the value `key`.

    A repository or environment that was removed loses nothing.
    """
    rule = values.rules.get(key)
    if rule is None:
        return
    async with replica.reader.snapshot() as snapshot:
        stored = await repository_queries.of_project(snapshot, project)
        bound = await secret_queries.environments(snapshot, project, rule.environments)
        requested = await secret_queries.environments(snapshot, project, body.environments or ())
    repositories = [one.name for one in stored if one.id in rule.repository_ids]
    environments = [row for row in bound if row["identity"] in rule.environment_ids]
    if body.repositories and body.environments is None:  # the environments stay, so their owners must be among them
        values.refuse_move(_repositories_of(environments), body.repositories, "--repo")
    if not (body.value or body.source):
        values.refuse_move(repositories, body.repositories or (), "--repo")
        selected = [row for row in requested if not body.repositories or row["scope"] in {SHARED, *body.repositories}]
        values.refuse_move(_titles_of(environments), _titles_of(selected), "--environment")
        return
    if repositories and body.repositories:
        values.refuse_if_shared(key, body.repositories)
    elif not rule.environments and body.repositories is None:
        values.refuse_move(repositories, _repositories_of(requested), "--repo")


def keys_to_delete(values: SecretValues, selected_key: str) -> list[str]:
    """Return the storage key that the query selects, or else all keys of the secret."""
    if selected_key != NOT_SELECTED:
        return [selected_key]
    if values.are_per_repository:
        return [values.only(list(values.rules))]  # there are several, so this raises and asks for a selection
    return list(values.rules) or [values.name]  # for an unknown secret, the store raises `not_found`


def refuse_to_delete_shared(request: web.Request, name: str, values: SecretValues, key: str) -> None:
    """Raise PistageError if the query selects a value by an environment or repository that shares it with others."""
    if "environment" in request.query and len(values.rules[key].environment_ids) > 1:
        message = f"several environments share this value of the secret {name!r}"
        raise PistageError(Code.CONFLICT, message, hint=environment_grants.NARROW_FIRST)
    # If the value belongs to an environment, ?repository= only says whose environment is meant.
    if "repository" in request.query and not values.rules[key].environments:
        values.refuse_if_shared(key, request.query.getall("repository"))


def _repositories_of(environments: Sequence[Row]) -> list[str]:
    """Return the repositories that own `environments`, or nothing if one of them belongs to no repository."""
    scopes = [row["scope"] for row in environments]
    return scopes if {SHARED, SUBMITTED}.isdisjoint(scopes) else []


def _titles_of(environments: Sequence[Row]) -> list[str]:
    """Name environments so that those of different repositories differ, as in "production of shop/web"."""
    return [" of ".join([row["name"], *_repositories_of([row])]) for row in environments]
