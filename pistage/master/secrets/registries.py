"""Container registry credentials: stored encrypted like secrets, and given to agents that pull or push an image."""

from __future__ import annotations

import logging
from collections.abc import Callable
from sqlite3 import Row

from pistage.core import codec
from pistage.core.plans.build_options import push_logins_of
from pistage.core.plans.registries import registries_of
from pistage.core.plans.secrets import PUSH_LOGIN, SECRET_OF_REGISTRY, SecretRule
from pistage.errors import Code, PistageError
from pistage.master.secrets.attempt_secrets import refuse_unless_for_attempt
from pistage.master.secrets.repository_grants import how_to_run_trusted
from pistage.master.secrets.sources import StoredLogin
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import attempt_queries
from pistage.master.state.queries.assignment_queries import task_of_attempt
from pistage.wire.secrets import RegistryLogin, RegistryLoginRequest

log = logging.getLogger(__name__)


async def store_registry_login(
    store: SecretStore,
    project: str,
    registry: str,
    login: RegistryLogin,
    *,
    allows_untrusted: bool | None,
    owner: str,
    source: str = "",
    check: Callable[[SecretRule, SecretRule], None] = lambda old, new: None,
    create_key: str = "",
) -> None:
    """Store or replace the credentials for a container registry. Call this on the leader.

    The callback `check` receives the old and the new access rule of the credentials, and can raise an error to prevent
    the change. `source` says where to fetch the password at the time of use, such as `vault:team/app#password`, or is
    "" if it is stored. A `create_key` identifies a request that may only create credentials. If `allows_untrusted`
    is None, the stored setting stays.

    Raises PistageError `conflict` if this master has no cluster key to encrypt with, or if a request with a
    `create_key` would replace credentials.
    """
    plaintext = codec.to_json(RegistryLogin, login).encode()

    def checked(old: SecretRule) -> SecretRule:
        is_open = old.allows_untrusted if allows_untrusted is None else allows_untrusted
        rule = SecretRule(allows_untrusted=is_open, source=source)
        check(old, rule)
        return rule

    await store.put(project, SECRET_OF_REGISTRY + registry, plaintext, checked, owner, create_key=create_key)


async def load_registry_login(
    store: SecretStore, snapshot: Snapshot, project: str, registry: str
) -> RegistryLogin | None:
    """Return the stored credentials for a registry, or None. Raises PistageError if they cannot be decrypted."""
    found = await store.read(snapshot, project, SECRET_OF_REGISTRY + registry)
    return None if found is None else codec.from_json(RegistryLogin, found.value)


async def login_for(
    store: SecretStore, snapshot: Snapshot, request: RegistryLoginRequest, agent_id: str | None
) -> StoredLogin:
    """Authorize and return the credentials with which an agent pulls an image of a running attempt.

    Raises PistageError:

    - `stale_fence` unless the agent holds that attempt. `agent_id` is None for an agent that uses the cluster token,
      which may ask about any attempt.
    - `not_found` if no credentials are stored.
    - `forbidden` if they are not allowed for this run, or the attempt cannot use an image from that registry.
    """
    row = await attempt_queries.requesting_attempt(snapshot, request, agent_id)
    task = await task_of_attempt(snapshot, request.attempt_id)
    if task is None:
        raise PistageError(Code.STALE_FENCE, "this attempt has ended, as far as the masters know")
    registry = request.registry
    # A task with its own Docker engine or with `publish` may use any registry: its images are known only when it runs.
    may_use_registry = registry in registries_of(task) or task.needs_engine or task.has_publish
    if not may_use_registry:
        raise PistageError(Code.FORBIDDEN, f"this attempt uses no image from the registry {registry[:100]!r}")
    found = await store.read(snapshot, row["project"], SECRET_OF_REGISTRY + registry)
    if found is None:
        raise PistageError(Code.NOT_FOUND, f"no login is stored for {registry}")
    if row["is_untrusted"] and not found.rule.allows_untrusted:
        reason = f"the login for {registry} is not for runs that are marked untrusted"
        hint = how_to_run_trusted(row)
        raise PistageError(Code.FORBIDDEN, reason, hint=hint, details={"secret": SECRET_OF_REGISTRY + registry})
    log.debug("attempt=%s was given the login for registry=%s", request.attempt_id, registry)
    return pull_login_in(found.value, found.rule)


def pull_login_in(value: bytes, rule: SecretRule) -> StoredLogin:
    """Decode the JSON `value` that `store_registry_login` has stored."""
    login: RegistryLogin = codec.from_json(RegistryLogin, value)
    return StoredLogin(username=login.username, password=login.password, source=rule.source)


async def push_login_for(store: SecretStore, snapshot: Snapshot, attempt: Row, name: str) -> StoredLogin:
    """Authorize and return the login `name`, with which a step of the running `attempt` pushes.

    Unlike a login for pulls, this is a secret with a name such as `push:ghcr.io`, and the value USER:PASSWORD.

    Raises PistageError `not_found` if it is not stored, and `forbidden` if the attempt may not use it.
    """
    by_name = await store.read_all(snapshot, attempt["project"], [name], attempt)
    found = by_name.get(name)
    if found is None:
        raise PistageError(Code.NOT_FOUND, f"there is no secret {name[:300]!r}")
    task = await task_of_attempt(snapshot, attempt["attempt_id"])
    try:
        if task is None or not push_logins_of(task, [name]):
            raise PistageError(
                Code.FORBIDDEN, f"this attempt has no build that pushes to {name.removeprefix(PUSH_LOGIN)}"
            )
        if attempt["is_untrusted"]:
            hint = "push only in trusted runs, for example with the condition .git.event != 'pull_request'"
            raise PistageError(Code.FORBIDDEN, "runs that are marked untrusted get no login for pushes", hint=hint)
        await refuse_unless_for_attempt(snapshot, attempt, name, found.rule)
    except PistageError as refusal:
        # Raise the same refusal with other details: its remedy, if it has one, and the name of the secret.
        details = {key: value for key, value in refusal.details.items() if key == "remedy"} | {"secret": name}
        raise PistageError(refusal.code, refusal.message, hint=refusal.hint, details=details) from None
    username, _, password = found.value.decode().partition(":")
    return StoredLogin(username=username, password=password, source=found.rule.source)
