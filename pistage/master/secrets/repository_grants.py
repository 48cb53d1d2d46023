"""Decides whether a run's repository and ref get a secret, and what to do if they do not.

A secret can have several values, each with a rule that binds it to certain repositories, refs or environments. A
refusal comes with a hint or a remedy, which is a suggested fix. A remedy never suggests sharing another repository's
value. It suggests adding a value for the run's own repository.

A `run` is a database row. Its `repository_id` is None if the run belongs to no repository. If the id is set but
`has_repository` is false, the repository was removed.
"""

from __future__ import annotations

from enum import StrEnum, auto
from sqlite3 import Row

from pistage.core import codec
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, GitFacts
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.ref_rules import is_among, ref_text, refs_text
from pistage.errors import Code, PistageError
from pistage.master.secrets.suspended_branches import refuse_if_suspended
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import secret_queries
from pistage.remedies import Remedy, RemedyCode, secret_command


class SecretReach(StrEnum):
    """The runs that can get a value of a secret. Its other restrictions narrow them further."""

    ENVIRONMENTS = auto()  # deployments to its environments
    REPOSITORIES = auto()  # runs of its repositories
    NO_REPOSITORY = auto()  # only runs that belong to no repository
    PROJECT = auto()  # all runs of the project


def reach_of(rule: SecretRule, *, is_strict: bool) -> SecretReach:
    """Return which runs can get a value. Both the access check and the API's description use this."""
    if rule.environments:
        return SecretReach.ENVIRONMENTS
    if rule.repositories:
        return SecretReach.REPOSITORIES
    return SecretReach.NO_REPOSITORY if is_strict else SecretReach.PROJECT


def refuse_if_unbound(run: Row, name: str, rule: SecretRule) -> None:
    """Raise PistageError `forbidden` if a run of a repository requests a secret that reaches no repository."""
    reaches_repositories = reach_of(rule, is_strict=run["is_strict"]) is not SecretReach.NO_REPOSITORY
    if reaches_repositories or not run["repository_id"]:
        return
    reason = f"project {run['project']} is strict, and the secret {name!r} is not bound to {run['repository']}"
    if run["is_untrusted"]:
        raise PistageError(Code.FORBIDDEN, reason, hint=how_to_run_trusted(run))
    remedy = RemedyCode.BIND_SECRET.of(secret=name, repository=run["repository"], **_fields_of_ref(run["ref"] or ""))
    raise PistageError(Code.FORBIDDEN, reason, remedy=remedy)


async def refuse_unless_bound(snapshot: Snapshot, run: Row, name: str, rule: SecretRule) -> None:
    """Raise PistageError unless `rule` allows the run's repository and ref.

    A suspended repository or branch, whose name is no longer trusted, is refused too.
    """
    if not run["has_repository"] or run["repository_id"] not in rule.repository_ids:
        rules = await secret_queries.rules_of_values(snapshot, run["project"], name)
        # The secret may have a value for each of several repositories, and the error then names them all.
        shown_rules = list(rules.values()) if rules and not rule.environments else [rule]
        raise _of_other_repository(run, name, shown_rules)
    is_for_any_ref = not (rule.branches or rule.tags)
    if not (is_for_any_ref or is_among(run["ref"] or "", rule.branches, rule.tags)):
        reason = f"{repositories_text(name, rule)}, and this run is for {ref_text(run['ref'])}"
        raise PistageError(Code.FORBIDDEN, reason, hint=_how_to_skip(rule))
    what = f"the binding of the secret {name!r} to {run['repository']}"
    command = secret_command(name, rule.repositories, rule.environments)
    await refuse_if_suspended(snapshot, run, what, rule.branches, secret=name, remedy=command)


def repositories_text(name: str, rule: SecretRule) -> str:
    """Describe which repositories, branches and tags may use a secret, for an error message."""
    refs = refs_text(rule.branches, rule.tags)
    on_refs = f" on {refs}" if refs else ""
    return f"the secret {name!r} is only for runs of {' or '.join(rule.repositories)}{on_refs}"


def how_to_run_trusted(row: Row) -> str:
    """Return advice on how to get a trusted run, for the error when an untrusted run is denied a secret.

    The advice never suggests allowing the secret for untrusted runs (`--untrusted`), because every fork could then read
    it.
    """
    if row["git"] is None:
        return "start a trusted run; this one was marked untrusted by its submitter, its webhook or an earlier run"
    if codec.from_json(GitFacts, row["git"]).event is GitEvent.MANUAL:
        return "this commit was never a trusted head of its branch; review it, push a tag for it, and run that tag"
    return "review the commit and merge it into a trusted branch; until then, skip the task with `when`"


def how_to_add(name: str, repository: str = "", environment: str = "", *, ref: str = "") -> Remedy:
    """Return the remedy that adds a value of a secret, bound to whichever of these are given."""
    return RemedyCode.ADD_SECRET.of(secret=name, repository=repository, environment=environment, **_fields_of_ref(ref))


def _fields_of_ref(ref: str) -> dict[str, str]:
    return {
        "branch": ref.removeprefix(BRANCHES) if ref.startswith(BRANCHES) else "",
        "tag": ref.removeprefix(TAGS) if ref.startswith(TAGS) else "",
    }


def _of_other_repository(run: Row, name: str, rules: list[SecretRule]) -> PistageError:
    """Build the refusal for a run whose repository has no value of the secret. `rules` has one rule for each value."""
    shown = rules[0]
    if len(rules) > 1:
        shown = SecretRule(repositories=tuple(repository for rule in rules for repository in rule.repositories))
    # A rule that names the repository but has another ID was set for a removed repository of the same name.
    former = next((rule for rule in rules if run["repository"] in rule.repositories), None)
    why = f"this run is for {run['repository']}"
    hint = None
    remedy = None
    if run["repository_id"] is None:
        why = "this run has no repository"
        hint = "push the commit; submitted runs never get this secret"
    elif not run["has_repository"]:
        why = "the repository of this run was removed"
        hint = "push a new commit"
    elif run["is_untrusted"]:
        hint = how_to_run_trusted(run)
    elif former is not None:
        why = f"{run['repository']} was removed and added again since that was set"
        remedy = RemedyCode.RENEW_SECRET.of(
            secret=name, repositories=list(former.repositories), environments=list(former.environments)
        )
    elif shown.environments:
        hint = "use a secret of this repository"
    else:
        # If every existing value is limited to some branches or tags, suggest limiting the new one to the run's ref.
        is_narrow = all(rule.branches or rule.tags for rule in rules)
        remedy = how_to_add(name, run["repository"], ref=run["ref"] if is_narrow else "")
    return PistageError(Code.FORBIDDEN, f"{repositories_text(name, shown)}, and {why}", hint=hint, remedy=remedy)


def _how_to_skip(rule: SecretRule) -> str:
    """Suggest a condition that skips the task. It names a branch only if the secret is for that branch."""
    # A wildcard cannot be compared with `==`, and a quote would end the condition's string.
    branch = next((one for one in rule.branches if "*" not in one and "'" not in one), None)
    if branch is None:
        return "skip the task there, with a `when` that holds only for the secret's branches or tags"
    return f"skip the task there, e.g. when: .git.branch == '{branch}'"
