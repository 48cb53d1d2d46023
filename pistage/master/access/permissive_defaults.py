"""Previews `project set --strict`, which replaces a project's permissive security defaults with safer ones.

Each `OpenDefault` of the preview has a `risk`, which exists under the permissive defaults, and an `effect`, which says
what will change once the project is strict. A forge is a Git provider, such as GitHub.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from sqlite3 import Row

from pistage.api_types.projects import OpenDefault
from pistage.core import codec
from pistage.core.approvals import names_one_user
from pistage.core.demand import is_met
from pistage.core.features import Feature
from pistage.core.model import AgentInfo
from pistage.core.plans.secrets import SecretRule, name_of_value
from pistage.core.repositories.settings import Forge
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import approval_queries
from pistage.master.state.queries.access import strictness_queries as queries


async def load_open_defaults(snapshot: Snapshot, project: str) -> list[OpenDefault]:
    """List the security risks that the permissive default settings leave in a project.

    Each item also describes what changes with the project's `--strict` setting. The list is the same whether or not
    that setting is already on.
    """
    rules = {name: codec.from_json(SecretRule, rule) for name, rule in await queries.secret_rules(snapshot, project)}
    found: list[OpenDefault] = []
    if await queries.has_repositories(snapshot, project):
        found += _secret_risks(rules, await queries.repositories_by_secret(snapshot, project))
    found += _approval_risks(await queries.approval_rules(snapshot, project), await queries.waivers(snapshot, project))
    found += _forge_risks(await queries.forges_in_use(snapshot, project))
    found += _agent_risks(await queries.agents_of(snapshot, project), rules)
    for name in await queries.members_by_group(snapshot, project):
        risk = "keeps the role from a group, and their tokens, after leaving that group"
        effect = "a role from a group and its tokens lapse without a recent login; scripts need a service account"
        found.append(OpenDefault(kind="member", name=name, risk=risk, effect=effect))
    return found


async def load_warnings(snapshot: Snapshot, project: str) -> list[str]:
    """List the risks of a project's repositories that strict mode does not remove."""
    found = []
    if await queries.has_repositories(snapshot, project) and not await approval_queries.has_people(snapshot):
        found.append("the cluster has no users, so the cluster token gives approvals alone, whoever pushed")
    return found


def _secret_risks(
    rules: Mapping[str, SecretRule], repositories: Mapping[str, Collection[str]]
) -> Iterator[OpenDefault]:
    """Yield the secrets that are not bound to a repository. `repositories` lists those that use each secret."""
    for key, rule in rules.items():
        name = name_of_value(key)  # a storage key is NAME or NAME#NUMBER
        if not rule.needs_repository:
            effect = "runs of repositories do not get it; no recent run requested it"
            using = sorted(repositories.get(name, ()))
            if using:
                options = shlex.join(word for one in using for word in ("--repo", one))
                effect = f"runs of {', '.join(using)} fail until you run `pistage secret set {name} {options}`"
            yield OpenDefault(kind="secret", name=name, risk="any branch of any repository can use it", effect=effect)


def _approval_risks(rules: Sequence[Row], repositories: Sequence[Row]) -> Iterator[OpenDefault]:
    effect = "a run started by an unknown user needs two approvers"
    for kind, name, approvers in rules:
        risk = "whoever starts a run through plain Git or a custom webhook can approve it alone"
        if names_one_user(json.loads(approvers)):
            risk = "its only approver can approve their own run if it is unknown who started it"
        yield OpenDefault(kind=kind, name=name_of_value(name), risk=risk, effect=effect)
    for (name,) in repositories:
        risk = "the second approval is waived, so an unidentified pusher can approve their own run"
        yield OpenDefault(kind="repository", name=name, risk=risk, effect=effect)


def _forge_risks(rows: Sequence[Row]) -> Iterator[OpenDefault]:
    for name, spec in rows:
        forge: Forge = codec.from_json(Forge, spec)
        if not forge.has_clone_token and not forge.app_id:
            risk = "agents get its token, which can push and set statuses, to check out a private repository"
            effect = f"private repositories fail until you repeat `pistage forge add {name}` with --clone-token-file"
            yield OpenDefault(kind="forge", name=name, risk=risk, effect=effect)
        risk = "branches of Dependabot and Renovate are trusted"
        effect = "runs of Dependabot and Renovate are untrusted, as those of forks are"
        yield OpenDefault(kind="forge", name=name, risk=risk, effect=effect)


def _agent_risks(rows: Sequence[Row], rules: Mapping[str, SecretRule]) -> Iterator[OpenDefault]:
    for name, described, has_used_join_token in rows:
        agent: AgentInfo = codec.from_json(AgentInfo, described)
        offers_host_shells = "host" in agent.runtimes and Feature.SHELLS in agent.features
        has_opted_in = Feature.HOST_SHELLS in agent.features
        if offers_host_shells and not has_opted_in:
            effect = "shells are refused until the agent has `allow_host_shells: true`"
            yield OpenDefault(kind="agent", name=name, risk="editors can open a shell on its machine", effect=effect)
        matched = [secret for secret, rule in rules.items() if _is_for_labels(rule, agent.labels)]
        if matched and not has_used_join_token:  # without a join token, an agent chooses its own labels
            risk = f"its self-assigned labels give it access to the secrets {', '.join(matched)}"
            effect = "secrets for its labels are refused until it joins with `pistage agent token --label …`"
            yield OpenDefault(kind="agent", name=name, risk=risk, effect=effect)


def _is_for_labels(rule: SecretRule, labels: Mapping[str, str]) -> bool:
    """Return whether a secret is restricted to certain agents, and an agent with these labels is one of them."""
    return bool(rule.agents) and all(is_met(constraint, labels) for constraint in rule.agents)
