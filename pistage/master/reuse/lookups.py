"""Chooses the agents that may resolve image tags for a task with `reuse`, and gives them its registry logins.

A task with `reuse` can take an earlier result only if its images have not changed. To check that, an agent looks up the
image to which each tag, such as `node:22`, currently points.
"""

from __future__ import annotations

from collections.abc import Iterable
from sqlite3 import Row

from pistage.core.commands import AuditEntry
from pistage.core.demand import is_met
from pistage.core.features import Feature
from pistage.core.model import AgentInfo
from pistage.core.plans.plan import Task
from pistage.core.plans.registries import registry_of
from pistage.core.plans.secrets import KEPT_PASSWORD, SECRET_OF_REGISTRY
from pistage.core.runtimes import WITH_IMAGES
from pistage.master.audit.descriptions import SECRET_GIVEN_ACTION, printable, target_of_secret
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.registries import pull_login_in
from pistage.master.secrets.sources import SecretSources, StoredLogin
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries import placement_queries
from pistage.value import replace
from pistage.wire.secrets import RegistryLogin


class TagLookups:
    """Chooses the agents that may resolve a task's image tags for result reuse, and the registry credentials that they
    receive for it.

    An agent receives credentials here only if it could get the same ones by running the task.
    """

    def __init__(self, replica: Replica, secrets: SecretStore, audit: AuditRecorder, sources: SecretSources) -> None:
        self._replica = replica
        self._secrets = secrets
        self._audit = audit
        self._sources = sources

    async def load_agents(self, run: Row, task: Task) -> list[AgentInfo]:
        """Return the agents that can resolve image tags, and that the task's project and label constraints allow."""
        async with self._replica.reader.single() as snapshot:
            agents = await placement_queries.agents_of_project(snapshot, run["project"])
        suitable = []
        for agent in agents:
            has_image_runtime = any(runtime in WITH_IMAGES for runtime in agent.info.runtimes)
            resolves_tags = Feature.TAGS in agent.info.features and has_image_runtime
            takes_work = not agent.is_draining and agent.once != "spent"  # a one-task agent is spent after its task
            refuses_run = run["is_untrusted"] and agent.info.refuses_untrusted
            if not resolves_tags or not takes_work or refuses_run:
                continue
            if all(is_met(constraint, agent.info.labels) for constraint in task.constraints):
                suitable.append(agent.info)
        return suitable

    async def hand_out(self, run: Row, task: Task, names: Iterable[str], agent: AgentInfo) -> dict[str, RegistryLogin]:
        """Return the registry credentials that an agent needs to resolve the tags of the images `names`, by image name.

        An image's own `auth` is used if it has one. Its password is either written there or names a stored secret.
        Otherwise the project's login for the image's registry is used, if the run may have it.

        Each stored secret that is disclosed this way is first recorded in the audit log. May raise PistageError.
        """
        logins: dict[str, RegistryLogin] = {}
        secrets: set[str] = set()
        auth_by_image = {one.image: one.auth for one in task.containers if one.auth and one.auth.username}
        async with self._replica.reader.single() as snapshot:
            for name in names:
                auth = auth_by_image.get(name)
                if auth is None:  # the project's login for the registry
                    found = await self._secrets.read(snapshot, run["project"], SECRET_OF_REGISTRY + registry_of(name))
                    if found is not None and (found.rule.allows_untrusted or not run["is_untrusted"]):
                        logins[name] = pull_login_in(found.value, found.rule)
                        secrets.add(SECRET_OF_REGISTRY + registry_of(name))
                elif not auth.password.startswith(KEPT_PASSWORD):  # a literal password
                    logins[name] = RegistryLogin(username=auth.username, password=auth.password)
                else:  # the prefix `KEPT_PASSWORD` marks the name of a secret that holds the password
                    found = await self._secrets.read(snapshot, run["project"], auth.password)
                    if found is not None:
                        logins[name] = RegistryLogin(username=auth.username, password=found.value.decode())
                        secrets.add(auth.password)
        # A project's login (`StoredLogin`) may name an external source of its password, such as a credential helper.
        # `read_login` completes it from there, after the database snapshot has been released.
        for name, login in logins.items():
            if isinstance(login, StoredLogin):
                logins[name] = await self._sources.read_login(login, registry_of(name))
        await self._record_disclosure(run, task, agent, secrets)
        return logins

    async def _record_disclosure(self, run: Row, task: Task, agent: AgentInfo, secrets: set[str]) -> None:
        """Write one audit log entry for each of the `secrets` that the agent gets."""
        details = {"run": run["id"], "pipeline": printable(run["name"]), "task": printable(task.name)}
        entry = AuditEntry(
            user=printable(f"agent:{agent.name}"), project=run["project"], action=SECRET_GIVEN_ACTION, details=details
        )
        await self._audit.write([replace(entry, target=target_of_secret(one)) for one in sorted(secrets)])
