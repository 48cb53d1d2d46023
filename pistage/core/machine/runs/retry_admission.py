"""Admits a retry or a rollback under the rules that a new run of the same pipeline would meet today.

A rollback is a retry that repeats an earlier deployment. `admit_retry` rebuilds the `Origin` of the retried run, which
says who and what started it, and brings it up to date. For example, a run becomes untrusted if its repository has
stopped trusting its branch. The run then passes `admit` as a new run does, which isolates an untrusted run and refuses
a full concurrency group.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.push_attribution import PUSHER
from pistage.core.machine.runs import retry_rivals, untrusted, uploaded_trees
from pistage.core.machine.runs.submissions import Draft, Origin, admit, draft_of
from pistage.core.machine.schedule_history import schedule_results
from pistage.core.machine.strictness import is_strict
from pistage.core.model import Starter, Trigger
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.settings import ForkRule, Repository
from pistage.core.repositories.untrusted import UntrustedRules
from pistage.errors import Code, PistageError
from pistage.value import replace

_ORIGIN: Final = "SELECT project, source, is_untrusted, stranger, needs_approval, repository_id FROM run WHERE id = ?"
#: Follows `retry_of` back from a run, and selects the trigger of the run that is not itself a retry.
_FIRST_TRIGGER: Final = """
WITH RECURSIVE chain (id) AS (SELECT ? UNION SELECT retry_of FROM run JOIN chain USING (id))
SELECT started_by FROM run JOIN chain USING (id) WHERE retry_of IS NULL
"""
_SETTINGS: Final = "SELECT spec FROM repository WHERE id = ?"


def admit_retry(tx: Transaction, command: c.RetryRun, head: Plan) -> tuple[Origin, Draft]:
    """Return the origin of a retry, and its plan as the project's current rules restrict it.

    `head` is the original plan without its tasks, and not a Git head. A retry can lose rights but never gains any.
    Raise PistageError if a new run would be refused.
    """
    origin = _origin_of(tx, command)
    if head.remote is not None:  # a remote run, which executes a working tree that a user has uploaded
        uploaded_trees.refuse_if_name_taken(tx, origin.project, head.remote)
    origin = _isolate_from_uploader(tx, command, origin, head)
    if command_version(tx.db) < versions.ENVIRONMENT_RULES_SINCE:
        origin = _with_trigger_of_older_masters(origin)
    else:
        origin, head = _apply_repository_rules(tx, origin, head)
    if not command.rolls_back and command_version(tx.db) >= versions.RETRY_RULES_SINCE:
        retry_rivals.refuse_if_rivalled(tx, command.retry_of)
    if not command.rolls_back or command_version(tx.db) < versions.PAUSES_SINCE:
        # Two runs must not work on the same scheduled time at once. From `PAUSES_SINCE` on, a rollback is exempt.
        schedule_results.refuse_if_running(tx, head.scheduled)
    runs = [(command.retry_of, draft_of(tx, head))]  # a draft is a plan with the rows from which its run is created
    origin, admitted = admit(tx, origin, runs)
    _, draft = admitted[0]
    if draft.plan.refusal:  # for example, the run is untrusted and uses an action that does not allow such runs
        hint = "start a new run without it, or open it with pistage action put FILE --untrusted"
        raise PistageError(Code.FORBIDDEN, f"{head.name} cannot be retried: {draft.plan.refusal}", hint=hint)
    return origin, draft


def _origin_of(tx: Transaction, command: c.RetryRun) -> Origin:
    """Rebuild the origin of the retried run, with the trigger of the first run in its chain of retries.

    If that run was deleted, the default trigger is used. The pipeline file then does not count as the project's own.
    """
    project, source, is_untrusted, stranger, needs_approval, repository_id = tx.db.execute(
        _ORIGIN, (command.retry_of,)
    ).fetchone()
    first = tx.db.execute(_FIRST_TRIGGER, (command.retry_of,)).fetchone()
    return Origin(
        project=project,
        owner=command.owner,
        source=source,
        trigger=Trigger() if first is None else codec.from_json(Trigger, first[0]),
        is_untrusted=bool(is_untrusted),
        stranger=stranger,
        needs_approval=bool(needs_approval),
        repository_id=repository_id,
    )


def _isolate_from_uploader(tx: Transaction, command: c.RetryRun, origin: Origin, head: Plan) -> Origin:
    """If one user retries a remote run that another has uploaded, isolate the retry from both of them.

    Runs with different values of `stranger` share neither caches nor concurrency groups, so it gets a unique one.
    """
    if head.remote is not None and origin.stranger != untrusted.remote_contributor(tx.db, command.owner, head.remote):
        return replace(origin, stranger=f"run {command.run_id}")
    return origin


def _with_trigger_of_older_masters(origin: Origin) -> Origin:
    """Replace the real trigger with one for which `admit` decides as older masters do. All masters must agree.

    `admit` restricts an untrusted run further if its pipeline file may not be the project's own. Older masters treat
    every file outside a repository as the project's own, like that of a run that `after` has started (`Starter.RUN`).
    """
    return replace(origin, trigger=Trigger(kind=Starter.REPOSITORY if origin.repository_id else Starter.RUN))


def _apply_repository_rules(tx: Transaction, origin: Origin, head: Plan) -> tuple[Origin, Plan]:
    """Apply the current rules of the run's repository for forks and untrusted runs, if it has a repository."""
    if head.git is None:
        return origin, head
    row = tx.db.execute(_SETTINGS, (origin.repository_id,)).fetchone()
    if not row:
        return origin, head
    settings: Repository = codec.from_json(Repository, row[0])
    _refuse_closed_fork(origin, head.git, forks=settings.forks)
    rules = UntrustedRules.of(settings, is_strict=is_strict(tx.db, origin.project))
    git = _mark_if_untrusted(tx, origin, head.git, rules)
    return replace(origin, is_untrusted=origin.is_untrusted or git.is_untrusted), replace(head, git=git)


def _mark_if_untrusted(tx: Transaction, origin: Origin, git: GitFacts, rules: UntrustedRules) -> GitFacts:
    """Return `git`, marked as untrusted if the repository's `rules` distrust its branch, pull request or pusher."""
    if git.event is not GitEvent.MANUAL:
        return rules.marked(git)
    any_former_commit = None  # `PUSHER` selects the login that last pushed the commit to the ref
    row = tx.db.execute(PUSHER, (origin.repository_id, git.ref, git.commit, any_former_commit)).fetchone()
    pusher = row[0] if row else ""
    # In a manual run, `sender` is the user who started it. The rules must judge the pusher instead.
    marked = rules.marked(replace(git, sender=pusher or ""))
    return replace(marked, sender=git.sender)


def _refuse_closed_fork(origin: Origin, git: GitFacts, forks: ForkRule) -> None:
    """Refuse to retry a fork's run if the repository now ignores forks, or requires an approval that the run lacks."""
    if git.is_of_fork and forks is ForkRule.IGNORE:
        hint = "push the commit to a branch, or ask an admin to add the repository again with --forks approve"
        raise PistageError(Code.FORBIDDEN, f"{git.repository} does not run pull requests from forks", hint=hint)
    if git.is_of_fork and forks is ForkRule.APPROVE and not origin.needs_approval:
        message = f"{git.repository} requires an approval for forks, and this run was created without one"
        raise PistageError(Code.FORBIDDEN, message, hint="reopen the pull request, or push a new commit")
