"""Explains why an environment refuses a run, and suggests the command with which an admin can allow it.

An environment accepts the repositories and refs that its `rule` lists. Without a rule, it accepts the default branch of
its `home`, the repository that last deployed there from a default branch, or from a ref that a rule allowed.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from pistage.core.repositories.environments import SHARED
from pistage.core.repositories.ref_rules import ref_options, ref_text
from pistage.errors import Code, PistageError
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase
from pistage.remedies import RemedyCode


def refusal_of(case: DeploymentCase) -> PistageError:
    """Explain why a run may not deploy to its environment, and what an admin can do about it."""
    source = f"{ref_text(case.ref)} of {case.own.repository}" if case.repository_id else "a run without a repository"
    if case.rule.names_another(case.own.repository, case.repository_id):
        why = "whose rule names an earlier repository of that name, which was removed"
        hint = f"if it is the same one, ask an admin to save the rule again with {_set_command(case, [])}"
        code = RemedyCode.RENEW_ENVIRONMENT_RULE
    else:
        allowed = case.rule.text if case.rule.repositories else f"the default branch of {case.home} and its tags"
        why = f"which is for {allowed}"
        hint = f"deploy from there, or ask an admin {_rule_change(case)}"
        code = RemedyCode.CHANGE_ENVIRONMENT_RULE
    remedy = code.of(environment=case.environment, repository=case.scope or case.own.repository or "")
    message = f"{source} may not deploy to {case.environment!r}, {why}"
    return PistageError(Code.FORBIDDEN, message, hint=hint, remedy=remedy)


def _rule_change(case: DeploymentCase) -> str:
    """Say what an admin can do so that a refused run may deploy."""
    repository = case.own.repository
    has_rule = bool(case.rule.repositories)
    owners = case.rule.repositories if has_rule else (case.home or "",)
    # `scope` is the repository that the environment belongs to, or `SHARED` if the whole project uses it.
    has_one_other_owner = len(owners) == 1 and repository not in owners
    if case.repository_id and case.scope == SHARED and has_one_other_owner:
        options = ["--no-shared"] if has_rule else ["--no-shared", "--repo", owners[0]]
        return f"to give each repository its own with {_set_command(case, options)}"
    is_of_other_repository = case.scope not in {SHARED, repository}
    if case.repository_id and is_of_other_repository and not has_rule:
        options = ["--repo", repository or "", "--branch", case.default_branch]
        return f"to hand it over with {_set_command(case, options)}"
    return f"to allow it with {_allowing_command(case)}"


def _allowing_command(case: DeploymentCase) -> str:
    """Return a `pistage environment set` command that would allow this run to deploy, for an error hint.

    A list in that command replaces the stored one. The suggestion therefore repeats the current rule, and
    adds the run's ref or repository.

    If the rule allows neither the ref nor the repository, the command is suggested without options and the admin has to
    choose. Adding both would allow every combination of the listed refs and repositories.
    """
    rule = case.rule
    repository = case.own.repository
    added_options = []
    if case.repository_id in rule.repository_ids:  # only the ref is missing from the rule
        added_options = ref_options(case.ref)
    elif repository and rule.repository_ids and rule.allows(rule.repository_ids[0], case.ref):
        # A listed repository could deploy this ref, so only the run's repository is missing from the rule.
        added_options = ["--repo", repository]
    return _set_command(case, added_options) if added_options else "pistage environment set"


def _set_command(case: DeploymentCase, added_options: Sequence[str]) -> str:
    """Return the `pistage environment set` command that repeats the current rule, followed by `added_options`."""
    rule = case.rule
    values_by_option = {
        "--repo": rule.repositories,
        "--branch": rule.branches,
        "--tag": rule.tags,
        "--approved-by": rule.approved_by,
    }
    arguments = []
    for option, values in values_by_option.items():
        for value in values:
            arguments += [option, value]
    return f"`pistage environment set {shlex.quote(case.environment)} {shlex.join([*arguments, *added_options])}`"
